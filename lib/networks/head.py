"""The head of the accurate models, which runs on a frozen, pretrained image encoder.

All models of a process share an encoder. It is not a submodule of the head, so checkpoints, copies and
optimizers never contain its weights.
"""

from collections.abc import Sequence
from functools import cache
from itertools import pairwise
from threading import Lock
from typing import NamedTuple, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.networks.inputs import rgb_to_lab
from lib.networks.layers import ConvBlock, append_features, crop_to, resize_like, upsample_cropped
from lib.networks.registry import find_encoder
from lib.runtime.errors import InputError, RunError, describe_cause

ALIGNMENT = 32  # divides both sides of an encoder's input, and is the largest stride of a stage

_loading = Lock()  # The threads that segment a folder must not each load an encoder.


class HeadInput(NamedTuple):
    """The images of a head, which need not have the resolution of the other networks."""

    image_rgb: Tensor  # (B, 3, 2 h, 2 w), uint8 or in [0, 1], for outputs of h x w pixels
    stride: float = 1  # of these outputs, in pixels of the features

    @classmethod
    def from_images(cls, image_rgb: Tensor, min_pixels: int) -> Self:
        """Return the input for features at the size of the images. Small images are doubled."""
        if image_rgb.shape[2] * image_rgb.shape[3] >= min_pixels:
            return cls(image_rgb, stride=2)
        image_rgb = image_rgb / 255 if image_rgb.dtype == torch.uint8 else image_rgb
        return cls(F.interpolate(image_rgb, scale_factor=2, mode="bilinear"))

    def upsample(self, output: Tensor, like: Tensor) -> Tensor:
        """Upsample an output of the head to the size of `like`."""
        if self.stride == 1:
            return output
        padded = F.pad(output, (0, 1, 0, 1), mode="replicate")  # A fractional stride may fall a pixel short.
        return upsample_cropped(padded, like, self.stride)


