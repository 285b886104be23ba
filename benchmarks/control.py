"""Run the control of a flow model on the grid of that model."""

from typing import Any

from lib.pipeline.plan import Plan, Planner
from lib.segmenter import Segmenter, _Stages


class _FinePlanner(Planner):
    def __call__(self, *args: Any, **options: Any) -> Plan:
        plan = super().__call__(*args, **options)
        return plan._replace(n_fine=plan.n_guided_fine)


class Control(Segmenter):
    """Segmenter that starts from as many fine superpixels as a composite does.

    To save time, large images without extra channels usually get fewer. That would favor the composite.
    """

    def _select_stages(self) -> _Stages:
        return super()._select_stages()._replace(planner=_FinePlanner(self.model, self._options))
