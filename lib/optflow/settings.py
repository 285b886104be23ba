"""The settings of optical flow, which follow from the model and the options."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple

from lib.optflow.estimation import choose_preset
from lib.runtime.errors import InputError

if TYPE_CHECKING:
    from model import SuperpixelModel

FrameGap = int | Literal["auto"]


class FlowSettings(NamedTuple):
    """Where optical flow comes from, and how it is prepared for the model."""

    preset: str  # of estimated flow; see `estimate_direction`
    # An HDF5 flow file or a folder of them, or a file or folder for the forward flow and optionally one for
    # the backward flow. Without any path, the flow is estimated.
    paths: Sequence[Path] = ()
    method: str | None = None  # selects the HDF5 files if a folder holds those of several methods
    frame_idx: int | None = None  # of a single image in its video; default: its position in its folder
    drops_invalid: bool = False  # see `drop_invalid_directions`
    is_model_input: bool = False  # True if the flow guides the superpixels, and not only the tracking
    single_shot: bool = False  # True if the user states that the video has no shot change
    frame_gap: int = 1  # The model compares a frame with those this many frames away.
    suggests_gap: bool = False  # True if slow motion is logged; see `SpeedSurvey`
    needs_steps: bool = True  # False if nothing is tracked along the flow between the frames of a video
    chooses_gap: bool = False  # True if `choose_frame_gaps` is to set the gap of each video
    chosen_gaps: Sequence[int] = ()  # of each frame; `frame_gap` is then their maximum

    def gap_at(self, idx: int) -> int:
        """Return the gap of a frame."""
        return self.chosen_gaps[idx] if self.chosen_gaps else self.frame_gap


def choose_flow_settings(
    model: SuperpixelModel,
    paths: Sequence[Path | str] = (),
    method: str | None = None,
    frame_gap: FrameGap = 1,
) -> FlowSettings:
    """Return the settings of the flow that a model takes in training, evaluation and inference."""
    if len(paths) > 2:
        raise InputError("`flow` takes at most two paths, for the forward and the backward flow")
    if method is not None and not paths:
        raise InputError("`optflow_method` needs a folder of HDF5 flow files after `flow`")
    gap = 1 if frame_gap == "auto" else frame_gap
    if gap > 1 and paths:
        text = f"`frame_gap` needs estimated flow, but {paths[0]} holds stored flow"
        raise InputError(f"{text}; replace the options for stored flow by `flow` without a path")
    preset = choose_preset(model.pipeline)
    settings = FlowSettings(preset, [*map(Path, paths)], method, is_model_input=True, frame_gap=gap)
    settings = settings._replace(chooses_gap=frame_gap == "auto" and not paths)
    if model.inputs.is_raw:
        return settings._replace(preset="medium")  # These composites get the flow that they were trained on.
    return settings._replace(drops_invalid=True)
