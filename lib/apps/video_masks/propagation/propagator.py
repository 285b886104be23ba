"""The network that carries the labels of regions from one frame to the next.

It never takes the appearance of an object as input, but only how well each region agrees with each label.
All labels share the weights, so it follows any number of objects. R is the number of regions, C the number of
labels, and K the number of labels that are candidates for a region.
"""

from pathlib import Path
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.apps.on_regions import mlp
from lib.apps.video_masks.propagation.memory import Reference, References, Sightings, sample_regions
from lib.apps.video_masks.propagation.region_tensors import Links, Regions
from lib.checkpoints.weights import check_finite, read_checkpoint
from lib.networks.detector import ContourNetwork
from lib.runtime.defaults import PROPAGATION_WEIGHTS
from lib.runtime.device import network_inference
from lib.runtime.errors import InputError

N_CONTEXT = 48  # All 448 channels of the detector would take more memory than the rest of a frame.
_N_COMPARED_CONTEXT = 16  # Linked and adjacent regions compare only the first channels, which saves time.
_N_CANDIDATES = 4  # Only the likeliest labels of a region pass the layers, so many objects take little time.
_N_HIDDEN, _N_ROUNDS, _N_DIFFUSION_STEPS = 32, 3, 8
_RETENTION = 0.1  # In a diffusion step, a region weighs its own label like a neighbor of this affinity.

# There are three cues along the links, and four from matching. Each row holds the initial weights of context,
# color, embedding, motion and position in one kind of matching.
_MATCH_WEIGHTS = (
    (3.0, 6.0, 1.7, 0.05, 1.3),  # with the keyframes
    (2.0, 10.0, 1.7, 0.3, 7.0),  # with recent frames
    (2.0, 4.5, 1.5, 0.5, 16.0),  # with the previous frame, by appearance
    (0.4, 0.5, 4.0, 4.0, 10.0),  # with the previous frame, by motion, which finds the new sides of an object
)
_CUE_WEIGHTS = (2.0, 1.0, 0.3, 0.3, 0.5, 1.0, 0.5)  # of the prior, which selects the candidates
_REACH = 45  # widths of a region: the unit of distance for matches in the previous frame
_MAX_LOGIT_RANGE = 30  # Weaker matches have no effect, and would become slow denormal numbers.
_CHUNK_REGIONS = 192  # The matches of this many regions stay in the processor's cache.

# The widths of the layers follow from their inputs. Each probability is described by two values.
_N_CUES, _N_OVERLAPS = len(_CUE_WEIGHTS), len(_CUE_WEIGHTS) - len(_MATCH_WEIGHTS)
_N_COMPARISONS = len(("color", "embedding", "context", "motion", "size", "other size"))
_N_LINK_INPUTS = _N_COMPARISONS + len(("consistent overlap", "overlap"))
_N_EDGE_INPUTS = _N_COMPARISONS + len(("length", "strength"))
_N_CUE_INPUTS = _N_CUES * (2 + len(("agreement", "mean quality", "quality")))
_N_GEOMETRY_INPUTS = len(("area", "is background", "size", "offset"))
_N_SIGHTING_INPUTS = len(("offset", "is missing", "was at the border", "is at the border"))
_N_DIFFUSION_INPUTS = 2 * len(("before", "near", "far")) + len(("cohesion",))
_N_OBJECT_INPUTS = len(("embedding", "motion", "color", "offset", "growth", "total growth"))


class _Objects(NamedTuple):
    """The geometry of the C labels in the previous frame."""

    areas: Tensor  # (C,), pixels
    radii: Tensor  # (C,): root mean square distance from the center
    centers: Tensor  # (C, 2): after they have moved with their flow


