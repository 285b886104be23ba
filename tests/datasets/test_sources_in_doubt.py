"""Sources of masks and channels whose order or orientation the single file cannot show."""

import pickle
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageOps
from skimage.data import grass

import propagate_masks
from helpers import write_video
from lib.datasets.channels import find_channels, find_frame_channels
from lib.datasets.constraints import find_known, find_known_in_frames, read_focus, read_inside, read_objects
from lib.datasets.folder import FolderDataset
from lib.files.images import are_as_stored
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


def moved(idx):
    return np.roll(MASK, 3 * idx, axis=1)


def film(idx):
    """Return a noisy frame that shows the mask `moved`."""
    return np.uint8(150 * moved(idx)[..., None] + np.random.default_rng(idx).integers(0, 30, (20, 31, 3)))


def write_numbered(images, files):
    """Write 12 images, and channels that hold their position, in a folder and in a stack."""
    stack = np.uint8([100 * moved(idx) + idx for idx in range(12)])
    np.save("stack.npy", stack)
    for idx, values in enumerate(stack):
        save(f"depth/{files.format(idx)}.png", values)
    return [save(f"images/{images.format(idx + 1)}.png", film(idx)) for idx in range(12)]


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


@pytest.mark.parametrize("offset", [0, 1], ids=["names", "positions"])
def test_the_edges_choose_between_names_and_positions(offset):
    images = [save(f"rgb/{idx}.png", film(idx)) for idx in range(1, 6)]
    for idx in range(5):
        save(f"maps/{idx}.png", 100 * moved(idx + offset))
    expected = [[f"{idx - offset}"] if idx - offset < 5 else [] for idx in range(1, 6)]
    assert [[file.stem for file in each.files] for each in find_channels(images, ["maps"])] == expected
    assert [file.stem for file in find_channels(images[1:2], ["maps"])[0].files] == expected[1]
    known = find_known_in_frames(["maps"], Path("rgb"), 5, parameter="within")
    assert [[label.file.stem for label in labels] for labels in known] == expected


def test_names_and_positions_that_fit_equally_are_rejected():
    images = [save(f"rgb/{idx}.png", film(0)) for idx in range(1, 6)]
    for idx in range(5):
        save(f"depth/{idx}.png", 100 * MASK + idx)
    with pytest.raises(InputError, match="by name, but .* by position.*name each file like its image"):
        find_channels(images, ["depth"])


def write_clip(steps):
    av = pytest.importorskip("av", reason="needs PyAV")
    frames = [film(idx).repeat(2, 0).repeat(2, 1) for idx in steps]
    return write_video(av, Path("clip.mp4"), frames, shape=(40, 62))


def save_mask(number, idx):
    return save(f"masks/{number:05}.png", moved(idx).repeat(2, 0).repeat(2, 1))


