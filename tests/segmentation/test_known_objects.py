"""Superpixels that respect given objects, and lie densely where a map is bright."""

import json
import re
import time
from pathlib import Path

import h5py
import numpy as np
import pytest
from PIL import Image
from skimage.measure import label

import inference_base_model
from built_models import weights_of
from helpers import fails_with, make_quadrants, translated_frames
from lib.outputs.outlines import to_geojson
from lib.pipeline.regions.connectivity import fill_from_neighbors
from lib.runtime.errors import InputError
from lib.video.tracking import Tracker
from ssn_superpixels import Segmenter

IMAGE_RGB, _ = make_quadrants()
ROW, COL = np.mgrid[:60, :92]
# A disc and a bar that the image does not show; the bar cuts the ground in two.
OBJECTS = np.where(np.hypot(ROW - 28, COL - 40) < 11, 7, np.where(abs(COL - 70) < 3, -300, 0))
N_PARTS = label(OBJECTS, background=-1, connectivity=1).max()


def n_crossing(labels, objects):
    """Count the superpixels with pixels of several objects."""
    pairs = np.unique(np.stack([labels.ravel(), objects.ravel()]), axis=1)
    return int((np.bincount(pairs[0]) > 1).sum())


@pytest.fixture
def segmenter(base_weights):
    return Segmenter.from_checkpoint(base_weights)


def test_no_superpixel_crosses_a_given_object(segmenter):
    regions = segmenter(IMAGE_RGB, 24, within=OBJECTS)
    assert regions.n_measured == 24
    assert n_crossing(segmenter(IMAGE_RGB, 24).labels, OBJECTS) > 0
    for n_spixels in (40, 24, N_PARTS):
        level = regions.at(n_spixels)
        np.testing.assert_array_equal(level.objects[level.labels], OBJECTS)
    features = json.loads(to_geojson(regions))["features"]
    assert [feature["properties"]["object"] for feature in features] == regions.objects.tolist()


FIELDS = 1 + ROW // 12 * 8 + COL // 12  # 40
IS_GAP = (ROW % 12 == 0) | (COL % 12 == 0)


@pytest.mark.parametrize("weights", ["base_with_detector", "base"])
def test_gaps_between_objects_are_no_objects(weights):
    regions = Segmenter.from_checkpoint(weights_of(weights))(
        IMAGE_RGB, 60, within=np.where(IS_GAP, 0, FIELDS)
    )
    assert np.count_nonzero(regions.objects == 0) == 0
    assert regions.sizes.min() >= 12


def test_levels_nest_with_more_objects_than_superpixels():
    regions = Segmenter.from_checkpoint(weights_of("base_with_detector"))(IMAGE_RGB, 10, within=FIELDS)
    levels = [regions.at(n_spixels).labels for n_spixels in (4, 10, 25, 40)]
    np.testing.assert_array_equal(levels[1], regions.labels)
    for coarse, fine in zip(levels, [*levels[1:], FIELDS], strict=True):
        assert n_crossing(fine, coarse) == 0


def test_bands_without_a_label_go_to_the_objects_beside_them(segment, tmp_path):
    masks = write_masks(tmp_path / "voc", {"a": np.where(abs(COL - 46) < 3, 255, 1 + (COL > 46))})
    labels = segment(["--nspix=10", f"--within={masks}"])
    in_band = np.bincount(labels.ravel(), abs(COL - 46).ravel() < 3) / np.bincount(labels.ravel())
    assert in_band.max() < 0.5


def test_below_their_number_objects_merge_whole(segmenter):
    level = segmenter(IMAGE_RGB, 24, within=OBJECTS).at(2)
    parts = label(OBJECTS, background=-1, connectivity=1)
    assert n_crossing(parts - 1, level.labels) == 0
    assert -1 in level.objects


def test_large_photo_that_is_reduced(base_weights):
    photo, objects = (each.repeat(4, axis=0).repeat(4, axis=1) for each in (IMAGE_RGB, OBJECTS))
    regions = Segmenter.from_checkpoint(base_weights, reduce=3)(photo, 12, within=objects)
    assert regions.reduced_by == 3
    assert n_crossing(regions.labels, objects) == 0


def test_batch_with_masks(segmenter):
    images = np.moveaxis(np.stack([IMAGE_RGB, IMAGE_RGB[::-1]]), -1, 1)
    objects, masks = np.stack([OBJECTS, OBJECTS[:, ::-1]]), np.stack([COL > 5, COL < 80])
    for regions, each, mask in zip(
        segmenter(images, 20, within=objects, mask=masks), objects, masks, strict=True
    ):
        assert n_crossing(regions.labels[mask], each[mask]) == 0


