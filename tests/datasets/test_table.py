"""A table of samples is believed, and the table that a run writes gives the same dataset again."""

import csv
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import classify_superpixels
import eval_base_model
import eval_optflow_composite_model
import train_base_model
import train_optflow_composite_model
from helpers import fails_with, make_quadrants, make_texture, write_flo
from lib.cli.datasets import take_split
from lib.datasets.base import explain_single_video, fingerprint, groups_of
from lib.datasets.folder import FolderDataset
from lib.datasets.splits import FOR_EVALUATION, FOR_TRAINING, find_splits, separate
from lib.datasets.videos import add_flow
from lib.optflow.archive import write_flow_archive
from lib.optflow.settings import FlowSettings
from lib.outputs.pair_table import PAIR_TABLE, write_pairs
from lib.runtime.errors import InputError

SHAPE = 32, 48
QUICK = ["--nspix=12", "--metrics=asa", "--nworkers=0", "--device=cpu"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")


def save(path, array):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    np.save(path, array) if path.endswith(".npy") else Image.fromarray(array).save(path)


def save_images(*names):
    """Write data/<name>.png, its mask data/m/<name>.png, and its depth data/d/<name>.npy."""
    for seed, name in enumerate(names):
        image_rgb, labels = make_quadrants(*SHAPE, seed=seed)
        save(f"data/{name}.png", image_rgb)
        save(f"data/m/{name}.png", np.uint8(labels + seed))
        save(f"data/d/{name}.npy", np.float32(labels + 10 + seed))


def save_video(name, numbers, annotated, speed=2):
    """Write frames that move to the right, and the masks of some."""
    texture = make_texture(SHAPE[0], 200, seed=len(name)).astype(np.uint8)
    for number in numbers:
        save(f"data/images/{name}/f{number}.png", texture[:, 100 - speed * number :][:, : SHAPE[1]])
        if number in annotated:
            save(f"data/masks/{name}/f{number}.png", np.uint8(np.tri(*SHAPE, number)))


def open_table(*lines, **options):
    Path("data/samples.csv").write_text("\n".join(lines), "utf-8")
    return FolderDataset(Path("data/samples.csv"), **options)


def reopen(dataset, **options):
    write_pairs({"data": dataset}, Path("out"), are_splits=False)
    return FolderDataset(Path("out", PAIR_TABLE), **options)


def assert_equal(dataset, other):
    assert (fingerprint(dataset), find_splits(dataset)) == (fingerprint(other), find_splits(other))
    assert [each.video for each in dataset.samples] == [each.video for each in other.samples]
    for idx in range(len(dataset)):
        np.testing.assert_equal(tuple(dataset[idx]), tuple(other[idx]))


def test_pairs_splits_and_videos_are_believed():
    save_images("train/a1", "train/a2", "b")
    rows = "test,,train/a1.png,m/b.png", "Valid,v\u00a01,train/a2.png,m/train/a1.png", ",v 1,b.png,"
    dataset = open_table("split,video,image,ground_truth", *rows)
    assert [(dataset[idx].name, dataset[idx].annotations[0].min()) for idx in (0, 1)] == [
        ("a1", 2),
        ("a2", 0),
    ]
    assert (find_splits(dataset), [each.video for each in dataset.samples]) == (["test", "val"], ["", "v 1"])


@pytest.mark.parametrize(
    "text",
    [
        '\ufeffimage;ground_truth\r\n"é, 1.png";m\\é, 1.png\r\n;\r\n',
        'My samples,,\n\n Image , Ground Truth ,notes,\n"é, 1.png", "m/é, 1.png" ,good,\n,,,\n',
        "sep=\t\nvideo\tground_truth\timage\nNA\tm/é, 1.png\t./é, 1.png",
    ],
)
def test_tables_of_spreadsheets(text):
    save_images("é, 1")
    (sample,) = open_table(text).samples
    assert (sample.image.name, sample.labels[0].file.parent.name, sample.video) == ("é, 1.png", "m", "")


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("train,,c.png,m/b.png", r"row 3: .*c\.png does not exist"),
        ("train,,b.png,m", "row 3: .*m is a folder"),
        ("dev,,b.png,m/b.png", "row 3: the split dev is unknown"),
        ("val,,./a.png,m/b.png", r"row 3: .*a\.png is already in row 2"),
        ('val,,b.png,"m/b.png', "unclosed quote in row 3"),
        ("val,,,m/b.png", "row 3: the image is missing"),
        ("val,,b.png,m/b.png,x", "row 3 has more cells"),
    ],
)
def test_an_error_names_its_row(row, message):
    save_images("a", "b")
    with pytest.raises(InputError, match=message):
        open_table("split,video,image,ground_truth", "train,,a.png,m/a.png", row)


