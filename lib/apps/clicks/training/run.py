"""Train the click network on its own masks, so that it learns to correct its errors."""

from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from itertools import cycle
from pathlib import Path
from statistics import fmean

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.apps.clicks.cues import ClickCues, to_tensor
from lib.apps.clicks.network import ClickNetwork
from lib.apps.clicks.regions import ClickRegions
from lib.apps.clicks.training.episodes import Episode
from lib.apps.clicks.training.examples import ClickExample
from lib.apps.streams import train_on_streams
from lib.training.optimizers import build_optimizers
from lib.training.recipe import Recipe

_RECIPE = Recipe(optimizer="muon", learning_rate=4e-3, warmup_share=0.01, batch_size=4)
_WEIGHT_DECAY = 0.05
_N_STREAMS, _N_EPISODES = 128, 2  # The episodes of a stream share an image, which is encoded only once.
_N_CLICKS = 1, 2, 2, 3, 3, 4, 9  # A stream stays with an image for one of these numbers of steps.
_RESTART, _GOOD_IOUS = 0.12, (0.92, 1)  # An episode ends with this probability, or when the user is content.
_REPEATED_KINDS = "photo", "instance", "collage", "bars"  # These scenes are used twice as often.
_N_VALIDATION_CLICKS = 4

_TERM_WEIGHTS = {"iou": 1.0, "cross_entropy": 1.3, "regret": 4.0}
_OUTPUT_WEIGHTS = 0.1, 0.1, 0.2, 0.6  # of the logits after the attention and after each round
_FIXED_WEIGHT = 0.3  # in the cross entropy, of a region that the click cannot change
_IOU_OFFSET, _ENTROPY_OFFSET = 0.15, 0.5  # With lower values, the small errors of late clicks weigh more.

# An example without an embedding gets an imitated one with this probability, by its kind.
_ADAPTED = {"shapes": 0.35, "pasted": 0.2, "mosaic": 0.1, "segments": 0.3, "instance": 0.05}
_N_EMBEDDING, _SEPARATIONS, _SPREADS, _NOISES = 4, (0.6, 1.6), (0, 0.05, 0.15, 0.4), (0, 0.05, 0.1, 0.2)

# Fine-tuning has a lower learning rate and a further loss term, and repeats the scenes with backgrounds.
_FINETUNING_RATE, _DRIFT_WEIGHT = 7e-4, 30.0
_BACKGROUND_KINDS, _N_BACKGROUND_REPEATS = ("studio", "scenery"), 4


def train_click_network(
    train: Sequence[ClickExample],
    val: Sequence[ClickExample],
    out: Path,
    *,
    n_steps: int,
    seed: int,
    teacher: ClickNetwork | None = None,
) -> None:
    """Train a new network to select objects, and save it to the file `out`; see `train_on_streams`.

    A copy of a `teacher` instead learns to select backgrounds, while its masks of objects stay close to the
    teacher's. It trains without dropout and weight decay, which would change these masks. In scenes with
    flow, they may change freely, because the teacher may have been trained with another flow model. The last
    weights are kept, because the validation scenes have too few backgrounds to show the progress.
    """
    rng, recipe = np.random.default_rng(seed), replace(_RECIPE, n_steps=n_steps)
    if teacher is None:
        torch.manual_seed(seed)
        network, weights, weight_decay = ClickNetwork(), _TERM_WEIGHTS, _WEIGHT_DECAY
        train, val = ([each._replace(background_odds=0) for each in split] for split in (train, val))
    else:
        network = deepcopy(teacher.eval()).requires_grad_()
        weights, weight_decay = _TERM_WEIGHTS | {"drift": _DRIFT_WEIGHT}, 0
        recipe = replace(recipe, learning_rate=_FINETUNING_RATE)
        backgrounds = [each for each in train if each.kind in _BACKGROUND_KINDS]
        train = [*train, *_N_BACKGROUND_REPEATS * backgrounds]

    optimizers = build_optimizers(recipe, network, outputs=[network.output.weight])
    optimizers[0].param_groups[0]["weight_decay"] = weight_decay
    epoch = [*train, *(each for each in train if each.kind in _REPEATED_KINDS)]
    examples = cycle(epoch[idx] for idx in rng.permutation(len(epoch)))
    streams = [_draw_losses(network, teacher, examples, rng) for _ in range(_N_STREAMS)]
    score, keeps_last = partial(validate, network, val), teacher is not None
    train_on_streams(
        network, optimizers, streams, weights, score, recipe=recipe, rng=rng, out=out, keeps_last=keeps_last
    )


@torch.no_grad()
def validate(network: ClickNetwork, examples: Sequence[ClickExample]) -> float:
    """Return the mean IoU after each of the first four clicks. Every call draws the same objects."""
    was_training, ious = network.training, []
    network.eval()
    for idx, example in enumerate(examples):
        image = network.encode(ClickCues(example.regions))
        episode = Episode(example, image.cues, np.random.default_rng(idx))
        for _ in range(_N_VALIDATION_CLICKS):
            if episode.iou < 1:
                episode.answer(network(image, episode.click()[None])[-1, 0])
            ious.append(episode.iou)
    network.train(was_training)
    return fmean(ious)


