"""First stage of the pipeline: run every network on a batch of images, and return per-pixel maps."""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.networks.head import Head, HeadInput
from lib.networks.inputs import InputScales, Window, model_input, rgb_to_lab
from lib.networks.layers import append_features, without_position
from lib.pipeline.encoding.descriptors import Cues
from lib.pipeline.encoding.guidance import Guidance, describe_channels
from lib.pipeline.encoding.head_maps import resize_for_head
from lib.pipeline.encoding.runner import Runner
from lib.pipeline.encoding.strips import WHOLE_PIXELS, split_for_conversion
from lib.pipeline.plan import Plan
from lib.pipeline.preprocessing.image import Picture, as_batch
from lib.pipeline.regions.constraints import clean_object_masks
from lib.runtime.device import Stopwatch, allocate, network_inference, to_device
from lib.runtime.errors import InputError
from lib.runtime.memory import reserve_heap
from model import Encoding, SuperpixelModel

Context = Sequence[tuple[Tensor, float]]  # features (1, C, h / stride, w / stride), and their stride


class Described(NamedTuple):
    """An image that is ready for the networks. For the first three fields, see `PixelMaps`."""

    whole: Picture
    picture: Picture
    small: Picture
    guidance: Guidance


class PixelMaps(NamedTuple):
    """Result of `Segmenter.encode`. All maps have the size (h, w) of `small`."""

    whole: Picture  # the input
    picture: Picture  # its part in `plan.window`, which is all of it unless a mask is sparse
    small: Picture  # that part, downsampled by `factor`
    plan: Plan  # the settings for this image
    features: Tensor  # (1, C, h, w), float32, on the device of the model: what is clustered
    groups: dict[str, slice]  # the channels of each group of `features`; see `SuperpixelModel.encode`
    contours: np.ndarray | None = None  # (h, w), float32: boundary map, of the detector or of the head
    extra_contours: np.ndarray | None = None  # (h, w), float32: boundary map of the extra channels
    merge_features: np.ndarray | None = None  # (h, w, K), float32: count only in the cost of a merge
    steps: np.ndarray | None = None  # (h, w, C), float32: strength of the steps of each extra channel
    is_guided: bool = False  # True if the descriptors of extra channels contribute to the maps
    embedding: Tensor | None = None  # (1, E, h, w): output of the fusion network, before it is weighted
    extra_weight: float = 1.0  # scales the embedding
    predicted_boundaries: np.ndarray | None = None  # (h, w): output of the fusion network, from 0 to 1
    head_embedding: Tensor | None = None  # (1, E, h, w): output of an adapted head, before it is weighted
    context: Context = ()  # the stages of the detector, by which a video graph recognizes objects

    @property
    def factor(self) -> int:
        """The factor by which the image was downsampled."""
        return self.plan.factor


