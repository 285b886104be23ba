"""Segment a batch in chunks. A large batch stays on its GPU, and any other is merged as arrays."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Self

import numpy as np
from torch import Tensor

from lib.networks.head import Head
from lib.pipeline.arrays import Array, as_array, cast
from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.merging.steps import TooFewRegionsError, merges_batches
from lib.pipeline.plan import Request
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.scaling import ValueRange
from lib.pipeline.preprocessing.stacking import Batch, group_pictures, select_images, stack_pictures
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.runtime.device import count_free_bytes, is_discrete_gpu
from lib.runtime.errors import InputError, may_be_out_of_memory
from lib.segmentation.preparation import prepare_batch
from lib.segmentation.result import Superpixels
from lib.segmentation.stages import Stages

_CHUNK_PIXELS = 2**19  # of the images that run at once on arrays; more would be no faster

# The graph stages launch thousands of operations, whatever the size of a batch. A batch therefore needs
# this many pixels after downsampling to stay on its GPU. The number is an estimate, not a measurement.
_MIN_DEVICE_PIXELS = 10**6
# These limits, before and after downsampling, keep each tensor below the 2 ** 31 entries that kernels allow.
_MAX_IMAGE_PIXELS, _MAX_DOWNSAMPLED_PIXELS = 2**28, 2**24

# Memory of a chunk: per pixel of the images, per pixel after downsampling, and more for a head. This is at
# least 1.5 times the peak that CPU tensors reach at 480p.
_IMAGE_BYTES, _DOWNSAMPLED_BYTES, _HEAD_BYTES = 100, 800, 2000


class Segmented(NamedTuple):
    """The results of some images. Only the iteration of `superpixels` fetches a batch from its device."""

    labels: Iterable[Array]
    superpixels: Iterable[Superpixels]

    @classmethod
    def of(cls, results: Sequence[Superpixels]) -> Self:
        return cls([each.labels for each in results], results)


type Select[Result] = Callable[[Segmented], Iterable[Result]]


def count_on_device(stages: Stages, n_images: int, shape: tuple[int, ...], request: Request) -> int:
    """Return how many plain images (H, W) of a batch run at once as tensors; 0 if the batch needs arrays."""
    device = stages.encoder.device
    needs_arrays = stages.merge_cost is not None or request.with_soft_assignment
    if needs_arrays or n_images == 1 or not (is_discrete_gpu(device) and stages.encoder.takes_batches):
        return 0
    plan = stages.planner(Picture(np.empty((*shape, 0))), request)
    n_pixels = plan.area.n_pixels
    if not (merges_batches(plan) and plan.doubles_labels) or n_images * n_pixels < _MIN_DEVICE_PIXELS:
        return 0
    n_bytes = math.prod(shape) * _IMAGE_BYTES + n_pixels * (_DOWNSAMPLED_BYTES + plan.with_head * _HEAD_BYTES)
    limit = min(_MAX_IMAGE_PIXELS // math.prod(shape), _MAX_DOWNSAMPLED_PIXELS // n_pixels)
    return max(1, min(count_free_bytes(device) // n_bytes, limit))


def run_in_chunks[Result](function: Callable[[slice], Result], n_images: int, size: int) -> Iterator[Result]:
    """Yield the result of a function for each chunk of at most `size` images.

    A chunk is halved if memory runs out. It is also halved after an InputError, until the image at fault is
    alone, and can be named.
    """
    start = 0
    while start < n_images:
        n_chunks = math.ceil((n_images - start) / size)
        size = math.ceil((n_images - start) / n_chunks)  # Equal chunks leave no small one at the end.
        try:
            result = function(slice(start, start + size))
        except InputError as error:
            if size == 1:
                raise InputError(f"image {start} of the batch: {error}") from error
            size //= 2
        except (RuntimeError, MemoryError) as error:
            if size == 1 or not may_be_out_of_memory(error):
                raise
            size //= 2
        else:
            start += size
            yield result


def segment_chunks[Result](
    stages: Stages, batch: Batch, request: Request, value_range: ValueRange | None, select: Select[Result]
) -> Iterator[list[Result]]:
    """Prepare and segment a batch, and yield the results of `segment_pictures` for each chunk."""
    encoder, (n_images, _, *shape) = stages.encoder, batch["image"].shape
    is_plain = batch.keys() <= {"image", "extra", "flow", "neighbors"}
    n_on_device = count_on_device(stages, n_images, tuple(shape), request) if is_plain else 0

    def segment(images: slice) -> list[Result]:
        chunk, on_device = select_images(batch, images), n_on_device > 0
        features = chunk.pop("pixel_features", None)
        with encoder.stopwatch.stage("conversion", on_device=True):
            pictures = prepare_batch(
                encoder.model, encoder.scales, chunk, value_range, encoder.device, keeps_tensors=on_device
            )
        if features is None:
            return segment_pictures(stages, pictures, request, select, on_device=on_device)
        found = [
            _segment_alone(stages, picture, request, None if given is None else given[None])
            for picture, given in zip(pictures, features, strict=True)
        ]
        return list(select(Segmented.of(found)))

    return run_in_chunks(segment, n_images, n_on_device or max(1, _CHUNK_PIXELS // max(1, math.prod(shape))))


def segment_pictures[Result](
    stages: Stages, pictures: Sequence[Picture], request: Request, select: Select[Result], *, on_device: bool
) -> list[Result]:
    """Segment prepared images, and return the field of `Segmented` that `select` takes, for each image."""
    results: dict[int, Result] = {}
    for members in group_pictures(pictures):
        group = [pictures[idx] for idx in members]
        if stages.encoder.takes_batches and group[0].is_plain and (on_device or len(group) > 1):
            batch = stack_pictures(group, stages.encoder.device if on_device else None)
            plan, parts = stages.describe(batch, request)
            for indices, described in parts:
                found = select(_finish_batch(stages, stages.encoder(described, plan)))
                results |= zip([members[idx] for idx in indices], found, strict=True)
        else:
            found = select(Segmented.of([_segment_alone(stages, picture, request) for picture in group]))
            results |= zip(members, found, strict=True)
    return [results[idx] for idx in range(len(pictures))]


def _segment_alone(
    stages: Stages, picture: Picture, request: Request, given: Tensor | None = None
) -> Superpixels:
    """Segment one image of a batch. The mask of a random crop may be too small for the superpixels."""
    if picture.n_inside == 0:
        model = stages.encoder.model
        n_features = (
            model.n_learned_features + model.n_extra_features + model.has_adapted_head * Head.N_FEATURES
        )
        features = np.zeros((n_features, *picture.shape), np.float32) if request.with_features else None
        labels = np.full(picture.shape, OUTSIDE, np.int32)
        return Superpixels(labels, picture.original_rgb, 0, features, model.n_learned_features)
    if picture.n_inside < request.n_spixels <= math.prod(picture.shape):
        request = request._replace(n_spixels=picture.n_inside)
    return stages.segment(picture, request, given)


def _finish_batch(stages: Stages, maps: PixelMaps) -> Segmented:
    """Run the stages that follow the networks, once for all images if possible."""
    request = maps.plan.request

    def assemble(labels: Array, hierarchy: Any) -> Iterator[Superpixels]:
        images, arrays = maps.split(), as_array(cast(labels, "int32"))
        yield from map(stages.assemble, images, arrays, hierarchy.split(images), strict=True)

    if merges_batches(maps.plan) and stages.merge_cost is None:  # A user's function expects a single image.
        with suppress(TooFewRegionsError):
            _, labels, hierarchy = stages.run_steps(maps, request)
            return Segmented(labels, assemble(labels, hierarchy))
    return Segmented.of([stages.segment(image, request) for image in maps.split()])
