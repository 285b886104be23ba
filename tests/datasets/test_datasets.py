"""BSDS500, DAVIS, own images and label volumes, as users have them on disk."""

import shutil

import h5py
import numpy as np
import pytest
import tifffile
from PIL import Image

from helpers import make_quadrants
from lib.datasets.base import (
    SegmentedImage,
    check_image,
    fingerprint,
    hold_out,
    renumber,
)
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import DAVISDataset, read_object_numbers, read_split
from lib.datasets.folder import FolderDataset
from lib.datasets.splits import separate
from lib.evaluation.whole_videos import LabelVolume
from lib.files.ground_truth.label_maps import voc_colors
from lib.files.images import ImageReader
from lib.metrics.label_map import VOID
from lib.runtime.errors import InputError


def test_bsds_reads_all_annotations(bsds_root):
    dataset = BSDSDataset(bsds_root, "train", "val")
    assert [image.name for image in dataset] == ["100", "101", "102", "103", "100", "101", "102"]
    _, labels = make_quadrants()
    np.testing.assert_array_equal(dataset[1].annotations, [labels + 1, labels // 2 + 1])
    assert len(dataset.image_shapes()) == 7  # also of images that share a name
    assert [len(part) for part in hold_out(dataset, "auto")] == [4, 3]  # of few images, half
    training, validation = hold_out(dataset)
    assert (len(training), len(validation)) == (6, 1)
    shutil.copytree(bsds_root, bsds_root.parent / "moved")
    assert fingerprint(dataset) == fingerprint(BSDSDataset(bsds_root.parent / "moved", "train", "val"))
    assert fingerprint(dataset) != fingerprint(training)


def test_bsds_that_cannot_be_used(bsds_root):
    with pytest.raises(InputError, match="give the folder that contains BSDS500"):
        BSDSDataset(bsds_root / "BSDS500/data/images", "train")
    folder = bsds_root / "BSDS500/data/groundTruth/val"
    (folder / "100.mat").write_bytes(b"damaged")
    with pytest.raises(InputError, match=r"100.mat is not a readable BSDS500 annotation file"):
        BSDSDataset(bsds_root, "val")[0]
    (folder / "101.mat").unlink()
    with pytest.raises(
        InputError, match=r"1 images have no annotations; the first missing file is .*101.mat"
    ):
        BSDSDataset(bsds_root, "val")


NUMBERS = np.repeat([0, 1, 2, 5, 20], 6)[:, None].repeat(8, axis=1)
WITH_255, WITH_VOID = (np.where(NUMBERS == 20, value, NUMBERS) for value in (255, VOID))
GREY_LEVELS = np.where(NUMBERS == 20, 255, 40 * NUMBERS)


@pytest.mark.parametrize(
    ("pixels", "expected"),
    [
        (NUMBERS.astype(np.uint8), NUMBERS),
        (100 * NUMBERS.astype(np.uint16), 100 * NUMBERS),
        (voc_colors()[NUMBERS], NUMBERS),
        (WITH_255.astype(np.uint8), WITH_VOID),
        (voc_colors()[WITH_255], WITH_VOID),
        (np.where(NUMBERS > 0, 255, 0).astype(np.uint8), np.minimum(NUMBERS, 1)),  # 255 is the only object
        (GREY_LEVELS.astype(np.uint8), GREY_LEVELS),
    ],
    ids=["grey", "16 bits", "colours", "void", "void in colours", "one object", "grey levels"],
)
def test_masks(pixels, expected, tmp_path):
    Image.fromarray(pixels).save(tmp_path / "mask.png")
    np.testing.assert_array_equal(read_object_numbers(tmp_path / "mask.png", NUMBERS.shape), expected)


def test_masks_of_few_bits_and_other_sizes(tmp_path):
    indices = Image.fromarray((NUMBERS % 3).astype(np.uint8)).convert("P")
    indices.putpalette([0, 0, 0, 9, 9, 9, 255, 0, 0])
    indices.save(tmp_path / "mask.png", bits=2)
    enlarged = read_object_numbers(tmp_path / "mask.png", (60, 16))
    np.testing.assert_array_equal(enlarged, (NUMBERS % 3).repeat(2, axis=0).repeat(2, axis=1))
    blended = np.random.default_rng(0).integers(0, 255, (50, 60, 3), np.uint8)
    Image.fromarray(blended).save(tmp_path / "mask.png")
    with pytest.raises(InputError, match=r"mask\.png has too many colors for a label map"):
        read_object_numbers(tmp_path / "mask.png", NUMBERS.shape)


def test_davis_frames_masks_and_flow(davis_root, optflow_folder):
    dataset = DAVISDataset(davis_root, str(davis_root / "both.txt"), optflow_folder=optflow_folder)
    assert [image.name for image in dataset] == ["car/00000", "car/00001", "dogs/00000", "dogs/00001"]
    assert [np.unique(image.annotations[0]).tolist() for image in dataset] == 2 * [[0, 1]] + 2 * [[0, 1, 2]]
    assert dataset[0].extra[0, -1].tolist() == [0, 5, 0, 0]  # forward alone, from the first frame
    assert dataset[3].extra[0, -1].tolist() == [0, 0, 0, -5]
    first = DAVISDataset(davis_root, str(davis_root / "both.txt"), max_frames=1)
    assert [image.name for image in first] == ["car/00000", "dogs/00000"]
    assert fingerprint(first) != fingerprint(dataset)


def test_davis_that_cannot_be_used(davis_root, optflow_folder, tmp_path):
    videos = str(davis_root / "both.txt")
    with pytest.raises(InputError, match=r"`davis_split` val names videos without .* bear, classic-car"):
        DAVISDataset(davis_root, "val")
    with pytest.raises(InputError, match="vals is neither test, train, val nor a readable text file"):
        DAVISDataset(davis_root, "vals")
    archive = optflow_folder / "optflow_gma_car.h5"
    with h5py.File(archive, "w") as file:
        file["flows"] = file["inv_flows"] = np.zeros((3, 60, 92, 2), np.float16)
    with pytest.raises(InputError, match="covers 4 frames, but car has 2"):
        DAVISDataset(davis_root, videos, optflow_folder=optflow_folder)
    archive.unlink()
    with pytest.raises(
        InputError, match=r"lacks optflow_<method>_car.h5; create the flow with estimate_optflow.py$"
    ):
        DAVISDataset(davis_root, videos, optflow_folder=optflow_folder)
    for video in read_split("test"):
        (optflow_folder / f"optflow_dis_{video}.h5").touch()
    with pytest.raises(InputError, match=r"with estimate_optflow\.py$"):  # Test videos are never suggested.
        DAVISDataset(davis_root, videos, optflow_folder=optflow_folder, parameter="davis_val_split")


def test_lists_may_name_videos_by_folder_or_by_frame(tmp_path):
    of_2016 = [f"/JPEGImages/480p/bear/{n:05}.jpg /Annotations/480p/bear/{n:05}.png " for n in range(2)]
    (tmp_path / "val.txt").write_text("\n".join([*of_2016, "480p\\dogs\\", "red car/00000.jpg", "v1.2"]))
    assert read_split(str(tmp_path / "val.txt")) == ["bear", "dogs", "red car", "v1.2"]


@pytest.fixture
def folder(tmp_path):
    """One image with a label map, one with two, and hidden files."""
    image_rgb, labels = make_quadrants()
    Image.fromarray(image_rgb).save(tmp_path / "a.jpg")
    Image.fromarray(labels.astype(np.uint8)).save(tmp_path / "a.png")
    Image.fromarray(image_rgb).save(tmp_path / "b.PNG")
    np.save(tmp_path / "b.10.npy", labels * np.int64(10**11) - 5)
    Image.fromarray(labels.astype(np.uint16)).save(tmp_path / "b.2.png")
    (tmp_path / "._a.jpg").write_bytes(b"hidden")
    (tmp_path / "notes.txt").write_text("no image")
    return tmp_path


def test_own_images(folder):
    _, labels = make_quadrants()
    first, second = FolderDataset(folder, ignore_label=3)
    assert (first.name, second.name) == ("a", "b")
    void = np.where(labels == 3, VOID, labels)
    np.testing.assert_array_equal(first.annotations, [void])
    np.testing.assert_array_equal(second.annotations, [void, labels])  # 10**11 is too large, so numbered anew


def test_pixels_without_data_are_void(folder):
    values = np.full((60, 92, 3), 0.5, np.float32)
    values[:7] = np.nan
    (folder / "a.jpg").unlink()
    tifffile.imwrite(folder / "a.tif", values, photometric="rgb")
    labels = FolderDataset(folder, reader=ImageReader((0, 1)))[0].annotations[0]
    assert (labels[:7] == VOID).all()
    assert (labels[7:] >= 0).all()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda root: shutil.copy(root / "a.jpg", root / "a.bmp"), "a.bmp and a.jpg have the same name"),
        (lambda root: np.save(root / "b.3.npy", np.zeros((60, 92))), "must be an array .* got float64"),
        (
            lambda root: np.save(root / "b.3.npy", np.zeros((9, 9), int)),
            r"b\.3\.npy has labels for 9x9 pixels",
        ),
        (lambda root: (root / "a.png").write_bytes(b"no"), "a.png is not a readable label map"),
    ],
    ids=["have the same name", "floats", "other size", "damaged"],
)
def test_own_images_that_cannot_be_used(folder, change, message):
    change(folder)
    with pytest.raises(InputError, match=message):
        list(FolderDataset(folder))


