"""Segment images or videos into superpixels with optical flow or other extra channels, and draw overlays.

The default model takes optical flow. Images need --flow; for a video, the flow is estimated by default.
With --extra or --extra_bands, the default base model uses these channels without any training, unless
--comp_model_weights names a composite that was trained on them. If it names a base model, that model uses the
flow without any training.

The model is a FusionSSNModel or a CompositeSSNModel (model.py). A Segmenter (lib/segmentation/segmenter.py)
runs it on each image, in the loops of lib/jobs/image_files.py and lib/jobs/video_files.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from lib import cli
from lib.checkpoints.weights import load_model
from lib.cli.inference import InferenceParser, parse_inference_args, segment_inputs, segment_with_channels
from lib.jobs.image_files import RunSummary
from lib.runtime.defaults import BASE, DEFAULT_BASE_WEIGHTS, DEFAULT_COMPOSITE_WEIGHTS

if TYPE_CHECKING:
    from lib.jobs.video_files import VideoSummary

DEMO_DIR = cli.REPO_ROOT / "demo"
DEMO_IMAGE = DEMO_DIR / "clip" / "00001.jpg"
DEMO_FLOW = DEMO_DIR / "optflow_dis_clip.h5"
EXAMPLES = (
    "python %(prog)s clip.mp4 --out overlay.mp4",
    "python %(prog)s frame.jpg --flow frame.flo --out overlay.png",
    "python %(prog)s image.jpg --extra depth.png --out rgbd.png",
)


def build_parser() -> cli.Parser:
    parser = InferenceParser(__doc__, examples=EXAMPLES, demo_image=DEMO_IMAGE, weights="comp_model_weights")
    cli.add_shared(parser.channels, "optflow_scale", "optflow_deepfdim")
    return parser


def main(argv: Sequence[str] | None = None) -> RunSummary | VideoSummary:
    args = parse_inference_args(build_parser(), argv)
    is_demo = args.video is None and [Path(image).resolve() for image in args.image] == [DEMO_IMAGE]
    if is_demo and args.flow is None and args.optflow_data is None:
        args.flow_paths = [DEMO_FLOW]
    if cli.channel_options(args) is not None and args.comp_model_weights == DEFAULT_COMPOSITE_WEIGHTS:
        base = load_model(DEFAULT_BASE_WEIGHTS, kind=BASE, n_learned_features=args.deepfdim)
        return segment_inputs(args, base, DEFAULT_BASE_WEIGHTS)
    return segment_with_channels(args)


if __name__ == "__main__":
    cli.run(main)
