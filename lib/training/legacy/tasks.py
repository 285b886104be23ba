"""The training tasks of earlier runs."""

from typing import Any

import torch
from torch.optim import Optimizer

from lib.losses import boundary_loss
from lib.training.crops import Batch, TrainingCrops
from lib.training.legacy.crops import DescribedCrops, ExtraContourCrops
from lib.training.optimizers import build_optimizers
from lib.training.tasks import DENSE_RATE_FACTOR, Losses, SlicTask, Task


def add_gated_tasks(tasks: list[type[Task]]) -> list[type[Task]]:
    """Convert the result of `choose_tasks` for a composite of version 1.8 or 1.9."""
    return [*(GatedSlicTask if task is SlicTask else task for task in tasks), GatedBoundaryTask]


def use_earlier_optimizers(task: Task) -> None:
    """Divide the weights of a fusion network among its optimizers as runs up to version 1.11 did.

    In these runs, Muon trained the output layer too, unless that layer was named `output_conv`.
    """
    task.optimizers = build_optimizers(task.recipe, task.model.fusion)


class GatedSlicTask(SlicTask):
    """Train the second feature network of a composite of version 1.8 or 1.9."""

    def set_up(self) -> list[Optimizer]:
        self.model.extra_contours.requires_grad_(False)  # Otherwise, this task would take these weights too.
        return super().set_up()

    def crops(self, dataset: Any) -> TrainingCrops:
        return DescribedCrops(
            dataset, self.recipe, factor=self.crop_factor, model=self.model, is_flow=self.model.inputs.is_flow
        )


class GatedBoundaryTask(Task):
    """Train the network with which such a composite finds boundaries in its extra channels."""

    name = "boundaries"
    options = ()

    def set_up(self) -> list[Optimizer]:
        self.n_crops = self.recipe.boundary_crops
        return build_optimizers(
            self.recipe, self.model.extra_contours.requires_grad_(True), DENSE_RATE_FACTOR
        )

    def crops(self, dataset: Any) -> TrainingCrops:
        return ExtraContourCrops(dataset, self.recipe, model=self.model, is_flow=self.model.inputs.is_flow)

    def losses(self, batch: Batch, step: int) -> Losses:
        with self.autocast:
            inputs = batch["inputs"].contiguous(memory_format=torch.channels_last)
            logits = self.model.extra_contours(inputs).float()
        losses = {"boundaries": boundary_loss(logits[:, :1], batch["contours"], batch["is_annotated"])}
        if logits.shape[1] > 1:
            losses["foreground"] = boundary_loss(logits[:, 1:], batch["foreground"], batch["is_annotated"])
        return losses
