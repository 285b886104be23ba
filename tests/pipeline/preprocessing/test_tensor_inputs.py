"""Tensors and channels-first arrays give the superpixels of the same image as an array (H, W, C)."""

import numpy as np
import pytest
import torch

from helpers import make_quadrants, to_rgb_array
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter

IMAGE_RGB, QUADRANTS = make_quadrants()
IMAGE = torch.tensor(IMAGE_RGB).movedim(-1, 0)


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint("none")


def test_layouts_of_one_image(device):
    image = IMAGE.to(device)
    opaque = torch.cat([image, torch.full_like(image[:1], 255)])
    for layout in (image, image[None], image.movedim(0, -1), opaque, IMAGE.numpy()):
        np.testing.assert_array_equal(to_rgb_array(layout), IMAGE_RGB)
    for gray in (image[0], image[:1], image[None, :1]):
        np.testing.assert_array_equal(to_rgb_array(gray), IMAGE_RGB[..., [0, 0, 0]])


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.bfloat16])
def test_floats_with_gradients(dtype):
    image = (IMAGE / 255).to(dtype).requires_grad_()
    np.testing.assert_allclose(to_rgb_array(image), IMAGE_RGB / 255, atol=0.003)


def test_opaque_alpha_of_floats_up_to_255():
    image_rgba = np.dstack([IMAGE_RGB, np.full(QUADRANTS.shape, 255.0)])
    np.testing.assert_allclose(to_rgb_array(image_rgba, value_range=(0, 255)), IMAGE_RGB / 255, atol=1e-6)


@pytest.mark.parametrize(
    ("image", "message"),
    [
        (torch.zeros(8, 20, 31), r"\(3, H, W\) or \(1, H, W\), got \(8, 20, 31\); .* select three"),
        (torch.zeros(2, 2, 3, 20, 31), r"got \(2, 2, 3, 20, 31\); .* one at a time"),
        (torch.zeros(2, 20, 31, 3), r"shape \(B, 3, H, W\) or \(B, 1, H, W\), got \(2, 20, 31, 3\)"),
        (torch.zeros(3, 0, 31), r"got \(3, 0, 31\)"),
        ((IMAGE / 255 - 0.45) / 0.22, "without normalization"),
    ],
)
def test_unusable_tensors(segmenter, image, message):
    with pytest.raises(InputError, match=message):
        segmenter(image, 12)


def test_result_survives_a_reused_buffer(segmenter):
    buffer = IMAGE.clone()
    regions = segmenter(buffer, 12)
    buffer.zero_()
    np.testing.assert_array_equal(regions.image_rgb, IMAGE_RGB)


def test_labels_of_a_batch_are_one_tensor(segmenter, device):
    images = torch.stack([IMAGE, IMAGE.flip(2)]).to(device)
    masks = torch.tensor(np.stack([QUADRANTS != 0, QUADRANTS != 3]))[:, None].to(device)
    labels = segmenter.labels(images, 12, mask=masks)
    assert (labels.shape, labels.dtype, labels.device.type) == ((2, 60, 92), torch.int64, device.type)
    expected = segmenter(IMAGE_RGB[:, ::-1], 12, mask=QUADRANTS != 3).labels
    np.testing.assert_array_equal(labels[1].cpu(), expected)
    np.testing.assert_array_equal(segmenter.labels(images[1], 12, mask=masks[1]).cpu(), expected)


@pytest.mark.parametrize("shape", [(3, 4, 20, 31), (1, 2, 20, 31), (4, 20, 31), (2, 20, 31)])
def test_depth_and_batch_entries_are_not_read_as_alpha(shape):
    with pytest.raises(InputError, match="pass depth or other channels as `extra`"):
        Segmenter.from_checkpoint("none").labels(torch.linspace(0, 1, 31).expand(shape), 4)


def test_tensors_may_have_an_opaque_alpha_channel():
    images = torch.full((2, 4, 20, 31), 0.5)
    images[:, 3] = 1
    assert Segmenter.from_checkpoint("none").labels(images, 4).shape == (2, 20, 31)
    images[:, 3, :5] = 0
    with pytest.raises(InputError, match="other channels as `extra`"):
        to_rgb_array(images[0])
