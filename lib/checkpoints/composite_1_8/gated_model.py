"""The composite model of versions 1.8 and 1.9, with a boundary network and a narrow feature network."""

from dataclasses import dataclass

import torch.nn.functional as F
from torch import Tensor

from lib.checkpoints.composite_1_8.boundary_network import ExtraContourNetwork
from lib.checkpoints.composite_1_8.encoder import GatedEncoder
from lib.checkpoints.migrations import GATED_COMPOSITE
from lib.networks.inputs import Window
from lib.networks.layers import resize_like
from lib.pipeline.full_resolution import FragmentClustering
from lib.pipeline.variants import StageClasses, select_stages
from lib.runtime.errors import InputError
from model import CompositeSSNModel, FeatureExtractor, ModelInputs

_N_HIDDEN, _STRIDE = 16, 4  # of the second feature network


class StridedExtractor(FeatureExtractor):
    """The network of the paper, applied to an input that is downsampled by 4."""

    def forward(self, x: Tensor, window: Window | None = None) -> Tensor:
        blocks = F.avg_pool2d(x, _STRIDE, ceil_mode=True, count_include_pad=False)
        return resize_like(self._extract(blocks, window and window.reduced(_STRIDE)), x, window)


@dataclass(eq=False, repr=False, kw_only=True)
class GatedCompositeModel(CompositeSSNModel):
    """A composite whose two networks take unit-free descriptors, and whose outputs are scaled by gates.

    Parameters
    ----------
    n_descriptors : int
        Number of descriptors that the boundary network takes.
    with_foreground : bool
        Whether that network also predicts the foreground, which is every label but 0 in training.
    learned_channel_weight, learned_flow_weight, foreground_weight : float
        Weights of the outputs of the boundary network.
    full_confidence : float
        The outputs for flow count fully if the mean probability on the predicted boundaries reaches this.
    """

    n_descriptors: int
    with_foreground: bool = False
    learned_channel_weight: float = 4.0
    learned_flow_weight: float = 5.0
    foreground_weight: float = 50.0
    full_confidence: float = 0.72

    stored_name = GATED_COMPOSITE

    @property
    def inputs(self) -> ModelInputs:
        return super().inputs._replace(is_described=True)

    def check_trainable(self) -> None:
        raise InputError(
            "a composite of version 1.8 or 1.9 still segments, but it cannot be trained, resumed or used as "
            "a layer; train a new composite, or start from fast_flow"
        )

    def _add_extra_networks(self) -> None:
        self.extra_contours = ExtraContourNetwork(self.n_descriptors, with_foreground=self.with_foreground)
        self.feature_extract_optflow = StridedExtractor(
            self.n_extra_channels,
            self.n_extra_features,
            _N_HIDDEN,
            padding_mode=self.padding_mode,
            resizes_last=self.resizes_last,
        )


@select_stages.register
def _select_gated_stages(model: GatedCompositeModel) -> StageClasses:
    planner, _, _ = select_stages.dispatch(CompositeSSNModel)(model)
    return planner, GatedEncoder, FragmentClustering
