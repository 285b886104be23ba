"""The click network: attention among superpixels finds the object, and three rounds refine it on the regions.

R is the number of regions, E the number of their edges, S the number of superpixels, and B the number of
objects that are clicked at once.
"""

from pathlib import Path
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.apps.clicks.cues import N_CLICK_CUES, N_EDGE_CUES, N_PAIR_CUES, N_REGION_CUES, ClickCues, assign_bins
from lib.apps.on_regions import mlp
from lib.checkpoints.weights import check_finite, read_checkpoint
from lib.networks.detector import ContourNetwork
from lib.runtime.device import network_inference
from lib.runtime.errors import InputError

_N_FINE, _N_COARSE = 32, 64  # hidden channels of a region, and of a superpixel
_N_BLOCKS, _N_HEADS, _N_ROUNDS = 3, 4, 3
_N_MESSAGES = 8  # Adjacent regions exchange and compare only this many channels, which saves time.
_N_DIFFUSION_STEPS, _N_BINS, _N_EVIDENCE = 4, 48, 8
_CONTEXT_GAIN, _LOGIT_GAIN = 6, 2  # They bring the features and the logits to a size that trains quickly.
_CONTEXT_DROPOUT = 0.2
_SELF_AFFINITY, _LOG_AFFINITY_RANGE = 0.1, (-12, 6)
_EPS = 1e-4


class ClickEncoding(NamedTuple):
    """What the network computes from an image before the first click."""

    cues: ClickCues
    fine: Tensor  # (R, _N_FINE)
    coarse: Tensor  # (S, _N_COARSE)
    biases: Tensor  # (_N_BLOCKS, _N_HEADS, S, S): of the attention
    affinities: Tensor  # (_N_ROUNDS, 2 E)
    self_affinities: Tensor  # (_N_ROUNDS, R): with them, the affinities of a region sum to 1
    histograms: list[Tensor]  # each (R, n_bins): of color, of embedding and position, and of appearance


class AttentionBlock(nn.Module):
    """A transformer block whose attention has a bias for each pair of superpixels."""

    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Linear(_N_COARSE, 3 * _N_COARSE)
        self.project = nn.Linear(_N_COARSE, _N_COARSE)
        self.feed_forward = mlp(_N_COARSE, 2 * _N_COARSE, _N_COARSE)

    def forward(self, x: Tensor, bias: Tensor) -> Tensor:
        """Update the features (B, S, C), given the bias (n_heads, S, S)."""
        qkv = self.qkv(F.layer_norm(x, [_N_COARSE])).unflatten(2, (3, _N_HEADS, -1))
        query, key, value = qkv.permute(2, 0, 3, 1, 4)
        # With a learned bias, `scaled_dot_product_attention` trains more slowly on a CPU.
        attended = (query / query.shape[-1] ** 0.5 @ key.mT + bias).softmax(dim=-1) @ value
        x = x + self.project(attended.transpose(1, 2).flatten(2))
        return x + self.feed_forward(F.layer_norm(x, [_N_COARSE]))


