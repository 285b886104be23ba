"""The graphs of the training clips of the propagation network, and the sweeps that are drawn from them."""

import logging
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from tqdm import trange

from lib.apps.scenes.propagation_clips import ClipGenerator
from lib.apps.scenes.segmenters import WITHOUT_DETECTOR, load_segmenter
from lib.apps.video_masks.linking import LinkedVideo, default_flow
from lib.apps.video_masks.propagation.masks import measure_labels
from lib.apps.video_masks.propagation.propagator import Propagator
from lib.apps.video_masks.propagation.region_tensors import Links, Regions, to_tensor
from lib.apps.video_masks.regions import count_embedding
from lib.apps.video_masks.sources import accept_video
from lib.datasets.base import FileDataset
from lib.runtime.notices import hides_progress
from lib.video.frames import FrameFiles

logger = logging.getLogger(__name__)

# The clips take turns among these models. Only `fast_flow` has an embedding.
_MODELS = (*7 * ["fast_flow"], *3 * ["fast"], *4 * ["fast_flow"], WITHOUT_DETECTOR)

# A sweep annotates one of these fractions of the objects, and of the segments of a still image.
_OBJECT_FRACTIONS, _SEGMENT_FRACTIONS = (0.6, 0.6, 1, 1, 1), (0, 0.3, 1)
_MIN_CROWD = 10  # objects
_BINARY_CROWD = 0.4  # probability that a whole crowd has one label, including the members that enter later
_GROUPED, _N_CLASSES = 0.15, (1, 2, 3)  # With this probability, the chosen objects share a few labels.

_VARIATIONS = {"none": 0.76, "other detector": 0.05, "no detector": 0.05, "alike": 0.09, "gaps": 0.05}
_CONTRASTS, _EMBEDDING_GAINS = (0.6, 1.3), (0.5, 1.2)  # ranges
_NO_EMBEDDING, _GAP = 0.08, 0.4  # probabilities for a sweep, and for a frame of the variation "gaps"
_ALIKE_CONTRAST = 0.25
# Another flow model separates other objects. These are the largest standard deviations of the entries of a
# matrix that distorts the embedding, for a whole sweep and for each frame.
_DISTORTION, _FRAME_DISTORTION = 0.4, 0.12


class ClipExample(NamedTuple):
    """The graph of a clip of T frames, with its ground truth."""

    frames: list[Regions]  # with all channels of the context, in float16
    links: list[Links]  # T - 1
    truths: list[Tensor]  # each (R, C): the pixels of each label in each region, at full resolution
    n_static: int  # see `Clip`

    def steps(self, indices: Sequence[int]) -> Iterator[tuple[Regions, Regions, Links, Tensor]]:
        """Yield the frame, the previous frame, their links and the ground truth for each step of a sweep."""
        for before, idx in pairwise(indices):
            frame, previous, links = self.frames[idx], self.frames[before], self.links[min(before, idx)]
            if idx < before:
                frame, previous, links = frame.reverse(), previous.reverse(), links.reverse()
            yield frame, previous, links, self.truths[idx]

    def find_objects(self, indices: Sequence[int]) -> np.ndarray:
        """Return the nonzero labels that have a region in one of some frames."""
        return np.setdiff1d(torch.cat([self.truths[idx].argmax(dim=1) for idx in indices]), [0])

    def keep_objects(self, objects: np.ndarray, n_labels: int) -> Self:
        """Give some objects the labels 1 to `n_labels` in turn. The others join the background."""
        renumbered = np.zeros(self.truths[0].shape[1], np.int64)
        renumbered[objects] = np.arange(len(objects)) % n_labels + 1
        assignment = F.one_hot(torch.from_numpy(renumbered)).float()
        return self._replace(truths=[each @ assignment for each in self.truths])


