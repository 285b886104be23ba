"""Segment images or videos into superpixels with the base model, and draw overlays.

The base model uses optical flow, depth or other extra channels without any training.

The model is an SSNModel (model.py). For each image, a Segmenter (lib/segmentation/segmenter.py) computes its
pixel features, clusters them (lib/slic.py), and applies region merging (lib/pipeline/merging). The loops over
images and frames are in lib/jobs/image_files.py and lib/jobs/video_files.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from lib import cli
from lib.cli.inference import InferenceParser, parse_inference_args, segment_inputs
from lib.jobs.image_files import RunSummary

if TYPE_CHECKING:
    from lib.jobs.video_files import VideoSummary

DEMO_IMAGE = cli.REPO_ROOT / "demo" / "cat.jpg"
EXAMPLES = (
    "python %(prog)s image.jpg --nspix 300 --out overlay.png",
    "python %(prog)s image.jpg --extra depth.png --out rgbd.png",
    "python %(prog)s clip.mp4 --flow --out overlay.mp4",
    "python %(prog)s images --out overlays --save_labels labels",
)


def build_parser() -> cli.Parser:
    return InferenceParser(__doc__, examples=EXAMPLES, demo_image=DEMO_IMAGE, weights="base_model_weights")


def main(argv: Sequence[str] | None = None) -> RunSummary | VideoSummary:
    args = parse_inference_args(build_parser(), argv)
    return segment_inputs(args, cli.load_base(args), args.base_model_weights)


if __name__ == "__main__":
    cli.run(main)