@pytest.mark.slow
def test_batch_with_points_or_nothing_for_an_image(segmenter):
    images = np.moveaxis(np.stack([IMAGE_RGB, IMAGE_RGB[::-1]]), -1, 1)
    for focus in ([[(28, 40)], [(5, 6), (30, 70)]], [np.array([[28, 40]]), None], [OBJECTS == 7, [(3, 4)]]):
        batch = segmenter(images, 20, focus=focus, mask=[COL > 5, None])
        for regions, image, mask, each in zip(
            batch, (IMAGE_RGB, IMAGE_RGB[::-1]), (COL > 5, None), focus, strict=True
        ):
            np.testing.assert_array_equal(regions.labels, segmenter(image, 20, focus=each, mask=mask).labels)


@pytest.mark.slow
def test_frames_of_a_video(segmenter):
    tracker = Tracker(segmenter, [15, 60])
    flow = np.zeros((2, 210, 260, 2), np.float32)
    objects = np.arange(210)[:, None] // 70 + np.arange(260) // 130 * 3
    for idx, frame in enumerate(translated_frames(3, 1, 0)):
        for level in tracker(frame, flow=tuple(flow) if idx else None, within=objects).levels:
            assert n_crossing(level.superpixels.labels, objects) == 0


def test_more_superpixels_in_focus(segmenter):
    focus = 40.0 * (OBJECTS == 7)
    counts = [
        np.count_nonzero(regions.mean_of(focus > 0) > 0.5)
        for regions in (segmenter(IMAGE_RGB, 24), segmenter(IMAGE_RGB, 24, focus=focus))
    ]
    assert counts[1] >= 2 * counts[0]
    assert segmenter(IMAGE_RGB, 24, focus=focus).at(10).n_measured == 10


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"within": OBJECTS[1:]}, r"map of the objects is \(59, 92\), but the image is \(60, 92\)"),
        ({"within": OBJECTS / 2}, "`within` must be a map of integers, got float64"),
        ({"focus": OBJECTS[:, 1:]}, r"map of the focus is \(60, 91\)"),
        ({"focus": np.zeros((60, 92))}, "`focus` the map has no bright pixel"),
        ({"within": OBJECTS, "connected": False}, "`within` needs merges"),
        ({"focus": [(3, 4)], "connected": False}, "`focus` needs merges"),
    ],
)
def test_maps_that_do_not_fit(segmenter, options, message):
    with pytest.raises(InputError, match=message):
        segmenter(IMAGE_RGB, 24, **options)


def write_masks(folder, masks):
    folder.mkdir(parents=True, exist_ok=True)
    for name, mask in masks.items():
        Image.fromarray(mask.astype(np.uint8)).save(folder / f"{name}.png")
    return folder


def test_objects_of_photos_from_files(base_weights, tmp_path, capsys, caplog):
    photos = tmp_path / "photos"
    write_masks(photos, {"a": IMAGE_RGB, "b": IMAGE_RGB[::-1]})
    objects = {"a": OBJECTS % 256, "b": OBJECTS[::-1] % 256}
    masks = write_masks(tmp_path / "masks", objects)
    sam = tmp_path / "sam"  # a file for each object, with pixels in none
    write_masks(sam / "a", {"0": 255 * (OBJECTS == 7), "1": 255 * (OBJECTS == -300)})
    write_masks(sam / "b", {"0": 255 * (OBJECTS[::-1] == 7)})
    write_masks(tmp_path / "no", {"c": objects["a"]})
    shared = ["--nspix=24", f"--base_model_weights={base_weights}", f"--out={tmp_path / 'overlays'}"]
    for source in (masks, sam, masks / "{name}.png"):
        options = [f"--within={source}", f"--save_labels={tmp_path / 'labels'}"]
        summary = inference_base_model.main([str(photos), *shared, *options])
        assert summary.n_done == 2
        labels = np.load(tmp_path / "labels" / "a.npy")
        assert n_crossing(labels, OBJECTS) == 0

    caplog.clear()
    assert inference_base_model.main([str(photos), *shared, f"--within={sam / 'a'}"]).n_done == 2
    assert re.search(
        r"1 of 2 images .* such as .*photos/b\.png; expected .*sam/a/b\.png .*; these images are segmented",
        caplog.text,
    )
    error = fails_with(
        inference_base_model.main, [str(photos), *shared, f"--within={tmp_path / 'no'}"], capsys
    )
    assert re.search(
        r"--within 2 of 2 images have no objects, such as .*photos/a\.png; expected .*no/a\.png or ", error
    )
    dark = write_masks(tmp_path / "dark", {"a": 0 * COL, "b": 0 * COL})
    error = fails_with(inference_base_model.main, [str(photos / "a.png"), *shared, f"--focus={dark}"], capsys)
    assert "dark/a.png has no bright pixel" in error


