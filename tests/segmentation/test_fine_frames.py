"""Flow models segment single frames at a higher resolution than their bases do."""

import numpy as np
import pytest
import torch
from PIL import Image
from skimage.data import astronaut

from lib.apps.video_masks.linking import plan_frame
from lib.checkpoints.weights import add_head, load_model, read_checkpoint, save_checkpoint, shipped_weights
from lib.evaluation.methods import find_base_model
from lib.networks.head import HeadInput, load_encoder
from lib.pipeline.plan import Request
from lib.pipeline.preprocessing.image import Picture
from lib.runtime.defaults import DEFAULT_ENCODER
from lib.segmentation.segmenter import at_base_resolution, plan_image
from lib.training.build_models import build_channel_composite, build_flow_composite
from ssn_superpixels import Segmenter, Tracker, VideoGraph

FRAME = astronaut()[30:287, 100:401]  # `fast` halves it, and `fast_flow` does not.
FLOW = np.zeros((*FRAME.shape[:2], 2), np.float32)
FLOW[80:160, 100:200] = 4


def factors(segmenter, shape):
    """Return the downsampling of the features and of the head's outputs."""
    picture = Picture(np.broadcast_to(np.uint8(0), (*shape, 3)))
    plan = plan_image(segmenter, picture, Request(200))
    return plan.factor, plan.head_factor


def to_segmenter(loaded):
    return Segmenter(loaded.model, loaded.scales, merging=loaded.merging)


@pytest.mark.parametrize(
    ("shape", "of_base", "of_fast_flow", "of_accurate_flow"),
    [
        ((160, 240), 1, 1, 1),
        ((240, 427), 2, 1, 1),
        ((360, 640), 2, 1, 1),
        ((480, 854), 2, 2, 1),
        ((1080, 1920), 4, 4, 2),
    ],
)
def test_the_default_resolutions(shape, of_base, of_fast_flow, of_accurate_flow):
    fast, accurate, fast_flow, accurate_flow = (
        Segmenter.from_checkpoint(name) for name in ("fast", "accurate", "fast_flow", "accurate_flow")
    )
    assert factors(fast, shape) == factors(accurate, shape) == (of_base, of_base)
    assert factors(fast_flow, shape)[0] == of_fast_flow
    assert factors(accurate_flow, shape) == (of_accurate_flow, of_fast_flow)
    for segmenter in (fast_flow, accurate_flow):
        assert factors(at_base_resolution(segmenter), shape) == (of_base, of_base)
        assert plan_frame(segmenter, shape)[0] == of_base


@pytest.mark.parametrize(("reduce", "expected"), [(1, (1, 4)), (3, (3, 4)), (4, (4, 4)), (8, (8, 8))])
def test_reduce_never_enlarges_the_input_of_the_encoder(reduce, expected):
    assert factors(Segmenter.from_checkpoint("accurate", reduce=reduce), (1080, 1920)) == expected


@pytest.mark.parametrize("stride", [2, 4 / 3, 4])
def test_the_outputs_of_the_head_are_upsampled_without_a_shift(stride):
    like = torch.empty(1, 1, 43, 43)
    centers = (torch.arange(int(43 / stride)) + 0.5) * stride
    upsampled = HeadInput(like, stride).upsample(centers.expand(1, 1, len(centers), -1), like)
    assert upsampled.shape == like.shape
    torch.testing.assert_close(upsampled[0, 0, 0, 2:38], torch.arange(2, 38) + 0.5)


@pytest.mark.slow
def test_an_enlarged_image_gives_the_encoder_the_input_of_a_doubled_one():
    shapes, encoder = [], load_encoder(DEFAULT_ENCODER, torch.device("cpu"))
    with encoder.register_forward_pre_hook(lambda _, inputs: shapes.append(inputs[0].shape[2:])):
        Segmenter.from_checkpoint("accurate", reduce=1)(FRAME, 20)
        enlarged = Segmenter.from_checkpoint("accurate", reduce=2)(
            Image.fromarray(FRAME).resize((602, 514)), 20
        )
    assert shapes == [(288, 320), (544, 608)]
    assert enlarged.labels[::2, ::2].shape == FRAME.shape[:2]


def test_a_fourfold_480p_frame_doubles_the_resolution_of_the_encoder():
    """The upgrade step for `reduce=1` gives outputs of the head at the size of the original frame."""
    assert factors(Segmenter.from_checkpoint("accurate"), (4 * 480, 4 * 854)) == (4, 4)


def test_a_still_frame_gives_the_rgb_result_at_the_new_resolution():
    still = Segmenter.from_checkpoint("fast_flow")(FRAME, 30, flow=0 * FLOW)
    np.testing.assert_array_equal(still.labels, Segmenter.from_checkpoint("fast", reduce=1)(FRAME, 30).labels)


def test_a_weight_of_zero_gives_the_result_of_the_base():
    unguided = Segmenter.from_checkpoint("fast_flow", extra_weight=0)(FRAME, 30, flow=FLOW)
    np.testing.assert_array_equal(unguided.labels, Segmenter.from_checkpoint("fast")(FRAME, 30).labels)


@pytest.mark.slow
def test_a_stored_checkpoint_keeps_its_resolution(tmp_path, device):
    checkpoint = read_checkpoint(shipped_weights("accurate_flow"))
    for name in ("max_fine_pixels", "frame_scale"):
        del checkpoint["model_args"]["pipeline"][name]
    save_checkpoint(checkpoint, tmp_path / "stored.pth")
    stored = Segmenter.from_checkpoint(tmp_path / "stored.pth", device=device)(FRAME, 30, flow=FLOW)
    halved = Segmenter.from_checkpoint("accurate_flow", reduce=2, device=device)(FRAME, 30, flow=FLOW)
    assert stored.reduced_by == 2
    np.testing.assert_array_equal(stored.labels, halved.labels)


def test_an_upsampled_head_runs_on_any_device(device):
    segmenter = Segmenter.from_checkpoint("accurate", reduce=1, device=device)
    half = Segmenter.from_checkpoint("accurate", device=device)
    fine, coarse = (each.encode(each.prepare(FRAME), 30).contours for each in (segmenter, half))
    assert fine.shape == FRAME.shape[:2]
    assert np.corrcoef(fine[::2, ::2].ravel(), coarse.ravel())[0, 1] > 0.9


def test_new_flow_models_get_the_resolution_of_the_pretrained_ones():
    accurate, shapes = load_model("accurate"), ((240, 427), (480, 854))

    def resolutions(loaded):
        return [factors(to_segmenter(loaded), shape) for shape in shapes]

    assert resolutions(build_flow_composite(load_model("fast"))) == resolutions(load_model("fast_flow"))
    for new in (build_flow_composite(accurate), add_head(load_model("fast_flow"), accurate.model.head)):
        assert resolutions(new) == resolutions(load_model("accurate_flow"))
    assert resolutions(build_channel_composite(accurate, 1)) == resolutions(accurate)
    assert resolutions(find_base_model(load_model("accurate_flow"), [])[1]) == resolutions(accurate)


@pytest.mark.slow
def test_tracks_and_supervoxels_keep_the_resolution_of_the_base():
    frames = [np.roll(FRAME, shift, axis=1) for shift in (0, 2)]
    default, halved = (Segmenter.from_checkpoint("fast_flow", reduce=reduce) for reduce in (None, 2))
    np.testing.assert_array_equal(*(Tracker(each, 20)(frames[0]).labels for each in (default, halved)))
    np.testing.assert_array_equal(*(VideoGraph(each, frames).supervoxels(9) for each in (default, halved)))
