"""The commands, examples, links and figures in the documentation agree with the code."""

import importlib
import json
import re
import shlex
from itertools import islice
from pathlib import Path

import pytest

from demo import make_clip, make_depth
from docs import make_api
from helpers import write_video
from lib.checkpoints.weights import file_sha256
from lib.runtime.defaults import SHIPPED_WEIGHTS

REPO_ROOT = Path(__file__).parent.parent
PAGES = [REPO_ROOT / "README.md", *REPO_ROOT.glob("docs/*.md"), *REPO_ROOT.glob("[a-z]*/README.md")]
PAGES += [REPO_ROOT / "CONTRIBUTING.md", *REPO_ROOT.glob("benchmarks/[a-z]*.md")]
TEXTS = {page.relative_to(REPO_ROOT).as_posix(): page.read_text("utf-8") for page in sorted(PAGES)}
SCRIPTS = sorted(path.stem for path in REPO_ROOT.glob("*.py") if "cli.run(" in path.read_text())

# Options of other programs: pip, torchrun, pytest, docker, srun, the benchmarks, and argparse itself.
FOREIGN_OPTIONS = {
    *("--nproc_per_node", "--nnodes", "--node_rank", "--master_addr", "--master_port", "--fuzz"),
    *(
        "--no_shortcuts",
        "--shutdown_timeout",
        "--shm-size",
        "--index-url",
        "--no-build-isolation",
        "--method",
        "--signal",
        "--train",
        "--size",
        "--help",
        "--clicks",
    ),
    *(
        "--ablations",
        "--control",
        "--predecessor",
        "--binary_masks",
        "--folder",
        "--images",
        "--videos",
        "--masks",
        "--methods",
        "--n_rounds",
        "--n_frames",
        *("--n_clips", "--first_seed", "--plot"),
        "--instances",
        "--entropy_weight",  # The example of a loss term adds it.
        *("--camvid_root", "--camvid", "--davis", "--bms26", "--sbi2015", "--xiph", "--svxbench", "--scores"),
    ),
}

