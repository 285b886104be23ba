"""First stage of the pipeline: run every network on a batch of images, and return per-pixel maps."""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.networks.detector import ContourNetwork
from lib.networks.inputs import InputScales, Window, model_input, rgb_to_lab
from lib.networks.layers import N_BASE_CHANNELS, append_features, without_position
from lib.pipeline.encoding.descriptors import Cues
from lib.pipeline.encoding.guidance import Guidance, describe_channels
from lib.pipeline.encoding.head_maps import predict_in_tiles, resize_for_head
from lib.pipeline.encoding.strips import WHOLE_PIXELS, Strip, split_for_detector, split_for_features
from lib.pipeline.plan import Plan
from lib.pipeline.preprocessing.image import Picture, as_batch
from lib.pipeline.preprocessing.resampling import upsample_cells
from lib.pipeline.regions.connectivity import clean_object_masks
from lib.runtime.device import Stopwatch, network_inference, to_device
from lib.runtime.errors import InputError
from lib.runtime.memory import reserve_heap
from model import SuperpixelModel

Context = Sequence[tuple[Tensor, float]]  # features (1, C, h / stride, w / stride), and their stride
_Maps = Sequence[np.ndarray | None]  # an optional map (h, w, C) of each image in a batch
_Append = Callable[[Tensor, slice], Tensor]  # appends further features to those of some rows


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
    contours: np.ndarray | None = None  # (h, w), float32: boundary map, of the detector or of the head
    extra_contours: np.ndarray | None = None  # (h, w), float32: boundary map of the extra channels
    merge_features: np.ndarray | None = None  # (h, w, K), float32: count only in the cost of a merge
    steps: np.ndarray | None = None  # (h, w, C), float32: strength of the steps of each extra channel
    is_guided: bool = False  # True if the descriptors of extra channels contribute to the maps
    embedding: Tensor | None = None  # (1, E, h, w): output of the fusion network, before it is weighted
    extra_weight: float = 1.0  # scales the embedding
    predicted_boundaries: np.ndarray | None = None  # (h, w): output of the fusion network, from 0 to 1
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
        with network_inference():
            given = None if given is None else fit_given_features(given, group[0], plan)
            guides = [each.guidance.features() for each in group]
            head = self._run_head(group, plan) if plan.with_head else None

            def append(features: Tensor, rows: slice) -> Tensor:
                embedding = None if head is None else head[:, :-1, rows]
                return append_features(features, self._load_rows(guides, rows), embedding)

            batch = self._run_model(group, plan, given, append)
            if head is None or not plan.with_contours:
                return batch
            return [
                self._replace_contours(*each) for each in zip(group, batch, head[:, -1].cpu(), strict=True)
            ]

    def _run_model(
        self, group: Sequence[Described], plan: Plan, given: Tensor | None, append: _Append
    ) -> list[PixelMaps]:
        """Run all networks but the head."""
        if self.model.is_adapted or group[0].guidance.descriptors is not None:
            batch = self._encode(group, plan, self._compute_features(group, plan), append=append)
            return batch if given is None else [batch[0]._replace(features=given)]
        features = self._compute_features(group, plan, append) if given is None else given
        if plan.runs_detector:
            return self._encode(group, plan, features, factor=plan.detector_factor)
        return [collect_maps(*each, None, plan) for each in zip(group, features.split(1), strict=True)]

    def _run_head(self, group: Sequence[Described], plan: Plan) -> Tensor:
        """Return the weighted embedding of the head, followed by its boundary map, (B, C, h, w)."""
        assert self.model.head is not None
        bfloat16 = torch.autocast(self.device.type, dtype=torch.bfloat16, enabled=self.with_bfloat16)
        with self.stopwatch.stage("network", on_device=True), network_inference(self.device), bfloat16:
            images = [resize_for_head(each.picture.array, plan.factor) for each in group]
            return predict_in_tiles(self.model.head, images, self.device)

    def _replace_contours(self, image: Described, maps: PixelMaps, contours: Tensor) -> PixelMaps:
        """Use the boundary map of the head. An adapted network completes it like that of the detector."""
        if self.model.is_adapted and image.guidance.descriptors is None:
            contours = self.model.adapt_contours(contours, torch.from_numpy(maps.predicted_boundaries))
        return maps._replace(contours=contours.numpy().copy())

    def _guide(self, picture: Picture, small: Picture, factor: int) -> Guidance:
        """Describe the extra channels, except those that a second feature network takes as they are."""
        return describe_channels(picture, small, factor, self.model.pipeline, self.model.inputs, self.weight)

    def _compute_features(
        self, group: Sequence[Described], plan: Plan, append: _Append | None = None
    ) -> Tensor:
        """Return `pixel_features` of the model, (B, C, h, w), with any features that `append` adds.

        The feature networks need more memory per pixel than the others, so they run first, on smaller strips.
        """
        smalls, features = [each.small for each in group], None
        extra = [self._raw_channels(each, plan.factor) for each in smalls]
        for strip in split_for_features(smalls[0].shape, self.model):
            part = self._run_network(smalls, plan, extra, strip.with_context, weight=self.weight)
            part = append_features(part) if append is None else append(part, strip.with_context)
            features = strip.write(part, features, plan.request.features_dir)
        return features

    def _run_network(
        self,
        smalls: Sequence[Picture],
        plan: Plan,
        extra: _Maps,
        rows: slice,
        *,
        weight: float = 1.0,
        sees_position: bool = True,
    ) -> Tensor:
        """Return `pixel_features` of the model for some rows of the images."""
        height = smalls[0].shape[0]
        window = Window(rows.start, height) if rows.stop - rows.start < height else None
        with self.stopwatch.stage("conversion", on_device=True):
            image_lab = rgb_to_lab(self._load_rows([each.array for each in smalls], rows))
            values = self._load_rows(extra, rows)
            channels = model_input(
                self.model, image_lab, plan.n_cells, self.scales, extra=values, window=window
            )
            channels = channels if sees_position else without_position(channels)
        bfloat16 = torch.autocast(self.device.type, dtype=torch.bfloat16, enabled=self.with_bfloat16)
        with self.stopwatch.stage("network", on_device=True), network_inference(self.device), bfloat16:
            return self.model.pixel_features(channels, window, weight=weight)

    def _encode(
        self,
        group: Sequence[Described],
        plan: Plan,
        features: Tensor,
        factor: int = 1,
        append: _Append | None = None,
    ) -> list[PixelMaps]:
        """Run `encode` of the model on strips, and return the maps of each image.

        If only the detector runs, `features` stay as they are, and its input may be downsampled by `factor`.
        """
        images = [Picture(each.small.array).downsample(factor).array for each in group]
        descriptors = [each.guidance.descriptors for each in group]
        encode = partial(self.model.encode, weight=self.weight, n_stages=plan.n_detector_stages)
        fused, embedding, boundary_maps = None, None, None
        with self.stopwatch.stage("contours", on_device=True), network_inference(self.device):
            for strip in split_for_detector(images[0].shape[:2]):
                load = partial(self._load_rows, rows=strip.with_context)
                part = encode(
                    None, load(images), load(descriptors), features=features[:, :, strip.with_context]
                )
                stacked = append_features(part.contours, part.boundaries, part.extra_contours)
                boundary_maps = strip.write(stacked.cpu(), boundary_maps)
                if part.embedding is not None:
                    embedding = strip.write(part.embedding, embedding)
                    assert append is not None
                    guided = append(part.features, strip.with_context)
                    fused = strip.write(guided, fused, plan.request.features_dir)
        assert boundary_maps is not None
        if not boundary_maps[:, 1:].sum().isfinite():
            raise InputError("the fusion network gives NaN; check its weights and the extra channels")

        batch, context = [], self._select_context(part.pyramid, strip, factor)
        for idx, image in enumerate(group):
            upsampled = upsample_cells(boundary_maps[idx].movedim(0, -1).numpy(), factor, image.small.shape)
            contours, *learned = np.ascontiguousarray(np.moveaxis(upsampled, -1, 0))
            weight = 1.0
            if part.extra_contours is not None:
                guidance = image.guidance.with_cues(Cues(None, None, learned[1], factor=1))
                image, weight = image._replace(guidance=guidance), self.weight
            maps = collect_maps(image, (features if fused is None else fused)[idx : idx + 1], contours, plan)
            if embedding is not None:
                maps = maps._replace(embedding=embedding[idx : idx + 1], predicted_boundaries=learned[0])
            batch.append(maps._replace(extra_weight=weight, context=context))
        return batch

    def _select_context(self, pyramid: Sequence[Tensor], last: Strip, factor: int) -> Context:
        """Return the stages of the detector, if it ran on a single image in one piece."""
        if last.rows.start > 0 or len(pyramid[0]) > 1:
            return ()
        stride = ContourNetwork.STRIDE * factor * 2 / self.model.pipeline.downsampling
        return list(zip(pyramid, (stride / 4, stride / 2, stride), strict=False))

    def reserve_memory(self, n_images: int, plan: Plan) -> np.ndarray:
        """Reserve the heap for the temporary tensors of images, which saves a quarter of the CPU time."""
        n_pixels = min(n_images * math.prod(plan.area.shape), WHOLE_PIXELS)
        bytes_per_pixel = 450 + 16 * self.model.n_mid_channels  # measured peak
        return reserve_heap(n_pixels * bytes_per_pixel if self.device.type == "cpu" else 0)

    @network_inference()
    def learned_features(self, maps: PixelMaps) -> np.ndarray:
        """Return the unweighted features of all networks without the effect of the position, (C, h, w).

        The embedding is 0 if no channel guides the image.
        """
        n_learned, small, features = self.model.n_learned_features, maps.small, None
        if not n_learned:
            raise InputError("a model without a network has no learned features")
        extra = [self._raw_channels(small, maps.factor)]
        for strip in split_for_features(small.shape, self.model):
            part = self._run_network([small], maps.plan, extra, strip.with_context, sees_position=False)
            features = strip.write(part, features)
        assert features is not None
        extra_features = features[:, n_learned + N_BASE_CHANNELS :]
        if maps.embedding is not None:
            extra_features = maps.embedding
        elif extra_features.shape[1] == 0:
            extra_features = features.new_zeros(1, self.model.n_extra_features, *small.shape)
        return torch.cat([features[0, :n_learned], extra_features[0]]).cpu().numpy()

    def _raw_channels(self, small: Picture, factor: int) -> np.ndarray | None:
        """Return the input (h, w, C) of the second feature network, if the model has one."""
        if not self.model.inputs.is_raw:
            return None
        return small.flow if self.model.inputs.is_flow else small.extra

    def _load_rows(self, maps: _Maps, rows: slice) -> Tensor | None:
        """Return some rows of a map of each image on the device, (B, C, h, w), if they have that map."""
        parts = [each[rows] for each in maps if each is not None]
        return to_device(as_batch(*parts), self.device) if parts else None


def collect_maps(image: Described, features: Tensor, contours: np.ndarray | None, plan: Plan) -> PixelMaps:
    """Join the outputs of the RGB networks for one image with the maps of its extra channels."""
    whole, picture, small, guidance = image
    boundary_maps = (contours, guidance.contours()) if plan.with_contours else (None, None)
    extra_maps = guidance.merge_features(), guidance.steps()
    return PixelMaps(whole, picture, small, plan, features, *boundary_maps, *extra_maps, bool(guidance.cues))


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
