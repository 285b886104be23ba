"""Divide the foreground of a fixed camera into objects, so that one label is one object.

A *piece* is a connected area with one label, followed for as long as it overlaps itself along the flow.
Pieces that overlap or stay near each other are joined, unless they stay apart. R is the number of regions
of a frame.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations

import numpy as np
from scipy.cluster.hierarchy import DisjointSet
from scipy.spatial.distance import cdist

from lib.apps.video_masks.discovery.tracks import Track, label_components
from lib.apps.video_masks.regions import FrameRegions, StageProgress
from lib.video.tracks import link_pairs

# Two pieces of one size are apart if their gap exceeds this fraction of their width. A small piece next to a
# large one is often a limb behind an occluder, so it needs a wider gap.
_MIN_GAP = 0.25
_MAX_CONFLICT = 4  # A wider gap makes a frame count as more frames, but at most as this many.
# Pieces of one volume are two objects after this many frames of conflict. The limit grows with this power of
# the ratio of their volumes, so that brief fragments stay with their object.
_CONFLICT_LIMIT, _VOLUME_EXPONENT = 2, 0.75
_MAX_UNTIED_CONFLICT = 4  # The limit ends here for pieces that share only the label of a track.

Pairs = defaultdict[tuple[int, int], float]  # a sum for two pieces, the lower number first


def group_foreground(
    frames: Sequence[FrameRegions],
    labels: Sequence[np.ndarray],
    is_foreground: Sequence[np.ndarray],
    progress: StageProgress,
) -> list[Track]:
    """Return a track for each object, given the labels (R,) of the known tracks, which start at 1."""
    extended = progress("grouping the foreground", _extend_labels(frames, labels, is_foreground), len(frames))
    pieces, ties = _follow_pieces(frames, extended)
    durations, volumes = np.zeros((2, max(own.max() for own in pieces) + 1))
    conflicts, n_near, latest = Pairs(float), Pairs(float), dict[int, int]()
    for frame, own, known in zip(frames, pieces, labels, strict=True):
        durations[own] += frame.duration
        volumes += frame.duration * np.bincount(own, frame.graph.sizes, len(volumes))
        for pair, is_near, conflict in _compare_pieces(frame, own, known):
            n_near[pair] += frame.duration * is_near
            conflicts[pair] += frame.duration * conflict
        for label, piece in np.unique([known[known > 0], own[known > 0]], axis=1).T:
            ties[latest.get(label, piece), piece] += 0  # The weakest ties bridge the occlusions of a track.
            latest[label] = piece
    for pair, n_frames in n_near.items():
        if n_frames > durations[list(pair)].min() / 2:
            ties[pair] += n_frames

    objects = _join_pieces(volumes, ties, conflicts)
    tracks: defaultdict[int, Track] = defaultdict(dict)
    for idx, own in enumerate(pieces):
        for piece in np.unique(own[own > 0]):
            track = tracks[objects[piece]]
            track[idx] = track.get(idx, False) | (own == piece)
    return list(tracks.values())


def _extend_labels(
    frames: Sequence[FrameRegions], labels: Sequence[np.ndarray], is_foreground: Sequence[np.ndarray]
) -> Iterator[np.ndarray]:
    """Extend the labels over the foreground, in time and then in space. What remains gets new labels."""
    n_labels, previous = max(each.max() for each in labels), None
    for frame, known, mask in zip(frames, labels, is_foreground, strict=True):
        own, leaves = known.copy(), frame.graph.leaves
        if previous is not None:
            is_open = mask & (own == 0)
            values, small = np.unique(previous[0], return_inverse=True)
            carried = frame.overlaps(leaves, small[previous[1]], checked=False).toarray()
            own[is_open] = values[carried[is_open].argmax(axis=1)]
        targets, sources = np.hstack([frame.graph.edges, frame.graph.edges[::-1]])
        while (is_open := mask[targets] & (own[targets] == 0) & (own[sources] > 0)).any():
            own[targets[is_open]] = own[sources[is_open]]
        is_new = mask & (own == 0)
        own[is_new] = n_labels + 1 + np.unique(label_components(frame, mask)[is_new], return_inverse=True)[1]
        n_labels, previous = max(n_labels, own.max()), (own, leaves)
        yield own


def _follow_pieces(
    frames: Sequence[FrameRegions], labels: Iterable[np.ndarray]
) -> tuple[list[np.ndarray], Pairs]:
    """Return the piece (R,) of each region, which is 0 for the background, and the overlaps of the pieces."""
    pieces: list[np.ndarray] = []
    ties, label_of_piece = Pairs(float), [0]
    for idx, (frame, own) in enumerate(zip(frames, labels, strict=True)):
        components = np.where(own > 0, label_components(frame, own) + 1, 0)
        numbers, label_of = np.zeros((2, components.max() + 1), np.int32)
        label_of[components] = own
        rows = cols = sizes = np.zeros(0, int)
        if idx:
            before = pieces[-1][frames[idx - 1].graph.leaves]
            shared = frame.overlaps(components[frame.graph.leaves], before, checked=False)[1:, 1:].tocoo()
            rows, cols, sizes = shared.row + 1, shared.col + 1, shared.data
        is_same = label_of[rows] == [label_of_piece[piece] for piece in cols]
        continued, earlier = link_pairs(rows[is_same], cols[is_same], sizes[is_same])
        numbers[continued] = earlier
        for component in np.flatnonzero((numbers == 0) & (label_of > 0)):
            numbers[component] = len(label_of_piece)
            label_of_piece.append(label_of[component])
        for *pair, size in zip(numbers[rows], cols, sizes, strict=True):
            ties[min(pair), max(pair)] += size
        pieces.append(numbers[components])
    return pieces, ties


def _compare_pieces(
    frame: FrameRegions, pieces: np.ndarray, labels: np.ndarray
) -> Iterator[tuple[tuple[int, int], bool, float]]:
    """Yield each pair of pieces, whether they are near, and how much the frame counts as their conflict."""
    regions = np.flatnonzero(pieces)[np.argsort(pieces[pieces > 0])]
    numbers, starts = np.unique(pieces[regions], return_index=True)
    if len(numbers) < 2:
        return
    centers, sizes = frame.centers[regions], frame.graph.sizes[regions]
    gaps = cdist(centers, centers) - np.add.outer(np.sqrt(sizes), np.sqrt(sizes)) / 2
    gaps = np.minimum.reduceat(np.minimum.reduceat(gaps, starts, axis=0), starts, axis=1)
    areas, known = np.add.reduceat(sizes, starts), np.maximum.reduceat(labels[regions], starts)
    # A fragment is near only the closest larger piece, because it would otherwise join two objects.
    closest = np.where(areas > areas[:, None], gaps, np.inf).min(axis=1)
    for one, other in combinations(range(len(numbers)), 2):
        smaller, larger = sorted([areas[one], areas[other]])
        is_closest = gaps[one, other] <= closest[one if areas[one] == smaller else other]
        gap = gaps[one, other] / (_MIN_GAP * larger / math.sqrt(smaller))
        are_known_apart = known[one] != known[other] and known[one] > 0 and known[other] > 0
        conflict = min(gap, _MAX_CONFLICT) if gap > 1 else are_known_apart
        yield (numbers[one], numbers[other]), gap <= 1 and is_closest, conflict * math.sqrt(smaller / larger)


def _join_pieces(volumes: np.ndarray, ties: Pairs, conflicts: Pairs) -> DisjointSet:
    """Join pieces of some `volumes` in pixels along their ties, the strongest first, unless they conflict."""
    objects, rivals = DisjointSet(range(len(volumes))), [defaultdict[int, float](float) for _ in volumes]
    for (one, other), conflict in conflicts.items():
        rivals[one][other] = rivals[other][one] = conflict
    for pair in sorted(ties, key=ties.__getitem__, reverse=True):
        one, other = objects[pair[0]], objects[pair[1]]
        smaller, larger = sorted([volumes[one], volumes[other]])
        limit = _CONFLICT_LIMIT * (larger / smaller) ** _VOLUME_EXPONENT
        if one != other and rivals[one][other] < (limit if ties[pair] else min(limit, _MAX_UNTIED_CONFLICT)):
            objects.merge(one, other)
            kept, absorbed = (one, other) if objects[one] == one else (other, one)
            volumes[kept] = smaller + larger
            for third, conflict in list(rivals[absorbed].items()):
                rivals[kept][third] = rivals[third][kept] = rivals[kept][third] + conflict
    return objects
