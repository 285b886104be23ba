"""Train the head of the accurate models on a frozen image encoder, and add it to a checkpoint.

The head is `Head` in lib/networks/head.py, and its losses are in `HeadTask` in lib/training/tasks.py.
"""

import argparse
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lib import cli
from lib.checkpoints.weights import add_head, load_model
from lib.cli.added_network import USAGE, add_options, check_options, train_and_add
from lib.networks.head import Head
from lib.runtime.defaults import DEFAULT_ENCODER
from lib.runtime.errors import InputError
from lib.runtime.notices import RESULT

RECIPE: dict[str, Any] = {
    "crop_size": 192,
    "batch_size": 8,
    "learning_rate": 8e-3,
    "warmup_share": 0.01,
    "ema_decay": 0,
    "max_grad_norm": 2.0,
}

EXAMPLES = ("python %(prog)s --bsds_root BSR",)


def main(argv: Sequence[str] | None = None) -> Path:
    """Train, and return the path of the checkpoint."""
    args = build_parser().parse_args(argv)
    check_options(args)
    loaded = load_model(args.weights)
    if not loaded.model.with_contours or loaded.model.pipeline.variant != "half_resolution":
        text = f"--weights {args.weights} must work at half resolution and have a boundary detector"
        raise InputError(f"{text}; use fast, for example")
    start = load_model(args.init_weights).model.head if args.init_weights else None
    if args.init_weights and start is None:
        raise InputError(f"--init_weights {args.init_weights} has no head; use accurate, for example")
    if args.train_iter == 0 and start is None:
        raise InputError("--train_iter 0 copies a head, so it needs --init_weights, such as accurate")
    encoder = args.encoder or (start.encoder if start else DEFAULT_ENCODER)
    if start and start.encoder != encoder:
        raise InputError(
            f"--encoder {encoder} contradicts {start.encoder} of --init_weights {args.init_weights}"
        )
    out = train_and_add(args, "head", lambda: add_head(loaded, start or Head(encoder)), RECIPE)
    logging.log(RESULT, "saved the model with its head to %s", out)
    return out


def build_parser() -> argparse.ArgumentParser:
    parser = cli.Parser(__doc__, usage=USAGE, examples=EXAMPLES)
    add_options(parser, "head", without_init="its weights are random", n_steps=6000, out_dir="log_head")
    parser.add_argument(
        "--encoder",
        metavar="NAME",
        help="use this frozen encoder, such as one that you have added to lib/networks, see "
        f"docs/modifying.md; default: that of --init_weights, else {DEFAULT_ENCODER}",
    )
    return parser


if __name__ == "__main__":
    cli.run(main)
