"""Turn the `neighbors` that a caller passes with a frame into the record of its flow."""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from lib.files.images import accept_image
from lib.optflow.settings import choose_flow_settings
from lib.optflow.shot_changes import is_shot_change
from lib.optflow.window import FrameWindow
from lib.pipeline.preprocessing.flow import FrameFlow, check_flow
from lib.pipeline.preprocessing.image import Neighbors
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.runtime.errors import InputError, size_text

if TYPE_CHECKING:
    from model import SuperpixelModel


def accept_neighbors(inputs: Inputs, neighbors: Sequence[Any], model: SuperpixelModel) -> FrameFlow:
    """Return the flow of a frame with its neighbors. Missing flow is estimated as in the command."""
    image, value_range = inputs.image, inputs.value_range
    previous, following = adjacent = _check_neighbors(inputs, neighbors)
    if inputs.flow is None:
        frames = [each.without_holes() for each in (previous, image, following) if each is not None]
        window = FrameWindow(frames.__getitem__, len(frames), choose_flow_settings(model), None, value_range)
        return window.read(0 if previous is None else 1)

    channels = check_flow(inputs.flow, image.shape)
    picture = replace(inputs, flow=FrameFlow(channels, Neighbors(*adjacent))).to_picture(hides_outside=False)
    inside = True if picture.mask is None else picture.mask[..., None]
    for idx, flow in enumerate((channels[..., 2:], channels[..., :2])):
        neighbor = picture.neighbors[idx]
        # The flow of the neighbor is unknown, so the frames decide alone.
        if neighbor is not None and is_shot_change(
            flow, flow, (inside * neighbor, inside * picture.rgb), is_inverted=True
        ):
            adjacent[idx] = None
    return FrameFlow(channels, Neighbors(*adjacent))


def _check_neighbors(inputs: Inputs, neighbors: Sequence[Any]) -> list[RawImage | None]:
    """Validate the previous and the following frame like the image."""
    if not isinstance(neighbors, tuple | list) or len(neighbors) != 2:
        text = "must be a pair (previous, following); pass None for a frame that does not exist"
        raise InputError(text, parameter="neighbors")
    accepted = []
    for name, frame in zip(("the previous frame", "the following frame"), neighbors, strict=True):
        if frame is not None:
            # The size is checked first, because the check of the values needs a mask that fits.
            shape = accept_image(frame, (0, 1), name=name).shape
            if shape != inputs.image.shape:
                found = f"{size_text(inputs.image.shape)}, but {name} is {size_text(shape)}"
                raise InputError(f"must have the size of the image, {found}", parameter="neighbors")
            frame = accept_image(frame, inputs.value_range, inputs.mask, name=name)
        accepted.append(frame)
    return accepted
