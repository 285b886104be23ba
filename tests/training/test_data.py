"""A run splits its data by scene, checks the ground truth, and validates at the scale of the objects."""

import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from skimage.data import binary_blobs

import segment
import train_base_model
from lib.checkpoints.weights import read_checkpoint
from lib.datasets.base import hold_out
from lib.datasets.davis import DAVISDataset
from lib.datasets.folder import FolderDataset
from lib.datasets.splits import find_scenes
from lib.runtime.errors import InputError
from lib.training.data import prepare_data
from lib.training.run_folder import read_log
from scenes import make_scenes, write_scenes

TINY = "--n_mid_channels 4 --deepfdim 4 --train_iter 1 --batchsize 1 --crop_size 32 --nspix 4 --nworkers 0"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")


def train(options):
    return train_base_model.main(f"{TINY} --recipe original --device cpu {options}".split())


def write(path, pixels):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(np.uint8(pixels)).save(path)


def write_objects(name, is_object, labels=None, root="data"):
    """Write a noisy image that shows the objects, with `labels` or else with its true mask."""
    noise = np.random.default_rng(list(name.encode())).normal(0, 6, is_object.shape)
    write(f"{root}/images/{name}.png", 60 + 130 * is_object + noise)
    write(f"{root}/masks/{name}.png", is_object if labels is None else labels)


def make_cells(shape, step=16, width=7):
    rows, cols = np.indices(shape)
    return (rows % step < width) & (cols % step < width)


def write_video(name, n_frames, image_path="data/{name}_{idx}.jpg", mask_path="data/{name}_{idx}.png"):
    background = (
        np.random.default_rng(list(name.encode())).integers(0, 200, (4, 5, 3)).repeat(8, 0).repeat(8, 1)
    )
    for idx in range(n_frames):
        is_object = np.roll(make_cells((32, 40), step=40), idx, axis=1)
        write(image_path.format(name=name, idx=idx), np.where(is_object[..., None], 255, background))
        write(mask_path.format(name=name, idx=idx), is_object)


def open_davis(*videos):
    Path("list.txt").write_text("\n".join(videos))
    return DAVISDataset(Path(), "list.txt")


def prepare(root="data", **options):
    train_set, val_set = hold_out(FolderDataset(Path(root), **options), "auto")
    return prepare_data(train_set, {"val": val_set})


@pytest.fixture
def davis():
    for name, n_frames in (("a", 2), ("b", 6)):
        write_video(
            name,
            n_frames,
            "DAVIS/JPEGImages/480p/{name}/{idx}.jpg",
            "DAVIS/Annotations/480p/{name}/{idx}.png",
        )


@pytest.mark.usefixtures("davis")
def test_validation_videos_are_separated_before_they_are_thinned():
    data = prepare_data(open_davis("a", "b"), {"val": open_davis("b")}, max_validation_frames=2)
    assert data.train_set.image_names == ["a/0.jpg", "a/1.jpg"]
    assert data.scored_set.image_names == ["b/0.jpg", "b/3.jpg"]
    assert data.is_disjoint


@pytest.mark.usefixtures("davis")
def test_a_resumed_run_that_has_trained_on_a_validation_video_is_not_disjoint():
    """Version 1.11 removed only the thinned frames from the training set."""
    leaked = prepare_data(open_davis("b").subset([1, 2, 4, 5]), {})
    torch.save({"weights": {"bias": torch.zeros(1)}, **leaked.description}, "last_model.pth")
    options = {"resume": Path("last_model.pth"), "max_validation_frames": 2}
    assert not prepare_data(open_davis("a", "b"), {"val": open_davis("b")}, **options).is_disjoint


@pytest.mark.usefixtures("davis")
def test_a_run_that_stores_unseparated_sets_resumes_with_them():
    torch.save({"weights": {"bias": torch.zeros(1)}, "is_separated": False}, "last_model.pth")
    data = prepare_data(open_davis("a", "b"), {"val": open_davis("b")}, resume=Path("last_model.pth"))
    assert (len(data.train_set), data.is_disjoint, data.description["is_separated"]) == (8, False, False)


