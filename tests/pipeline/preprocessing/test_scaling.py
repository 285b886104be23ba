"""However the values of a scene are stored, it is segmented like its plain 8-bit image."""

import logging
from dataclasses import replace

import numpy as np
import pytest
import tifffile
import torch
from hypothesis import given, settings, strategies as st
from PIL import Image
from scipy.ndimage import gaussian_filter
from skimage.data import astronaut

import eval_base_model
import segment
from helpers import agreement, show_file, write_frames
from lib.datasets.folder import FolderDataset
from lib.evaluation.methods import NetworkMethod
from lib.files.images import ImageReader, read_image
from lib.files.videos import open_video
from lib.pipeline.preprocessing.contrast import VideoContrast, join_contrasts, measure_contrast
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.scaling import scale_image, to_uint8
from lib.pipeline.preprocessing.stacking import check_batch, split_batch
from lib.runtime.errors import InputError
from lib.runtime.notices import logged
from lib.training.crops import ContourCrops, training_batches
from lib.training.recipe import Recipe, RunSettings
from scenes import make_scene, write_scenes
from ssn_superpixels import Segmenter, Tracker, superpixels

IMAGE = astronaut()[::4, ::3]
DARK = np.uint8(np.rint(0.1 * IMAGE))


def with_hot_pixels(image, value):
    image = image.copy()
    image[7::40, 5::40] = value
    return image


FAINT = {
    "dark": DARK,
    "hazy": np.uint8(np.rint(150 + 0.15 * IMAGE)),
    "hot pixels": with_hot_pixels(DARK, 255),
    "floats": np.float32(IMAGE / 2550),
    "narrow floats": 0.5 + IMAGE / 255_000,
    "signed": np.int16(IMAGE) - 1000,
    "16 bits with hot pixels": with_hot_pixels(2 * np.uint16(IMAGE), 65535),
}


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint()


def color_error(labels):
    """Return how far the pixels of the well-exposed image are from the mean color of their superpixel."""
    errors = [IMAGE[labels == label] - IMAGE[labels == label].mean(axis=0) for label in np.unique(labels)]
    return np.square(np.concatenate(errors)).mean()


def scale(image, value_range=None):
    return scale_image(accept_image(image), value_range=value_range)


def draw_disks(seed, shape):
    """Return a noisy color scene from about 20 to 235, (H, W, 3) float64, and its ground truth."""
    rng, (rows, cols) = np.random.default_rng(seed), np.indices(shape)
    truth = np.zeros(shape, np.uint8)
    for label, (row, col) in enumerate(rng.uniform(0.15, 0.85, (5, 2)) * shape, start=1):
        truth[np.hypot(rows - row, cols - col) < rng.uniform(8, 16)] = label
    colors = np.vstack([[25, 25, 25], rng.uniform(70, 200, (4, 3)), [230, 230, 230]])
    return gaussian_filter(colors[truth], (0.5, 0.5, 0)) + rng.normal(0, 2, (*shape, 3)), truth


def asa(labels, truth):
    table = np.zeros((labels.max() + 1, truth.max() + 1))
    np.add.at(table, (labels, truth), 1)
    return table.max(axis=1).sum() / truth.size


@st.composite
def storages(draw):
    """Draw a data type, with a gain and an offset that keep the values from 0 to 255 inside it."""
    dtype = draw(st.sampled_from(["uint8", "uint16", "int16", "int32", "float32"]))
    lowest, highest = (
        (-1e6, 1e6) if dtype == "float32" else (np.iinfo(dtype).min + 2, np.iinfo(dtype).max - 2)
    )
    max_gain = (highest - lowest) / 255
    gain = 0.2 * (max_gain / 0.2) ** draw(st.floats(0, 1))
    offset = lowest + draw(st.floats(0, 1)) * (highest - lowest - 255 * gain)
    unit = 10.0 ** draw(st.integers(-9, 0)) if dtype == "float32" else 1
    return dtype, unit * gain, unit * offset