@pytest.mark.parametrize("delimiter", ",;")
@pytest.mark.parametrize("later", ["", '"fine"', '"open too', 30_000 * "long "], ids=len)
def test_an_unclosed_quote_names_its_row(delimiter, later):
    save_images(*"abc")
    lines = [
        "image,ground_truth,note",
        'a.png,m/a.png,"two\nlines"',
        'b.png,m/b.png,"blurred',
        f"c.png,m/c.png,{later}",
    ]
    with pytest.raises(InputError, match="unclosed quote in row 3"):
        open_table(*(line.replace(",", delimiter) for line in lines))


def test_closed_quotes_may_hold_lines_and_precede_text():
    save_images(*"abc")
    notes = '"two\nlines"', '"good" enough', '5" wide'
    rows = (f'"{name}.png" ,m/{name}.png,{note}' for name, note in zip("abc", notes, strict=True))
    assert len(open_table("image,ground_truth,note", *rows)) == 3


def test_rows_without_ground_truth_stop_only_a_command_that_uses_their_split(caplog):
    save_images(*"abcd")
    rows = "split,image,ground_truth", "train,a.png,m/a.png", "val,b.png,m/b.png", "test,c.png,"
    assert find_splits(take_split(open_table(*rows), "evaluation", FOR_EVALUATION)) == ["val"]
    assert "skipped the rows of the test split, because none has ground truth" in caplog.text
    dataset = open_table(*rows, "test,d.png,m/d.png")
    assert find_splits(take_split(dataset, "training", FOR_TRAINING)) == ["train"]
    with pytest.raises(InputError, match=r"row 4: c\.png has no ground truth"):
        take_split(dataset, "evaluation", FOR_EVALUATION)


@pytest.mark.parametrize(
    ("header", "message"),
    [("image,mask,", "needs a header"), ("image,ground_truth,splits", "name it split")],
)
def test_a_wrong_header_is_rejected(header, message):
    save_images("a")
    with pytest.raises(InputError, match=message):
        open_table(header, "a.png,m/a.png,val")


def test_the_rows_of_a_video_are_its_order_of_time():
    save_video("bay", range(3), [1])
    rows = (f"v,images/bay/f{idx}.png,{'masks/bay/f1.png' * (idx == 1)}" for idx in (2, 1, 0))
    dataset = open_table("video,image,ground_truth", *rows, flow_paths=[])
    add_flow(dataset, FlowSettings("medium"))
    assert np.median(dataset[0].extra, axis=(0, 1)).round().tolist() == [0, -2, 0, 2]


def test_a_video_in_two_splits_stays_there_with_a_caveat(caplog):
    for name in ("bay", "reef"):
        save_video(name, range(2), range(2))
    rows = [
        f"{split},{name},images/{name}/f{idx}.png,masks/{name}/f{idx}.png"
        for idx, split in enumerate(("train", "val"))
        for name in ("bay", "reef")
    ]
    dataset = open_table("split,video,image,ground_truth", *rows)
    *sets, is_disjoint = separate(dataset.subset([0, 1]), dataset.subset([2, 3]))
    assert ([*map(len, sets)], is_disjoint) == ([2, 2], False)
    assert "optimistic" in caplog.text


