"""Tune the inference settings of a checkpoint on a validation set, and store them in a copy of it.

The search covers --pos_scale, --niter, --fine_factor and --merge_pos_scale of the inference scripts.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lib import cli
from lib.checkpoints.weights import LoadedModel, file_sha256, load_model
from lib.cli.datasets import open_dataset, open_flow, take_split
from lib.cli.types import existing_dir, weight_file
from lib.datasets.ground_truth import check_objects, check_scribbles
from lib.datasets.provenance import warn_of_training_images
from lib.datasets.splits import FOR_TUNING
from lib.evaluation.settings_choice import ChosenSettings, choose_settings
from lib.files.atomic import check_output_file
from lib.files.protection import Output, check_outputs, replace_together
from lib.runtime.defaults import COMPOSITE, NO_NETWORK, SHIPPED_WEIGHTS
from lib.runtime.device import resolve_device
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter

EXAMPLES = ("python %(prog)s --weights fast --data_root data --out tuned.pth",)


def main(argv: Sequence[str] | None = None) -> ChosenSettings:
    args = build_parser().parse_args(argv)
    splits = {"bsds_root": ["val"], "data_root": [], "davis_root": [args.davis_split]}
    sources = [source for source in splits if getattr(args, source) is not None]
    if len(sources) != 1:
        raise InputError("give one of --bsds_root, --data_root and --davis_root")
    if str(args.weights) == NO_NETWORK:
        raise InputError(f"--weights {NO_NETWORK}: expected a checkpoint to store the settings in")
    loaded = load_checked_model(args)
    if args.out.resolve() in SHIPPED_WEIGHTS.values():
        raise InputError(f"{args.out} is a pretrained model; name another file with --out")
    check_output_file("out", args.out, (".pth", ".safetensors"))
    output = Output(args.out, "out", args.overwrite, f"settings of {file_sha256(args.weights)}")
    check_outputs([output], [args.weights])
    device = resolve_device(args.device)
    segmenter = Segmenter(
        loaded.model, loaded.scales, device=device, merging=loaded.merging, extra_missing=args.extra_missing
    )
    dataset: Any = open_dataset(args, sources[0], *splits[sources[0]])
    if args.data_root:
        dataset = take_split(dataset, "tuning", FOR_TUNING)
        dataset.extras = cli.check_channels(args, loaded, dataset.extras)
        check_objects(dataset, str(args.data_root))
        check_scribbles(dataset)
    elif loaded.kind == COMPOSITE:
        args.frame_gap = loaded.scales.frame_gap or 1
        open_flow(args, loaded.model, dataset)
    warn_of_training_images({args.weights.name: args.weights}, dataset, "validation data")
    figure = "mean_iou" if args.davis_root else "asa"
    with replace_together([output]) as stage:
        return choose_settings(segmenter, dataset, args.weights, figure=figure, out=args.out, stage=stage)


def load_checked_model(args: argparse.Namespace) -> LoadedModel:
    """Load the model of `--weights`, and check that the options give the channels that it takes as input."""
    loaded = load_model(args.weights)
    if loaded.kind != COMPOSITE:
        if args.davis_optflow_folder:
            raise InputError(
                f"--davis_optflow_folder is for a composite model, but {args.weights} is a base model"
            )
        return loaded
    if loaded.model.inputs.is_flow and not args.davis_root:
        advice = "give --davis_root, or train on your own videos with --choose_settings"
        raise InputError(f"{args.weights} is a composite model for optical flow; {advice}")
    args.comp_model_weights, args.deepfdim, args.optflow_deepfdim = args.weights, None, None
    return cli.load_composite(args)


def build_parser() -> argparse.ArgumentParser:
    parser = cli.Parser(__doc__, usage="--weights FILE --out FILE [options]", examples=EXAMPLES)
    parser.add_argument(
        "--weights",
        type=weight_file,
        required=True,
        metavar="FILE",
        help="tune this checkpoint of a base or composite model, starting from its current settings",
    )
    parser.add_argument(
        "--out",
        type=Path,
        required=True,
        metavar="FILE",
        help="write the tuned checkpoint to this file; an earlier result for the same --weights is replaced",
    )
    cli.add_shared(parser, "overwrite")
    data = parser.add_argument_group(
        "validation data (give exactly one source, which was not used for training)"
    )
    data.add_argument(
        "--bsds_root",
        type=existing_dir,
        help="use the val split of BSDS500, from the folder that contains BSDS500/",
    )
    data.add_argument(
        "--data_root",
        type=Path,
        help="use your own images with ground truth, from a folder, a zip file or a table of samples "
        "(CSV); if it has splits, only val is used",
    )
    cli.add_shared(data, "davis_root")
    cli.add_shared(parser, *cli.FOLDER_OPTIONS, "davis_optflow_folder", "optflow_method", "device")
    text = "A composite needs the channels that it was trained on. A base model uses them without training."
    group = parser.add_argument_group("extra channels of --data_root", text)
    cli.add_shared(group, "extra", "extra_bands", "extra_missing")
    davis = "use these DAVIS videos: train, val, or a text file with one video per line"
    parser.add_argument("--davis_split", default="val", help=davis)
    return parser


if __name__ == "__main__":
    cli.run(main)
