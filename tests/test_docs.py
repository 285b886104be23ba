"""Commands, options, links and examples of the README and of docs/ fit the scripts and the files."""

import importlib
import logging
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from helpers import write_geotiff
from lib.files.weights import file_sha256, load_model
from lib.segmenter import Segmenter

REPO_ROOT = Path(__file__).parent.parent
PAGES = [REPO_ROOT / "README.md", *REPO_ROOT.glob("docs/*.md"), *REPO_ROOT.glob("[a-z]*/README.md")]
TEXTS = {page.relative_to(REPO_ROOT).as_posix(): page.read_text() for page in sorted(PAGES)}
SCRIPTS = sorted(path.stem for path in REPO_ROOT.glob("*.py") if "cli.run(" in path.read_text())

# Options of other programs: pip, torchrun, pytest, docker, srun, the benchmarks, and argparse itself.
FOREIGN_OPTIONS = {
    *("--nproc_per_node", "--nnodes", "--node_rank", "--master_addr", "--master_port", "--fuzz"),
    *("--shutdown_timeout", "--shm-size", "--index-url", "--signal", "--train", "--size", "--help"),
}

# Blocks of commands with the output that follows, if any. A first line such as `# 3 hours` marks a long one.
BLOCKS = [
    (page, block.replace("\\\n", " "), output)
    for page, text in TEXTS.items()
    for block, output in re.findall(
        r"^```bash\n(.*?)^```\n(?:\n```\n(.*?)^```$)?", text, re.DOTALL | re.MULTILINE
    )
]


def scripts_in(block):
    """Yield the scripts that a block starts, with their arguments."""
    for line in re.split(r"\n|&&", block):
        words = shlex.split(line, comments=True)
        for idx, word in enumerate(words):
            name = "segment" if word == "ssn-superpixels" else word.removesuffix(".py")
            if name in SCRIPTS:
                yield importlib.import_module(name), words[idx + 1 :]
                break


@pytest.fixture(autouse=True)
def _in_a_copy_of_the_repo(tmp_path, monkeypatch):
    for folder in ("trained_models", "demo", "docs"):
        (tmp_path / folder).symlink_to(REPO_ROOT / folder)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("page", sorted({page for page, *_ in BLOCKS}))
def test_commands_are_valid(page):
    data = "BSR DAVIS2017 optflow photos photos_test raft/forward raft/backward"
    for folder in f"{data} scenes/train/photos scenes/test/photos".split():
        Path(folder).mkdir(parents=True)
    for block in (block for name, block, _ in BLOCKS if name == page):
        for script, argv in scripts_in(block):
            script.build_parser().parse_args(argv)
        named = re.findall(r"(?:trained_models|demo|docs)/[\w./]+|requirements[\w-]*\.txt", block)
        assert [name for name in named if not (REPO_ROOT / name).exists()] == []


def without_decimals(lines):
    """Replace times, shares, means and numbers of tracks, which differ between machines and versions."""
    return [re.sub(r"\d+\.\d+|\d+(?= tracks)", "#", line) for line in lines]


# By the output; commands that print the same are run once.
SHORT_BLOCKS = {output: block for _, block, output in BLOCKS if output and not block.startswith("# ")}


@pytest.mark.slow
@pytest.mark.parametrize("output", SHORT_BLOCKS)
def test_short_commands_print_what_the_page_says(output, caplog):
    if ".onnx" in output and torch.__version__.startswith("2.6"):
        pytest.skip("needs PyTorch 2.7 to write ONNX")
    caplog.set_level(logging.INFO)
    for script, argv in scripts_in(SHORT_BLOCKS[output]):
        script.main(argv)
    expected = without_decimals(output.splitlines())
    assert without_decimals(caplog.messages)[-len(expected) :] == expected


def test_options_in_the_text_exist():
    known = FOREIGN_OPTIONS.copy()
    for script in SCRIPTS:
        known.update(importlib.import_module(script).build_parser()._option_string_actions)
    for page, text in TEXTS.items():
        assert set(re.findall(r"(?<![\w-])--[a-z][\w-]*", text)) - known == set(), page