class Propagator(nn.Module):
    """One step of mask propagation on the region graph."""

    def __init__(self) -> None:
        super().__init__()
        self.project = nn.Linear(sum(ContourNetwork.N_STAGE_CHANNELS[1:]), N_CONTEXT, bias=False)
        self.match_log_weights = nn.Parameter(torch.tensor(_MATCH_WEIGHTS).log())
        self.link_gates = mlp(_N_LINK_INPUTS, _N_HIDDEN // 2, _N_OVERLAPS)
        self.edge_affinities = mlp(_N_EDGE_INPUTS, _N_HIDDEN // 2, _N_ROUNDS)
        self.encoder = mlp(_N_CUE_INPUTS + _N_GEOMETRY_INPUTS + _N_SIGHTING_INPUTS, _N_HIDDEN, _N_HIDDEN)
        n_round_inputs = _N_HIDDEN + _N_DIFFUSION_INPUTS + _N_OBJECT_INPUTS
        self.rounds = nn.ModuleList(mlp(n_round_inputs, _N_HIDDEN, _N_HIDDEN) for _ in range(_N_ROUNDS))
        self.output = nn.Linear(_N_HIDDEN, 1)
        nn.init.orthogonal_(self.project.weight, gain=2.4)  # This keeps distances about as they are.
        nn.init.zeros_(self.output.weight)  # An untrained network returns the prior.

    def forward(
        self, frame: Regions, previous: Regions, links: Links, probabilities: Tensor, references: References
    ) -> list[Tensor]:
        """Carry the labels of the previous frame to this one.

        Parameters
        ----------
        frame, previous : Regions
            Both frames. Here and in `references`, the context has passed `project`.
        links : Links
            The pixels that their regions share.
        probabilities : Tensor, shape (R', C)
            Labels of the previous frame. Regions without a label have only zeros.
        references : References
            Labeled regions of further frames.

        Returns
        -------
        list of Tensor, shape (R, C)
            The probabilities before the first round of refinement and after each one. The last is the result.
        """
        carried, support = self._follow_flow(frame, previous, links, probabilities)
        matched, distances = self._match(frame, sample_regions(previous, probabilities), references)
        cues, quality = torch.cat([carried, matched]), torch.cat([support, distances], dim=1)
        candidates, prior = _select_candidates(cues.detach())
        objects = _measure_objects(previous, probabilities)
        hidden = self.encoder(_describe_cues(frame, cues, quality, candidates, objects, references))

        beliefs = [self._classify(hidden, prior)]
        edges = _link_candidates(frame, candidates)
        for layer, affinities in zip(self.rounds, self._weigh_edges(frame), strict=True):
            of_neighbors = _diffuse(beliefs[-1], affinities, frame, edges)
            of_objects = _compare_with_objects(frame, beliefs[-1].detach(), candidates, objects, references)
            hidden = hidden + layer(torch.cat([hidden, of_neighbors, of_objects], dim=2))
            beliefs.append(self._classify(hidden, prior))
        return [_to_all_labels(each, candidates, len(objects.areas)) for each in beliefs]

    def _follow_flow(
        self, frame: Regions, previous: Regions, links: Links, probabilities: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the labels that each kind of overlap brings, (3, C, R), and its support, (R, 3)."""
        targets, sources = links.pairs
        fractions = links.overlaps / frame.sizes.take(targets)[:, None]
        inputs = torch.cat([_compare_regions(frame, previous, links.pairs), fractions[:, :2].clamp(max=1)], 1)
        weights = (2 * self.link_gates(inputs).sigmoid() * fractions).T.contiguous()
        votes = weights[:, None] * probabilities.index_select(0, sources).T.contiguous()  # (3, C, L)
        carried = votes.new_zeros(*votes.shape[:2], len(frame.sizes)).index_add_(2, targets, votes)
        support = carried.sum(dim=1, keepdim=True)
        return carried / (support + 0.05), support[:, 0].T.clamp(max=2) - 1

    def _match(self, frame: Regions, previous: Reference, references: References) -> tuple[Tensor, Tensor]:
        """Return the labels of similar regions, (4, C, R), and the distance of the best match, (R, 4)."""
        groups = references.annotated, references.recent, previous, previous
        reaches = frame.diagonal, frame.diagonal, _REACH * frame.width, _REACH * frame.width
        own = frame.context, frame.color, frame.embedding, frame.incoming, frame.centers - frame.incoming
        results = []
        for group, reach, log_weights in zip(groups, reaches, self.match_log_weights, strict=True):
            weights = log_weights.exp() / log_weights.new_tensor([1, 1, 1, frame.width, reach])
            queries, keys = (
                torch.cat([weight * part for weight, part in zip(weights, parts, strict=True)], dim=1)
                for parts in (own, group[:-1])
            )
            results.append(_attend(queries, keys, group.probabilities))
        labels, distances = zip(*results, strict=True)
        return torch.stack(labels), torch.stack(distances, dim=1).log1p() - 1.5

    def _weigh_edges(self, frame: Regions) -> Tensor:
        """Return how much a region heeds its neighbor in each round, for both directions of the edges."""
        differences = _compare_regions(frame, frame, frame.edges)
        differences = torch.cat([differences, differences[:, [0, 1, 2, 3, 5, 4]]])  # The sizes swap.
        boundaries = (frame.boundaries + frame.boundaries.new_tensor([1, 3])).repeat(2, 1)
        # The network corrects an affinity that is high for a long and weak boundary.
        initial = boundaries[:, :1] - 1.5 * boundaries[:, 1:]
        logits = initial + self.edge_affinities(torch.cat([differences, boundaries], dim=1))
        return logits.T.contiguous().clamp(-12, 6).exp()

    def _classify(self, hidden: Tensor, prior: Tensor) -> Tensor:
        """Return the probabilities of the candidates, (K, R)."""
        return (prior + 2 * self.output(hidden)[..., 0]).softmax(dim=0)


@network_inference()
def load_propagator(path: Path | str | None = None) -> Propagator:
    """Load a result of train_propagation.py onto the CPU, or else the pretrained network.

    Raises `InputError` if the file is missing or damaged, or holds another network.
    """
    path = PROPAGATION_WEIGHTS if path is None else path
    weights = read_checkpoint(path)["weights"]
    check_finite(weights, path)
    # Neither the default device nor the random generator of the caller is involved.
    with torch.device("cpu"), torch.random.fork_rng(devices=[]):
        network = Propagator().float()
    try:
        network.load_state_dict(weights)
    except RuntimeError as error:
        raise InputError(f"{path} is not a propagation network; train_propagation.py writes one") from error
    return network.requires_grad_(False)


def _compare_regions(one: Regions, other: Regions, pairs: Tensor) -> Tensor:
    """Return four differences between the regions of each pair, and their two sizes, (N, 6)."""

    def stack(regions: Regions) -> Tensor:
        context = regions.context[:, :_N_COMPARED_CONTEXT].detach()
        return torch.cat([regions.color, regions.embedding, context, 2 * regions.incoming / one.width], dim=1)

    differences = stack(one).index_select(0, pairs[0]) - stack(other).index_select(0, pairs[1])
    widths = 3, one.embedding.shape[1], _N_COMPARED_CONTEXT, 2
    # One product sums the squares of all four parts, which is much faster than four sums.
    distances = torch.block_diag(*map(differences.new_ones, widths)) @ differences.square_().T
    sizes = _log_width(one.sizes, one).take(pairs[0]), _log_width(other.sizes, one).take(pairs[1])
    return torch.stack([*((distances + 1e-3).log() / 2 + 2), *sizes]).T


def _attend(queries: Tensor, keys: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
    """Average values (N, C) by a softmax of negative squared distances, (C, R); return the least one too."""
    # The product of a key and a query is their negative squared distance, plus a constant of the query.
    keys = torch.column_stack([2 * keys, -keys.square().sum(dim=1)])
    sums, maxima = [], []
    for chunk in F.pad(queries, (0, 1), value=1).split(_CHUNK_REGIONS):
        logits = keys @ chunk.T  # With the transposed layout, the next product is several times slower.
        maxima.append(logits.detach().amax(dim=0))
        sums.append(values.T @ logits.sub_(maxima[-1]).clamp_(min=-_MAX_LOGIT_RANGE).exp_())
    votes, distances = torch.cat(sums, dim=1), queries.detach().square().sum(dim=1) - torch.cat(maxima)
    return votes / (votes.sum(dim=0) + 1e-9), distances.clamp(min=0)


def _select_candidates(cues: Tensor) -> tuple[Tensor, Tensor]:
    """Return the likeliest labels of each region, and the logarithm of their prior, both (K, R)."""
    prior = torch.tensordot(cues.new_tensor(_CUE_WEIGHTS), cues, dims=1)
    prior, candidates = prior.topk(min(_N_CANDIDATES, len(prior)), dim=0)
    return candidates, (prior + 0.01).log()


def _measure_objects(regions: Regions, probabilities: Tensor) -> _Objects:
    values = regions.centers, regions.centers.square(), regions.outgoing
    centers, squares, motion = _average_labels(regions, probabilities, *values)
    radii = (squares - centers.square()).sum(dim=1).clamp(min=regions.width**2 / 10).sqrt()
    return _Objects(regions.sizes @ probabilities + 1, radii, centers + motion)


def _describe_cues(
    frame: Regions,
    cues: Tensor,
    quality: Tensor,
    candidates: Tensor,
    objects: _Objects,
    references: References,
) -> Tensor:
    """Return the input of the encoder for each candidate, (K, R, D)."""
    # The agreement of each cue with the flow tells which cues are reliable for an object. The quality of its
    # matches tells whether the object is still there.
    with torch.no_grad():
        along_flow = frame.sizes * cues[1]
        shared, total = (along_flow * cues).sum(dim=2), along_flow.sum(dim=1) + 1
        agreement = shared / (total + cues @ frame.sizes - shared)
        trust = torch.cat([4 * agreement.T - 2, 2 * along_flow @ quality / total[:, None]], dim=1)
    areas = (_log_width(objects.areas, frame) - 2).clamp(max=1.5)
    of_labels = torch.column_stack([trust, areas, references.is_background.to(areas.dtype)])
    of_regions = torch.column_stack([quality, _log_width(frame.sizes, frame)])
    evidence = cues.gather(1, candidates.expand(len(cues), -1, -1)).movedim(0, 2)
    offsets = _measure_offsets(frame, objects.centers, objects.radii, candidates)
    parts = F.embedding(candidates, of_labels), of_regions.expand(len(candidates), -1, -1), offsets[..., None]
    sightings = _compare_with_sightings(frame, candidates, objects, references.last_seen)
    return torch.cat([_describe_probabilities(evidence), *parts, sightings], dim=2)


def _compare_with_sightings(
    frame: Regions, candidates: Tensor, objects: _Objects, last_seen: Sightings
) -> Tensor:
    """Describe where each candidate was last seen, and if it or the region is at the border, (K, R, 4)."""
    offsets = _measure_offsets(frame, last_seen.centers, last_seen.radii, candidates)
    is_missing = 1 - (objects.areas / last_seen.areas).clamp(max=1)
    was_at_border = (-last_seen.margins / last_seen.radii).exp()
    is_at_border = (-frame.margins() / frame.width / 2).exp().expand_as(offsets)
    degrees = is_missing.take(candidates), was_at_border.take(candidates), is_at_border
    return torch.stack([offsets, *(2 * each for each in degrees)], dim=2)


def _link_candidates(frame: Regions, candidates: Tensor) -> Tensor:
    """Connect equal candidates of adjacent regions: flat indices of target and source, and of the edge."""
    n_regions, n_edges = len(frame.sizes), frame.edges.shape[1]
    first, second = (candidates.index_select(1, ends) for ends in frame.edges)
    first_rank, second_rank, edge = (first[:, None] == second).nonzero(as_tuple=True)
    first, second = (
        frame.edges[0, edge] + n_regions * first_rank,
        frame.edges[1, edge] + n_regions * second_rank,
    )
    return torch.cat(
        [torch.stack([first, second, edge]), torch.stack([second, first, edge + n_edges])], dim=1
    )


def _diffuse(beliefs: Tensor, affinities: Tensor, frame: Regions, edges: Tensor) -> Tensor:
    """Spread the probabilities (K, R) over the graph. Describe them before, near and far, (K, R, 7)."""
    targets, sources, edge_idx = edges
    totals = torch.full_like(frame.sizes, _RETENTION).index_add(0, frame.edges.flatten(), affinities)
    weights = (affinities / totals.index_select(0, frame.edges.flatten())).index_select(0, edge_idx)
    kept, spread = (_RETENTION * beliefs / totals).flatten(), [beliefs.flatten()]
    for _ in range(_N_DIFFUSION_STEPS):
        spread.append(kept.scatter_add(0, targets, weights * spread[-1].index_select(0, sources)))
    stages = torch.stack([spread[0], spread[1], spread[-1]], dim=1).unflatten(0, beliefs.shape)
    cohesion = (totals.log() / 2).expand_as(beliefs)
    return torch.cat([_describe_probabilities(stages), cohesion[..., None]], dim=2)


def _compare_with_objects(
    frame: Regions, beliefs: Tensor, candidates: Tensor, objects: _Objects, references: References
) -> Tensor:
    """Return how far a region is from the mean of each candidate, and how that has grown, (K, R, 6)."""
    probabilities = _to_all_labels(beliefs, candidates, len(objects.areas))
    cues = frame.embedding, 6 * (frame.incoming + frame.outgoing) / frame.width, frame.color
    means = _average_labels(frame, probabilities, frame.centers, *cues)
    offsets = _measure_offsets(frame, means[0], objects.radii, candidates)
    distances = [
        (_squared_distances(values, mean, candidates) + 0.01).log() / 2
        for values, mean in zip(cues, means[1:], strict=True)
    ]
    areas = frame.sizes @ probabilities + 1
    growth = 3 * (areas / objects.areas).log(), (areas / (references.areas + 1)).log()
    return torch.stack([*distances, offsets, *(each.tanh().take(candidates) for each in growth)], dim=2)


def _measure_offsets(frame: Regions, centers: Tensor, radii: Tensor, candidates: Tensor) -> Tensor:
    """Return the logarithm of the distance from a region to each candidate, in its radii, (K, R)."""
    return (
        _squared_distances(frame.centers, centers, candidates) / radii.take(candidates) ** 2 + 0.1
    ).log() / 2


def _squared_distances(values: Tensor, means: Tensor, candidates: Tensor) -> Tensor:
    """Return the squared distance between the values of a region and the means of each candidate, (K, R)."""
    of_means = torch.addmm(_squared_norms(means)[:, None], means, values.T, alpha=-2)
    return (of_means.gather(0, candidates) + _squared_norms(values)).clamp(min=0)


def _to_all_labels(beliefs: Tensor, candidates: Tensor, n_labels: int) -> Tensor:
    """Convert the probabilities of the candidates, (K, R), to those of all labels, (R, C)."""
    return beliefs.new_zeros(beliefs.shape[1], n_labels).scatter_(1, candidates.T, beliefs.T)


def _average_labels(regions: Regions, probabilities: Tensor, *values: Tensor) -> list[Tensor]:
    """Average values (R, D) over the pixels of each label, (C, D). An absent label gets the overall mean."""
    weights = (probabilities * regions.sizes[:, None] + 1e-6).T.contiguous()
    weights /= weights.sum(dim=1, keepdim=True)
    return [weights @ each for each in values]


def _describe_probabilities(probabilities: Tensor) -> Tensor:
    """Scale probabilities to about -1 to 1, linearly and logarithmically, along the last axis."""
    return torch.cat([2 * probabilities - 1, (probabilities + 0.003).log() / 2 + 1], dim=-1)


def _squared_norms(vectors: Tensor) -> Tensor:
    return vectors.square() @ vectors.new_ones(vectors.shape[1])  # For few columns, `sum` is slower.


def _log_width(areas: Tensor, frame: Regions) -> Tensor:
    """Return the logarithm of the width of areas, which is 1 for a typical region of a frame."""
    return (areas / frame.width**2).log() / 2 + 1
