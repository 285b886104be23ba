"""Tell from the embedding of a flow model which of the R regions of each frame move."""

from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np
from scipy.special import expit

from lib.pipeline.encoding.motion import remove_camera_motion
from lib.runtime.errors import InputError
from lib.video.regions import FrameRegions, count_embedding

# The logit of motion grows with the distance from the background in the embedding. Each pair holds the value
# for the channels that separate the objects, and the value for the channels of motion.
_WEIGHTS, _MIDPOINTS, _LIMITS = (8, 3), (0.6, 0.3), (1, 0.7)
_DECAY = 0.9  # of the evidence along the flow, per frame

# Relative to the background, a static object moves by less than these multiples of the camera's flow, and of
# the deviations of the background from a plane. A camera that rests or only turns causes no parallax.
_MAX_PARALLAX = (0.7, 4)
_N_PARALLAX_FRAMES = 8  # Only this many frames of a track are tested, because each needs a fit.


def check_motion_channels(n_motion_features: int) -> None:
    """Raise an InputError for a model whose embedding has no channels of motion."""
    if not n_motion_features:
        raise InputError(
            "this model cannot find moving objects, because its embedding has no channels of motion; use "
            "fast_flow, or a model that was fine-tuned from it"
        )


def measure_motion(frames: Sequence[FrameRegions]) -> list[np.ndarray]:
    """Return the probability (R,) that each region moves, for each frame of a shot without repeats."""
    own = [np.column_stack([each, np.ones_like(each)]) for each in _classify_regions(frames)]
    links = [after.overlaps(after.graph.leaves, before.graph.leaves) for before, after in pairwise(frames)]
    # The sum of the probabilities and its weight are carried along the flow, in both directions.
    forward, backward = list(own), list(own)
    for idx, link in enumerate(links, 1):
        forward[idx] = own[idx] + _DECAY * link @ forward[idx - 1] / frames[idx].graph.sizes[:, None]
    for idx, link in reversed(list(enumerate(links))):
        sizes = np.maximum(frames[idx].graph.sizes, link.sum(axis=0))
        backward[idx] = own[idx] + _DECAY * link.T @ backward[idx + 1] / sizes[:, None]
    return [
        (now[:, 0] + np.divide(*(before + after - now).T)) / 2
        for now, before, after in zip(own, forward, backward, strict=True)
    ]


def resembles_parallax(
    track: Mapping[int, np.ndarray], frames: Sequence[FrameRegions], motion: Sequence[np.ndarray]
) -> bool:
    """Return True if the depth of the scene can explain the flow of a track, even where it moves most."""
    by_motion = sorted(track, key=lambda idx: -frames[idx].graph.sizes @ (track[idx] * motion[idx]))
    speeds = []
    for idx in by_motion[:_N_PARALLAX_FRAMES]:
        frame, leaves = frames[idx], frames[idx].graph.leaves
        flow, mask = (frame.forward - frame.backward)[leaves], track[idx][leaves]
        relative = remove_camera_motion(flow)
        is_background = (motion[idx] <= max(np.median(motion[idx]), 1 / 2))[leaves]
        own, camera = (np.linalg.norm(each[mask], axis=1).mean() for each in (relative, flow - relative))
        speeds.append([own, camera, np.percentile(np.linalg.norm(relative[is_background], axis=1), 75)])
    own, *of_scene = np.mean(speeds, axis=0)
    return bool(own < np.multiply(_MAX_PARALLAX, of_scene).min())


def _classify_regions(frames: Sequence[FrameRegions]) -> list[np.ndarray]:
    """Return the probabilities of motion in each frame alone. The slower regions define the background."""
    n_embedding, n_motion = count_embedding(frames), max(each.graph.n_motion_features for each in frames)
    embeddings = [frame.embedding(n_embedding) for frame in frames]
    if not any(map(np.any, embeddings)):  # A frame without any motion has no embedding.
        return [np.zeros(len(frame)) for frame in frames]
    pooled = np.concatenate([each for each in embeddings if each.any()])
    speeds = np.linalg.norm(pooled[:, -n_motion:], axis=1)
    background = np.median(pooled[speeds <= np.median(speeds)], axis=0)
    probabilities = []
    for embedding in embeddings:
        parts = np.hsplit(embedding - background * embedding.any(), [-n_motion])
        distances = np.column_stack([np.linalg.norm(part, axis=1) for part in parts])
        probabilities.append(expit((np.minimum(distances, _LIMITS) - _MIDPOINTS) @ _WEIGHTS))
    return probabilities