@pytest.mark.slow
@settings(max_examples=15, deadline=None, derandomize=True)
@given(
    shape=st.tuples(st.integers(64, 130), st.integers(64, 130)),
    storage=storages(),
    margin=st.integers(0, 30),
    is_nodata_high=st.booleans(),
    is_gray=st.booleans(),
)
def test_storage_changes_neither_the_accuracy_nor_the_input_of_any_task(
    segmenter, tmp_path_factory, shape, storage, margin, is_nodata_high, is_gray
):
    (scene, truth), (dtype, gain, offset) = draw_disks(sum(shape), shape), storage
    scene = scene.mean(axis=2, keepdims=True) if is_gray else scene
    limits = np.finfo(dtype) if dtype == "float32" else np.iinfo(dtype)
    nodata, folder = limits.max if is_nodata_high else limits.min, tmp_path_factory.mktemp("stored")
    stored = np.pad(
        (offset + gain * scene).astype(dtype), ((0, 0), (margin, 0), (0, 0)), constant_values=nodata
    )
    tags = [(42113, "s", 0, repr(np.array(nodata).item()))]
    tifffile.imwrite(folder / "a.tif", stored.squeeze(), photometric=1 if is_gray else 2, extratags=tags)
    Image.fromarray(np.pad(truth, ((0, 0), (margin, 0)))).save(folder / "a.png")

    picture = segmenter.prepare(ImageReader().read(folder / "a.tif"))
    plain = asa(segmenter(np.uint8(scene), 30).labels, truth)
    assert asa(segmenter(picture, 30).labels[:, margin:], truth) > plain - 0.01

    dataset = FolderDataset(folder)
    evaluated = segmenter.prepare(dataset[0].image_rgb, **NetworkMethod("", segmenter).inputs_of(dataset[0]))
    np.testing.assert_array_equal(evaluated.array, picture.array)
    np.testing.assert_array_equal(ContourCrops(dataset, Recipe()).draw_image(0).image_rgb, picture.array)


SPARSE = {
    "cells": (np.s_[20:26, 30:36], np.s_[20:26, 36:42]),
    "lines of one pixel": (np.s_[20, 30:50], np.s_[60:80, 30]),
}


@pytest.mark.parametrize("kind", SPARSE)
@pytest.mark.parametrize(
    ("dtype", "levels"),
    [
        ("uint8", (10, 60, 110)),
        ("uint8", (240, 190, 140)),
        ("uint16", (100, 9000, 20_000)),
        ("int16", (-900, 40, 900)),
    ],
)
def test_sparse_objects_are_not_clipped(kind, dtype, levels):
    background, *of_objects = levels
    image = np.random.default_rng(0).normal(background, 1, (300, 300, 3))
    for window, level in zip(SPARSE[kind], of_objects, strict=True):
        image[..., 1][window] = level
    first, second = (scale(image.astype(dtype))[..., 1][window].mean() for window in SPARSE[kind])
    assert abs(first - second) >= 49
    assert 0 < second < 255


def test_clusters_of_hot_pixels_do_not_darken_an_image():
    image = 2 * np.uint16(IMAGE)
    image[:2, :2] = image[50:52, 70:72] = 65_535
    assert scale(image).std() > 0.45 * IMAGE.std()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["mask", "masked array", "alpha"])
def test_invalid_pixels_do_not_change_the_labels(segmenter, kind):
    results = []
    for value in (0, 255):
        image, inside = (
            np.pad(DARK, ((0, 0), (0, 40), (0, 0)), constant_values=value),
            np.zeros((128, 211), bool),
        )
        inside[:, :-40] = True
        inputs = {
            "mask": image,
            "masked array": np.ma.array(image, mask=np.dstack(3 * [~inside])),
            "alpha": np.dstack([image, np.uint8(255 * inside)]),
        }
        results.append(segmenter(inputs[kind], 60, mask=inside if kind == "mask" else None).labels[:, :-40])
    np.testing.assert_array_equal(*results)
    assert color_error(results[0]) < 1.25 * color_error(segmenter(IMAGE, 60).labels)


@pytest.mark.parametrize("bands", [(1, 2), (1, 2, 2), (3, 1, 2)])
def test_a_weak_band_keeps_its_structure(tmp_path, bands):
    scene, _ = draw_disks(0, (64, 80))
    tifffile.imwrite(
        tmp_path / "a.tif", np.uint16(scene * [200, 2, 30] + 500).transpose(2, 0, 1), photometric=1
    )
    assert (np.ptp(show_file(tmp_path / "a.tif", bands=bands), axis=(0, 1)) > 220).all()


