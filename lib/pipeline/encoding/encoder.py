"""First stage of the pipeline: run every network on a batch of images, and return per-pixel maps."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.networks.head import Head, HeadInput
from lib.networks.inputs import InputScales, Window, model_input, rgb_to_lab
from lib.networks.layers import append_features, without_position
from lib.pipeline.arrays import Array, as_array, convert, take
from lib.pipeline.encoding.descriptors import Cues
from lib.pipeline.encoding.guidance import Guidance, describe_channels
from lib.pipeline.encoding.head_maps import resize_for_head
from lib.pipeline.encoding.runner import Runner
from lib.pipeline.encoding.strips import WHOLE_PIXELS, split_for_conversion
from lib.pipeline.plan import Plan
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.regions.constraints import clean_object_masks
from lib.runtime.device import Stopwatch, allocate, network_inference, to_device
from lib.runtime.errors import InputError
from lib.runtime.memory import reserve_heap
from model import Encoding, SuperpixelModel

Context = Sequence[tuple[Tensor, float]]  # features (1, C, h / stride, w / stride), and their stride

_ARRAYS = ("contours", "extra_contours", "merge_features", "steps", "predicted_boundaries")  # of `PixelMaps`
_TENSORS = ("features", "embedding", "head_embedding")


class Described(NamedTuple):
    """An image or a batch that is ready for the networks. For the first three fields, see `PixelMaps`."""

    whole: Picture
    picture: Picture
    small: Picture
    guidance: Guidance


class PixelMaps(NamedTuple):
    """Result of `Segmenter.encode`. All maps have the size (h, w) of `small`.

    Within the pipeline, it may also hold a batch. Its arrays are then like those of the `Picture`.
    """

    whole: Picture  # the input
    picture: Picture  # its part in `plan.window`, which is all of it unless a mask is sparse
    small: Picture  # that part, downsampled by `factor`
    plan: Plan  # the settings for this image
    features: Tensor  # (1, C, h, w), float32, on the device of the model: what is clustered
    groups: dict[str, slice]  # the channels of each group of `features`; see `SuperpixelModel.encode`
    contours: Array | None = None  # (h, w), float32: boundary map, of the detector or of the head
    extra_contours: Array | None = None  # (h, w), float32: boundary map of the extra channels
    merge_features: Array | None = None  # (h, w, K), float32: count only in the cost of a merge
    steps: Array | None = None  # (h, w, C), float32: strength of the steps of each extra channel
    is_guided: bool = False  # True if the descriptors of extra channels contribute to the maps
    embedding: Tensor | None = None  # (1, E, h, w): output of the fusion network, before it is weighted
    extra_weight: float = 1.0  # scales the embedding
    predicted_boundaries: Array | None = None  # (h, w): output of the fusion network, from 0 to 1
    head_embedding: Tensor | None = None  # (1, E, h, w): output of an adapted head, before it is weighted
    context: Context = ()  # the stages of the detector, by which a video graph recognizes objects

    @property
    def factor(self) -> int:
        """The factor by which the image was downsampled."""
        return self.plan.factor

    def split(self) -> list[PixelMaps]:
        """Return the maps of each image of a batch. Only the outputs of the networks remain tensors."""
        pictures = self.picture.apply(as_array).split()
        smalls = pictures if self.factor == 1 else self.small.apply(as_array).split()
        arrays = {name: as_array(maps) for name in _ARRAYS if (maps := getattr(self, name)) is not None}
        tensors = {name: maps[:, None] for name in _TENSORS if (maps := getattr(self, name)) is not None}
        return [
            self._replace(
                whole=picture,
                picture=picture,
                small=small,
                **{name: maps[idx] for name, maps in (arrays | tensors).items()},
            )
            for idx, (picture, small) in enumerate(zip(pictures, smalls, strict=True))
        ]


@dataclass(frozen=True)
class Encoder:
    """The networks of a `Segmenter`, with the settings that they run under."""

    model: SuperpixelModel
    scales: InputScales
    device: torch.device
    with_bfloat16: bool
    weight: float  # of the extra channels
    stopwatch: Stopwatch

    takes_batches: ClassVar[bool] = True

    @network_inference()
    def describe(self, whole: Picture, plan: Plan) -> list[tuple[list[int], Described]]:
        """Crop and downsample an image or a batch, and describe its extra channels.

        Returns groups of images, each with its indices. A channel without information adds no features to
        its image, so only the images of one group can pass through the networks together.
        """
        picture = whole.crop(plan.window)
        if picture.within is not None:
            picture = replace(
                picture, within=clean_object_masks(picture.within, plan.n_spixels, picture.mask)
            )
        with self.stopwatch.stage("conversion", on_device=True):
            small = picture.downsample(plan.factor)
            groups = self._guide(picture, small, plan.factor)
        if isinstance(picture.array, Tensor):  # No later stage needs the motion, so no result fetches it.
            picture, small = (Picture(each.array, each.extra, shown=each.shown) for each in (picture, small))
            whole = picture
        if len(groups) == 1:
            return [(groups[0][0], Described(whole, picture, small, groups[0][1]))]
        described = []
        for members, guidance in groups:
            select = partial(take, idx=convert(np.array(members), picture.array))
            images = picture.apply(select)
            described.append((members, Described(images, images, small.apply(select), guidance)))
        return described

    def __call__(self, images: Described, plan: Plan, given: Tensor | None = None) -> PixelMaps:
        """Run each network once on a group of `describe`. The features of a single image may be `given`."""
        with network_inference(self.device):
            given = None if given is None else fit_given_features(given, images, plan)
            encoding, context = self._encode(images, plan, skips_features=given is not None)
            return self._collect(images, plan, encoding, context, given)

    def _encode(self, images: Described, plan: Plan, *, skips_features: bool) -> tuple[Encoding, Context]:
        """Load the inputs of the networks that the plan needs, and run `encode` of the model."""
        _, picture, small, guidance = images
        image_rgb, head_input = self._load(small.array), None
        if plan.with_head:
            pixels = picture.array if picture.is_batch else picture.array[None].copy()
            resized = resize_for_head(pixels, plan.head_factor, self.device)
            head_input = HeadInput(resized, stride=plan.head_factor / plan.factor)
        channels, descriptors = self._load_channels(image_rgb, small, plan), self._load(guidance.descriptors)
        inputs = self.model.make_inputs(
            channels,
            self.scales,
            image_rgb,
            descriptors,
            head_input=head_input,
            with_head=plan.with_head,
            with_detector=plan.runs_detector,
        )
        with_fusion = inputs["descriptors"] is not None
        run = self._runner(plan, with_fusion=with_fusion, skips_features=skips_features and not with_fusion)
        encoding = self.model.encode(
            **inputs, guide=self._load(guidance.features()), weight=self.weight, run=run
        )
        stages = encoding.pyramid if plan.request.with_context else ()
        strides = (run.detector_factor * stride for stride in run.pyramid_strides)
        return encoding._replace(pyramid=()), list(zip(stages, strides, strict=False))

    def _collect(
        self, images: Described, plan: Plan, encoding: Encoding, context: Context, given: Tensor | None
    ) -> PixelMaps:
        """Return the outputs of the networks, and the maps of the extra channels."""
        whole, picture, small, guidance = images

        def like_picture(maps: Tensor | None) -> Array | None:
            return None if maps is None else convert(maps if small.is_batch else maps[0], small.array)

        contours, boundaries = (
            None if maps is None else maps[:, 0].contiguous()
            for maps in (encoding.contours, encoding.boundaries)
        )
        if boundaries is not None and not boundaries.sum().isfinite():
            raise InputError("the fusion network gives NaN; check its weights and the extra channels")
        if encoding.extra_contours is not None:
            guidance = guidance.with_cues(Cues(None, None, encoding.extra_contours[:, 0], factor=1))
        has_adapted_head = self.model.has_adapted_head and plan.with_head
        return PixelMaps(
            *(whole, picture, small, plan, *_join_groups(encoding.features, given, plan)),
            contours=like_picture(contours) if plan.with_contours else None,
            extra_contours=like_picture(guidance.contours()) if plan.with_contours else None,
            merge_features=like_picture(guidance.merge_features()),
            steps=like_picture(guidance.steps()),
            is_guided=bool(guidance.cues),
            embedding=encoding.embedding,
            extra_weight=1.0 if encoding.extra_contours is None else self.weight,
            predicted_boundaries=like_picture(boundaries),
            head_embedding=encoding.features["head"] / Head.EMBEDDING_WEIGHT if has_adapted_head else None,
            context=context,
        )

    def _guide(self, picture: Picture, small: Picture, factor: int) -> list[tuple[list[int], Guidance]]:
        """Describe the extra channels, except those that a second feature network takes as they are."""
        settings, inputs = self.model.pipeline, self.model.inputs
        return describe_channels(picture, small, factor, settings, inputs, self.weight, self.device)

    def _runner(self, plan: Plan, **options: bool) -> Runner:
        return Runner(self.model, plan, self.with_bfloat16, self.stopwatch, **options)

    def reserve_memory(self, n_images: int, plan: Plan) -> np.ndarray:
        """Reserve the heap for the temporary tensors of images, which saves a quarter of the CPU time."""
        n_pixels = min(n_images * math.prod(plan.area.shape), WHOLE_PIXELS)
        bytes_per_pixel = 450 + 16 * self.model.n_mid_channels  # measured peak
        return reserve_heap(n_pixels * bytes_per_pixel if self.device.type == "cpu" else 0)

    def learned_features(self, maps: PixelMaps) -> np.ndarray:
        """Return the unweighted learned features without the effect of the position, (C, h, w).

        The embedding of a composite is 0 if no channel guides the image. A head counts only if it is adapted.
        """
        model = self.model
        if not model.n_learned_features:
            raise InputError("a model without a network has no learned features")
        with network_inference(self.device):
            channels = without_position(
                self._load_channels(self._load(maps.small.array), maps.small, maps.plan)
            )
            groups = model.encode(channels, run=self._runner(maps.plan)).features
        extra = groups.get("extra", maps.embedding)
        if extra is None:
            extra = channels.new_zeros(1, model.n_extra_features, *maps.small.shape)
        parts = groups["base"][:, : model.n_learned_features], extra, maps.head_embedding
        return torch.cat([each[0] for each in parts if each is not None]).cpu().numpy()

    def _load_channels(self, image_rgb: Tensor, small: Picture, plan: Plan) -> Tensor:
        """Return the result of `model_input`. The conversion to CIELAB uses strips, to save memory."""
        extra = self._load(self._raw_channels(small, plan.factor))
        channels: Any = None
        with self.stopwatch.stage("conversion", on_device=True):
            for strip in split_for_conversion(small.shape):
                image_lab = rgb_to_lab(strip.read(image_rgb))
                values = None if extra is None else strip.read(extra)
                window = Window(strip.rows.start, strip.image_height)
                part = model_input(
                    self.model, image_lab, plan.n_cells, self.scales, extra=values, window=window
                )
                channels = strip.write(part, channels)
        return channels

    def _raw_channels(self, small: Picture, factor: int) -> Array | None:
        """Return the input (h, w, C) of the second feature network, if the model has one."""
        if not self.model.inputs.is_raw:
            return None
        return small.flow if self.model.inputs.is_flow else small.extra

    def _load(self, maps: Array | None) -> Any:
        """Return maps (h, w, C) or (B, h, w, C) as a batch (B, C, h, w) on the device. None stays None."""
        if maps is None:
            return None
        return to_device(maps if maps.ndim == 4 else np.array([maps]), self.device).movedim(-1, 1)


def _join_groups(
    groups: dict[str, Tensor], given: Tensor | None, plan: Plan
) -> tuple[Tensor, dict[str, slice]]:
    """Return all features as one tensor, unless they are `given`, and the channels of each group in it."""
    stops = list(accumulate(each.shape[1] for each in groups.values()))
    channels = {name: slice(*ends) for name, ends in zip(groups, pairwise([0, *stops]), strict=True)}
    n_channels, base = stops[-1], groups["base"]
    if given is not None:
        if given.shape[1] < n_channels:
            text = f"must begin with the {n_channels} channels that `features` returns for the same inputs"
            advice = "append your own features to those, which hold the color and the position"
            raise InputError(f"{text}, got {given.shape[1]}; {advice}", parameter="pixel_features")
        return given, {**channels, "own": slice(n_channels, given.shape[1])}
    if len(groups) == 1:
        return append_features(base), channels
    shape = len(base), *base.shape[2:], n_channels
    features = allocate(shape, base.device, folder=plan.request.features_dir).movedim(-1, 1)
    for name, values in groups.items():
        features[:, channels[name]] = values
    return features, channels


def fit_given_features(features: Tensor, image: Described, plan: Plan) -> Tensor:
    """Crop and downsample features (1, C, H, W) like their image. Outside its mask, they may be NaN."""
    picture, (height, width), shape = image.picture, image.whole.shape, tuple(np.shape(features))
    if not isinstance(features, Tensor) or shape[:1] + shape[2:] != (1, height, width):
        text = f"must be a tensor (1, C, {height}, {width}), at the size of the image"
        raise InputError(
            f"{text}, got {type(features).__name__} of shape {shape}", parameter="pixel_features"
        )
    if plan.window is not None:
        rows, cols = (to_device(each, features.device) for each in plan.window)
        features = features[:, :, rows, cols]
    if plan.factor == 1:
        return features
    if picture.mask is None:
        return F.avg_pool2d(features, plan.factor, ceil_mode=True)
    is_inside = to_device(picture.mask[None, None], features.device)
    fraction = F.avg_pool2d(is_inside.to(features.dtype), plan.factor, ceil_mode=True)
    return F.avg_pool2d(features.where(is_inside, 0), plan.factor, ceil_mode=True) / fraction.clamp(min=1e-9)
