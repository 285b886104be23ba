"""Dark and hazy images are segmented as well as well-exposed ones, and keep their own values."""

import numpy as np
import pytest
import torch
from PIL import Image
from skimage.data import astronaut

import eval_base_model
import segment
from helpers import agreement, write_frames
from lib.preprocessing.contrast import VideoContrast, measure_contrast
from lib.training import Recipe, RunSettings
from lib.training.crops import ContourCrops, training_batches
from scenes import make_scene, write_scenes
from ssn_superpixels import Segmenter, Tracker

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
    "16 bits with hot pixels": with_hot_pixels(2 * np.uint16(IMAGE), 65535),
}


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint()


def color_error(labels):
    """Return how far the pixels of the well-exposed image are from the mean color of their superpixel."""
    errors = [IMAGE[labels == label] - IMAGE[labels == label].mean(axis=0) for label in np.unique(labels)]
    return np.square(np.concatenate(errors)).mean()


@pytest.mark.parametrize("kind", FAINT)
def test_faint_images_are_segmented_like_the_original(segmenter, kind):
    assert color_error(segmenter(FAINT[kind], 60).labels) < 1.1 * color_error(segmenter(IMAGE, 60).labels)


def test_pixels_outside_the_mask_do_not_count(segmenter):
    framed = np.pad(DARK, ((0, 0), (0, 40), (0, 0)), constant_values=255)
    labels = segmenter(framed, 60, mask=framed[..., 0] < 255).labels[:, :-40]
    assert color_error(labels) < 1.2 * color_error(segmenter(IMAGE, 60).labels)


def test_a_value_range_overrides_the_stretching(segmenter):
    plain = color_error(segmenter(IMAGE, 60).labels)
    assert color_error(segmenter(DARK, 60, value_range=(0, 255)).labels) > 1.2 * plain
    assert segmenter(DARK, 60, value_range=(0, 25)).image_rgb.max() == 255


def test_ordinary_and_blank_images_stay_as_they_are():
    noise = np.uint8(np.rint(np.random.default_rng(0).normal(40, 2, IMAGE.shape)))
    assert measure_contrast(IMAGE).stretch(IMAGE) is IMAGE
    assert measure_contrast(np.full_like(IMAGE, 9)).gain == 1
    assert measure_contrast(noise).stretch(noise).std() < 10


def test_results_keep_the_given_values(segmenter):
    regions = segmenter(DARK, 60)
    np.testing.assert_array_equal(regions.image_rgb, DARK)
    assert regions.colors.max() <= DARK.max()
    np.testing.assert_array_equal(Tracker(segmenter, 60)(DARK).superpixels.image_rgb, DARK)


def test_each_image_of_a_batch_has_its_own_contrast(segmenter):
    labels = segmenter.labels(torch.from_numpy(np.stack([IMAGE, DARK])).movedim(-1, 1), 60)
    assert agreement(labels[1].numpy(), segmenter(DARK, 60).labels) > 0.99


def test_a_blinking_light_does_not_change_the_gain_back_and_forth():
    lit, video = DARK.copy(), VideoContrast()
    lit[:20, :20] = 200
    gains = [video.update(frame).gain for frame in 4 * [lit, DARK]]
    assert len(set(gains)) == 1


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