@pytest.mark.parametrize("bands", [None, (1, 2, 3)])
def test_colors_are_not_balanced(tmp_path, bands):
    tifffile.imwrite(tmp_path / "a.tif", np.uint16(IMAGE) * np.uint16([10, 257, 257]), photometric="rgb")
    image_rgb = show_file(tmp_path / "a.tif", bands=bands)
    assert image_rgb[..., 0].max() <= 10
    np.testing.assert_array_equal(image_rgb[..., 1:], IMAGE[..., 1:])


def test_normalized_floats_are_rejected_in_python(segmenter):
    with pytest.raises(InputError, match=r"must have floats in \[0, 1\]"):
        segmenter(IMAGE / 64 - 2, 20)


def test_the_function_like_slic_stretches_despite_hot_pixels():
    image = with_hot_pixels(np.uint16(IMAGE), 65_535)
    assert color_error(superpixels(image, 60)) < 1.15 * color_error(superpixels(IMAGE, 60))


@pytest.mark.parametrize(
    ("image", "value_range", "message"),
    [
        (np.uint16(IMAGE) + 29_000, None, "black to white is 28"),
        (np.uint16(IMAGE) + 29_000, (0, 4095), "0 4095 leaves the image almost blank"),
        (np.uint16(IMAGE), (0, 65_535), "almost blank, because its values range from 0 to 25"),
        (100 * np.uint16(IMAGE), (0, 255), "almost blank"),
        (IMAGE, (0, 4095), "has 8 bits, so `value_range` 0 4095 is not applied"),
        (
            np.pad(np.uint16(draw_disks(0, (99, 99))[0][..., 0]) + np.arange(29_000, 29_198, 2), 3),
            None,
            "black to white is 28",
        ),
    ],
)
def test_the_user_is_told_the_range(caplog, image, value_range, message):
    logged.clear()
    with caplog.at_level(logging.INFO):
        scale(image, value_range)
    assert message in caplog.text


def test_overlays_show_the_scaled_image_and_statistics_the_stored_values(tmp_path):
    pyogrio = pytest.importorskip("pyogrio")
    Image.fromarray(np.uint16(IMAGE[..., 0]) + 29_000).save(tmp_path / "a.png")
    outputs = [
        f"--out={tmp_path / 'o.png'}",
        f"--save_outlines={tmp_path / 'o.gpkg'}",
        "--overlay=mean_colors",
    ]
    segment.main([str(tmp_path / "a.png"), "--nspix=60", *outputs])
    assert np.ptp(read_image(tmp_path / "o.png")) > 150
    about, _, _, fields = pyogrio.raw.read(tmp_path / "o.gpkg")
    columns = dict(zip(about["fields"], fields, strict=True))
    mean = np.average(columns["mean_1"], weights=columns["n_pixels"])
    assert mean == pytest.approx(29_000 + IMAGE[..., 0].mean())


@pytest.mark.parametrize(
    ("layout", "gain"), [("gray16le", 8), ("gray10le", 2), ("gbrp12le", 4), ("tif", 8), ("folder", 8)]
)
def test_videos_are_scaled_from_their_stored_values(tmp_path, layout, gain):
    av = pytest.importorskip("av")
    gray, path = np.uint16(IMAGE[:64, :96, 0]), tmp_path / ("a.tif" if layout == "tif" else "a.mkv")
    frames = np.stack(2 * [300 + gain * gray])
    if layout == "tif":
        tifffile.imwrite(path, frames)
    elif layout == "folder":
        path = tmp_path / "clip"
        write_frames(path, frames)
    else:
        with av.open(path, "w") as container:
            stream = container.add_stream("ffv1", rate=10, width=96, height=64, pix_fmt=layout)
            for frame in frames:
                pixels = frame if layout.startswith("gray") else np.dstack(3 * [frame])
                container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, format=layout)))
            container.mux(stream.encode())
    first, _ = open_video(path, reader=ImageReader((300, 300 + gain * 255))).read()
    np.testing.assert_allclose(first[..., 1], gray, atol=1)
    assert np.ptp(next(open_video(path).read())) > 100


