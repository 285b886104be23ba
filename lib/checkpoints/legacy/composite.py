"""The composite model of versions 1.8 and 1.9, with a boundary network and a narrow feature network."""

from dataclasses import dataclass

import torch.nn.functional as F
from torch import Tensor

from lib.checkpoints.legacy.boundary_network import ExtraContourNetwork
from lib.networks.layers import resize_like
from lib.preprocessing.network_input import Window
from model import CompositeSSNModel as ReferenceComposite, FeatureExtractor, ModelInputs

_N_HIDDEN, _STRIDE = 16, 4  # of the second feature network


class StridedExtractor(FeatureExtractor):
    """The network of the paper, applied to an input that is downsampled by 4."""

    def forward(self, x: Tensor, window: Window | None = None) -> Tensor:
        blocks = F.avg_pool2d(x, _STRIDE, ceil_mode=True, count_include_pad=False)
        return resize_like(self._extract(blocks, window and window.reduced(_STRIDE)), x, window)


@dataclass(eq=False, repr=False, kw_only=True)
class CompositeSSNModel(ReferenceComposite):
    """A composite whose two networks take unit-free descriptors. Programs rely on the name of this class.

    Parameters
    ----------
    n_descriptors : int
        Number of descriptors that the boundary network takes.
    with_foreground : bool
        Whether that network also predicts the foreground, which is every label but 0 in training.
    """

    n_descriptors: int
    with_foreground: bool = False

    stored_name = "composite_1_8"

    @property
    def inputs(self) -> ModelInputs:
        return super().inputs._replace(is_described=True)

    def _add_extra_networks(self) -> None:
        self.extra_contours = ExtraContourNetwork(self.n_descriptors, with_foreground=self.with_foreground)
        self.feature_extract_optflow = StridedExtractor(
            self.n_extra_channels,
            self.n_extra_features,
            _N_HIDDEN,
            padding_mode=self.padding_mode,
            resizes_last=self.resizes_last,
        )
