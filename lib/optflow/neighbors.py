"""Turn the `neighbors` that a caller passes with a frame into the record of its flow."""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from lib.optflow.settings import choose_flow_settings
from lib.optflow.shot_changes import choose_step, differ_in_shot
from lib.optflow.window import FrameWindow
from lib.pipeline.arrays import Array, copy
from lib.pipeline.preprocessing.flow import Flow, FrameFlow, check_flow
from lib.pipeline.preprocessing.image import Neighbors, Picture
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.resampling import average_blocks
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
    return FrameFlow(check_flow(inputs.flow, image.shape), adjacent)


def drop_other_shots(picture: Picture, given_flow: Flow, model: SuperpixelModel) -> list[Picture]:
    """Return a frame, or each frame of a batch, without neighbors from other shots and the flow to them."""
    frames = picture.split() if picture.is_batch else [picture]
    forward, backward = given_flow if isinstance(given_flow, tuple | list) else (given_flow, None)
    for idx, (starts_shot, ends_shot) in enumerate(zip(*_find_shot_changes(picture), strict=True)):
        if starts_shot or ends_shot:
            (previous, following), flow = frames[idx].neighbors, copy(frames[idx].flow)
            # A direction that was not given is derived from the other one, and is invalid with it.
            for channels, is_invalid in (
                (slice(2), ends_shot or forward is None),
                (slice(2, 4), starts_shot or backward is None),
            ):
                if is_invalid and choose_flow_settings(model).drops_invalid:
                    flow[..., channels] *= 0
            adjacent = Neighbors(None if starts_shot else previous, None if ends_shot else following)
            frames[idx] = replace(frames[idx], flow=flow, neighbors=adjacent)
    return frames


def _find_shot_changes(picture: Picture) -> list[list[bool]]:
    """Return for the previous and the following neighbor of each frame whether it belongs to another shot."""
    assert picture.flow is not None
    step, inside = choose_step(picture.shape), None if picture.mask is None else picture.mask[..., None]

    def as_tensor(maps: Array) -> Tensor:
        return (maps if picture.is_batch else torch.from_numpy(np.array([maps]))).float()

    def make_thumbnail(frames: Array) -> Tensor:
        return as_tensor(average_blocks(frames if inside is None else inside * frames, step))

    current, flow = make_thumbnail(picture.rgb), as_tensor(picture.flow[..., ::step, ::step, :]) / step
    # The flow of the neighbor is unknown, so the frames decide alone.
    return [
        [False] * len(flow)
        if neighbor is None
        else differ_in_shot(make_thumbnail(neighbor), current, to_it).tolist()
        for neighbor, to_it in zip(picture.neighbors, (flow[..., 2:], flow[..., :2]), strict=True)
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
