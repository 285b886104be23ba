"""Train the network that answers clicks in interactive segmentation, on the CPU.

It trains on simulated clicks, in scenes that are generated from DUTS-TR, COCO MVal, and the training splits
of BSDS500 and DAVIS. The first stage learns to select objects, and the second one fine-tunes the network on
backgrounds. Held-out images choose the checkpoint of the first stage. The defaults need 8 GB of memory.
"""

import logging
import math
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path

from lib import cli
from lib.apps.clicks.network import load_click_network
from lib.apps.clicks.training.examples import build_click_examples, split_by_content
from lib.apps.clicks.training.run import train_click_network
from lib.apps.scenes.click_scenes import ClickData
from lib.cli.types import existing_dir, non_negative_int, positive_int
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import DAVISDataset
from lib.datasets.folder import FolderDataset
from lib.datasets.ground_truth import check_mask_sizes
from lib.files.atomic import own_folder
from lib.optflow.estimation import NEEDS_OPENCV
from lib.runtime.defaults import CLICK_WEIGHTS
from lib.runtime.errors import InputError, need
from lib.runtime.notices import RESULT

EXAMPLES = (
    "python %(prog)s --duts_root DUTS-TR --coco_root COCO_MVal --bsds_root BSR --davis_root DAVIS2017",
)

N_SCENES, N_STEPS = 3400, 12_000
N_FINETUNING_SCENES, N_FINETUNING_STEPS = 2000, 600
SCENES_PER_VALIDATION_SCENE = 20
FIRST_STAGE_NAME = "objects_model.pth"
# These training images of BSDS500 are also in the GrabCut benchmark, which calls the first one 124080.
IN_GRABCUT = {"124084", "153077", "153093", "181079", "209070", "271008", "326038", "388016", "65019"}


def main(argv: Sequence[str] | None = None) -> Path:
    """Train, and return the path of the checkpoint."""
    args = build_parser().parse_args(argv)
    need("cv2", NEEDS_OPENCV)
    out, first_stage = args.out_dir / CLICK_WEIGHTS.name, args.out_dir / FIRST_STAGE_NAME
    if out.exists():
        raise InputError(f"{out} exists and would be overwritten; choose another --out_dir")
    if first_stage.exists() and not args.init_weights:
        advice = "give it as --init_weights, or choose another --out_dir"
        raise InputError(f"{first_stage} exists and would be overwritten; {advice}")
    network = load_click_network(args.init_weights) if args.init_weights else None
    n_scenes = args.n_scenes or (N_FINETUNING_SCENES if args.init_weights else N_SCENES)
    n_steps = args.train_iter or (N_FINETUNING_STEPS if args.init_weights else N_STEPS)
    train_data, val_data = open_data(args)

    with own_folder(args.out_dir):
        n_val_scenes = max(1, n_scenes // SCENES_PER_VALIDATION_SCENE)
        val = build_click_examples(val_data, n_val_scenes, "validation")
        train = build_click_examples(train_data, n_scenes, "training")
        if network is None:
            logging.info("training on objects")
            train_click_network(train, val, first_stage, n_steps=n_steps, seed=args.seed)
            network = load_click_network(first_stage)
            n_steps = math.ceil(n_steps * N_FINETUNING_STEPS / N_STEPS)
        logging.info("fine-tuning on backgrounds")
        train_click_network(train, val, out, n_steps=n_steps, seed=args.seed, teacher=network)
    logging.log(RESULT, "saved the network; use it with Superpixels.selector(weights=%r)", str(out))
    return out


def open_data(args: Namespace) -> list[ClickData]:
    """Return the images to train on, and those to validate on."""
    videos = [DAVISDataset(args.davis_root, split, parameter="davis_root") for split in ("train", "val")]
    stills = BSDSDataset(args.bsds_root, "train")
    kept = [idx for idx, file in enumerate(stills.image_files) if file.stem not in IN_GRABCUT]
    instances = FolderDataset(args.coco_root, label_sources=["gt"], parameter="coco_root")
    salient = FolderDataset(args.duts_root, label_sources=["DUTS-TR-Mask"], parameter="duts_root")
    check_mask_sizes(salient, instances, stills)
    splits = [*map(split_by_content, (salient, instances, stills.subset(kept))), videos]
    return [ClickData(*split) for split in zip(*splits, strict=True)]


def build_parser() -> cli.Parser:
    usage = "--duts_root DIR --coco_root DIR --bsds_root DIR --davis_root DIR [options]"
    parser = cli.Parser(__doc__, usage=usage, examples=EXAMPLES)
    for name, dataset, folders in (
        ("duts", "DUTS-TR", "DUTS-TR-Image/ and DUTS-TR-Mask/"),
        ("coco", "COCO MVal", "img/ and gt/"),
        ("bsds", "BSDS500", "BSDS500/"),
        ("davis", "DAVIS 2016 or 2017", "JPEGImages/ or DAVIS/"),
    ):
        text = f"read {dataset} from the folder that contains {folders}"
        parser.add_argument(f"--{name}_root", type=existing_dir, required=True, metavar="DIR", help=text)
    text = "skip the first stage, and fine-tune this click network"
    parser.add_argument("--init_weights", type=Path, metavar="FILE", help=text)
    text = (
        "generate this many training scenes; each takes about 0.5 seconds and 2 MB of memory; "
        f"default: {N_SCENES}, or {N_FINETUNING_SCENES} with --init_weights"
    )
    parser.add_argument("--n_scenes", type=positive_int, metavar="N", help=text)
    text = (
        f"train for this many steps, and fine-tune for a twentieth as many; default: {N_STEPS}; "
        f"with --init_weights, fine-tune for this many steps, by default {N_FINETUNING_STEPS}"
    )
    parser.add_argument("--train_iter", type=positive_int, metavar="N", help=text)
    text = "seed the initial weights and the simulated clicks"
    parser.add_argument("--seed", type=non_negative_int, default=0, help=text)
    text = f"write the final checkpoint, {CLICK_WEIGHTS.name}, and its log to this folder"
    parser.add_argument("--out_dir", type=Path, default=Path("log_clicks"), metavar="DIR", help=text)
    return parser


if __name__ == "__main__":
    cli.run(main)
