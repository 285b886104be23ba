"""Train the network that propagates masks through a video, on the CPU.

It trains on clips that are generated from the training splits of DAVIS and BSDS500, and uses the object
labels of DAVIS 2017 if it gets them. The defaults need 5 GB of memory.
"""

import logging
from collections.abc import Sequence
from pathlib import Path

from lib import cli
from lib.apps.video_masks.training.examples import build_examples
from lib.apps.video_masks.training.sweeps import train_propagator
from lib.cli.types import existing_dir, non_negative_int, positive_int
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import DAVISDataset
from lib.files.atomic import own_folder
from lib.optflow.estimation import NEEDS_OPENCV
from lib.runtime.defaults import HOLD_OUT_EVERY, PROPAGATION_WEIGHTS
from lib.runtime.errors import InputError, need
from lib.runtime.notices import RESULT

EXAMPLES = ("python %(prog)s --davis_root DAVIS2017 --bsds_root BSR --out_dir log_propagation",)

CLIPS_PER_VALIDATION_CLIP = 12


def main(argv: Sequence[str] | None = None) -> Path:
    """Train, and return the path of the checkpoint."""
    args = build_parser().parse_args(argv)
    need("cv2", NEEDS_OPENCV)
    out = args.out_dir / PROPAGATION_WEIGHTS.name
    if out.exists():
        raise InputError(f"{out} exists and would be overwritten; choose another --out_dir")
    videos, val_videos = (
        DAVISDataset(args.davis_root, split, parameter="davis_root") for split in ("train", "val")
    )
    stills = BSDSDataset(args.bsds_root, "train")
    val_stills = stills.subset(range(0, len(stills), HOLD_OUT_EVERY))
    stills = stills.subset([idx for idx in range(len(stills)) if idx % HOLD_OUT_EVERY] or [0])

    with own_folder(args.out_dir):
        train = build_examples(videos, stills, args.n_clips, "training")
        n_val_clips = max(1, args.n_clips // CLIPS_PER_VALIDATION_CLIP)
        val = build_examples(val_videos, val_stills, n_val_clips, "validation")
        train_propagator(train, val, out, n_steps=args.train_iter, seed=args.seed)
    logging.log(RESULT, "saved the network; use it with propagate_masks.py --propagation_weights %s", out)
    return out


def build_parser() -> cli.Parser:
    parser = cli.Parser(__doc__, usage="--davis_root DIR --bsds_root DIR [options]", examples=EXAMPLES)
    for name, dataset, folders in (
        ("davis", "DAVIS 2016 or 2017", "JPEGImages/ or DAVIS/"),
        ("bsds", "BSDS500", "BSDS500/"),
    ):
        text = f"read {dataset} from the folder that contains {folders}"
        parser.add_argument(f"--{name}_root", type=existing_dir, required=True, metavar="DIR", help=text)
    text = "generate this many training clips; each takes about 5 seconds and 15 MB of memory"
    parser.add_argument("--n_clips", type=positive_int, default=240, metavar="N", help=text)
    text = "train for this many steps"
    parser.add_argument("--train_iter", type=positive_int, default=3000, metavar="N", help=text)
    text = "seed the initial weights and the order of the clips"
    parser.add_argument("--seed", type=non_negative_int, default=0, help=text)
    text = f"write the best checkpoint, {PROPAGATION_WEIGHTS.name}, and its log to this folder"
    parser.add_argument("--out_dir", type=Path, default=Path("log_propagation"), metavar="DIR", help=text)
    return parser


if __name__ == "__main__":
    cli.run(main)
