"""Run the control of a flow model on the grid of that model, and at either of two resolutions."""

from pathlib import Path
from typing import Any, cast

from lib.checkpoints.weights import add_head, load_model
from lib.networks.head import Head
from lib.pipeline.plan import Plan, Planner
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter
from lib.segmentation.stages import Stages


class _FinePlanner(Planner):
    def __call__(self, *args: Any, **options: Any) -> Plan:
        plan = super().__call__(*args, **options)
        return plan._replace(n_fine=plan.n_guided_fine)


class Control(Segmenter):
    """Segmenter that starts from as many fine superpixels as a composite does.

    To save time, large images without extra channels usually get fewer. That would favor the composite.
    """

    def _select_stages(self) -> Stages:
        return super()._select_stages()._replace(planner=_FinePlanner(self.model, self._options))


def load_control(
    path: Path | str, *, with_head: bool = False, is_fine: bool = True, **options: Any
) -> Control:
    """Load a result of train_control.py, optionally with a copy of the head of `accurate`.

    If `is_fine`, the control has the resolution of `accurate_flow`, and otherwise that of `fast`. `options`
    are those of `Segmenter`. Raises an InputError if the model takes flow.
    """
    loaded = load_model(path)
    if loaded.model.inputs.is_flow:
        raise InputError(f"the control must not take flow, but {path} does")
    if with_head:
        loaded = add_head(loaded, cast(Head, load_model("accurate").model.head))
    if is_fine:
        loaded.model.pipeline = loaded.model.pipeline.with_fine_frames(with_head=True)
    return Control(loaded.model, loaded.scales, merging=loaded.merging, **options)
