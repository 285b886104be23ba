"""The graphs of the training clips of the propagation network, and the sweeps that are drawn from them."""

import logging
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from tqdm import trange

from lib.datasets.base import FileDataset
from lib.runtime.notices import hides_progress
from lib.segmenter import Segmenter
from lib.training.propagation_clips import ClipGenerator
from lib.video.frames import FrameFiles
from lib.video.linking import LinkedVideo, default_flow
from lib.video.propagation import measure_labels
from lib.video.propagator import Propagator
from lib.video.region_tensors import Links, Regions, to_tensor
from lib.video.regions import count_embedding
from lib.video.sources import accept_video

logger = logging.getLogger(__name__)

# The clips take turns among these models. `fast` has no embedding, and `small` no boundary detector either.
_MODELS = (*7 * ["fast_flow"], *3 * ["fast"], *4 * ["fast_flow"], "small")
_MAX_OBJECTS = 10  # in a sweep; more of them take longer


class Example(NamedTuple):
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


def build_examples(videos: FileDataset, stills: FileDataset, n_clips: int, name: str) -> list[Example]:
    """Generate clips, and build their graphs. The same arguments always give the same clips."""
    text = "generating %d %s clips from %d videos and %d images"
    logger.info(text, n_clips, name, len(set(videos.sequence_keys)), len(stills))
    indices = trange(n_clips, desc=f"{name} clips", unit="clip", disable=hides_progress())
    return [_build_example(videos, stills, idx) for idx in indices]


def _build_example(videos: FileDataset, stills: FileDataset, idx: int) -> Example:
    clip = ClipGenerator(videos, stills, seed=idx).make_clip()
    segmenter, unprojected = _load_segmenter(_MODELS[idx % len(_MODELS)]), Propagator()
    unprojected.add_module(
        "project", nn.Identity()
    )  # The projection is trained, so the graph keeps its input.
    linked = LinkedVideo(
        segmenter,
        accept_video(clip.frames, None),
        FrameFiles(),
        default_flow(segmenter),
        propagator=unprojected,
        single_shot=True,
        progress=None,
    )
    example, n_labels = Example([], [], [], clip.n_static), int(np.max(clip.labels)) + 1
    for frame, labels in zip(linked.frames, clip.labels, strict=True):
        regions = Regions.from_frame(frame, count_embedding(linked.frames))
        example.frames.append(regions._replace(context=regions.context.half()))
        fractions = to_tensor(measure_labels(frame, labels.astype(int), n_labels).toarray())
        example.truths.append(frame.factor**2 * regions.sizes[:, None] * fractions)
    example.links.extend(Links.between(*pair) for pair in pairwise(linked.frames))
    return example


def choose_objects(example: Example, key_indices: Sequence[int], rng: np.random.Generator) -> Example | None:
    """Keep some objects that a keyframe shows, and return None if there is none.

    The other objects become distractors in the background.
    """
    labels = np.arange(example.truths[0].shape[1])
    is_visible = np.isin(labels, torch.cat([example.truths[idx].argmax(dim=1) for idx in key_indices]))
    odds = np.where(labels <= example.n_static, rng.choice([0, 0.3, 1]), rng.choice([0.6, 1], p=[0.4, 0.6]))
    chosen = rng.permutation(labels[(labels > 0) & is_visible & (rng.random(len(labels)) < odds)])[
        :_MAX_OBJECTS
    ]
    if not chosen.size:
        return None
    renumbered = np.zeros_like(labels)
    renumbered[chosen] = np.arange(len(chosen)) // rng.choice([1, 2], p=[0.85, 0.15]) + 1  # or classes of two
    assignment = F.one_hot(torch.from_numpy(renumbered).long()).float()
    return example._replace(truths=[each @ assignment for each in example.truths])


def vary_features(example: Example, rng: np.random.Generator) -> Example:
    """Imitate other models, and videos in which appearance says little."""
    kind = rng.choice(
        ["plain", "other detector", "no detector", "alike", "gaps"], p=[0.76, 0.05, 0.05, 0.09, 0.05]
    )
    gain, contrast = rng.choice([0, rng.uniform(0.5, 1.2)], p=[0.08, 0.92]), rng.uniform(0.6, 1.3)
    channels = torch.from_numpy(rng.permutation(example.frames[0].context.shape[1]))
    frames = []
    for frame in example.frames:
        context, color, embedding = frame.context, contrast * frame.color, gain * frame.embedding
        if kind == "other detector":
            context = context.index_select(1, channels)
        elif kind == "no detector":  # Very large frames have no context either.
            context = torch.zeros_like(context)
        elif kind == "alike":
            shift = int(rng.integers(len(context)))
            context, color, embedding = (
                each.roll(shift, 0) for each in (context, 0.2 * color, 0.3 * embedding)
            )
        elif kind == "gaps" and rng.random() < 0.4:  # A frame without motion or depth has no embedding.
            embedding = torch.zeros_like(embedding)
        frames.append(frame._replace(context=context, color=color, embedding=embedding))
    return example._replace(frames=frames)


@cache
def _load_segmenter(name: str) -> Segmenter:
    return Segmenter.from_checkpoint(name, device="cpu")