def anchors(text):
    """Return the anchors of a page's headings, as GitHub makes them."""
    text = re.sub(r"^```.*?^```$", "", text, flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading).lower().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", TEXTS)
def test_links_lead_somewhere(page):
    for link in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", TEXTS[page]):
        file, _, anchor = link.partition("#")
        target = (REPO_ROOT / page).parent / file if file else REPO_ROOT / page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target.read_text()), link


@pytest.mark.slow
@pytest.mark.parametrize("n_spixels", [40, 300])
def test_the_method_as_code_is_the_segmenter(n_spixels):
    example = re.search(r"```python\n(.*?)```", TEXTS["docs/method.md"], re.DOTALL)[1]
    names = {}
    exec(example, names)  # defines `segment`
    image_rgb = np.asarray(Image.open("demo/cat.jpg"))
    labels = names["segment"](image_rgb, n_spixels, load_model("trained_models/contour_model.pth"))
    expected = Segmenter.from_checkpoint("trained_models/contour_model.pth")(image_rgb, n_spixels).labels
    np.testing.assert_array_equal(labels, expected)


def test_names_to_edit_are_in_their_files():
    text = TEXTS["docs/method.md"]
    places = re.findall(r"((?:`\w+`(?: and )?)+) in \[[^]]*\]\(([^)]+)\)", text)
    assert len(places) >= 6
    assert [test for test in re.findall(r"tests/[\w./]+\w", text) if not (REPO_ROOT / test).exists()] == []
    for names, file in places:
        code = (REPO_ROOT / "docs" / file).read_text()
        for name in re.findall(r"\w+", names.replace(" and ", " ")):
            assert name in code, file


# By a word of a Python example: the start of what it prints. Others print nothing.
PRINTED = {
    "regions.at(50)": "<Superpixels: 200 in 512x512 pixels>\n49\n",
    "merges[": "100\n",
    "regions.edges": "(200, 15) (",
    "to_graph": "torch.Size([200, 14]) torch.Size([2, ",
    "requires_grad": "torch.Size([2, 8, 40]) torch.Size([2, 8, 60, 90]) torch.Size([2, 60, 90])\n",
}
EXAMPLES = [
    pytest.param(example, id=f"{page}-{idx}")
    for page in TEXTS
    for idx, example in enumerate(re.findall(r"```python\n(.*?)```", TEXTS[page], re.DOTALL))
]


@pytest.mark.slow
@pytest.mark.parametrize("example", EXAMPLES)
def test_example_in_python(example, capsys):
    if "field.tif" in example:
        values = np.random.default_rng(0).integers(1, 3000, (60, 92, 6), dtype=np.uint16)
        write_geotiff("field.tif", values, crs="EPSG:32633", transform=(10, 0, 5e5, 0, -10, 4.6e6), nodata=0)
    if "levels.h5" in example:
        (block,) = (block for _, block, output in BLOCKS if "--save_labels levels.h5" in block)
        for script, argv in scripts_in(block):
            script.main(argv)
    exec(example, {"__name__": "example"})
    if "LogisticRegression" in example:
        mask = np.asarray(Image.open("cat_mask.png"))
        eyes_and_nose, corners = mask[[120, 130, 240], [170, 320, 265]], mask[[5, -5], [-5, -90]]
        assert eyes_and_nose.all()
        assert not corners.any()
        assert 0.6 < mask.mean() < 0.8
    expected = next((text for word, text in PRINTED.items() if word in example), "")
    assert capsys.readouterr().out.startswith(expected)


def test_checksums_in_the_model_card():
    checksums = re.findall(r"\| `(\w+\.pth)` \|.*\| `(\w{64})` \|", TEXTS["trained_models/README.md"])
    assert dict(checksums) == {path.name: file_sha256(path) for path in Path("trained_models").glob("*.pth")}


def test_scores_of_the_readme_are_those_of_the_results():
    rows = re.findall(r"^\|.*", TEXTS["README.md"], re.MULTILINE)
    for score in re.findall(r"0\.\d{4}", " ".join(rows)):
        assert score in TEXTS["docs/results.md"]
