"""Run the networks of `SuperpixelModel.encode` on images of any size, and time them."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from lib.networks.detector import Detection
from lib.networks.fusion import INPUT_STRIDES
from lib.networks.inputs import Window
from lib.networks.layers import crop_to
from lib.pipeline.encoding.head_maps import predict_in_tiles
from lib.pipeline.encoding.strips import split_for_detector, split_for_features
from lib.pipeline.plan import Plan
from lib.pipeline.preprocessing.resampling import average_blocks
from lib.runtime.device import Stopwatch
from lib.runtime.reuse import run_once
from model import SuperpixelModel

Network = Callable[..., Any]


@dataclass(frozen=True)
class Runner:
    """The `run` of `encode` in inference. It returns what a plain call would, within a bounded memory.

    The detector and the head are frozen and slow, so the methods of an evaluation share their outputs.
    """

    model: SuperpixelModel
    plan: Plan
    with_bfloat16: bool
    stopwatch: Stopwatch
    with_fusion: bool = False  # True if a fusion network takes the outputs of the detector
    skips_features: bool = False  # True if the caller replaces the features, so only their shape matters

    def __call__(self, role: str, network: Network, *inputs: Any) -> Any:
        """Run a network in the way that suits its role. With any other role, it takes the whole images."""
        methods: dict[str, Network] = {
            "features": self._extract,
            "detector": self._detect,
            "fusion": self._fuse,
            "head": predict_in_tiles,
        }
        is_boundary_network = role in ("detector", "fusion")
        is_bfloat16 = self.with_bfloat16 and not is_boundary_network
        with (
            self.stopwatch.stage("contours" if is_boundary_network else "network", on_device=True),
            torch.autocast(inputs[0].device.type, dtype=torch.bfloat16, enabled=is_bfloat16),
        ):
            return methods[role](network, *inputs) if role in methods else network(*inputs)

    @property
    def detector_factor(self) -> int:
        """The further downsampling of the detector's input."""
        return 1 if self.with_fusion else self.plan.detector_factor

    @property
    def pyramid_strides(self) -> list[int]:
        """The strides of the detector's stages, in pixels of its input."""
        return [round(stride / self.model.detector_scale) for stride in INPUT_STRIDES[3:]]

    def _extract(self, network: Network, channels: Tensor) -> Tensor:
        """Run a feature network. It needs more memory than the others, so its strips are smaller."""
        height, width = channels.shape[2:]
        if self.skips_features:
            return network(channels[:, :, :32, :32])[:, :, :1, :1].expand(-1, -1, height, width)
        features: Any = None
        for strip in split_for_features((height, width), self.model, network):
            part = strip.read(channels)
            window = Window(strip.with_context.start, height) if part.shape[2] < height else None
            features = strip.write(network(part, window), features, self.plan.request.features_dir)
        return features

    def _detect(self, detect: Network, images: Tensor, scale: float) -> Detection:
        """Run the detector. The pyramid of an image in several strips is kept only for a fusion network."""
        images = average_blocks(images.movedim(1, -1), self.detector_factor).movedim(-1, 1)
        strips = list(split_for_detector(images.shape[2:]))
        n_stages = None if self.with_fusion else self.plan.n_detector_stages
        contours: Any = None
        parts = []
        for strip in strips:
            detection = run_once(detect, strip.read(images), scale, n_stages)
            contours = strip.write(detection.contours, contours)
            if self.with_fusion or len(strips) == 1:
                parts.append(list(map(strip.trim, detection.pyramid, self.pyramid_strides, strict=False)))
        if self.detector_factor > 1:
            contours = F.interpolate(contours, scale_factor=self.detector_factor, mode="bilinear")
            contours = crop_to(contours, *self.plan.area.shape)
        if len(parts) == 1:
            return Detection(contours, parts[0])
        return Detection(contours, [torch.cat(stage, dim=2) for stage in zip(*parts, strict=True)])

    def _fuse(self, network: Network, *maps: Tensor) -> tuple[Tensor, Tensor]:
        """Run the fusion network on the strips of the detector."""
        embedding: Any = None
        boundaries: Any = None
        for strip in split_for_detector(maps[0].shape[2:]):
            outputs = network(*map(strip.read, maps, (1, 1, 1, *self.pyramid_strides), strict=True))
            embedding, boundaries = map(strip.write, outputs, (embedding, boundaries), strict=True)
        return embedding, boundaries
