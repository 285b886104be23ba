"""A resumed evaluation never mixes scores of other data, and no evaluation deletes a user's file."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import eval_base_model
from helpers import fails_with, make_quadrants
from lib.datasets.contents import hash_contents
from lib.datasets.folder import FolderDataset
from lib.datasets.videos import add_flow
from lib.evaluation import evaluate, scoring
from lib.optflow.settings import FlowSettings

IMAGE, SEGMENTS = make_quadrants()
ARGV = ["--data_root=data", "--base_model_weights=none", "--nspix=6", "--metrics=asa", "--out_dir=o"]


@pytest.fixture(autouse=True)
def _data(tmp_path, monkeypatch):
    """Write two samples in formats whose size does not depend on the content."""
    monkeypatch.chdir(tmp_path)
    for folder in ("data/images", "data/labels", "depth"):
        Path(folder).mkdir(parents=True)
    for name in "ab":
        Image.fromarray(IMAGE).save(f"data/images/{name}.bmp")
        np.save(f"data/labels/{name}.npy", SEGMENTS + (name == "b"))
        np.save(f"depth/{name}.npy", np.float32(SEGMENTS + 1))


def read_files():
    return {path: path.read_bytes() for path in Path("o").rglob("*") if path.is_file()}


def mirror(file):
    if file.endswith(".npy"):
        np.save(file, np.load(file)[:, ::-1])
    else:
        Image.fromarray(np.asarray(Image.open(file))[:, ::-1]).save(file)


@pytest.mark.slow
def test_edited_files_of_the_same_size_stop_a_resumed_evaluation(capsys):
    argv = [*ARGV, "--extra=depth"]
    eval_base_model.main(argv)
    before = read_files()
    kinds = {
        "data/images/b.bmp": "images",
        "data/labels/b.npy": "ground truth",
        "depth/b.npy": "extra channels",
    }
    for file, kind in kinds.items():
        mirror(file)
        error = fails_with(eval_base_model.main, [*argv, "--resume", "--compare=grid"], capsys)
        assert f"the files with the {kind}" in error
        assert read_files() == before
        mirror(file)
    Path("moved").mkdir()
    shutil.move("data", "moved")
    (rows,) = eval_base_model.main([*argv, "--data_root=moved/data", "--resume", "--compare=grid"]).values()
    assert rows[-1]["method"] == "grid"


def test_label_maps_of_other_images_stop_a_resumed_evaluation(capsys):
    Path("theirs").mkdir()
    np.save("theirs/a.npy", SEGMENTS)
    eval_base_model.main([*ARGV, "--compare=theirs"])
    Path("theirs/a.npy").rename("theirs/b.npy")
    assert "another run" in fails_with(eval_base_model.main, [*ARGV, "--compare=theirs", "--resume"], capsys)


def test_the_checksums_cover_pairs_flow_and_neighbors():
    def hash_table(mask="a"):
        header, first = "video,image,ground_truth,flow", f"v,data/images/a.bmp,data/labels/{mask}.npy,a.npy"
        Path("t.csv").write_text(f"{header}\n{first}\nv,data/images/b.bmp,,\n")
        dataset = FolderDataset(Path("t.csv"), flow_paths=[])
        add_flow(dataset, FlowSettings(""))
        return hash_contents(dataset)

    def changed(before, after):
        return [kind for kind in before if before[kind] != after[kind]]

    np.save("a.npy", np.zeros((*SEGMENTS.shape, 2), np.float32))
    first = hash_table()
    assert changed(first, hash_table(mask="b")) == ["ground truth"]
    np.save("a.npy", np.full((*SEGMENTS.shape, 2), 0.1, np.float32))
    second = hash_table()
    Image.fromarray(IMAGE // 2 * 2).save("data/images/b.bmp")  # This frame is only a neighbor.
    assert changed(first, second) == changed(second, hash_table()) == ["extra channels or flow"]


def test_results_of_another_version_stay_until_the_new_ones_are_complete(monkeypatch):
    eval_base_model.main(ARGV)
    record = json.loads(Path("o/run.json").read_text())
    del record["versions"]["ssn_superpixels"], record["options"]["no_boundary_map"]
    del record["data"]["data"]["contents_sha256"]
    Path("o/run.json").write_text(json.dumps(record))
    Path("o/pictures/data_extremes_ssn_pix.png").write_bytes(b"old")
    before, segmented, segment_image = read_files(), [], scoring.segment_image

    def stop_once(image, *arguments):
        segmented.append(image.name)
        if segmented == ["a", "b"]:
            raise KeyboardInterrupt
        return segment_image(image, *arguments)

    monkeypatch.setattr(scoring, "segment_image", stop_once)
    monkeypatch.setattr(evaluate, "write_examples", lambda *arguments: None)
    with pytest.raises(KeyboardInterrupt):
        eval_base_model.main([*ARGV, "--resume"])
    assert before.items() <= read_files().items()
    eval_base_model.main([*ARGV, "--resume"])
    assert segmented == ["a", "b", "b"]
    assert read_files().keys() == before.keys() - {Path("o/pictures/data_extremes_ssn_pix.png")}
    assert "contents_sha256" in Path("o/run.json").read_text()
    assert [path.name for path in Path("o").iterdir() if path.is_dir()] == ["pictures"]


def test_only_own_files_are_deleted():
    Path("o/pictures").mkdir(parents=True)
    Path("o/pictures/pairs.csv").write_text("of a training run")
    eval_base_model.main([*ARGV, "--compare=grid"])
    assert Path("o/pictures/pairs.csv").read_text() == "of a training run"
    names = "pictures/data_for_the_paper.png", "pictures/data_asa.png", "curve_means.csv"
    own = {Path("o", name): b"mine" for name in names}
    for path, content in own.items():
        path.write_bytes(content)
    eval_base_model.main([*ARGV, "--overwrite"])
    assert own.items() <= read_files().items()
    assert not Path("o/comparisons.csv").exists()