class Head(nn.Module):
    """Predict an embedding and a boundary map from the stages of a registered `encoder` and the colors.

    It is a small U-Net, whose outputs have half the resolution of its input. The stages tell the objects
    apart, and the colors place their boundaries. Each stage joins the level with the nearest stride.
    """

    WIDTHS, STRIDES = (48, 80, 128), (4, 8, 16)  # of the levels
    N_PIXEL_CHANNELS = 16  # hidden channels at the resolution of the outputs
    N_FEATURES = 10  # dimension of the embedding, in which different objects are about 1 apart
    EMBEDDING_WEIGHT = 90.0  # among the pixel features
    LAB_SCALE = 30.0  # typical contrast of CIELAB across a boundary
    DETAIL_SIZE = 16  # pixels over which the mean color is removed

    def __init__(self, encoder: str) -> None:
        super().__init__()
        encoder_class = find_encoder(encoder)
        self.encoder, self.stage_strides = encoder, tuple(encoder_class.strides)
        if any(ALIGNMENT % stride for stride in self.stage_strides):
            text = f"{encoder} has the strides {self.stage_strides}, but each must divide {ALIGNMENT}"
            raise InputError(f"{text}; resize the images in its `forward`", parameter="encoder")
        self.levels = [sum(stride > each for each in self.STRIDES[:-1]) for stride in self.stage_strides]
        widths, n_pixel_channels = self.WIDTHS, self.N_PIXEL_CHANNELS
        self.first = ConvBlock(6, widths[0])
        self.down = nn.ModuleList(ConvBlock(fine, coarse, stride=2) for fine, coarse in pairwise(widths))
        self.side = nn.ModuleList(
            ConvBlock(n_channels, widths[level], kernel_size=1, with_relu=False)
            for n_channels, level in zip(encoder_class.widths, self.levels, strict=True)
        )
        self.mix = nn.ModuleList(ConvBlock(width, width) for width in widths[1:])
        self.lateral = nn.ModuleList(nn.Conv2d(coarse, fine, 1) for fine, coarse in pairwise(widths))
        self.up = nn.ModuleList(ConvBlock(width, width) for width in widths[:-1])
        self.from_pixels = nn.Conv2d(6, n_pixel_channels, 1)
        self.from_context = nn.Conv2d(widths[0], n_pixel_channels, 1)
        self.output_conv = nn.Conv2d(n_pixel_channels, self.N_FEATURES + 1, 3, padding=1)
        with torch.no_grad():  # Training starts from a small embedding and rare boundaries.
            self.output_conv.weight *= 0.3
            self.output_conv.bias[-1] = -2

    def forward(self, image_rgb: Tensor, stages: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Return the embedding (B, `N_FEATURES`, H / 2, W / 2) and the boundary logits (B, 1, H / 2, W / 2).

        `image_rgb` is (B, 3, H, W) in [0, 1], with sides that `ALIGNMENT` divides. `stages` is the result of
        `run_encoder` for it.
        """
        colors = rgb_to_lab(F.avg_pool2d(image_rgb, 2)) / self.LAB_SCALE
        means = upsample_cropped(F.avg_pool2d(colors, self.DETAIL_SIZE), colors, self.DETAIL_SIZE)
        pixels = append_features(colors - means, colors).to(self.output_conv.weight.dtype)

        x = self._add_stages(self.first(F.avg_pool2d(pixels, 2)), stages, level=0)
        skips = []
        for level, (down, mix) in enumerate(zip(self.down, self.mix, strict=True), 1):
            skips.append(x)
            x = mix(self._add_stages(down(x), stages, level))
        for skip, lateral, up in reversed(list(zip(skips, self.lateral, self.up, strict=True))):
            x = up(skip + upsample_cropped(lateral(x), skip))
        x = self.from_pixels(pixels) + upsample_cropped(self.from_context(x), pixels)
        output = self.output_conv(x.relu()).float()
        return output[:, :-1], output[:, -1:]

    def _add_stages(self, x: Tensor, stages: Sequence[Tensor], level: int) -> Tensor:
        """Add the stages that belong to a level to its features."""
        for side, stage, its_level in zip(self.side, stages, self.levels, strict=True):
            if its_level == level:
                x = x + resize_like(side(stage.to(side[0].weight.dtype)), x, None)
        return x

    def predict(self, image_rgb: Tensor) -> tuple[Tensor, Tensor]:
        """Run the encoder and the head on images (B, 3, H, W) of any size, uint8 or in [0, 1].

        Returns the weighted embedding and the probability of a boundary, at half the resolution.
        """
        height, width = image_rgb.shape[2:]
        dtype = torch.promote_types(self.output_conv.weight.dtype, torch.float32)  # as the encoder needs
        image = image_rgb.to(dtype) / (255 if image_rgb.dtype == torch.uint8 else 1)
        padded = F.pad(image, (0, -width % ALIGNMENT, 0, -height % ALIGNMENT), mode="replicate")
        outputs = self(padded, run_encoder(self.encoder, padded))
        embedding, logits = (crop_to(each, (height + 1) // 2, (width + 1) // 2) for each in outputs)
        return self.EMBEDDING_WEIGHT * embedding, logits.sigmoid()


@torch.no_grad()
def run_encoder(name: str, image_rgb: Tensor) -> list[Tensor]:
    """Return the stages of an encoder for images (B, 3, H, W) in [0, 1], whose sides `ALIGNMENT` divides."""
    encoder = load_encoder(name, image_rgb.device)
    stages = list(encoder(image_rgb.float()))
    batch, _, height, width = image_rgb.shape
    stated = zip(encoder.widths, encoder.strides, strict=True)
    expected = [(batch, n_channels, height // stride, width // stride) for n_channels, stride in stated]
    if (found := [tuple(stage.shape) for stage in stages]) != expected:
        raise InputError(f"{type(encoder).__name__} must return stages of the shapes {expected}, got {found}")
    return stages


def load_encoder(name: str, device: torch.device) -> nn.Module:
    """Return a frozen encoder on a device. The first call may download it, or raise a one-line error."""
    with _loading:
        return _load_encoder(name, device)


@cache
def _load_encoder(name: str, device: torch.device) -> nn.Module:
    try:
        # Neither the default device nor the random generator of the caller is involved.
        with torch.device("cpu"), torch.random.fork_rng(devices=[]):
            encoder = find_encoder(name)()
    except InputError, RunError:
        raise
    except Exception as error:  # The libraries of an encoder fail in many ways, often as they import others.
        raise RunError(f"cannot load the encoder {name} ({describe_cause(error)})") from error
    encoder.requires_grad_(False).eval()
    return encoder.to(device, torch.float32, memory_format=torch.channels_last)  # type: ignore[call-overload]
