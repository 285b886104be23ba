"""Warn about explicit options that a training run would never use.

They are not errors, because commands that were written for earlier versions must keep working.
"""

from __future__ import annotations

import argparse
import logging
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from model import SuperpixelModel

logger = logging.getLogger(__name__)

_SLIC_OPTIONS = ("nspix", "niter", "loss", "compactness", "nannotations", "color_jitter", "patch_jitter")
_DAVIS_OPTIONS = (
    "davis2017_root",
    "davis_optflow_folder",
    "optflow_method",
    "davis_train_split",
    "davis_val_split",
)

Unused = Iterator[tuple[Collection[str], str]]  # names of options, and the reason why they have no effect


def warn_of_unused_options(
    args: argparse.Namespace, explicit: Collection[str], model: SuperpixelModel
) -> None:
    """Log a warning for each group of `explicit` options that has no effect on the run of a model."""
    own_options = _find_in_composite_run(args, model) if model.n_extra_channels else _find_in_base_run(args)
    for names, reason in (*own_options, *_find_in_any_run(args)):
        unused = [f"--{name}" for name in names if name in explicit]
        if unused:
            logger.warning(
                "%s %s not used, because %s", ", ".join(unused), "are" if unused[1:] else "is", reason
            )


def _find_in_any_run(args: argparse.Namespace) -> Unused:
    if args.save_interval > args.train_iter:
        yield ["save_interval", "keep"], "the run ends before its first periodic checkpoint"
    if args.patience * args.test_interval >= args.train_iter:
        yield ["patience"], "the run validates too rarely to stop early; lower --test_interval"


def _find_in_base_run(args: argparse.Namespace) -> Unused:
    yield ["boundary_crops"], "a base model has no network for extra channels"
    if args.init_weights:
        yield ["distill_steps", "half_resolution"], "the run fine-tunes --init_weights"
    if args.distill_steps >= args.train_iter:
        reason = "all steps distill the teacher; lower --distill_steps to train on the ground truth"
        yield [*_SLIC_OPTIONS, "vertical_flips", "quarter_turns"], reason
    if not args.bsds_root:
        yield ["bsds_splits"], "the run has no --bsds_root"
    if not args.data_root and not (args.bsds_root and "val" in args.bsds_splits):
        yield ["hold_out"], "the data has a validation set"
    if not args.davis2017_root or args.eval_on_davis is False:
        yield ["davis2017_root", "davis_split"], "the run does not validate on DAVIS"
    if args.synthetic_data:
        yield ["nworkers", "data_on_device"], "--synthetic_data repeats one batch"


def _find_in_composite_run(args: argparse.Namespace, model: SuperpixelModel) -> Unused:
    from model import FusionSSNModel

    yield ["distill_steps"], "a composite model has no teacher"
    if args.data_root:
        yield [*_DAVIS_OPTIONS, "bsds_root"], "the run trains on --data_root"
    else:
        yield ["extra", "extra_bands", "extra_missing", "hold_out"], "the run has no --data_root"
    if isinstance(model, FusionSSNModel):
        yield _SLIC_OPTIONS, "the fusion network is not trained through the SLIC iteration"
        yield ["boundary_crops"], "the fusion network trains on --batchsize crops"
        yield ["contour_crops"], "the fusion network needs a frozen boundary detector"
        yield ["optflow_scale"], "the fusion network takes the extra channels without their unit"
    elif not model.takes_descriptors:
        names = ["boundary_crops", "fine_width", *([] if args.data_root else ["bsds_root"])]
        yield names, "the base model has no boundary detector"
