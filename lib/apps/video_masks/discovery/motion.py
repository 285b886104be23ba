"""Tell from the embedding of a flow model which of the R regions of each frame move."""

import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from scipy.sparse import csr_array
from scipy.special import expit

from lib.apps.video_masks.regions import FrameRegions, StageProgress, count_embedding, no_progress
from lib.pipeline.encoding.motion import remove_camera_motion
from lib.runtime.errors import InputError
from lib.runtime.threads import Mapper

# The logit of motion grows with the distance from the background in the embedding. Each pair holds the value
# for the channels that separate the objects, and the value for the channels of motion.
_WEIGHTS, _MIDPOINTS, _LIMITS = (8, 3), (0.6, 0.3), (1, 0.7)
_DECAY = 0.9  # of the evidence along the flow, per frame
_N_BACKGROUND_FRAMES = 200  # At most this many frames define the background, which bounds the memory.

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


def measure_motion(
    frames: Sequence[FrameRegions], progress: StageProgress = no_progress, mapper: Mapper = map
) -> list[np.ndarray]:
    """Return the probability (R,) that each region moves, for each frame of a shot without repeats."""
    own = list(_classify_regions(frames))

    def link(idx: int) -> tuple[int, csr_array]:  # from a frame to the next one
        return idx, frames[idx + 1].overlaps(frames[idx + 1].graph.leaves, frames[idx].graph.leaves)

    def weigh(idx: int) -> np.ndarray:
        return np.column_stack([own[idx], np.ones_like(own[idx])])

    # The sum of the probabilities and its weight are carried along the flow, in both directions.
    sums, steps = [weigh(0)], range(len(frames) - 1)
    for idx, overlaps in progress("finding what moves", mapper(link, steps), len(steps)):
        carried = _DECAY ** frames[idx].duration * overlaps @ sums[idx] / frames[idx + 1].graph.sizes[:, None]
        sums.append(weigh(idx + 1) + carried.astype(np.float32))
    carried = np.zeros(1)
    for idx, overlaps in progress("tracing the motion back", mapper(link, reversed(steps)), len(steps)):
        sizes = np.maximum(frames[idx].graph.sizes, overlaps.sum(axis=0))
        carried = _DECAY ** frames[idx].duration * overlaps.T @ (weigh(idx + 1) + carried) / sizes[:, None]
        sums[idx] += carried
    return [(now + np.divide(*total.T)) / 2 for now, total in zip(own, sums, strict=True)]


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


def _classify_regions(frames: Sequence[FrameRegions]) -> Iterator[np.ndarray]:
    """Yield the probabilities of motion in each frame alone. The slower regions define the background."""
    n_embedding, n_motion = count_embedding(frames), max(each.graph.n_motion_features for each in frames)
    moving = [idx for idx, frame in enumerate(frames) if frame.embedding(n_embedding).any()]
    if not moving:  # A frame without any motion has no embedding.
        yield from (np.zeros(len(frame), np.float32) for frame in frames)
        return
    sampled = moving[:: math.ceil(len(moving) / _N_BACKGROUND_FRAMES)]
    pooled = np.concatenate([frames[idx].embedding(n_embedding) for idx in sampled])
    speeds = np.linalg.norm(pooled[:, -n_motion:], axis=1)
    background = np.median(pooled[speeds <= np.median(speeds)], axis=0)
    for embedding in (frame.embedding(n_embedding) for frame in frames):
        parts = np.hsplit(embedding - background * embedding.any(), [-n_motion])
        distances = np.column_stack([np.linalg.norm(part, axis=1) for part in parts])
        yield expit((np.minimum(distances, _LIMITS) - _MIDPOINTS) @ _WEIGHTS).astype(np.float32)
