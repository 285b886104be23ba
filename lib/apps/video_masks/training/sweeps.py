"""Train the propagation network on its own predictions, so that it learns to recover from its errors."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lib.apps.streams import train_on_streams
from lib.apps.video_masks.propagation.memory import EXIT_MARGIN, Memory, Reference
from lib.apps.video_masks.propagation.propagator import Propagator
from lib.apps.video_masks.propagation.region_tensors import Links, Regions, to_tensor
from lib.apps.video_masks.training.examples import ClipExample, choose_objects, vary_features
from lib.apps.video_masks.training.loss import TERM_WEIGHTS, compute_terms, soft_iou
from lib.runtime.errors import RunError
from lib.training.optimizers import build_optimizers
from lib.training.recipe import Recipe

_N_SWEEPS = 40
_RECIPE = Recipe(optimizer="muon", learning_rate=8e-3, warmup_share=0.03, batch_size=2)
_PROJECTION_FACTOR = 0.1  # of the learning rate; the projection has most of the weights, and could overfit

# Each sweep draws one of these values.
_STARTS = 0, 1, 2  # frames that it skips
_N_EXTRA_STEPS = 0, 0, 0, 7, 21  # back and forth; they show how errors accumulate, and objects that return
_N_EXTRA_KEYFRAMES = 0, 0, 0, 1
_MEMORY_INTERVALS = 2, 3, 4
# Below this IoU, a label is reset. Steps with lost labels teach the network to find hidden objects, but too
# many of them teach it to distrust the previous frame, so that it erases crowds and invents objects.
_MIN_IOUS = 0, 0.1, 0.25, 0.4

_TURNING_FRAME = 4  # Going back, a sweep turns here, because frames near its keyframe are easy.
_WITH_BACKGROUND = 0.9  # probability; a video with classes has no background
_COMPLETION = 0.2  # probability that a sweep first completes a keyframe, of which some stripes are annotated
_STRIPE_FREQUENCIES = 0.02, 0.1  # radians per pixel
_MISSING_FRACTIONS = 0.3, 0.9  # range

# Few steps of a clip show an object that reappears, so a sweep first searches one with this probability.
_SEARCH, _N_SEARCH_STEPS = 0.8, 2
_SEARCH_DISTANCE = 4  # radii; standard deviation of the distance that the object has moved unseen
_MAX_SEARCH_LABELS = 6  # In a crowd, appearance cannot identify an object.


def train_propagator(
    train: Sequence[ClipExample], val: Sequence[ClipExample], out: Path, *, n_steps: int, seed: int
) -> None:
    """Train a new network on the CPU, and save it to the file `out`; see `train_on_streams`."""
    if not any(each.find_objects([0, -1]).size for each in train):
        raise RunError("no training clip shows an object; raise `n_clips`")
    torch.manual_seed(seed)
    network, rng, recipe = Propagator(), np.random.default_rng(seed), replace(_RECIPE, n_steps=n_steps)
    projection = network.project.weight
    layers = nn.ParameterList(each for each in network.parameters() if each is not projection)
    optimizers = build_optimizers(recipe, layers, outputs=[network.output.weight, network.match_log_weights])
    optimizers += build_optimizers(recipe, network.project, _PROJECTION_FACTOR, outputs=[projection])
    sweeps = [_draw_losses(network, train, rng) for _ in range(_N_SWEEPS)]
    score = partial(validate, network, val)
    train_on_streams(network, optimizers, sweeps, TERM_WEIGHTS, score, recipe=recipe, rng=rng, out=out)


@torch.no_grad()
def validate(network: Propagator, examples: Sequence[ClipExample]) -> float:
    """Return the IoU of the regions from the first mask, averaged in each clip first; 0 without objects."""
    scores = []
    for example in examples:
        objects, ious = example.find_objects([0]), []
        if not objects.size:
            continue
        annotated = example.keep_objects(objects, len(objects))
        labels = F.normalize(annotated.truths[0], p=1)
        memory = Memory([(example.frames[0], labels)], is_background=torch.arange(labels.shape[1]) == 0)
        for results, truth, _ in _sweep(network, annotated, range(len(example.frames)), labels, memory):
            ious.append(_hard_iou(results[-1], truth)[1:].mean().item())
        scores.append(fmean(ious))
    return fmean(scores) if scores else 0.0


def _draw_losses(
    network: Propagator, examples: Sequence[ClipExample], rng: np.random.Generator
) -> Iterator[dict[str, Tensor]]:
    """Yield the loss terms of each step of random sweeps, without end."""
    while True:
        drawn = examples[int(rng.integers(len(examples)))]
        there = list(range(len(drawn.frames)))[:: rng.choice([-1, 1])]
        back_and_forth = cycle(there[_TURNING_FRAME:-1][::-1] + there[_TURNING_FRAME + 1 :])
        indices = [*there[rng.choice(_STARTS) :], *islice(back_and_forth, rng.choice(_N_EXTRA_STEPS))]
        keys = [indices[0], *rng.choice(there, rng.choice(_N_EXTRA_KEYFRAMES))]
        example = choose_objects(drawn, keys, rng)
        if example is None:
            continue
        example = vary_features(example, rng)
        keyframes = [(example.frames[idx], F.normalize(example.truths[idx], p=1)) for idx in keys]
        if there[0] > 0:
            keyframes = [(regions.reverse(), labels) for regions, labels in keyframes]
        first, labels = keyframes[0]
        is_background = (torch.arange(labels.shape[1]) == 0) & bool(rng.random() < _WITH_BACKGROUND)
        if rng.random() < _COMPLETION:
            results = _complete_stripes(network, first, labels, is_background, rng)
            yield compute_terms(results, example.truths[keys[0]], first)
        if rng.random() < _SEARCH and labels.shape[1] <= _MAX_SEARCH_LABELS:
            for step in _search_object(network, example, indices, rng):
                yield compute_terms(*step)
        memory = Memory(keyframes, is_background, interval=int(rng.choice(_MEMORY_INTERVALS)))
        for step in _sweep(network, example, indices, labels, memory, rng.choice(_MIN_IOUS)):
            yield compute_terms(*step)


def _sweep(
    network: Propagator,
    example: ClipExample,
    indices: Sequence[int],
    labels: Tensor,
    memory: Memory,
    min_iou: float = 0,
) -> Iterator[tuple[list[Tensor], Tensor, Regions]]:
    """Yield the results, the ground truth and the regions of each frame after the first one.

    A label whose IoU falls below `min_iou` continues from the ground truth.
    """
    for frame, previous, links, truth in example.steps(indices):
        results = _step(network, frame, previous, links, labels, memory)
        labels = results[-1].detach()
        has_failed = _hard_iou(labels, truth) < min_iou
        is_reset = has_failed[labels.argmax(dim=1)] | has_failed[truth.argmax(dim=1)]
        labels = torch.where(is_reset[:, None], F.normalize(truth, p=1), labels)
        memory.add(frame, labels)
        yield results, truth, frame


def _search_object(
    network: Propagator, example: ClipExample, indices: Sequence[int], rng: np.random.Generator
) -> Iterator[tuple[list[Tensor], Tensor, Regions]]:
    """Yield later steps of a sweep that has lost an object of its keyframe, as after an occlusion."""
    example = example.keep_objects(rng.integers(1, example.truths[0].shape[1], size=1), 1)
    keyframe, given = example.frames[indices[0]], F.normalize(example.truths[indices[0]], p=1)
    is_background = torch.tensor([True, False])
    seen = Memory([(keyframe, given)], is_background).references().last_seen
    if seen.margins[1] < EXIT_MARGIN * seen.radii[1]:
        return
    shift = seen.radii[1] * to_tensor(rng.normal(0, _SEARCH_DISTANCE, 2))
    memory = Memory([(keyframe._replace(centers=keyframe.centers + shift), given)], is_background)
    later = indices[int(rng.integers(1, len(indices))) :][: _N_SEARCH_STEPS + 1]
    blank = is_background.float().repeat(len(example.truths[later[0]]), 1)
    memory.add(example.frames[later[0]], blank)
    yield from _sweep(network, example, later, blank, memory)


def _hard_iou(probabilities: Tensor, truth: Tensor) -> Tensor:
    """Return the IoU of each label, (C,), if each region takes its likeliest one."""
    return soft_iou(F.one_hot(probabilities.argmax(dim=1), truth.shape[1]).float(), truth)


def _complete_stripes(
    network: Propagator, frame: Regions, labels: Tensor, is_background: Tensor, rng: np.random.Generator
) -> list[Tensor]:
    """Return the results for a keyframe, of which only some stripes are annotated."""
    waves = (frame.centers @ to_tensor(rng.normal(0, rng.choice(_STRIPE_FREQUENCIES), 2))).sin()
    given = labels * (waves >= waves.quantile(rng.uniform(*_MISSING_FRACTIONS)))[:, None]
    memory = Memory([(frame, given)], is_background)
    return _step(network, frame, frame, Links.to_itself(frame), given, memory)


def _step(
    network: Propagator, frame: Regions, previous: Regions, links: Links, labels: Tensor, memory: Memory
) -> list[Tensor]:
    """Run the network. Its projection changes during training, so that is applied only now."""

    def project[Described: (Regions, Reference)](described: Described) -> Described:
        return described._replace(context=network.project(described.context.float()))

    references = memory.references()
    references = references._replace(
        annotated=project(references.annotated), recent=project(references.recent)
    )
    return network(project(frame), project(previous), links, labels, references)