def test_a_copied_frame_takes_no_other_frame_out_of_training():
    for name in ("bus", "car", "van"):
        write_video(name, 4)
    Path("val").mkdir()
    for suffix in ("jpg", "png"):
        shutil.copy(f"data/car_2.{suffix}", f"val/other.{suffix}")
    data = prepare_data(FolderDataset(Path("data")), {"val": FolderDataset(Path("val"))})
    frames = [f"{name}_{idx}" for name in ("bus", "car", "van") for idx in range(4)]
    assert data.train_set.image_names == [name for name in frames if name != "car_2"]
    assert data.is_disjoint


def test_a_black_frame_does_not_join_videos():
    for split, name in (("train", "bus"), ("train", "van"), ("val", "car")):
        write_video(name, 4, f"data/{split}/{{name}}/{{idx}}.jpg", f"data/{split}/{{name}}/{{idx}}.png")
        write(f"data/{split}/{name}/0.jpg", np.zeros((32, 40, 3)))
    data = prepare_splits()
    assert data.train_set.image_names == [f"{name}/{idx}" for name in ("bus", "van") for idx in (1, 2, 3)]
    assert len(set(find_scenes(FolderDataset(Path("data"))))) == 4  # The black frames are a scene.


def test_a_copied_video_is_one_scene_with_its_original():
    for name in ("bus", "van"):
        write_video(name, 4, "data/{name}/{idx}.jpg", "data/{name}/{idx}.png")
    shutil.copytree("data/bus", "data/coach")
    scenes = find_scenes(FolderDataset(Path("data")))
    assert (len(set(scenes[:8])), len(set(scenes))) == (1, 2)


def test_a_resumed_run_keeps_its_split_although_the_rules_have_changed():
    for split, name in (("train", "bus"), ("train", "van"), ("val", "car")):
        write_video(name, 4, f"data/{split}/{{name}}/{{idx}}.jpg", f"data/{split}/{{name}}/{{idx}}.png")
    train_set, val_set = (FolderDataset(Path("data", split)) for split in ("train", "val"))
    stored = prepare_data(train_set.subset(range(4)), {"val": val_set}).description
    stored |= {"image_names_sha256": prepare_splits().fingerprints}
    torch.save({"weights": {"bias": torch.zeros(1)}, **stored}, "last_model.pth")
    data = prepare_data(train_set, {"val": val_set}, resume=Path("last_model.pth"))
    assert (data.train_set.image_names, len(data.scored_set)) == ([f"bus/{idx}" for idx in range(4)], 4)


def spread_video(name, layout, splits=("train", "val"), *, is_renumbered=False):
    """Write a video of eight frames whose frames alternate between the splits."""
    write_video(name, 8, "whole/{idx}.jpg", "whole/{idx}.png")
    for idx in range(8):
        number = idx // 2 if is_renumbered else idx
        path = Path("data", layout.format(split=splits[idx % 2], name=name, idx=number))
        path.parent.mkdir(parents=True, exist_ok=True)
        for suffix in (".jpg", ".png"):
            Path(f"whole/{idx}{suffix}").rename(path.with_suffix(suffix))


def prepare_splits(splits=("train", "val"), **options):
    train_set, val_set = (FolderDataset(Path("data", split), **options) for split in splits)
    return prepare_data(train_set, {"val": val_set})


def videos_in(dataset):
    return {name for name in ("park", "street") for image in dataset.image_names if name in image}


@pytest.mark.parametrize("flow_paths", [None, []], ids=["images", "flow"])
@pytest.mark.parametrize(
    ("layout", "splits", "is_renumbered"),
    [
        ("{split}/{name}/{idx}", ("train", "val"), False),
        ("{split}/{name}/{idx}", ("train2017", "ValidSet"), True),
        ("{split}/{name}_{idx}", ("train", "val"), False),
    ],
)
def test_a_video_in_the_val_folder_is_not_trained_on(layout, splits, is_renumbered, flow_paths):
    spread_video("street", layout, splits, is_renumbered=is_renumbered)
    spread_video("park", layout, 2 * splits[:1])
    data = prepare_splits(splits, flow_paths=flow_paths)
    assert (videos_in(data.train_set), videos_in(data.scored_set)) == ({"park"}, {"street"})
    assert data.is_disjoint