def build_examples(videos: FileDataset, stills: FileDataset, n_clips: int, name: str) -> list[ClipExample]:
    """Generate clips, and build their graphs. The same arguments always give the same clips."""
    text = "generating %d %s clips from %d videos and %d images"
    logger.info(text, n_clips, name, len(set(videos.sequence_keys)), len(stills))
    indices = trange(n_clips, desc=f"{name} clips", unit="clip", disable=hides_progress())
    return [_build_example(videos, stills, idx) for idx in indices]


def _build_example(videos: FileDataset, stills: FileDataset, idx: int) -> ClipExample:
    clip = ClipGenerator(videos, stills, seed=idx).make_clip()
    segmenter = load_segmenter(_MODELS[idx % len(_MODELS)], device="cpu")
    unprojected = Propagator()
    # The projection is trained, so the graph keeps its input.
    unprojected.add_module("project", nn.Identity())
    linked = LinkedVideo(
        segmenter,
        accept_video(clip.frames, None),
        FrameFiles(),
        default_flow(segmenter),
        propagator=unprojected,
        single_shot=True,
        progress=None,
    )
    example, n_labels = ClipExample([], [], [], clip.n_static), int(np.max(clip.labels)) + 1
    for frame, labels in zip(linked.frames, clip.labels, strict=True):
        regions = Regions.from_frame(frame, count_embedding(linked.frames))
        example.frames.append(regions._replace(context=regions.context.half()))
        fractions = to_tensor(measure_labels(frame, labels.astype(int), n_labels).toarray())
        example.truths.append(frame.factor**2 * regions.sizes[:, None] * fractions)
    example.links.extend(Links.between(*pair) for pair in pairwise(linked.frames))
    return example


def choose_objects(
    example: ClipExample, key_indices: Sequence[int], rng: np.random.Generator
) -> ClipExample | None:
    """Keep some objects that a keyframe shows, and return None if there is none.

    The other objects become distractors in the background.
    """
    visible = example.find_objects(key_indices)
    is_segment = visible <= example.n_static
    if np.sum(~is_segment) >= _MIN_CROWD and rng.random() < _BINARY_CROWD:
        return example.keep_objects(np.arange(example.n_static + 1, example.truths[0].shape[1]), 1)
    odds = np.where(is_segment, rng.choice(_SEGMENT_FRACTIONS), rng.choice(_OBJECT_FRACTIONS))
    chosen = rng.permutation(visible[rng.random(len(visible)) < odds])
    if not chosen.size:
        return None
    return example.keep_objects(chosen, rng.choice(_N_CLASSES) if rng.random() < _GROUPED else len(chosen))


def vary_features(example: ClipExample, rng: np.random.Generator) -> ClipExample:
    """Imitate other models, and videos in which appearance says little."""
    kind, contrast = rng.choice(list(_VARIATIONS), p=list(_VARIATIONS.values())), rng.uniform(*_CONTRASTS)
    gain = 0 if rng.random() < _NO_EMBEDDING else rng.uniform(*_EMBEDDING_GAINS)
    distortion = rng.normal(np.eye(example.frames[0].embedding.shape[1]), rng.uniform(0, _DISTORTION))
    unsteadiness = rng.uniform(0, _FRAME_DISTORTION)
    channels = torch.from_numpy(rng.permutation(example.frames[0].context.shape[1]))
    frames = []
    for frame in example.frames:
        context, color = frame.context, contrast * frame.color
        embedding = frame.embedding @ to_tensor(gain * rng.normal(distortion, unsteadiness))
        if kind == "other detector":
            context = context.index_select(1, channels)
        elif kind == "no detector":  # Very large frames have no context either.
            context = torch.zeros_like(context)
        elif kind == "alike":
            shift = int(rng.integers(len(context)))
            context = context.roll(shift, 0)
            color, embedding = (_ALIKE_CONTRAST * each.roll(shift, 0) for each in (color, embedding))
        elif kind == "gaps" and rng.random() < _GAP:  # A frame without motion or depth has no embedding.
            embedding = torch.zeros_like(embedding)
        frames.append(frame._replace(context=context, color=color, embedding=embedding))
    return example._replace(frames=frames)