@pytest.mark.parametrize(
    ("steps", "shown", "every", "expected"),
    [
        (range(6), (0, 2), 1, {0: 1, 2: 3}),
        (range(6), (1, 3), 1, {1: 1, 3: 3}),
        (6 * [0], (0, 0), 1, {1: 1, 3: 3}),
        (range(6), (0, 1, 2, 3), 2, {0: 1, 1: 3}),
    ],
    ids=["from 1", "from 0", "equal frames", "every"],
)
def test_constraints_of_a_video_file_count_as_their_edges_show(steps, shown, every, expected):
    for number, idx in zip((1, 3) if every == 1 else (1, 2, 3, 4), shown, strict=True):
        save_mask(number, idx)
    known = find_known_in_frames(["masks"], write_clip(steps), 6 // every, every, parameter="within")
    assert {idx: int(own[0].file.stem) for idx, own in enumerate(known) if own} == expected


@pytest.mark.parametrize(("speed", "margin"), [(4, 3), (7, 5)])
@pytest.mark.parametrize("first_number", [0, 1])
def test_a_mask_that_is_painted_over_its_outline_stays_on_its_frame(speed, margin, first_number):
    rows, cols = np.indices((128, 192))
    distances = [np.hypot(rows - 64, cols - 60 - speed * idx) for idx in range(5)]
    ground = grass()[:128, :192, None] // 4 + 40
    frames = [np.where(each[..., None] < 25, np.uint8([240, 60, 40]), ground) for each in distances]
    video = write_video(pytest.importorskip("av"), Path("clip.mp4"), frames, shape=(128, 192))
    save(f"masks/{2 + first_number:05}.png", np.uint8(distances[2] < 25 + margin))
    known = find_known_in_frames(["masks"], video, 5, parameter="within")
    assert [bool(own) for own in known] == [False, False, True, False, False]


@pytest.mark.slow
def test_a_mask_after_the_last_frame_proves_the_numbers_of_ffmpeg():
    video = write_clip(6 * [0])  # The edges cannot tell equal frames apart.
    masks = {idx: save_mask(idx + 1, idx) for idx in (2, 5)}
    known = find_known_in_frames(["masks"], video, 6, parameter="within")
    assert {idx: own[0].file for idx, own in enumerate(known) if own} == masks
    files = propagate_masks.main([str(video), "--labels=masks"])
    for idx, mask in masks.items():
        np.testing.assert_array_equal(Image.open(files[idx]), Image.open(mask))
    save_mask(0, 0)
    with pytest.raises(InputError, match="00006.png has no frame"):
        propagate_masks.main([str(video), "--labels=masks"])


@pytest.mark.slow
def test_keyframes_that_ffmpeg_numbered_lie_on_their_frames():
    argv = [str(write_clip(range(6))), "--labels=masks"]
    masks = {idx: save_mask(idx + 1, idx) for idx in (0, 2)}
    files = propagate_masks.main(argv)
    for idx, mask in masks.items():
        np.testing.assert_array_equal(Image.open(files[idx]), Image.open(mask))
    save_mask(5, 5)
    with pytest.raises(InputError, match="from 0, and others from 1"):
        propagate_masks.main(argv)


@pytest.mark.parametrize("orientation", [2, 3, 4, 6])
@pytest.mark.parametrize("is_stored", [False, True])
def test_the_edges_show_the_orientation_of_a_map(orientation, is_stored):
    image = save("data/images/a.png", film(0)[:, :20], orientation)
    expected = np.asarray(ImageOps.exif_transpose(Image.open(image)))[..., 0] > 100
    mask = MASK[:, :20] if is_stored else np.uint8(expected)
    save("data/masks/a.png", mask)
    np.testing.assert_array_equal(FolderDataset(Path("data"))[0].annotations[0], expected)
    (depth,) = find_channels([image], [str(save("depth.png", 2000 - 900 * np.uint16(mask[::2, ::2])))])
    assert np.mean((depth.read((20, 20))[..., 0] < 1500) == expected) > 0.9


@pytest.mark.parametrize("orientation", [2, 3, 4, 6])
@pytest.mark.parametrize("region", [MASK[:, :20], np.tri(20, dtype=np.uint8)], ids=["on an edge", "anywhere"])
def test_a_region_matches_the_displayed_image(orientation, region):
    image, file = save("a.png", film(0)[:, :20], orientation), save("region.png", 255 * region)
    (mask,), (focus,) = (
        find_known([image], [str(file)], parameter=each).values() for each in ("mask", "focus")
    )
    np.testing.assert_array_equal(read_inside(mask, region.shape, image), region)
    np.testing.assert_array_equal(read_focus(focus, region.shape, image, may_be_dark=False), region)


@pytest.mark.parametrize(("fits", "expected"), [((0, 0.15), None), ((0, 0.25), True), ((0.15, 0), False)])
def test_only_a_good_fit_turns_a_map(fits, expected, monkeypatch):
    monkeypatch.setattr("lib.files.images.measure_fit", Mock(side_effect=fits))
    assert are_as_stored([save("a.png", film(0), 3)], lambda image: MASK) is expected


def test_a_map_of_unclear_orientation_follows_its_source_or_is_rejected():
    save("data/images/a.png", np.zeros((20, 31), np.uint8), 3)
    save("data/masks/a.png", MASK)
    with pytest.raises(InputError, match="the edges do not show.*save the image without that tag"):
        FolderDataset(Path("data"))[0]
    save("data/images/b.png", film(0), 3)
    save("data/masks/b.png", MASK)
    np.testing.assert_array_equal(FolderDataset(Path("data"))[0].annotations[0], MASK[::-1, ::-1])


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
