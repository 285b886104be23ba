"""Give the benchmarks the optical flow that `ssn-superpixels --flow` computes."""

from collections.abc import Sequence
from functools import cache
from pathlib import Path

from lib.checkpoints.weights import load_model
from lib.files.videos import video_of_images
from lib.optflow.settings import FlowSettings, choose_flow_settings
from lib.optflow.window import FrameWindow
from lib.pipeline.preprocessing.flow import FrameFlow


def estimate_frame_flow(
    files: Sequence[Path], idx: int, weights: Path | str, shape: tuple[int, int] | None = None
) -> FrameFlow:
    """Return the flow and the neighbors of a frame for a model, optionally at a size (H, W)."""
    read = video_of_images(files[0].parent.name, files, frame_shape=shape).read_frame
    return FrameWindow(read, len(files), _load_settings(weights)).read(idx)


@cache
def _load_settings(weights: Path | str) -> FlowSettings:
    return choose_flow_settings(load_model(weights).model)