@pytest.mark.slow
@pytest.mark.parametrize("kind", FAINT)
def test_faint_images_are_segmented_like_the_original(segmenter, kind):
    assert color_error(segmenter(FAINT[kind], 60).labels) < 1.1 * color_error(segmenter(IMAGE, 60).labels)


def test_a_value_range_overrides_the_stretching(segmenter):
    plain = color_error(segmenter(IMAGE, 60).labels)
    assert color_error(segmenter(DARK, 60, value_range=(0, 255)).labels) > 1.2 * plain
    assert segmenter(DARK, 60, value_range=(0, 25)).image_rgb.max() == 255


@pytest.mark.parametrize(("span", "is_kept"), [(255, True), (140, True), (116, True), (100, False)])
def test_only_images_of_low_contrast_are_stretched(span, is_kept):
    image = np.uint8(np.rint(IMAGE * (span / 255)))
    assert np.array_equal(scale(image), image) == is_kept
    assert np.array_equal(scale(257 * np.uint16(image)), image) == is_kept


@pytest.mark.parametrize(("dtype", "mean"), [("uint8", 40), ("uint16", 29_000), ("int16", -500)])
def test_blank_images_stay_blank(dtype, mean):
    assert np.ptp(scale(np.full(IMAGE.shape, mean, dtype))) == 0
    assert scale(np.random.default_rng(0).normal(mean, 2, IMAGE.shape).astype(dtype)).std() < 10


def test_results_keep_the_given_values(segmenter):
    regions = segmenter(DARK, 60)
    np.testing.assert_array_equal(regions.image_rgb, DARK)
    assert regions.colors.max() <= DARK.max()
    np.testing.assert_array_equal(Tracker(segmenter, 60)(DARK).superpixels.image_rgb, DARK)


def test_each_image_of_a_batch_has_its_own_contrast(segmenter):
    labels = segmenter.labels(torch.from_numpy(np.stack([IMAGE, DARK])).movedim(-1, 1), 60)
    assert agreement(labels[1].numpy(), segmenter(DARK, 60).labels) > 0.99


LAMP = np.random.default_rng(0).integers(195, 206, (20, 60, 3))  # A constant lamp would count as a margin.


def brightness_of_frames(is_lit):
    """Return how bright the same dark pixels become in each frame of a video, in which a lamp may be lit."""
    lit, video = DARK.copy(), VideoContrast()
    lit[:20, :60] = LAMP
    frames = [video.update(accept_image(lit if each else DARK)) for each in is_lit]
    return [scale_image(frame)[20:].mean() for frame in frames]


def test_a_flash_affects_only_its_own_frame():
    before, _, flash, after = brightness_of_frames([False, False, True, False])
    assert before == after > 5 * flash


def test_a_blinking_light_lowers_the_gain_until_it_has_stopped():
    first, *others, last = brightness_of_frames([False, True, False, True, *49 * [False], False])
    assert set(others[2:-1]) == {DARK[20:].mean()}
    assert first == last > 5 * others[2]


def test_tracks_of_16_bits_survive_a_bright_object(segmenter):
    tracker, frame = Tracker(segmenter, 30), 4 * np.uint16(IMAGE) + 20_000
    first = tracker(frame)
    frame[:12, :12] = 24_000
    second = tracker(frame)
    assert not second.is_shot_change
    assert len(set(first.track_ids) & set(second.track_ids)) > 15


def test_the_commands_stretch_videos_unless_a_value_range_is_given(tmp_path):
    h5py = pytest.importorskip("h5py")
    write_frames(tmp_path / "clip", [DARK, np.roll(DARK, 1, axis=1)])
    errors = []
    for name, options in {"a.h5": [], "b.h5": ["--value_range", "0", "255"]}.items():
        segment.main(
            [f"--video={tmp_path / 'clip'}", "--nspix=60", f"--save_labels={tmp_path / name}", *options]
        )
        with h5py.File(tmp_path / name) as file:
            errors.append(color_error(file["labels"][0]))
    assert errors[1] > 1.2 * errors[0]


@pytest.mark.slow
def test_evaluation_stretches_like_inference(segmenter, tmp_path):
    truth = np.int32(np.asarray(Image.fromarray(IMAGE).convert("L")) > 100)
    write_scenes(tmp_path, [make_scene()._replace(image_rgb=DARK, annotations=[truth])])
    argv = [f"--data_root={tmp_path}", "--nspix=60", "--nworkers=0", "--metrics=asa"]
    ((stretched,),) = eval_base_model.main(argv).values()
    ((as_given,),) = eval_base_model.main([*argv, "--value_range", "0", "255"]).values()
    assert stretched["asa"] > as_given["asa"] + 0.01


