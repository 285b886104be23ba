"""Give the benchmarks the optical flow that `ssn-superpixels --flow` computes."""

from collections.abc import Sequence
from functools import cache
from pathlib import Path

from lib.checkpoints.weights import load_model
from lib.files.images import read_image_shape
from lib.files.videos import video_of_images
from lib.optflow.sources import FlowOfFrame, FlowSettings, choose_flow_settings
from lib.preprocessing.flow import FrameFlow


def estimate_frame_flow(
    files: Sequence[Path], idx: int, weights: Path | str, shape: tuple[int, int] | None = None
) -> FrameFlow:
    """Return the flow and the neighbors of a frame for a model, optionally at a size (H, W)."""
    video = video_of_images(str(files[idx]), files[max(0, idx - 1) : idx + 2], frame_shape=shape)
    source = FlowOfFrame(video, min(idx, 1), [], settings=_load_settings(weights), neighborhood=video)
    return source.read(shape or read_image_shape(files[idx]))


@cache
def _load_settings(weights: Path | str) -> FlowSettings:
    return choose_flow_settings(load_model(weights).model)
