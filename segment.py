"""Segment images or videos into superpixels, and draw overlays.

The default model takes RGB as input, and also depth or other extra channels without any training. With --flow
or another optical flow option, the flow model is used, so that superpixels also follow motion boundaries. If
--base_model_weights is given too, that base model uses the flow without any training.
"""

from __future__ import annotations

import logging
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from inference_base_model import DEMO_IMAGE
from lib import cli
from lib.cli.inference import (
    InferenceParser,
    asks_for_flow,
    parse_inference_args,
    segment_inputs,
    segment_with_channels,
)
from lib.jobs.image_files import RunSummary
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS, DEFAULT_COMPOSITE_WEIGHTS
from lib.runtime.importing import PACKAGE, SCRIPTS

if TYPE_CHECKING:
    from lib.jobs.video_files import VideoSummary

logger = logging.getLogger(__name__)

EXAMPLES = (
    "%(prog)s image.jpg --nspix 300 --out overlay.png",
    "%(prog)s image.jpg --extra depth.png --out rgbd.png",
    "%(prog)s clip.mp4 --flow --out overlay.mp4",
    "%(prog)s images --out overlays --save_labels labels",
)
_COMPOSITE_OPTIONS = ("comp_model_weights", "optflow_scale", "optflow_deepfdim")


def build_parser() -> cli.Parser:
    parser = InferenceParser(__doc__, examples=EXAMPLES, demo_image=DEMO_IMAGE, weights="base_model_weights")
    # With this copy as the default, `main` can tell whether the default model was named explicitly.
    parser.set_defaults(base_model_weights=Path(DEFAULT_BASE_WEIGHTS))
    cli.add_shared(parser.channels, "optflow_scale", "optflow_deepfdim")
    help = "load a composite model from this checkpoint; default: the pretrained flow model, if flow is used"
    cli.add_shared(parser.channels, "comp_model_weights", default=None, help=help)
    names = ", ".join([*SCRIPTS[1:], "demo.make_cells", "demo.make_depth", "demo.make_videos"])
    parser.epilog = textwrap.fill(f"Run the other scripts as python -m {PACKAGE}.NAME: {names}.", 100)
    return parser


def main(argv: Sequence[str] | None = None) -> RunSummary | VideoSummary:
    parser = build_parser()
    args = parse_inference_args(parser, argv)
    names_base = args.base_model_weights is not parser.get_default("base_model_weights")
    names_composite = any(getattr(args, name) is not None for name in _COMPOSITE_OPTIONS)
    if not names_composite and (names_base or not asks_for_flow(args)):
        return segment_inputs(args, cli.load_base(args), args.base_model_weights)
    if args.comp_model_weights is None and cli.channel_options(args) is not None:
        parser.error(
            "--extra and --extra_bands exclude the options of optical flow; their weight is --extra_weight"
        )
    if names_base:
        text = "--base_model_weights %s is not used, because a composite model contains its own base"
        logger.warning(text, Path(args.base_model_weights).name)
    args.comp_model_weights = args.comp_model_weights or DEFAULT_COMPOSITE_WEIGHTS
    return segment_with_channels(args)


def command() -> NoReturn:
    """Run as the installed command."""
    cli.run(main)


if __name__ == "__main__":
    command()