def test_training_crops_are_stretched_like_their_whole_image():
    def first_crop(image_rgb):
        scenes = [make_scene(shape=IMAGE.shape[:2])._replace(image_rgb=image_rgb)]
        settings = Recipe(), RunSettings(n_workers=0), torch.device("cpu")
        return next(
            training_batches(scenes, {"a": (lambda images: ContourCrops(images, Recipe()), 1)}, *settings)
        )["a"]["image_rgb"]

    assert (first_crop(DARK) - first_crop(IMAGE)).abs().mean() < 0.05


ROWS, COLS = np.indices((192, 192))
CELLS = np.hypot(ROWS % 64 - 32, COLS % 64 - 32) < 14


def draw_beads(n_beads, value, cells=CELLS, *, seed=0, sigma=0):
    """Return faint cells in 16 bits, with bright beads between them."""
    beads = (np.hypot(ROWS % 64 - 4, COLS % 24 - 12) < 3) & (n_beads > ROWS // 64 * 8 + COLS // 24)
    image = np.random.default_rng(seed).normal(200, 10, cells.shape) + 200 * cells
    return np.uint16(image + gaussian_filter(float(value) * beads, sigma))


def contrast_of(scaled, cells=CELLS):
    return np.median(scaled[cells]) - np.median(scaled[~cells])


@pytest.mark.parametrize("sigma", [0, 1])
@pytest.mark.parametrize(("n_beads", "value"), [(1, 60_000), (4, 4000), (4, 20_000), (12, 30_000)])
def test_beads_do_not_hide_dark_cells(n_beads, value, sigma):
    image = draw_beads(n_beads, value, sigma=sigma)
    for stored in (image, np.float32(image / 65_535), 65_535 - image):
        assert abs(contrast_of(to_uint8(scale(stored)))) > 100


@pytest.mark.parametrize("is_clipped", [False, True])
@pytest.mark.parametrize("n_beads", [12, 25, 50])
def test_beads_that_outnumber_the_cells_do_not_hide_them(n_beads, is_clipped):
    cells = np.hypot(ROWS - 96, COLS % 96 - 48) < 8
    image = draw_beads(0, 0, cells)
    image = np.maximum(image, 210) - 210 if is_clipped else image
    for row, col in np.random.default_rng(0).integers(0, 192, (n_beads, 2)):
        image[np.hypot(ROWS - row, COLS - col) < 4] = 30_000 + row
    assert contrast_of(scale(image), cells) > 65


def test_faint_debris_does_not_take_the_contrast_from_sparse_cells():
    debris = np.hypot(ROWS - 10, COLS - 10) < 4
    image = draw_beads(0, 0, debris) + np.uint16(20_000 * (np.hypot(ROWS - 96, COLS % 96 - 48) < 8))
    assert np.corrcoef(scale(image)[..., 0].ravel(), image.ravel())[0, 1] > 0.999


def test_faint_steps_in_a_window_do_not_take_the_contrast_from_a_room():
    room = 20_000 * (ROWS // 12 % 2 == COLS // 12 % 2) + ROWS
    image = np.uint16(np.where(COLS > 160, 64_000 + 150 * (ROWS > 96), room))
    assert np.corrcoef(scale(image)[..., 0].ravel(), image.ravel())[0, 1] > 0.999


def draw_lamp(fraction, value, cells=CELLS, *, seed=0):
    """Return faint cells in 16 bits next to a bright area with shot noise, and that area."""
    lamp = np.greater(COLS, 192 * (1 - fraction))
    light = np.random.default_rng(seed).poisson(gaussian_filter(float(value) * lamp, 1))
    return draw_beads(0, 0, cells & ~lamp, seed=seed) + np.uint16(light), lamp


@pytest.mark.parametrize("value", [4000, 30_000])
@pytest.mark.parametrize("fraction", [0.05, 0.3, 0.6])
def test_a_large_bright_area_does_not_hide_dark_cells(fraction, value):
    image, lamp = draw_lamp(fraction, value)
    for stored in (image, 65_535 - image):
        assert abs(contrast_of(scale(stored)[~lamp], CELLS[~lamp])) > 40


def test_a_compressed_area_keeps_its_own_objects():
    image, lamp = draw_lamp(0.4, 30_000)
    image[CELLS & lamp] -= 8000
    scaled = scale(image)
    assert contrast_of(scaled[~lamp], CELLS[~lamp]) > 40
    assert contrast_of(scaled[lamp], CELLS[lamp]) < -20


def test_a_shadow_is_not_stretched_if_the_values_fit_into_8_bits():
    image = IMAGE[..., 1] // np.uint8(np.where(np.arange(IMAGE.shape[1]) < 100, 12, 1))
    np.testing.assert_array_equal(scale(257 * np.uint16(image)), scale(image))


def test_tiles_share_the_curve_for_a_bright_area():
    tiles = [draw_lamp(fraction, 30_000)[0] for fraction in (0, 0.5, 1.1, 1.1, 1.1)]
    contrast = join_contrasts(measure_contrast(accept_image(tile)) for tile in tiles)
    assert contrast_of(scale_image(replace(accept_image(tiles[0]), contrast=contrast))) > 40


def test_a_speck_does_not_hide_a_single_small_cell():
    cell = np.hypot(ROWS - 55, COLS - 70) < 5
    assert contrast_of(scale(draw_beads(1, 60_000, cell)), cell) > 60


def test_the_curve_keeps_the_order_of_bright_values_and_is_logged(caplog):
    image = draw_beads(20, 30_000)
    image[:64][image[:64] > 1000] = 5000
    logged.clear()
    with caplog.at_level(logging.INFO):
        scaled = scale(image)[..., 0]
    assert scaled[CELLS].max() + 20 < scaled[4, 12] < scaled[68, 12] - 10
    assert "are compressed" in caplog.text
    linear = image.clip(0, 30_000) / 30_000 * 255
    np.testing.assert_allclose(scale(image, (0, 30_000))[..., 0], linear, atol=1)


@pytest.mark.parametrize("shading", [0, 150])
def test_spots_are_the_objects_of_an_image_without_other_edges(shading):
    image = draw_beads(20, 30_000, np.zeros_like(CELLS), sigma=1) + np.uint16(shading * np.sin(COLS / 61))
    assert np.corrcoef(scale(image)[..., 0].ravel(), image.ravel())[0, 1] > 0.999


def test_beads_that_come_and_go_do_not_make_a_video_flicker():
    video = VideoContrast()
    frames = [draw_beads(n_beads, 30_000, seed=idx) for idx, n_beads in enumerate([3, 4, 3, 13, 0, 20, 1])]
    contrasts = [contrast_of(scale_image(video.update(accept_image(frame)))) for frame in frames]
    assert min(contrasts) > max(60, 0.95 * max(contrasts))


def test_tiles_share_one_curve():
    empty = np.zeros_like(CELLS)
    tiles = [draw_beads(20, 30_000), draw_beads(0, 0), draw_beads(3, 30_000, empty), draw_beads(0, 0, empty)]
    contrast = join_contrasts(measure_contrast(accept_image(tile)) for tile in tiles)
    scaled = [scale_image(replace(accept_image(tile), contrast=contrast)) for tile in tiles]
    assert contrast_of(scaled[0]) > 60
    np.testing.assert_array_equal(scaled[0][CELLS], scaled[1][CELLS])


@pytest.mark.parametrize("alpha", [1 - 1e-7, 1 + 1e-7, 0.996])
def test_an_alpha_channel_is_opaque_up_to_rounding(alpha):
    rgba = np.float32(np.dstack([IMAGE / 255, np.ones(IMAGE.shape[:2])]))
    rgba[::3, ::5, 3] = alpha
    tensor = torch.from_numpy(rgba).movedim(-1, 0)
    for image in (rgba, tensor, np.uint8(np.rint(255 * rgba))):
        assert accept_image(image).opacity is None
    assert len(split_batch(check_batch(tensor[None]))) == 1
    tensor[3, 0, 0] = 0.9
    with pytest.raises(InputError, match="pass depth or other channels as `extra`"):
        accept_image(tensor)