def test_scattered_labels_of_a_video_are_rejected(tmp_path):
    rows, cols = np.indices((40, 60))
    noise = np.random.default_rng(0).integers(0, 20, rows.shape)
    for video, labels in (("grid", rows // 10 * 6 + cols // 10), ("noise", noise)):
        (tmp_path / video).mkdir()
        Image.fromarray(np.uint8(labels)).save(tmp_path / video / "00000.png")
    image_rgb = np.zeros((40, 60, 3), np.uint8)
    assert LabelVolume(tmp_path, "grid").read(0, image_rgb).max() == 23
    with pytest.raises(InputError, match=r"00000\.png holds no superpixels"):
        LabelVolume(tmp_path, "noise").read(0, image_rgb)


def test_label_volumes(tmp_path):
    labels = np.arange(2 * 6 * 8).reshape(2, 6, 8)
    with h5py.File(tmp_path / "car.h5", "w") as file:
        file["labels"] = labels
    (tmp_path / "dogs").mkdir()
    for name, frame in zip(("9.png", "10.png"), labels, strict=True):
        Image.fromarray(frame.astype(np.uint16)).save(tmp_path / "dogs" / name)
    for video in ("car", "dogs"):
        volume = LabelVolume(tmp_path, video)
        assert volume.n_frames == 2
        np.testing.assert_array_equal([volume.read(idx, np.zeros((6, 8, 3))) for idx in range(2)], labels)
        with pytest.raises(InputError, match="expected non-negative labels"):
            volume.read(0, np.zeros((8, 6, 3)))
    with pytest.raises(InputError, match=r"must contain either bear\.h5 or bear/00000\.png"):
        LabelVolume(tmp_path, "bear")


@pytest.mark.parametrize(
    ("labels", "expected"),
    [([3, 7, 3], [0, 1, 0]), ([VOID, 9, 2], [VOID, 1, 0]), ([2**31 - 1, VOID, 5], [1, VOID, 0])],
)
def test_renumber(labels, expected):
    assert renumber(np.array([labels], np.int32)).tolist() == [expected]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"image_rgb": np.zeros((4, 5, 3))}, "expected an image"),
        ({"annotations": []}, "room has no annotation"),
        ({"annotations": [np.zeros((5, 4), int)]}, "an annotation is"),
        ({"annotations": [np.full((4, 5), -2)]}, "labels must be integers from 0"),
        ({"extra": np.full((4, 5, 1), 1e300)}, "contain infinite values"),
    ],
)
def test_images_of_own_datasets_are_checked(changes, message):
    image = SegmentedImage("room", np.zeros((4, 5, 3), np.uint8), [np.zeros((4, 5), int)])
    with pytest.raises(InputError, match=message):
        check_image(image._replace(**changes))


def test_a_single_image_trains_and_does_not_validate(tmp_path):
    image_rgb, labels = make_quadrants()
    Image.fromarray(image_rgb).save(tmp_path / "a.jpg")
    Image.fromarray(labels.astype(np.uint8)).save(tmp_path / "a.png")
    assert [len(part) for part in separate(*hold_out(FolderDataset(tmp_path), "auto"))[:2]] == [1, 0]


def test_the_splits_of_davis_2016_have_only_its_videos(tmp_path):
    (lists := tmp_path / "DAVIS/ImageSets/480p").mkdir(parents=True)
    (lists / "val.txt").write_text("/JPEGImages/480p/camel/00000.jpg /Annotations/480p/camel/00000.png")
    assert read_split("test", root=tmp_path) == ["camel"]
    lists.with_name("2017").mkdir()
    assert len(read_split("test", root=tmp_path)) == 30