def test_splits_that_share_all_videos_are_divided_by_video():
    for name in ("park", "street"):
        spread_video(name, "{split}/{name}/{idx}")
    data = prepare_splits()
    assert (videos_in(data.train_set), videos_in(data.scored_set)) == ({"street"}, {"park"})


def test_the_only_video_in_both_splits_is_rejected():
    spread_video("street", "{split}/{name}/{idx}")
    with pytest.raises(InputError, match=r"the only training video, in data.train.street, also validates"):
        prepare_splits(flow_paths=[])


def test_unnamed_videos_with_equal_frame_names_are_different_videos():
    for split, name in (("train", "park"), ("val", "street")):
        write_video(name, 4, f"data/{split}/{{idx}}.jpg", f"data/{split}/{{idx}}.png")
    data = prepare_splits()
    assert (len(data.train_set), len(data.scored_set), data.is_disjoint) == (4, 4, True)


@pytest.mark.parametrize(("later", "n_trained"), [(17_000_001, 4), (17_003_000, 8)], ids=["minutes", "days"])
def test_videos_of_one_name_differ_if_they_were_recorded_days_apart(later, n_trained):
    videos = [
        ("park", "train", "1", 17_000_000),
        ("hall", "train", "2", 17_000_000),
        ("yard", "val", "1", later),
    ]
    for name, split, folder, start in videos:
        path = f"data/{split}/{{}}/seq{folder}/{start}0{{{{idx}}}}"
        write_video(name, 4, path.format("images") + ".jpg", path.format("masks") + ".png")
    assert len(prepare_splits().train_set) == n_trained


def test_the_frames_of_a_single_video_are_divided_but_not_disjoint():
    write_video("car", 12)
    data = prepare()
    assert not set(data.train_set.image_names) & set(data.scored_set.image_names)
    assert not data.is_disjoint


@pytest.mark.slow
@pytest.mark.parametrize(("n_images", "is_too_few"), [(4, True), (6, False)])
def test_the_verdict_says_what_it_rests_on(n_images, is_too_few, caplog):
    write_scenes("data", make_scenes("texture", n_images))
    train("--data_root data --val_nspix 6 --hold_out auto")
    verdict, *caveats, advice, _ = caplog.messages[-4 if is_too_few else -3 :]
    assert "gain over the default model: " in verdict
    assert advice.startswith(("next: python ", "use the default model: python "))
    assert "held-out" in verdict
    assert "optimistic" not in caplog.text
    assert caplog.text.count("fewer than three images") == str(caveats).count("fewer than") == is_too_few


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["adapt", "finetune"])
def test_a_single_image_trains_a_run_but_does_not_validate_it(recipe, caplog):
    write_scenes("data", make_scenes("texture", 1))
    options = f"--data_root data --recipe {recipe} --batchsize 1 --crop_size 48 --nspix 4 --nworkers 0"
    for n_steps in (1, 2):
        run = train_base_model.main(f"{options} --resume auto --train_iter {n_steps}".split())
        assert (len(run.data.train_set), run.data.validation_sets, run.gains) == (1, {}, {})
        assert read_checkpoint("log/best_model.pth")["step"] == n_steps
    assert "is not validated" in caplog.text
    assert "--data_root OTHER_IMAGES" in caplog.messages[-1]


def test_images_that_trained_the_initial_checkpoint_do_not_validate_a_run():
    dataset = FolderDataset(Path(write_scenes("data", make_scenes("texture", 4))))
    first = prepare_data(dataset.subset([0, 1]), {})
    torch.save({"weights": {"bias": torch.zeros(1)}, **first.description}, "first.pth")
    data = prepare_data(dataset.subset([3]), {"val": dataset.subset([1, 2])}, sources=["first.pth"])
    assert (data.scored_set.image_files, data.is_disjoint) == (dataset.image_files[2:3], True)
    assert data.description["validation_images"] == dataset.image_names[1:3]
    with pytest.raises(InputError, match="trained on all validation images"):
        prepare_data(dataset.subset([3]), {"val": dataset.subset([1])}, sources=["first.pth"])


