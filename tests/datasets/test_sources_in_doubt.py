"""Sources of masks and channels whose order or orientation the single file cannot show."""

import pickle
from pathlib import Path

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageOps

from lib.datasets.channels import find_channels, find_frame_channels
from lib.datasets.constraints import find_known, read_inside, read_objects
from lib.datasets.folder import FolderDataset
from lib.runtime.errors import InputError

MASK = np.pad(np.ones((6, 9), np.uint8), ((2, 12), (3, 19)))


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(path, pixels, orientation=1):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path, exif=exif)
    return Path(path)


def write_numbered(images, files):
    """Write 12 images, and channels that hold their position, in a folder and in a stack."""
    stack = np.uint8([100 * MASK + idx for idx in range(12)])
    np.save("stack.npy", stack)
    for idx, values in enumerate(stack):
        save(f"depth/{files.format(idx)}.png", values)
    return [save(f"images/{images.format(idx + 1)}.png", MASK) for idx in range(12)]


@pytest.mark.parametrize("source", ["depth", "stack.npy"])
def test_images_with_two_orders_are_not_paired_by_position(source):
    images = write_numbered("img{}", "{:05}")
    for chosen in (images, images[2:3] if source == "depth" else images[2:5]):
        with pytest.raises(InputError, match=r"img10\.png comes after img9\.png by number.*pad the numbers"):
            find_channels(chosen, [source])
    with pytest.raises(InputError, match="paired by position"):
        find_frame_channels(Path("images"), 12, [source])


@pytest.mark.parametrize(("images", "files"), [("img{:02}", "{:05}"), ("img{:02}", "{}")])
def test_padded_numbers_are_paired_by_position(images, files):
    extras = find_channels(write_numbered(images, files), ["depth"])
    assert [each.read(MASK.shape).min() for each in extras] == list(range(12))


@pytest.mark.parametrize("stored", [("ant", "cat"), ("bee", "dog")])
def test_each_folder_of_masks_follows_its_own_sideways_image(stored):
    expected = []
    for name, orientation in {"ant": 3, "bee": 3, "cat": 6, "dog": 6}.items():
        image = save(f"data/images/{name}.jpg", np.dstack([200 * MASK, MASK, MASK]), orientation)
        expected.append(np.asarray(ImageOps.exif_transpose(Image.open(image)))[..., 0] > 100)
        folder, mask = ("stored", MASK) if name in stored else ("displayed", np.uint8(expected[-1]))
        save(f"data/{folder}/{name}.png", mask)
    dataset = FolderDataset(Path("data"), label_sources=["data/stored", "data/displayed"])
    for image, mask in zip(dataset, expected, strict=True):
        np.testing.assert_array_equal(image.annotations[0], mask)


@pytest.mark.parametrize("form", ["stored", "displayed", "with EXIF"])
def test_all_files_of_a_source_follow_its_sideways_image(form):
    images, expected = [], []
    for name, orientation in {"test/ant": 3, "test/bee": 2, "train/cat": 6, "train/dog": 1}.items():
        images.append(save(f"data/images/{name}.jpg", np.dstack([200 * MASK, MASK, MASK]), orientation))
        expected.append(np.asarray(ImageOps.exif_transpose(Image.open(images[-1])))[..., 0] > 100)
        has_exif = form == "with EXIF" and name == "test/ant"
        mask = np.uint8(expected[-1]) if form == "displayed" else MASK
        save(f"data/masks/{name}.png", mask, orientation if has_exif else 1)
        save(f"depth/{name}.png", 1 + MASK)
        save(f"heat/{name}.png", 1 + np.uint8(expected[-1]))
    dataset = FolderDataset(Path("data"), channels={"sources": ["depth", "heat"]})
    known = find_known(images, ["data/masks"], parameter="within")
    for file, image, mask in zip(images, pickle.loads(pickle.dumps(dataset)), expected, strict=True):
        np.testing.assert_array_equal(image.annotations[0], mask)
        np.testing.assert_array_equal(image.extra, 1 + np.dstack([mask, mask]))
        np.testing.assert_array_equal(read_objects(known[file], mask.shape, file), mask)
        np.testing.assert_array_equal(read_inside(known[file], mask.shape, file), mask)
