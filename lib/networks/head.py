"""The head of the accurate models, and the frozen image encoder of SAM 2.1 on which it runs.

The encoder is the Hiera backbone of Ravi et al., "SAM 2: Segment Anything in Images and Videos", ICLR 2025
(Apache 2.0). It comes from `transformers`, and all models of a process share it. It is not a submodule of the
head, so checkpoints, copies and optimizers never contain its weights.
"""

from collections.abc import Sequence
from functools import cache
from itertools import pairwise
from threading import Lock
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.networks.detector import ContourNetwork
from lib.networks.inputs import rgb_to_lab
from lib.networks.layers import ConvBlock, append_features, crop_to, per_channel, upsample_cropped
from lib.runtime.errors import RunError, need
from lib.runtime.hub import download_weights

ENCODER_REPO, ENCODER_REVISION = "facebook/sam2.1-hiera-tiny", "de431c4043854a71d8101e17995dfe596bf101a5"
N_STAGE_CHANNELS, STAGE_STRIDES = (96, 192, 384), (4, 8, 16)  # of the stages that the head takes
ALIGNMENT = 32  # The position embedding of the encoder repeats after this many pixels.

_BLOCKS_PER_STAGE = [1, 2, 7]  # The fourth stage is dropped, because it does not improve the superpixels.
_PREFIX = "vision_encoder.backbone."  # of the encoder's weights in the checkpoint of SAM 2.1
_INSTALL = "the accurate models need the extra [accurate]: pip install transformers; or use fast"

_loading = Lock()  # The threads that segment a folder must not each load an encoder.