@dataclass(frozen=True)
class Encoder:
    """The networks of a `Segmenter`, with the settings that they run under."""

    model: SuperpixelModel
    scales: InputScales
    device: torch.device
    with_bfloat16: bool
    weight: float  # of the extra channels
    stopwatch: Stopwatch

    @network_inference()
    def describe(self, pictures: Sequence[Picture], plan: Plan) -> list[list[Described]]:
        """Crop and downsample images of one size, describe their extra channels, and group them by these."""
        groups = defaultdict(list)  # An extra channel without information adds no features to its image.
        for whole in pictures:
            picture = whole.crop(plan.window)
            if picture.within is not None:
                within = clean_object_masks(picture.within, plan.n_spixels, picture.mask)
                picture = replace(picture, within=within)
            small = picture.downsample(plan.factor)
            with self.stopwatch.stage("conversion"):
                guidance = self._guide(picture, small, plan.factor)
            groups[guidance.layout].append(Described(whole, picture, small, guidance))
        return list(groups.values())

    def __call__(
        self, group: Sequence[Described], plan: Plan, given: Tensor | None = None
    ) -> list[PixelMaps]:
        """Run each network once on a group of `describe`. The features of a single image may be `given`."""
        with network_inference(self.device):
            given = None if given is None else fit_given_features(given, group[0], plan)
            encoding, context = self._encode(group, plan, skips_features=given is not None)
            return self._collect(group, plan, encoding, context, given)

    def _encode(
        self, group: Sequence[Described], plan: Plan, *, skips_features: bool
    ) -> tuple[Encoding, Context]:
        """Load the inputs of the networks that the plan needs, and run `encode` of the model."""
        channels = self._load_channels([each.small for each in group], plan)
        descriptors = self._load([each.guidance.descriptors for each in group])
        if descriptors is None and self.model.is_adapted:
            descriptors = channels[:, :0]
        with_fusion = descriptors is not None
        run = self._runner(plan, with_fusion=with_fusion, skips_features=skips_features and not with_fusion)
        images = head_input = None
        if with_fusion or plan.runs_detector:
            images = self._load(
                [Picture(each.small.array).downsample(run.detector_factor).array for each in group]
            )
        if plan.with_head:
            resized = self._load([resize_for_head(each.picture.array, plan.head_factor) for each in group])
            head_input = HeadInput(resized, stride=plan.head_factor / plan.factor)
        guide = self._load([each.guidance.features() for each in group])
        encoding = self.model.encode(
            channels, images, descriptors, head_input, guide=guide, weight=self.weight, run=run
        )
        stages = encoding.pyramid if plan.request.with_context else ()
        strides = (run.detector_factor * stride for stride in run.pyramid_strides)
        return encoding._replace(pyramid=()), list(zip(stages, strides, strict=False))

    def _collect(
        self,
        group: Sequence[Described],
        plan: Plan,
        encoding: Encoding,
        context: Context,
        given: Tensor | None,
    ) -> list[PixelMaps]:
        """Return the maps of each image: the outputs of the networks, and the maps of its extra channels."""
        features, groups = _join_groups(encoding.features, given, plan)
        fetched = [  # Each copy waits for the device, so it takes the whole batch.
            None if maps is None else maps[:, 0].cpu().numpy()
            for maps in (encoding.contours, encoding.extra_contours, encoding.boundaries)
        ]
        batch = []
        for idx, (whole, picture, small, guidance) in enumerate(group):
            contours, extra_contours, boundaries = (None if maps is None else maps[idx] for maps in fetched)
            if boundaries is not None and not np.isfinite(boundaries.sum()):
                raise InputError("the fusion network gives NaN; check its weights and the extra channels")
            if extra_contours is not None:
                guidance = guidance.with_cues(Cues(None, None, extra_contours, factor=1))
            head_embedding = None
            if self.model.has_adapted_head and plan.with_head:
                head_embedding = encoding.features["head"][idx : idx + 1] / Head.EMBEDDING_WEIGHT
            maps = PixelMaps(
                *(whole, picture, small, plan, features[idx : idx + 1], groups),
                contours=contours if plan.with_contours else None,
                extra_contours=guidance.contours() if plan.with_contours else None,
                merge_features=guidance.merge_features(),
                steps=guidance.steps(),
                is_guided=bool(guidance.cues),
                embedding=None if encoding.embedding is None else encoding.embedding[idx : idx + 1],
                extra_weight=1.0 if extra_contours is None else self.weight,
                predicted_boundaries=boundaries,
                head_embedding=head_embedding,
                context=context,
            )
            batch.append(maps)
        return batch

    def _guide(self, picture: Picture, small: Picture, factor: int) -> Guidance:
        """Describe the extra channels, except those that a second feature network takes as they are."""
        return describe_channels(picture, small, factor, self.model.pipeline, self.model.inputs, self.weight)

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
            channels = without_position(self._load_channels([maps.small], maps.plan))
            groups = model.encode(channels, run=self._runner(maps.plan)).features
        extra = groups.get("extra", maps.embedding)
        if extra is None:
            extra = channels.new_zeros(1, model.n_extra_features, *maps.small.shape)
        parts = groups["base"][:, : model.n_learned_features], extra, maps.head_embedding
        return torch.cat([each[0] for each in parts if each is not None]).cpu().numpy()

    def _load_channels(self, smalls: Sequence[Picture], plan: Plan) -> Tensor:
        """Return the result of `model_input`. The conversion to CIELAB uses strips, to save memory."""
        extra = [self._raw_channels(each, plan.factor) for each in smalls]
        channels: Any = None
        with self.stopwatch.stage("conversion", on_device=True):
            for strip in split_for_conversion(smalls[0].shape):
                image_lab = rgb_to_lab(self._load([each.array for each in smalls], strip.rows))
                values, window = self._load(extra, strip.rows), Window(strip.rows.start, strip.image_height)
                part = model_input(
                    self.model, image_lab, plan.n_cells, self.scales, extra=values, window=window
                )
                channels = strip.write(part, channels)
        return channels

    def _raw_channels(self, small: Picture, factor: int) -> np.ndarray | None:
        """Return the input (h, w, C) of the second feature network, if the model has one."""
        if not self.model.inputs.is_raw:
            return None
        return small.flow if self.model.inputs.is_flow else small.extra

    def _load(self, maps: Sequence[np.ndarray | None], rows: slice = slice(None)) -> Any:
        """Return a map (h, w, C) of each image as a batch on the device, or None if they lack that map."""
        parts = [each[rows] for each in maps if each is not None]
        return to_device(as_batch(*parts), self.device) if parts else None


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
