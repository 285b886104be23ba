"""Give the benchmarks the optical flow that `ssn-superpixels --flow` computes or reads."""

from collections.abc import Sequence
from functools import cache
from pathlib import Path

from lib.checkpoints.weights import load_model
from lib.files.images import read_image_shape
from lib.files.videos import video_of_images
from lib.optflow.settings import FlowSettings, choose_flow_settings
from lib.optflow.sources import flows_of_images
from lib.optflow.window import FrameWindow
from lib.pipeline.preprocessing.flow import FrameFlow


def estimate_frame_flow(
    files: Sequence[Path], idx: int, weights: Path | str, shape: tuple[int, int] | None = None
) -> FrameFlow:
    """Return the flow and the neighbors of a frame for a model, optionally at a size (H, W)."""
    read = video_of_images(files[0].parent.name, files, frame_shape=shape).read_frame
    return FrameWindow(read, len(files), _load_settings(weights)).read(idx)


def read_stored_flow(files: Sequence[Path], folder: Path, weights: Path | str) -> dict[Path, FrameFlow]:
    """Return the stored flow and the neighbors of some frames, as with `--flow folder`."""
    flows = flows_of_images(files, _load_settings(weights)._replace(paths=[folder]))
    return {file: flow.read(read_image_shape(file)) for file, flow in zip(files, flows, strict=True)}


@cache
def _load_settings(weights: Path | str) -> FlowSettings:
    return choose_flow_settings(load_model(weights).model)