@pytest.fixture
def segment(base_weights, tmp_path):
    """Return a function that runs the script on a photo with more options, and returns its labels."""
    photo = write_masks(tmp_path / "photo", {"a": IMAGE_RGB}) / "a.png"
    files = [f"--out={tmp_path / 'o.png'}", f"--save_labels={tmp_path / 'labels.npy'}"]

    def run(options):
        inference_base_model.main([str(photo), f"--base_model_weights={base_weights}", *files, *options])
        return np.load(tmp_path / "labels.npy")

    return run


def test_focus_on_a_point_and_on_a_mask(segment, tmp_path):
    mask = write_masks(tmp_path / "mask", {"a": 255 * ((ROW < 30) & (COL < 46))})
    counts = [
        len(np.unique(segment(["--nspix=24", *focus])[:30, :46]))
        for focus in ([], ["--focus=10,12"], [f"--focus={mask}"])
    ]
    assert min(counts[1:]) > counts[0]


def test_transparent_places_do_not_matter(segment, tmp_path):
    """A cut-out of what matters, and the same as an array."""
    inside = (ROW < 30) & (COL < 46)
    cutout = np.dstack([np.full((60, 92, 3), 90), 255 * inside]).astype(np.uint8)
    Image.fromarray(cutout).save(tmp_path / "cutout.png")
    np.save(tmp_path / "map.npy", 90.0 * inside)
    of_cutout, of_map = (
        segment(["--nspix=24", f"--focus={tmp_path / name}"]) for name in ("cutout.png", "map.npy")
    )
    np.testing.assert_array_equal(of_cutout, of_map)
    assert len(np.unique(of_cutout[inside])) > 12


def test_maps_of_several_places_add_up(segment, tmp_path, capsys):
    left = write_masks(tmp_path / "l", {"a": 5 + 250 * (COL < 20)})
    right = write_masks(tmp_path / "r", {"a": 5 + 250 * (COL > 70)})
    counts = []
    for focus in ([], [f"--focus={left}"], ["--focus", str(left), str(right)]):
        labels = segment(["--nspix=40", *focus])
        counts.append([len(np.unique(labels[:, :20])), len(np.unique(labels[:, 71:]))])
    assert counts[1][0] > counts[0][0]
    assert counts[2][0] > counts[0][0]
    assert counts[2][1] > counts[0][1]
    error = fails_with(segment, ["--focus", "10,12", str(left)], capsys)
    assert f"--focus takes either points or {left}, not both" in error


def test_objects_of_the_frames_of_a_video(base_weights, tmp_path, caplog):
    frames, masks = tmp_path / "frames", tmp_path / "masks"
    write_masks(frames, {"0": IMAGE_RGB, "1": IMAGE_RGB[::-1]})
    for name, number in (("disc", 7), ("bar", -300)):
        frames_of_object = enumerate((number == OBJECTS, OBJECTS[::-1] == number))
        write_masks(masks, {f"{idx}_{name}": 255 * each for idx, each in frames_of_object})
    options = ["--nspix=24", f"--base_model_weights={base_weights}", f"--out={tmp_path / 'o.mp4'}"]
    options += [f"--video={frames}", f"--within={masks}", f"--save_labels={tmp_path / 'labels.h5'}"]
    inference_base_model.main([*options, "--temporal"])
    with h5py.File(tmp_path / "labels.h5") as file:
        for labels, objects in zip(file["labels"], (OBJECTS, OBJECTS[::-1]), strict=True):
            assert n_crossing(labels, objects) == 0

    inference_base_model.main([*options, "--every=2"])
    with h5py.File(tmp_path / "labels.h5") as file:
        assert n_crossing(file["labels"][0], OBJECTS) == 0
    for mask in masks.glob("1_*"):
        mask.unlink()
    inference_base_model.main(options)  # found by the names of the frames
    assert "1 of 2 images have no objects, such as" in caplog.text