class SamHead(nn.Module):
    """Predict an embedding and a boundary map from the stages of the encoder and the colors.

    It is a small U-Net, whose outputs have half the resolution of its input. The stages tell the objects
    apart, and the colors place their boundaries.
    """

    WIDTHS = (48, 80, 128)  # channels at the `STAGE_STRIDES`
    N_PIXEL_CHANNELS = 16  # hidden channels at the resolution of the outputs
    N_FEATURES = 10  # dimension of the embedding, in which different objects are about 1 apart
    EMBEDDING_WEIGHT = 90.0  # among the pixel features
    LAB_SCALE = 30.0  # typical contrast of CIELAB across a boundary
    DETAIL_SIZE = 16  # pixels over which the mean color is removed

    def __init__(self) -> None:
        super().__init__()
        widths, n_pixel_channels = self.WIDTHS, self.N_PIXEL_CHANNELS
        self.first = ConvBlock(6, widths[0])
        self.down = nn.ModuleList(ConvBlock(fine, coarse, stride=2) for fine, coarse in pairwise(widths))
        self.side = nn.ModuleList(
            ConvBlock(n_channels, width, kernel_size=1, with_relu=False)
            for n_channels, width in zip(N_STAGE_CHANNELS, widths, strict=True)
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
        pixels = append_features(colors - means, colors)

        x = self.first(F.avg_pool2d(pixels, 2)) + self.side[0](stages[0])
        skips = []
        for down, side, mix, stage in zip(self.down, self.side[1:], self.mix, stages[1:], strict=True):
            skips.append(x)
            x = mix(down(x) + side(stage))
        for skip, lateral, up in reversed(list(zip(skips, self.lateral, self.up, strict=True))):
            x = up(skip + upsample_cropped(lateral(x), skip))
        x = self.from_pixels(pixels) + upsample_cropped(self.from_context(x), pixels)
        output = self.output_conv(x.relu()).float()
        return output[:, :-1], output[:, -1:]

    def predict(self, image_rgb: Tensor) -> Tensor:
        """Run the encoder and the head on images (B, 3, 2 h, 2 w) in [0, 1].

        Returns the weighted embedding and then the probability of a boundary, (B, `N_FEATURES` + 1, h, w).
        """
        padded = pad_for_encoder(image_rgb)
        embedding, logits = self(padded, run_encoder(padded))
        outputs = append_features(self.EMBEDDING_WEIGHT * embedding, logits.sigmoid())
        return crop_to(outputs, image_rgb.shape[2] // 2, image_rgb.shape[3] // 2)


def pad_for_encoder(image_rgb: Tensor) -> Tensor:
    """Repeat the last row and column of images (B, 3, H, W), until `ALIGNMENT` divides both sides."""
    height, width = image_rgb.shape[2:]
    return F.pad(image_rgb, (0, -width % ALIGNMENT, 0, -height % ALIGNMENT), mode="replicate")


@torch.no_grad()
def run_encoder(image_rgb: Tensor) -> list[Tensor]:
    """Return the stages (B, C, H / stride, W / stride) for padded images (B, 3, H, W) in [0, 1]."""
    mean, std = (per_channel(each, image_rgb) for each in (ContourNetwork.RGB_MEAN, ContourNetwork.RGB_STD))
    output = load_encoder(image_rgb.device)((image_rgb - mean) / std)
    return [stage.movedim(-1, 1) for stage in output.intermediate_hidden_states]


def load_encoder(device: torch.device) -> nn.Module:
    """Return the encoder on a device. The first call may download it, and raises an error if it cannot."""
    with _loading:
        return _load_encoder(device)


@cache
def _load_encoder(device: torch.device) -> nn.Module:
    with torch.device("meta"):  # No random numbers are drawn.
        encoder = build_encoder(_BLOCKS_PER_STAGE)
    file = download_weights(ENCODER_REPO, "the image encoder of SAM 2.1 (156 MB)", ENCODER_REVISION)
    safetensors = need("safetensors", _INSTALL)
    try:
        with safetensors.safe_open(file, framework="pt") as stored:
            weights = {name: stored.get_tensor(_PREFIX + name) for name in encoder.state_dict()}
    except safetensors.SafetensorError as error:
        raise RunError(f"{file.resolve()} is damaged; delete it to download it again") from error
    encoder.load_state_dict(weights, assign=True)
    return encoder.to(device, memory_format=torch.channels_last)  # type: ignore[call-overload]


def build_encoder(blocks_per_stage: list[int]) -> nn.Module:
    """Build a frozen encoder without pretrained weights. The defaults of `transformers` are Hiera tiny."""
    transformers = need("transformers", _INSTALL)
    transformers.AttentionInterface.register("ssn_superpixels", _attend)
    config = transformers.Sam2HieraDetConfig(
        blocks_per_stage=blocks_per_stage, attn_implementation="ssn_superpixels"
    )
    encoder = transformers.Sam2HieraDetModel(config)
    for layer in encoder.modules():
        if type(layer) is nn.Linear:
            layer.__class__ = _PointwiseConv
    return encoder.requires_grad_(False).eval()


class _PointwiseConv(nn.Linear):
    """A linear layer that runs as a 1x1 convolution on a CPU.

    PyTorch gives convolutions to oneDNN, and products to MKL. On an AMD EPYC, the former is twice as fast,
    which saves a third of the time of the encoder.
    """

    def forward(self, x: Tensor) -> Tensor:
        if x.device.type != "cpu":
            return super().forward(x)
        pixels = x.reshape(1, 1, -1, self.in_features).movedim(-1, 1)
        # The dilation changes no value, but without it, PyTorch skips oneDNN in a single thread.
        output = F.conv2d(pixels, self.weight[:, :, None, None], self.bias, dilation=2)
        return output.movedim(1, -1).reshape(*x.shape[:-1], self.out_features)


def _attend(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, *, scaling: float, **_: Any
) -> tuple[Tensor, None]:
    """Compute attention. In bfloat16 on a CPU, plain products take half as long as the fused kernel."""
    if query.device.type == "cpu" and query.dtype == torch.bfloat16:
        output = ((scaling * query) @ key.mT).softmax(dim=-1) @ value
    else:
        output = F.scaled_dot_product_attention(query, key, value, scale=scaling)
    return output.transpose(1, 2), None
