"""Turn the `neighbors` that a caller passes with a frame into the record of its flow."""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from lib.optflow.consistency import drop_invalid_directions
from lib.optflow.settings import choose_flow_settings
from lib.optflow.shot_changes import is_shot_change
from lib.optflow.window import FrameWindow
from lib.pipeline.preprocessing.flow import FrameFlow, check_flow
from lib.pipeline.preprocessing.image import Neighbors
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.runtime.errors import InputError, size_text

if TYPE_CHECKING:
    from model import SuperpixelModel


def accept_neighbors(inputs: Inputs, neighbors: Sequence[Any], model: SuperpixelModel) -> FrameFlow:
    """Return the flow of a frame with its neighbors. Missing flow is estimated as in the command."""
    image, settings = inputs.image, choose_flow_settings(model)
    previous, following = adjacent = Neighbors(*_check_neighbors(inputs, neighbors))
    if inputs.flow is None:
        frames = [each.without_holes() for each in (previous, image, following) if each is not None]
        window = FrameWindow(frames.__getitem__, len(frames), settings, None, inputs.value_range)
        return window.read(0 if previous is None else 1)

    channels = check_flow(inputs.flow, image.shape)
    starts_shot, ends_shot = _find_shot_changes(replace(inputs, flow=FrameFlow(channels, adjacent)), channels)
    if settings.drops_invalid and (starts_shot or ends_shot):
        # A direction that was not given is derived from the other one, and is invalid with it.
        forward, backward = inputs.flow if isinstance(inputs.flow, tuple | list) else (inputs.flow, None)
        channels = drop_invalid_directions(
            channels, starts_shot=starts_shot or backward is None, ends_shot=ends_shot or forward is None
        )
    return FrameFlow(channels, Neighbors(None if starts_shot else previous, None if ends_shot else following))


def _find_shot_changes(inputs: Inputs, channels: np.ndarray) -> list[bool]:
    """Return for the previous and the following frame whether it belongs to another shot."""
    picture = inputs.to_picture(hides_outside=False)
    inside = True if picture.mask is None else picture.mask[..., None]
    # The flow of the neighbor is unknown, so the frames decide alone.
    return [
        neighbor is not None
        and is_shot_change(flow, flow, (inside * neighbor, inside * picture.rgb), is_inverted=True)
        for neighbor, flow in zip(picture.neighbors, (channels[..., 2:], channels[..., :2]), strict=True)
    ]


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
