"""Segment the training scenes of the click network, and keep their regions with the ground truth."""

import logging
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import NamedTuple

import numpy as np
from tqdm import tqdm

from lib.apps.clicks.regions import ClickRegions, describe_regions
from lib.apps.scenes.click_scenes import ClickData, SceneGenerator
from lib.apps.scenes.propagation_clips import ClipGenerator
from lib.apps.scenes.segmenters import FULL_RESOLUTION, WITHOUT_DETECTOR, load_segmenter
from lib.apps.video_masks.graph import VideoGraph
from lib.datasets.base import FileDataset, SegmentedImage
from lib.pipeline.preprocessing.image import Neighbors
from lib.runtime.defaults import HOLD_OUT_EVERY
from lib.runtime.errors import RunError
from lib.runtime.notices import hides_progress
from lib.runtime.signals import stop_flag
from lib.video.tracks import count_overlaps

logger = logging.getLogger(__name__)

# These models segment a scene, with these probabilities. The two variants are slow on large images.
_MODELS = {"fast": 0.94, FULL_RESOLUTION: 0.03, WITHOUT_DETECTOR: 0.03}
_MODELS_OF_DRAWINGS = {"fast": 0.6, FULL_RESOLUTION: 0.3, WITHOUT_DETECTOR: 0.1}
_MODELS_WITH_FLOW = {"fast_flow": 0.92, "fast": 0.08}
_COUNTS, _DEPTH_WEIGHTS = (50, 60, 100, 100, 200, 200, 200, 200, 200, 400), (1, 2, 3)
# After this many scenes, the masks of a clip are propagated. Skipping frames causes larger errors.
_SCENES_PER_CLIP, _CLIP_STEP = 48, 2
_MIN_RECALL = 0.5  # An object is used if its own regions hold this fraction of it.
# In these kinds of scenes, the background is one area, and the user wants it with these probabilities.
_BACKGROUNDS = {"studio": 0.5, "scenery": 0.5, "shapes": 0.12, "exact flow": 0.08, "depth": 0.05}


class ClickExample(NamedTuple):
    """The regions of a scene, with its ground truth."""

    kind: str  # of the scene
    image_rgb: np.ndarray  # (H, W, 3), uint8
    regions: ClickRegions
    labels: np.ndarray  # (H, W)
    odds: np.ndarray  # (n_labels,): the relative frequency with which each object is clicked; 0 for label 0
    background_odds: float  # the probability that the background is clicked instead
    propagated: np.ndarray | None  # (H, W): the labels as they were propagated from another frame


def split_by_content(dataset: FileDataset) -> tuple[FileDataset, FileDataset]:
    """Return a training and a validation set. The copies of an image file stay in one of them."""
    checksums = [zlib.crc32(file.read_bytes()) for file in dataset.image_files]
    is_held_out = np.unique(checksums, return_inverse=True)[1] % HOLD_OUT_EVERY == 0
    train, val = (np.flatnonzero(each).tolist() for each in (~is_held_out, is_held_out))
    return dataset.subset(train or val), dataset.subset(val)


@contextmanager
def _without_warnings() -> Iterator[None]:
    """Hide the warnings about generated scenes, such as lost objects, which the user cannot act on."""
    before = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        logging.disable(before)


def build_click_examples(data: ClickData, n_scenes: int, name: str) -> list[ClickExample]:
    """Generate scenes, and return those that show an object. The same arguments give the same scenes."""
    logger.info("generating %d %s scenes from %d images", n_scenes, name, sum(map(len, data)))
    rng, examples = np.random.default_rng(0), []
    scenes = islice(_generate_scenes(data, rng), n_scenes)
    for scene, propagated in tqdm(scenes, f"{name} scenes", n_scenes, unit="scene", disable=hides_progress()):
        stop_flag.raise_if_set()
        regions, labels = _segment(scene, rng), scene.annotations[0]
        table = count_overlaps(labels, regions.leaves.ravel(), (int(labels.max()) + 1, len(regions.sizes)))
        table = table.toarray()
        areas, found = table.sum(axis=1), table.sum(axis=1, where=table > regions.sizes / 2)
        odds = np.sqrt(areas) * (found > _MIN_RECALL * areas)
        background_odds = _BACKGROUNDS.get(scene.name, 0) if odds[0] else 0
        odds[0] = 0
        if odds.any():
            labels = labels.astype(np.min_scalar_type(labels.max()))
            odds /= odds.sum()
            examples.append(
                ClickExample(scene.name, scene.image_rgb, regions, labels, odds, background_odds, propagated)
            )
    if not examples:
        raise RunError(f"no {name} scene shows an object; raise `n_scenes`")
    return examples


def _generate_scenes(
    data: ClickData, rng: np.random.Generator
) -> Iterator[tuple[SegmentedImage, np.ndarray | None]]:
    """Yield scenes without end, each with its propagated labels if it is a frame of a clip."""
    scenes = SceneGenerator(data, rng)
    clips = ClipGenerator(data.videos, data.stills, seed=int(rng.integers(2**32)))
    while True:
        frames, labels, _ = clips.make_clip()
        indices = range(1, len(frames) - 1, _CLIP_STEP)
        graph = VideoGraph(load_segmenter("fast_flow"), [frames[idx] for idx in indices], single_shot=True)
        with _without_warnings():
            forward, backward = (graph.propagate({end: labels[indices[end]]}) for end in (0, len(graph) - 1))
        middle = len(indices) // 2  # Each frame takes the result from the more distant end.
        for idx, propagated in zip(indices, [*backward[:middle], *forward[middle:]], strict=True):
            neighbors = Neighbors(frames[idx - 1], frames[idx + 1])
            yield SegmentedImage("clip", frames[idx], [labels[idx]], neighbors=neighbors), propagated
        for _ in range(_SCENES_PER_CLIP):
            yield scenes.make_scene(), None


@_without_warnings()
def _segment(scene: SegmentedImage, rng: np.random.Generator) -> ClickRegions:
    """Segment a scene with a random model, into a random number of superpixels."""
    inputs, weight = scene.channel_inputs, None
    if scene.n_vector_channels:
        models = _MODELS_WITH_FLOW
    elif scene.neighbors.previous is not None:
        models, inputs = _MODELS_WITH_FLOW, {"neighbors": scene.neighbors}
    elif scene.extra is not None:
        models, weight = {"fast": 1.0}, float(rng.choice(_DEPTH_WEIGHTS))
    else:
        models = _MODELS_OF_DRAWINGS if scene.name in ("shapes", "collage") else _MODELS
    segmenter = load_segmenter(str(rng.choice(list(models), p=list(models.values()))), extra_weight=weight)
    hierarchy = segmenter(scene.image_rgb, rng.choice(_COUNTS), **inputs).hierarchy
    regions = describe_regions(hierarchy.graph, hierarchy.image_rgb)
    return regions._replace(leaves=regions.leaves.astype(np.min_scalar_type(-len(regions.sizes))))