def _draw_losses(
    network: ClickNetwork,
    teacher: ClickNetwork | None,
    examples: Iterator[ClickExample],
    rng: np.random.Generator,
) -> Iterator[dict[str, Tensor]]:
    """Yield the loss terms of one further click on a few objects of an image, without end."""
    for example in examples:
        is_adapted = example.regions.embedding_kind is None and rng.random() < _ADAPTED.get(example.kind, 0)
        cues = ClickCues(_imitate_adapted_model(example, rng) if is_adapted else example.regions)
        episodes: list[Episode] = []
        for _ in range(rng.choice(_N_CLICKS)):
            good_iou = rng.uniform(*_GOOD_IOUS)
            episodes = [each for each in episodes if each.iou < good_iou and rng.random() > _RESTART]
            episodes += [Episode(example, cues, rng) for _ in range(_N_EPISODES - len(episodes))]
            clicks = torch.stack([each.click() for each in episodes])
            logits = network(network.encode(cues), clicks)
            terms = _compute_terms(logits, episodes, cues)
            if teacher and example.regions.embedding_kind == "motion":
                terms["drift"] = torch.zeros(())
            elif teacher:
                with torch.no_grad():
                    taught = teacher(teacher.encode(cues), clicks)[-1]
                terms["drift"] = _measure_drift(logits[-1], taught, episodes, cues)
            for episode, own in zip(episodes, logits[-1], strict=True):
                episode.answer(own)
            yield terms


def _compute_terms(logits: Tensor, episodes: Sequence[Episode], cues: ClickCues) -> dict[str, Tensor]:
    """Return the loss terms of the logits (4, B, R). They count pixels, also within partly covered regions.

    The regret is the IoU that a click loses. The logarithms of the other terms would reward a gamble.
    """
    masks = [(each.truth, each.mask, each.truth & each.mask) for each in episodes]
    coverages = np.array([[cues.regions.coverage(mask) for mask in each] for each in masks])
    truth, before, shared = to_tensor(coverages).unbind(1)  # each (B, R)
    is_positive = torch.tensor([[each.clicks[-1].is_positive] for each in episodes])
    changeable = torch.where(is_positive, 1 - before, before)
    changeable_truth = torch.where(is_positive, truth - shared, shared)

    def measure_iou(change: Tensor | float) -> Tensor:
        """Return the IoU if the changeable pixels are added (1) or removed (-1)."""
        intersection = (shared + change * changeable_truth) @ cues.areas
        return intersection / ((truth + before + change * changeable) @ cues.areas - intersection)

    iou = measure_iou(logits.sigmoid() - (~is_positive).float())
    targets = torch.where(changeable > 0, changeable_truth / changeable, truth).clamp(0, 1)
    weights = torch.where(changeable > 0, changeable, _FIXED_WEIGHT)
    entropies = F.binary_cross_entropy_with_logits(logits, targets.expand_as(logits), reduction="none")
    terms = {
        "iou": (1 - iou + _IOU_OFFSET).log(),
        "cross_entropy": ((weights * entropies) @ cues.areas / (truth @ cues.areas) + _ENTROPY_OFFSET).log(),
        "regret": (measure_iou(0) - iou).relu(),
    }
    return {name: (torch.tensor(_OUTPUT_WEIGHTS) @ term).mean() for name, term in terms.items()}


def _measure_drift(logits: Tensor, taught: Tensor, episodes: Sequence[Episode], cues: ClickCues) -> Tensor:
    """Return how far the logits (B, R) are from those of a teacher, in the episodes that select an object.

    The measure grows with the Kullback-Leibler divergence, summed over the pixels and relative to the object.
    """
    entropy = partial(F.binary_cross_entropy_with_logits, target=taught.sigmoid(), reduction="none")
    divergences = (entropy(logits) - entropy(taught)) @ cues.areas
    areas = to_tensor(np.array([each.truth.mean() for each in episodes]))
    is_object = torch.tensor([not each.is_background for each in episodes])
    return (is_object * (divergences / areas).log1p()).mean()


def _imitate_adapted_model(example: ClickExample, rng: np.random.Generator) -> ClickRegions:
    """Return regions whose embedding separates the objects from the background, and less from each other."""
    regions = example.regions
    objects = rng.normal(0, rng.choice(_SPREADS), (len(example.odds), _N_EMBEDDING))
    objects[1:, 0] += rng.uniform(*_SEPARATIONS)
    sums = [np.bincount(regions.leaves.ravel(), each.take(example.labels).ravel()) for each in objects.T]
    # The errors of a network depend on the appearance. Each of the three stages has a length of 1.
    errors = regions.context @ rng.normal(0, rng.choice(_NOISES), (regions.context.shape[1], _N_EMBEDDING))
    return regions._replace(embedding=np.transpose(sums / regions.sizes) + errors, embedding_kind="learned")
