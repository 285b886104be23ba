"""The train, val and test folders of `--data_root`, and the mirrors of BSDS500."""

import shutil
from argparse import Namespace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import choose_settings
import eval_base_model
import eval_optflow_composite_model
import train_base_model
from helpers import fails_with, make_quadrants
from lib.cli.datasets import open_training_sets, open_without_test_split
from lib.datasets.base import fingerprint
from lib.datasets.bsds import BSDSDataset
from lib.runtime.errors import InputError

SIZES = {"train": 4, "val": 2, "test": 3}
QUICK = ["--nspix=12", "--metrics=asa", "--nworkers=0", "--device=cpu"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")


def write_dataset(sizes=SIZES, layout="{split}/{kind}", kinds=("images", "masks")):
    """Write `data`, whose splits use the same file names. The top left pixel identifies each sample."""
    marker = 0
    for split, n_images in sizes.items():
        for name in ["ant", "bee", "cat", "dog"][:n_images]:
            marker += 1
            image_rgb, labels = make_quadrants(seed=marker)
            image_rgb[0, 0] = marker
            contents = {"images": image_rgb, "masks": np.uint8(labels), "depth": np.uint16(labels + marker)}
            for kind in kinds:
                folder = Path("data", layout.format(split=split, kind=kind))
                folder.mkdir(parents=True, exist_ok=True)
                Image.fromarray(contents[kind]).save(folder / f"{name}.png")


def options(**given):
    unset = (
        "labels",
        "ignore_label",
        "value_range",
        "bands",
        "hold_out",
        "extra",
        "extra_bands",
        "extra_missing",
    )
    defaults = {**dict.fromkeys(unset), "data_root": Path("data"), "train_iter": 100, "batchsize": 1}
    return Namespace(**defaults | given)


def markers(dataset):
    return [int(dataset[idx].image_rgb[0, 0, 0]) for idx in range(len(dataset))]


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["{split}/{kind}", "{kind}/{split}", "training/{split}/{kind}"])
@pytest.mark.parametrize(
    ("names", "is_zipped"),
    [
        (("train", "val", "test"), True),
        (("Training", "valid", "TestSet"), False),
        (("train2017", "val2017", "test2017"), False),
    ],
)
def test_training_uses_train_and_val(names, layout, is_zipped, caplog):
    write_dataset(dict(zip(names, SIZES.values(), strict=True)), layout)
    root = Path(shutil.make_archive("data", "zip", base_dir="data") if is_zipped else "data")
    train_set, val_set = open_training_sets(options(data_root=root), None)
    assert (markers(train_set), markers(val_set)) == ([1, 2, 3, 4], [5, 6])
    assert "the test split with 3 images is reserved for evaluation" in caplog.text
    assert "skipped" not in caplog.text


def test_images_outside_the_split_folders_are_reported(caplog):
    caplog.set_level("WARNING")
    write_dataset({"train": 4, "val": 2, "more": 3})
    open_training_sets(options(), None)
    assert "skipped 3 images outside the split folders" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "trained", "evaluated"),
    [
        ({"train": 4, "test": 2}, [1, 2, 3, 4], [5, 6]),
        ({"train": 4, "valid": 2}, [1, 2, 3, 4, 5, 6], [5, 6]),
        ({"val": 4, "test": 2}, [1, 2, 3, 4], [5, 6]),
        ({"trainval": 4, "test": 2}, [1, 2, 3, 4], [5, 6]),
        ({"bus": 1, "test_tubes": 2, "train": 1}, [1, 2, 3, 4], [1, 2, 3, 4]),  # These are classes.
    ],
)
def test_only_some_splits(sizes, trained, evaluated):
    write_dataset(sizes)
    train_set, val_set = open_training_sets(options(), None)
    assert sorted(markers(train_set) + markers(val_set)) == trained
    assert markers(open_without_test_split(options())) == trained
    args = eval_base_model.build_parser().parse_args(["--data_root=data"])
    assert markers(eval_base_model.open_set(args, "data_root").dataset) == evaluated


@pytest.mark.parametrize("open_data", [partial(open_training_sets, resume=None), open_without_test_split])
def test_the_test_folder_is_never_trained_on(open_data):
    write_dataset({"test": 3})
    with pytest.raises(InputError, match="only in its test folder, which is reserved for evaluation"):
        open_data(options())


def test_given_validation_set_replaces_the_val_folder(caplog):
    write_dataset()
    for root, expected in {"data": [5, 6], "data/test": [7, 8, 9]}.items():
        train_set, val_set = open_training_sets(options(val_data_root=Path(root), hold_out=3), None)
        assert (markers(train_set), markers(val_set)) == ([1, 2, 3, 4], expected)
    assert "--hold_out is not used" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["{split}/{kind}", "{kind}/{split}"])
def test_each_split_keeps_its_labels_and_extra_channels(layout):
    write_dataset(layout=layout, kinds=("images", "masks", "depth"))
    labels, extra = (f"data/{layout.format(split='*', kind=kind)}" for kind in ("masks", "depth"))
    for dataset in open_training_sets(options(labels=[labels], extra=[extra]), None):
        assert [dataset[idx].extra[0, 0, 0] for idx in range(len(dataset))] == markers(dataset)
    argv = ["--data_root=data", f"--labels={labels}", f"--extra={extra}", *QUICK]
    assert [row["images"] for row in eval_optflow_composite_model.main(argv)["data"]] == [3, 3]


@pytest.mark.slow
def test_settings_are_tuned_on_val(base_weights, monkeypatch):
    write_dataset()
    monkeypatch.setattr(
        choose_settings, "choose_settings", lambda segmenter, dataset, *_, **__: markers(dataset)
    )
    assert choose_settings.main([f"--weights={base_weights}", "--data_root=data", "--out=o.pth"]) == [5, 6]


@pytest.mark.parametrize("truth", ["groundTruth", "ground_truth"])
def test_mirrors_of_bsds(bsds_root, truth, capsys):
    mirror = Path(shutil.copytree(bsds_root / "BSDS500/data", "mirror"))
    (mirror / "groundTruth").rename(mirror / truth)
    expected = fingerprint(BSDSDataset(bsds_root, "test"))
    for root in (mirror, bsds_root / "BSDS500", bsds_root.parent):
        dataset = BSDSDataset(root, "test")
        assert (fingerprint(dataset), len(dataset[0].annotations)) == (expected, 2)
    assert "give the folder as --bsds_root" in fails_with(
        eval_base_model.main, ["--data_root=mirror"], capsys
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data_root", "val_data_root", "expected"),
    [
        ("data", "data/more", ([1, 2, 3, 4], [5, 6])),  # The validation folder is inside the training folder.
        ("data/most", "data", ([1, 2, 3, 4], [5, 6])),
        ("data/most", "data/most", ([2, 4], [1, 3])),
        ("data", "copy", ([1, 2, 3, 4], [5, 6])),
    ],
)
@pytest.mark.usefixtures("no_training")
def test_no_image_is_trained_and_validated_on(data_root, val_data_root, expected, base_weights):
    write_dataset({"most": 4, "more": 2})
    shutil.copytree("data/more", "copy")
    data = f"--data_root {data_root} --val_data_root {val_data_root} --init_weights {base_weights}"
    sizes = (
        "--recipe finetune --train_iter 1 --crop_size 32 --nspix 4 --val_nspix 6 --deepfdim 4 --nworkers 0"
    )
    data = train_base_model.main(f"{data} {sizes}".split()).data
    assert (markers(data.train_set), markers(data.scored_set)) == expected
    assert data.is_disjoint