def test_objects_move_where_frames_do_not(base_weights, tmp_path, caplog):
    frames, masks = tmp_path / "frames", tmp_path / "masks"
    inside = [np.roll(OBJECTS == 7, 9 * idx, axis=1) for idx in range(3)]
    write_masks(frames, {str(idx): IMAGE_RGB for idx in range(3)})
    write_masks(masks, {str(idx): 255 * each for idx, each in enumerate(inside)})
    options = ["--nspix=24", f"--base_model_weights={base_weights}", f"--out={tmp_path / 'o.mp4'}"]
    options += [f"--video={frames}", f"--save_labels={tmp_path / 'labels.h5'}"]
    inference_base_model.main([*options, f"--within={masks}"])
    with h5py.File(tmp_path / "labels.h5") as file:
        for labels, objects in zip(file["labels"], inside, strict=True):
            assert n_crossing(labels, objects) == 0

    write_masks(masks, {"1": 0 * COL})  # the object is hidden
    inference_base_model.main([*options, f"--focus={masks}"])
    assert "1.png has no bright pixel: the focus map is empty" in caplog.text


def test_masks_beside_the_photos_are_no_photos(base_weights, tmp_path):
    photos = write_masks(tmp_path / "photos", {"a": IMAGE_RGB, "a_mask": 255 * (COL < 30)})
    options = [str(photos), f"--within={photos}", "--nspix=9", f"--base_model_weights={base_weights}"]
    assert inference_base_model.main([*options, f"--out={tmp_path / 'o'}"]).n_done == 1


def test_a_photo_that_focus_has_taken_is_missed(tmp_path, capsys):
    photo = write_masks(tmp_path, {"a": IMAGE_RGB, "b": 255 * (COL < 30)}) / "a.png"
    options = ["--base_model_weights=base", "--nspix=9", f"--out={tmp_path / 'o.png'}"]
    error = fails_with(
        inference_base_model.main, [*options, "--focus", f"{tmp_path}/b.png", str(photo)], capsys
    )
    assert "no image is given; give it before --focus" in error
    demo = Path(inference_base_model.__file__).parent / "demo/cat.jpg"  # the default, but given
    Image.new("L", (451, 300), 255).save(tmp_path / "cat.png")
    inference_base_model.main([str(demo), *options, f"--focus={tmp_path / 'cat.png'}"])


def test_specks_join_what_is_around_them(segmenter):
    objects = np.where(np.random.default_rng(0).random(OBJECTS.shape) < 0.02, 9, OBJECTS)
    objects[28, 40], objects[:5, :5] = 9, 5  # a speck on the disc, and a small object
    regions = segmenter(IMAGE_RGB, 24, within=objects, mask=COL > 0)
    assert regions.sizes.min() >= 13
    assert {7, -300, 5} <= set(regions.objects.tolist())
    focused = segmenter(IMAGE_RGB, 24, within=objects, focus=[(28, 40)])
    n_on_disc = [len(np.unique(each.labels[OBJECTS == 7])) for each in (regions, focused)]
    assert n_on_disc[1] > n_on_disc[0]


def test_large_void_is_filled_in_linear_time():
    objects = np.tile(1 + np.arange(200) // 100, (3000, 1))
    is_void = np.indices(objects.shape)[0] > 0
    start = time.process_time()
    filled = fill_from_neighbors(np.where(is_void, 0, objects), is_void)
    assert time.process_time() - start < 5  # revisiting all void pixels for each ring takes a minute
    np.testing.assert_array_equal(filled, objects)


@pytest.mark.parametrize("point", [(115, 172), (245, 265)], ids=["eye", "nose"])
def test_a_focus_on_a_large_object_stays_near_its_point(point):
    image, segmenter = Image.open(Path(__file__).parents[2] / "demo/cat.jpg"), Segmenter.from_checkpoint()
    rows, cols = np.indices(image.size[::-1])
    is_near = np.hypot(rows - point[0], cols - point[1]) < 32
    plain, focused = (
        np.count_nonzero(segmenter(image, 100, focus=focus).mean_of(is_near) > 0.5)
        for focus in (None, [point])
    )
    assert focused > 2 * plain


@pytest.mark.slow
def test_the_focus_does_not_jump_when_its_object_exceeds_a_tenth_of_the_image():
    segmenter, counts = Segmenter.from_checkpoint(), []
    for end in (145, 165):  # The bar covers 9.6 and 11.2 % of the image.
        image = np.random.default_rng(0).integers(60, 100, (150, 240, 3), np.uint8)
        image[60:90, 30:end, 0] += 150
        labels = segmenter(image, 100, focus=[(75, 40)]).labels
        counts.append(len(np.unique(labels[63:87, 105:140])))
    assert counts[1] > 0.7 * counts[0] > 5