@pytest.mark.parametrize(
    ("empty", "ignore_label", "dataset"), [("abc", None, "train"), ("a", None, "val"), ("", 0, "train")]
)
def test_ground_truth_without_objects_is_rejected(empty, ignore_label, dataset):
    for name in "abc":
        write_objects(name, make_cells((40, 48)), make_cells((40, 48)) * (name not in empty))
    with pytest.raises(InputError, match=f"dataset {dataset} has no object"):
        prepare(ignore_label=ignore_label)


def test_a_few_images_without_objects_are_named(caplog):
    for name in "abc":
        write_objects(name, make_cells((40, 48)), make_cells((40, 48)) * (name != "c"))
    prepare()
    assert "1 of 2 checked images in train have no object, such as c" in caplog.text


@pytest.mark.parametrize("unlabeled", [0, 3])
def test_scribbles_are_rejected_unless_an_option_states_their_meaning(unlabeled):
    for idx, name in enumerate("ab"):
        is_object, strokes = binary_blobs(128, 0.35, rng=idx), np.full((128, 128), unlabeled)
        for stroke in (np.s_[20:24, 10:70], np.s_[60:120, 90:94]):
            strokes[stroke] = 1 + is_object[stroke]
        write_objects(name, is_object, strokes)
    with pytest.raises(InputError, match=f"give `ignore_label` {unlabeled}"):
        prepare()
    assert len(prepare(ignore_label=-1).train_set) == 1


@pytest.mark.parametrize("kind", ["vessels", "cells"])
def test_thin_and_sparse_objects_are_not_scribbles(kind, caplog):
    is_object = np.indices((128, 128))[0] % 40 < 3 if kind == "vessels" else make_cells((128, 128), 40, 5)
    for name in "ab":
        write_objects(name, is_object)
    prepare()
    assert "scribbles" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "step", "width", "expected"),
    [
        ((320, 400), 16, 7, 1000),  # two superpixels for each of 500 objects
        ((320, 400), 400, 5, 320),  # One small object needs small superpixels in a large image.
        ((80, 100), 400, 5, 100),
        ((320, 400), 200, 80, 100),
    ],
)
def test_the_number_of_superpixels_follows_the_objects_and_the_image_size(shape, step, width, expected):
    for name in "ab":
        write_objects(name, make_cells(shape, step, width))
    assert prepare().choose_scale(100) == (expected, None)


def run_advised_command(caplog):
    """Run the advised inference, and return the number of superpixels in each saved label map."""
    _, *options = shlex.split(caplog.messages[-2].rpartition(": python ")[2])
    segment.main(options)
    return [len(np.unique(np.load(file))) for file in sorted(Path("log/superpixels").rglob("*.npy"))]


@pytest.mark.slow
def test_the_advice_segments_the_folder_at_the_validated_scale(caplog):
    for name, root in (("a", "data/train"), ("b", "data/val")):
        write_objects(name, make_cells((160, 192)), root=root)
    train("--data_root data")
    assert read_log(Path("log/log.jsonl"))[-1]["val_n_spixels"] == 240
    assert run_advised_command(caplog) == [240, 240]  # The masks are not segmented.


@pytest.mark.slow
def test_images_of_several_sizes_are_validated_at_one_superpixel_size(caplog):
    for name, shape in (("a", (96, 128)), ("b", (160, 192)), ("c", (160, 192))):
        write_objects(name, make_cells(shape))
    train("--data_root data")
    train("--resume auto --train_iter 2")
    validations = [line for line in read_log(Path("log/log.jsonl")) if "score" in line]
    assert [line["val_n_spixels"] for line in validations] == [102, 102]  # for a width of 11 pixels
    assert run_advised_command(caplog) == [102, 254, 254]
