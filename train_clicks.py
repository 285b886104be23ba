"""Train the network that answers clicks in interactive segmentation, on the CPU.

It trains on simulated clicks, in scenes that are generated from DUTS-TR, COCO MVal, and the training splits
of BSDS500 and DAVIS. Held-out images of these sets choose the checkpoint. The defaults need 8 GB of memory.
"""

from __future__ import annotations

import logging
from argparse import Namespace
from collections.abc import Callable, Sequence
from pathlib import Path

import lib
from lib import cli
from lib.cli.types import existing_dir, non_negative_int, positive_int
from lib.runtime.defaults import CLICK_WEIGHTS
from lib.runtime.errors import InputError, need
from lib.runtime.notices import RESULT

EXAMPLES = (
    "python %(prog)s --duts_root DUTS-TR --coco_root COCO_MVal --bsds_root BSR --davis_root DAVIS2017",
)

SCENES_PER_VALIDATION_SCENE = 20
# These training images of BSDS500 are also in the GrabCut benchmark, which calls the first one 124080.
IN_GRABCUT = {"124084", "153077", "153093", "181079", "209070", "271008", "326038", "388016", "65019"}


def build_parser() -> cli.Parser:
    usage = "--duts_root DIR --coco_root DIR --bsds_root DIR --davis_root DIR [options]"
    parser = cli.Parser(__doc__, usage=usage, examples=EXAMPLES)
    for name, dataset, folders in (
        ("duts", "DUTS-TR", "DUTS-TR-Image/ and DUTS-TR-Mask/"),
        ("coco", "COCO MVal", "img/ and gt/"),
        ("bsds", "BSDS500", "BSDS500/"),
        ("davis", "DAVIS 2016 or 2017", "DAVIS/"),
    ):
        text = f"read {dataset} from the folder that contains {folders}"
        parser.add_argument(f"--{name}_root", type=existing_dir, required=True, metavar="DIR", help=text)
    text = "generate this many training scenes; each takes about 0.5 seconds and 2 MB of memory"
    parser.add_argument("--n_scenes", type=positive_int, default=3400, metavar="N", help=text)
    text = "train for this many steps"
    parser.add_argument("--train_iter", type=positive_int, default=12000, metavar="N", help=text)
    text = "seed the initial weights and the simulated clicks"
    parser.add_argument("--seed", type=non_negative_int, default=0, help=text)
    text = f"write the best checkpoint, {CLICK_WEIGHTS.name}, and its log to this folder"
    parser.add_argument("--out_dir", type=Path, default=Path("log_clicks"), metavar="DIR", help=text)
    return parser


def main(argv: Sequence[str] | None = None) -> Path:
    """Train, and return the path of the checkpoint."""
    return run(build_parser().parse_args(argv), lib.train_click_network)


def run(args: Namespace, train_network: Callable[..., None]) -> Path:
    """Generate the scenes, and pass them to a function with the signature of `train_click_network`."""
    need("cv2", lib.NEEDS_OPENCV)
    out = args.out_dir / CLICK_WEIGHTS.name
    if out.exists():
        raise InputError(f"{out} exists and would be overwritten; choose another --out_dir")
    videos = [lib.DAVISDataset(args.davis_root, split, parameter="davis_root") for split in ("train", "val")]
    stills = lib.BSDSDataset(args.bsds_root, "train")
    kept = [idx for idx, file in enumerate(stills.image_files) if file.stem not in IN_GRABCUT]
    instances = lib.FolderDataset(args.coco_root, label_places=["gt"], parameter="coco_root")
    salient = lib.FolderDataset(args.duts_root, label_places=["DUTS-TR-Mask"], parameter="duts_root")
    lib.check_mask_sizes(salient, instances, stills)
    splits = [*map(lib.split_by_content, (salient, instances, stills.subset(kept))), videos]
    train_data, val_data = map(lib.ClickData._make, zip(*splits, strict=True))

    with lib.own_folder(args.out_dir):
        n_val_scenes = max(1, args.n_scenes // SCENES_PER_VALIDATION_SCENE)
        val = lib.build_click_examples(val_data, n_val_scenes, "validation")
        train = lib.build_click_examples(train_data, args.n_scenes, "training")
        train_network(train, val, out, n_steps=args.train_iter, seed=args.seed)
    logging.log(RESULT, "saved the network; use it with Superpixels.selector(weights=%r)", str(out))
    return out


if __name__ == "__main__":
    cli.run(main)