# Blocks of shell commands. A block that starts with a comment is slow or needs data, and is only parsed.
BLOCKS = [
    (page, block.replace("\\\n", " "))
    for page, text in TEXTS.items()
    for block in re.findall(r"^```bash\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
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


def shorten_video(code):
    """Replace the sample video by its first two frames, if an example uses it."""
    if "demo/horse.mp4" in code:
        frames, path = [frame for frame, _ in islice(make_clip.draw_video(), 2)], Path("demo/horse.mp4")
        path.unlink()  # It is a link to the real file.
        write_video(pytest.importorskip("av"), path, frames, shape=frames[0].shape[:2])


@pytest.fixture(autouse=True)
def _in_a_copy_of_the_repo(tmp_path, monkeypatch):
    """Run each test in a folder with the files of the examples."""
    (tmp_path / "demo").mkdir()
    for path in (REPO_ROOT / "trained_models", REPO_ROOT / "docs", *REPO_ROOT.glob("demo/*")):
        (tmp_path / path.relative_to(REPO_ROOT)).symlink_to(path)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("page", sorted({page for page, _ in BLOCKS}))
def test_commands_are_valid(page):
    data = "BSR DAVIS2016 DAVIS2017 cells/annotated cells/others optflow images raft/forward raft/backward"
    for folder in f"{data} scenes/train/photos scenes/test/photos videos fish DUTS-TR COCO_MVal".split():
        Path(folder).mkdir(parents=True)
    for block in (block for name, block in BLOCKS if name == page):
        for script, argv in scripts_in(block):
            script.build_parser().parse_args(argv)
        named = re.findall(r"(?:trained_models|demo|docs)/[\w./]+|requirements[\w-]*\.txt", block)
        assert [name for name in named if not (REPO_ROOT / name).exists()] == []


def as_case(code, page, idx):
    """Return an example as a parameter. Those outside the README are slow tests."""
    return pytest.param(code, id=f"{page}-{idx}", marks=() if page == "README.md" else pytest.mark.slow)


RUNNABLE_BLOCKS = [
    as_case(block, page, idx)
    for idx, (page, block) in enumerate(BLOCKS)
    if not block.startswith("# ") and any(scripts_in(block))
]


@pytest.mark.slow
@pytest.mark.parametrize("block", RUNNABLE_BLOCKS)
def test_commands_write_their_outputs(block):
    shorten_video(block)
    if "demo/make_depth.py scenes" in block:
        make_depth.main(Path("scenes"))
    for script, argv in scripts_in(block):
        script.main(argv)
    outputs = re.findall(r"--(?:out|out_dir|save_labels) (\S+)", block)
    assert outputs
    assert [name for name in outputs if not Path(name).exists()] == []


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


def test_names_to_edit_are_in_their_files():
    text = TEXTS["docs/method.md"] + TEXTS["docs/modifying.md"]
    places = re.findall(r"((?:`\w+`(?: and )?)+) in \[[^]]*\]\(([^)]+)\)", text)
    assert len(places) >= 6
    for names, file in places:
        code = (REPO_ROOT / "docs" / file).read_text()
        for name in re.findall(r"\w+", names.replace(" and ", " ")):
            assert name in code, file


EXAMPLES = [
    as_case(example, page, idx)
    for page in TEXTS
    if page != "docs/api.md"  # Its code blocks are signatures.
    for idx, example in enumerate(re.findall(r"```python\n(.*?)```", TEXTS[page], re.DOTALL))
    if not example.startswith("# lib/networks/")  # tests/networks/test_registry.py runs this file.
]


@pytest.mark.slow
@pytest.mark.parametrize("example", EXAMPLES)
def test_example_in_python(example, capsys):
    shorten_video(example)
    exec(example, names := {"__name__": "example"})
    # The comment after each `print` gives its output, optionally followed by a colon and an explanation.
    expected = re.findall(r"^ *print\(.*\)  # ([^:\n]*)", example, re.MULTILINE)
    assert capsys.readouterr().out.splitlines() == expected
    if ".propagate(" in example:  # These examples follow the horse into the second frame of a sample.
        frames = make_clip.draw_video() if "horse.mp4" in example else make_clip.draw_clip()
        mask, (_, horse) = names["masks"][1] > 0, next(islice(frames, 1, None))
        assert (mask & horse).sum() / (mask | horse).sum() > 0.8


@pytest.mark.slow
def test_the_cells_of_the_notebook_run(monkeypatch):
    notebook = REPO_ROOT / "demo/tour.ipynb"
    cells = [cell for cell in json.loads(notebook.read_text())["cells"] if cell["cell_type"] == "code"]
    assert notebook.stat().st_size < 1.5e6
    assert all("image/png" in cell["outputs"][0]["data"] for cell in cells[1:])
    monkeypatch.chdir("demo")
    monkeypatch.setattr("matplotlib.pyplot.show", pytest.importorskip("matplotlib.pyplot").close)
    exec("\n".join("".join(cell["source"]) for cell in cells), names := {})
    first, last = (float(title.split()[-1]) for title in list(names["panels"])[1:])
    assert last < 0.8 * first


def test_the_masks_of_two_examples_are_checked():
    assert sum(".propagate(" in example.values[0] for example in EXAMPLES) >= 2


def test_api_reference_is_up_to_date():
    assert TEXTS["docs/api.md"] == make_api.render_page(), "run `python -m docs.make_api`"


@pytest.mark.parametrize("public", make_api.documented_objects(), ids=lambda public: public.__name__)
def test_docstrings_describe_exactly_the_parameters(public):
    for name, documented in [(public.__name__, public), *make_api.public_members(public)]:
        description, sections = make_api.split_docstring(documented)
        assert description, name
        if not callable(documented):  # a property
            continue
        entries = make_api.split_entries(sections.get("Parameters") or sections.get("Attributes", ""))
        described = [each.lstrip("*") for names, _, meaning in entries if meaning for each in names]
        assert sorted(described) == sorted(each.name for each in make_api.parameters_of(documented)), name


def test_checksums_in_the_model_card():
    checksums = re.findall(r"\| `(\w+\.pth)` \|.*`(\w{64})` \|", TEXTS["trained_models/README.md"])
    assert dict(checksums) == {path.name: file_sha256(path) for path in Path("trained_models").glob("*.pth")}


def test_figures_in_the_readme_are_those_of_the_results():
    text = re.sub(r"\]\([^)]*\)|Python 3\.\d+", "", TEXTS["README.md"])
    figures = set(re.findall(r"\d\.\d{2,}", text))
    assert len(figures) >= 4
    published = TEXTS["docs/results.md"] + TEXTS["trained_models/README.md"]
    assert figures - set(re.findall(r"\d\.\d+", published)) == set()


def test_pretrained_models_are_listed_with_their_sizes():
    sizes = {name: f"{path.stat().st_size / 1e6:.1f}" for name, path in SHIPPED_WEIGHTS.items()}
    listed = re.findall(r"^\| `(\w+)`.*\| ([\d.]+) MB \|", TEXTS["trained_models/README.md"], re.MULTILINE)
    assert dict(listed) == sizes