class ClickNetwork(nn.Module):
    """Predict which regions belong to an object, from the clicks and the current mask."""

    def __init__(self) -> None:
        super().__init__()
        n_context = sum(ContourNetwork.N_STAGE_CHANNELS[1:])
        self.fine_context = nn.Linear(n_context, _N_FINE)
        self.coarse_context = mlp(n_context, _N_COARSE, _N_COARSE)
        self.embed_regions = nn.Linear(_N_FINE + N_REGION_CUES, _N_FINE)
        self.embed_edges = mlp(N_EDGE_CUES + 1, _N_FINE // 2, _N_ROUNDS)
        self.embed_pairs = mlp(N_PAIR_CUES, _N_FINE // 2, _N_BLOCKS * _N_HEADS)
        self.bins = nn.Linear(_N_FINE + 3, _N_BINS)

        self.embed_clicks = nn.Linear(N_CLICK_CUES, _N_FINE)
        self.mix = mlp(_N_FINE, 2 * _N_FINE, _N_FINE)
        self.down = nn.Linear(_N_FINE, _N_COARSE)
        self.blocks = nn.ModuleList(AttentionBlock() for _ in range(_N_BLOCKS))
        self.up = nn.Linear(_N_COARSE, _N_FINE)
        n_round_inputs = _N_FINE + _N_MESSAGES + _N_EVIDENCE
        self.rounds = nn.ModuleList(mlp(n_round_inputs, 2 * _N_FINE, _N_FINE) for _ in range(_N_ROUNDS))
        self.output = nn.Linear(_N_FINE, 1)

    def encode(self, cues: ClickCues) -> ClickEncoding:
        """Compute everything that does not depend on the clicks."""
        context = _CONTEXT_GAIN * self.fine_context(cues.context)
        pooled = F.dropout1d(cues.pooled_context.T, _CONTEXT_DROPOUT, self.training).T
        bins = assign_bins(_LOGIT_GAIN * self.bins(torch.cat([context, _CONTEXT_GAIN * cues.colors], dim=1)))

        # The network corrects an affinity that is high for a long and weak boundary.
        compared = context[:, :_N_MESSAGES].T.contiguous()
        differences = _gather(compared, cues.targets) - _gather(compared, cues.sources)
        contrasts = (differences.square().sum(dim=0) + _EPS).log() / 2
        log_lengths, log_strengths = cues.of_edges.T[:2]
        corrections = self.embed_edges(torch.column_stack([cues.of_edges, contrasts])).T.contiguous()
        affinities = (log_lengths - log_strengths + corrections).clamp(*_LOG_AFFINITY_RANGE).exp()
        totals = affinities.new_full((_N_ROUNDS, len(context)), _SELF_AFFINITY)
        totals = totals.scatter_add(1, cues.targets.expand_as(affinities), affinities)

        # Likewise, it corrects an attention that falls with the distance.
        biases = _LOGIT_GAIN * self.embed_pairs(cues.of_pairs) - cues.of_pairs[..., :1]
        return ClickEncoding(
            cues,
            fine=self.embed_regions(torch.cat([context, cues.of_regions], dim=1)),
            coarse=self.coarse_context(_CONTEXT_GAIN * pooled),
            biases=biases.movedim(2, 0).contiguous().unflatten(0, (_N_BLOCKS, _N_HEADS)),
            affinities=affinities / _gather(totals, cues.targets),
            self_affinities=_SELF_AFFINITY / totals,
            histograms=[*cues.histograms, bins],
        )

    def forward(self, image: ClickEncoding, clicks: Tensor) -> Tensor:
        """Map the cues of the clicks (B, R, C) to logits (4, B, R), after the attention and each round.

        A logit is positive if the pixels of a region that the last click can change belong to the object.
        """
        x = self.embed_clicks(clicks) + image.fine
        x = x + self.mix(x)
        coarse = self.down(image.cues.pooling @ x) + image.coarse
        for block, bias in zip(self.blocks, image.biases, strict=True):
            coarse = block(coarse, bias)
        x = x + self.up(F.layer_norm(coarse, [_N_COARSE])).index_select(1, image.cues.parents)

        logits = [_LOGIT_GAIN * self.output(x)[..., 0]]
        for idx, layer in enumerate(self.rounds):
            sent = x[..., :_N_MESSAGES].mT.contiguous()
            messages = _diffuse(image, idx, sent, sent)
            evidence = _collect_evidence(image, idx, logits[-1].sigmoid(), changeable=clicks[..., 0])
            x = x + layer(torch.cat([x, messages.mT, evidence.mT], dim=2))
            logits.append(_LOGIT_GAIN * self.output(x)[..., 0])
        return torch.stack(logits)


@network_inference()
def load_click_network(path: Path | str) -> ClickNetwork:
    """Load a result of train_clicks.py onto the CPU, without drawing random numbers.

    Raises `InputError` if the file is missing or damaged, or holds another network.
    """
    weights = read_checkpoint(path)["weights"]
    check_finite(weights, path)
    with torch.device("meta"):
        network = ClickNetwork()
    try:
        network.load_state_dict(weights, assign=True)
    except RuntimeError as error:
        raise InputError(f"{path} is not a click network; train_clicks.py writes one") from error
    return network.requires_grad_(False).float().eval()


def _gather(values: Tensor, indices: Tensor) -> Tensor:
    """Index the last axis. On a CPU, this is several times faster than `index_select`."""
    return values.gather(-1, indices.expand(*values.shape[:-1], -1))


def _diffuse(image: ClickEncoding, round_idx: int, values: Tensor, own: Tensor) -> Tensor:
    """Return the weighted mean of the `values` (..., R) of the adjacent regions, and a region's `own`."""
    messages = image.affinities[round_idx] * _gather(values, image.cues.sources)
    kept = image.self_affinities[round_idx] * own
    return kept.scatter_add(-1, image.cues.targets.expand_as(messages), messages)


def _collect_evidence(image: ClickEncoding, round_idx: int, belief: Tensor, changeable: Tensor) -> Tensor:
    """Describe the object that has the probabilities `belief` (B, R), as seen from each region, (B, 8, R).

    The evidence is the diffused belief, the likelihood ratio of object and background in each histogram, and
    the sizes of the object and of the change.
    """
    diffused = [belief]
    for _ in range(_N_DIFFUSION_STEPS):
        diffused.append(_diffuse(image, round_idx, diffused[-1], belief))
    evidence = [_LOGIT_GAIN * (2 * diffused[step] - 1) for step in (0, 1, -1)]

    masses = image.cues.areas * torch.stack([belief, 1 - belief]).detach()  # (2, B, R)
    distributions = F.normalize(masses, p=1, dim=2)
    for bins in image.histograms:
        on_object, on_background = (distributions @ bins @ bins.T + _EPS).log()
        evidence.append((on_object - on_background) / 2)
    for area in (masses[0].sum(dim=1), (masses * changeable).sum(dim=2).amin(dim=0)):
        evidence.append(((area + _EPS).log10() + 2)[:, None].expand_as(belief))  # 0 for 1 % of the image
    return torch.stack(evidence, dim=1)
