"""Validate and convert the inputs of an image or a batch for a model."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from PIL import Image

from lib.networks.inputs import InputScales
from lib.pipeline.arrays import Array
from lib.pipeline.preprocessing.extra_channels import add_channels, fill_absent
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.on_device import accept_tensors
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import ValueRange, show_image
from lib.pipeline.preprocessing.stacking import Batch, select_images, split_batch
from lib.runtime.errors import InputError
from lib.runtime.threads import map_for_device
from model import SuperpixelModel


def prepare_image(
    model: SuperpixelModel,
    scales: InputScales,
    image: Array | Image.Image | RawImage | Inputs,
    neighbors: Sequence[Array | Image.Image | None] | None = None,
    value_range: ValueRange | None = None,
    *,
    may_be_empty: bool = False,
    **maps: Any,
) -> Picture:
    """Validate and convert the inputs of one image on the host; see `Segmenter.prepare`."""
    if isinstance(image, Inputs):  # In a folder or a video, some images may lack their channels.
        inputs = fill_absent(image, model)
    else:
        raw = accept_image(image, value_range, maps.get("mask"))
        inputs = Inputs(raw, value_range=value_range, **maps)
    if may_be_empty and inputs.mask is not None and not np.any(inputs.inside):
        return Picture(show_image(inputs.image, value_range), mask=inputs.inside)
    if inputs.image.has_data is not None and not inputs.image.has_data.any():
        raise InputError(f"{inputs.image.name} has no unmasked pixel")
    if inputs.inside is not None and not inputs.inside.any():
        raise InputError("the mask of the image leaves no pixel to segment")
    given_flow = inputs.flow
    if neighbors is not None:
        from lib.optflow.neighbors import (  # A plain image needs no video modules.
            accept_neighbors,
            drop_other_shots,
        )

        inputs = replace(inputs, flow=accept_neighbors(inputs, neighbors, model))
    hides_outside = model.pipeline.variant == "half_resolution"  # Other models use the context.
    picture = inputs.to_picture(hides_outside=hides_outside)
    picture = add_channels(picture, inputs, model, scales, hides_outside=hides_outside)
    if neighbors is not None and given_flow is not None:
        (picture,) = drop_other_shots(picture, given_flow, model)
    return picture


def prepare_batch(
    model: SuperpixelModel,
    scales: InputScales,
    batch: Batch,
    value_range: ValueRange | None,
    device: torch.device,
    *,
    keeps_tensors: bool,
) -> list[Picture]:
    """Prepare each image of a batch for a device. With `keeps_tensors`, only unusual ones visit the host."""
    pictures, accepted, is_ordinary = {}, None, [False] * len(batch["image"])
    if keeps_tensors and model.inputs.kind != "extra":
        accepted, is_ordinary = accept_tensors(batch, value_range, device, needs_flow=model.inputs.is_flow)
    if accepted is not None and "neighbors" in batch:
        from lib.optflow.neighbors import drop_other_shots

        pictures = dict(enumerate(drop_other_shots(accepted, batch["flow"], model)))
    elif accepted is not None:
        pictures = dict(enumerate(accepted.split()))

    def prepare(inputs: dict[str, Any]) -> Picture:
        picture = prepare_image(model, scales, value_range=value_range, may_be_empty=True, **inputs)
        # A crop without void pixels joins the plain images, and gets the labels that it has without a mask.
        return replace(picture, mask=None) if picture.mask is not None and picture.mask.all() else picture

    if others := np.flatnonzero(np.logical_not(is_ordinary)).tolist():
        images = split_batch(select_images(batch, others) if any(is_ordinary) else batch)
        pictures |= zip(others, map_for_device(prepare, images, device), strict=True)
    return list(pictures.values())