@pytest.mark.parametrize("is_zipped", [False, True])
def test_channels_and_entries_of_annotation_files_are_found_again(is_zipped):
    save_images("x/1", "x/2", "x/3")
    shutil.rmtree("data/m")
    shutil.move("data/d", "depth")
    Path("depth/x/2.npy").unlink()
    np.savez("stack.npz", heat=np.random.default_rng(0).random((3, *SHAPE)), other=np.ones((3, *SHAPE)))
    images = [{"id": idx, "file_name": f"frame_{idx:03}.png"} for idx in (1, 2, 3)]
    shapes = [{"image_id": idx, "segmentation": [[0, 0, 9 * idx, 0, 0, 20]]} for idx in (1, 2, 3)]
    Path("data/coco.json").write_text(json.dumps({"images": images, "annotations": shapes}))
    root = Path(shutil.make_archive("data", "zip", "data") if is_zipped else "data")
    dataset = FolderDataset(root, channels={"sources": ["depth", "stack.npz:heat"]})
    assert_equal(dataset, reopen(dataset, channels={"sources": []}))


@pytest.mark.parametrize("kind", ["estimated", "files", "HDF5", "every third frame"])
def test_videos_are_found_again(kind):
    numbers = range(0, 12, 3) if kind == "every third frame" else range(8, 12)  # f10 follows f9.
    flow = np.full((*SHAPE, 2), (0, 2), np.float32)
    for name in ("bay", "reef"):
        save_video(name, numbers, numbers[1:3])
        Path("flow", name).mkdir(parents=True)
        if kind == "HDF5":
            frames = [np.dstack([flow, -flow])] * len(numbers)
            write_flow_archive(Path(f"flow/optflow_dis_{name}.h5"), frames, {})
        for number in numbers if kind != "HDF5" else ():
            write_flo(Path(f"flow/{name}/f{number}.flo"), flow)
    dataset = FolderDataset(Path("data"), flow_paths=[] if kind == "estimated" else ["flow"])
    add_flow(dataset, FlowSettings("medium"))
    other = reopen(dataset, flow_paths=[])
    add_flow(other, FlowSettings("medium"))
    assert_equal(dataset, other)
    assert (other[0].neighbors.previous is None) == (kind == "every third frame")


