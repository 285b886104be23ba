"""The frozen image encoder of SAM 2.1, on which the head of the accurate models runs.

It is the Hiera backbone of Ravi et al., "SAM 2: Segment Anything in Images and Videos", ICLR 2025
(Apache 2.0), and comes from `transformers`.
"""

from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.networks.detector import ContourNetwork
from lib.networks.layers import per_channel
from lib.networks.registry import register_architecture
from lib.runtime.defaults import DEFAULT_ENCODER
from lib.runtime.errors import InputError, RunError, need
from lib.runtime.hub import download_weights

_PREFIX = "vision_encoder.backbone."  # of the encoder's weights in a checkpoint of SAM 2.1
_INSTALL = 'the accurate models need the extra [accurate]: pip install "transformers>=5.27"; or use fast'


@register_architecture(DEFAULT_ENCODER, is_encoder=True)
class SamEncoder(nn.Module):
    """The first three stages of Hiera tiny. The fourth one does not improve the superpixels.

    Every encoder states the `widths` and the `strides` of its stages, and loads its pretrained weights when
    it is constructed. The height and the width of its input are multiples of 32.
    """

    widths: ClassVar[tuple[int, ...]] = (96, 192, 384)
    strides: ClassVar[tuple[int, ...]] = (4, 8, 16)

    REPO, REVISION = "facebook/sam2.1-hiera-tiny", "de431c4043854a71d8101e17995dfe596bf101a5"
    DOWNLOAD = "the image encoder of SAM 2.1 (156 MB)"
    CONFIG: ClassVar[dict[str, Any]] = {"blocks_per_stage": [1, 2, 7]}  # Other defaults are those of tiny.

    def __init__(self) -> None:
        super().__init__()
        transformers = need("transformers", _INSTALL)
        if "Sam2HieraDetModel" not in dir(transformers):
            raise InputError(f"transformers {transformers.__version__} is too old; {_INSTALL}")
        config = transformers.Sam2HieraDetConfig(**self.CONFIG, attn_implementation="sdpa")
        with torch.device("meta"):  # Initializing weights that are replaced would take time.
            self.backbone = transformers.Sam2HieraDetModel(config)
        for layer in self.backbone.modules():
            if type(layer) is nn.Linear:
                layer.__class__ = _PointwiseConv
        self.backbone.load_state_dict(self.read_weights(), assign=True)

    def read_weights(self) -> dict[str, Tensor]:
        """Return the pretrained weights of the backbone, after downloading them if necessary."""
        file = download_weights(self.REPO, self.DOWNLOAD, self.REVISION)
        safetensors = need("safetensors", _INSTALL)
        try:
            with safetensors.safe_open(file, framework="pt") as stored:
                return {name: stored.get_tensor(_PREFIX + name) for name in self.backbone.state_dict()}
        except safetensors.SafetensorError as error:
            raise RunError(f"{file.resolve()} is damaged; delete it to download it again") from error

    def forward(self, image_rgb: Tensor) -> list[Tensor]:
        """Map images (B, 3, H, W) in [0, 1] to stages (B, width, H / stride, W / stride)."""
        mean = per_channel(ContourNetwork.RGB_MEAN, image_rgb)
        std = per_channel(ContourNetwork.RGB_STD, image_rgb)
        output = self.backbone((image_rgb - mean) / std)
        return [stage.movedim(-1, 1) for stage in output.intermediate_hidden_states]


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