def save_table_scene(name, objects, rng):
    rows, cols = np.indices((60, 80))
    labels = np.uint8((cols > 20 - rows // 3) & (cols < 65 + rows // 2))
    image = np.where(labels[..., None], (200, 180, 170), (70, 50, 35)) + rng.normal(0, 3, (60, 80, 3))
    for label, (row, col, radius, *color) in enumerate(objects, 2):
        inside = np.hypot(rows - row, cols - col) < radius
        image[inside], labels[inside] = color, label
    save(f"data/images/{name}.png", image.clip(0, 255).astype(np.uint8))
    save(f"data/masks/{name}.png", labels)


@pytest.mark.parametrize("are_replaced", [True, False])
def test_only_the_same_objects_on_a_table_are_a_video(are_replaced, caplog):
    rng = np.random.default_rng(0)
    objects = rng.integers([12, 25, 4, 90, 90, 90], [48, 55, 8, 230, 230, 230], (11, 3, 6))
    for idx in range(11):
        save_table_scene(idx, objects[idx] if are_replaced else objects[0] + [0, idx, 0, 0, 0, 0], rng)
    dataset = FolderDataset(Path("data"))
    assert len(set(groups_of(dataset)[0])) == (11 if are_replaced else 1)
    explain_single_video(dataset, "data")
    assert ("no standard error" in caplog.text) != are_replaced
    assert_equal(dataset, reopen(dataset))


def test_an_error_about_pairs_names_the_table(capsys):
    save_images("a")
    shutil.rmtree("data/m")
    shutil.rmtree("data/d")
    assert "in a table of samples" in fails_with(eval_base_model.main, ["--data_root=data"], capsys)


def test_an_option_must_not_contradict_the_table(capsys):
    save_images("a")
    open_table("image,ground_truth", "a.png,m/a.png")
    for option in ("--labels=data/d", "--extra=data/d"):
        assert "samples.csv" in fails_with(
            eval_base_model.main, ["--data_root=data/samples.csv", option], capsys
        )


def read_csv(path):
    with Path(path).open(encoding="utf-8-sig") as file:
        return [{key: cell for key, cell in row.items() if "sec" not in key} for row in csv.DictReader(file)]


@pytest.mark.slow
@pytest.mark.parametrize("repeated", [[], ["--labels=data/m", "--extra=data/d"]])
def test_an_evaluation_of_its_own_table_has_the_same_scores(repeated):
    save_images("x/a", "x/b", "y/a")
    main = eval_optflow_composite_model.main
    first = main(["--data_root=data", "--labels=data/m", "--extra=data/d", "--out_dir=one", *QUICK])
    second = main([f"--data_root=one/{PAIR_TABLE}", "--out_dir=two", *repeated, *QUICK])
    assert [row["asa"] for row in first["data"]] == [row["asa"] for row in second["pairs.csv"]]
    assert read_csv(f"one/{PAIR_TABLE}") == read_csv(f"two/{PAIR_TABLE}")


@pytest.mark.slow
def test_a_run_on_its_own_table_trains_the_same_model(base_weights):
    save_video("bay", range(12), range(12))
    options = f"--init_weights {base_weights} --recipe finetune --train_iter 1 --crop_size 32 --nspix 4"
    options += " --val_nspix 6 --deepfdim 4 --nworkers 0"
    first, second = (
        train_base_model.main(f"--data_root {root} --out_dir {out} {options}".split())
        for root, out in (("data", "one"), (f"one/{PAIR_TABLE}", "two"))
    )
    assert first.data.fingerprints == second.data.fingerprints
    assert read_csv(f"one/{PAIR_TABLE}") == read_csv(f"two/{PAIR_TABLE}")
    assert all(map(torch.equal, first.model.parameters(), second.model.parameters(), strict=True))


@pytest.mark.slow
def test_the_classifier_takes_a_table():
    for name, split in (("a", "train"), ("b", "test")):
        save(f"data/{name}.png", np.uint8(200 * np.tri(*SHAPE, len(split))))
        save(f"data/{split}.png", np.uint8(np.tri(*SHAPE, len(split))))
    open_table("split,image,ground_truth", "train,a.png,train.png", "test,b.png,test.png")
    ious = classify_superpixels.main(["data/b.png", "--data_root=data/samples.csv", "--spixel_size=4"])
    assert min(ious.values()) > 0.9


@pytest.mark.parametrize(
    ("files", "inset", "n_annotations"),
    [("aa", 1, 2), ("ab", 1, 2), ("ab", 12, 1)],
    ids=["twice", "two files", "parts"],
)
def test_a_coco_image_that_was_annotated_twice_has_two_annotations(files, inset, n_annotations):
    save("data/images/cell.png", make_quadrants(*SHAPE)[0])
    contents = {name: {"images": [], "annotations": []} for name in files}
    for idx, name in enumerate(files):
        left = 4 + inset * idx
        contents[name]["images"].append({"id": idx, "file_name": "cell.png", "height": 32, "width": 48})
        contents[name]["annotations"].append(
            {"image_id": idx, "segmentation": [[left, 4, 22, 4, 22, 20, left, 20]]}
        )
        Path(f"data/{name}.json").write_text(json.dumps(contents[name]))
    dataset = FolderDataset(Path("data"))
    assert [labels.max() for labels in dataset[0].annotations] == n_annotations * [3 - n_annotations]
    assert_equal(dataset, reopen(dataset))


def test_polygons_outside_their_image_are_rejected():
    pytest.importorskip("pyogrio")
    save_images("a")
    polygon = {"type": "Polygon", "coordinates": [[[500, 500], [600, 500], [600, 600], [500, 500]]]}
    Path("data/a.geojson").write_text(json.dumps({"type": "Feature", "properties": {}, "geometry": polygon}))
    with pytest.raises(InputError, match="has no polygon inside"):
        open_table("image,ground_truth", "a.png,a.geojson")


@pytest.mark.slow
def test_a_composite_trains_on_the_column_extra_and_believes_that_zeros_are_measured():
    save_images("a", "b")
    for name in "ab":
        save(f"data/d/{name}.npy", np.float32(np.tri(*SHAPE) * (9 + make_texture(*SHAPE) / 255)))
    open_table("split,image,ground_truth,extra", "train,a.png,m/a.png,d/a.npy", "val,b.png,m/b.png,d/b.npy")
    data = ["--data_root=data/samples.csv", "--extra_missing=-1"]
    run = train_optflow_composite_model.main([*data, "--train_iter=1", "--batchsize=1", "--nworkers=0"])
    assert (run.model.inputs.n_channels, len(run.data.scored_set)) == (1, 1)
