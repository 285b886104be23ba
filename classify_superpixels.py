"""Predict a class mask for each image of a folder, from a few annotated images.

A classifier is fitted on the superpixels of --data_root in each run, which takes seconds. A model that was
trained with --recipe adapt gives the best masks. The table classes.csv measures each class in each image.
"""

from __future__ import annotations

import argparse
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import lib
from lib import cli
from lib.runtime.defaults import COMPOSITE

logger = logging.getLogger(__name__)

EXAMPLES = (
    "python %(prog)s images --data_root data --weights log/best_model.pth",
    "python %(prog)s images --data_root data --ignore_label 0 --spixel_size 8",
)


def build_parser() -> cli.Parser:
    parser = cli.Parser(__doc__, usage="IMAGE ... --data_root DIR [options]", examples=EXAMPLES)
    main = parser.add_argument_group("main options")
    main.add_argument(
        "image", nargs="+", metavar="IMAGE", help="classify these image files, folders or patterns"
    )
    text = "fit on these annotated images, from a folder or zip file; a test folder is only evaluated"
    main.add_argument("--data_root", type=Path, required=True, metavar="DIR", help=text)
    text = "load this checkpoint or pretrained model, which may be adapted or composite"
    cli.add_shared(main, "base_model_weights", aliases=["--weights", "--comp_model_weights"], help=text)
    cli.add_shared(main, "spixel_size", default=16, help="make superpixels this many pixels wide on average")
    text = "write masks/, overlays/ and classes.csv to this folder"
    main.add_argument("--out_dir", type=Path, default=Path("classes"), metavar="DIR", help=text)
    cli.add_shared(parser.add_argument_group("images and ground truth"), *cli.FOLDER_OPTIONS)
    text = "The same sources must cover the annotated images and the other images."
    cli.add_shared(parser.add_argument_group("extra channels", text), "extra", "extra_bands", "extra_missing")
    cli.add_shared(parser, "device")
    return parser


def main(argv: Sequence[str] | None = None) -> dict[str, float]:
    """Write the masks, and return the IoU of each class on held-out images, if there are any."""
    args = build_parser().parse_args(argv)
    loaded, device = load_model(args), lib.resolve_device(args.device)
    segmenter = lib.Segmenter(loaded.model, loaded.scales, device=device, merging=loaded.merging)
    describer = lib.Describer(segmenter, args.spixel_size, cli.image_reader(args))
    dataset: Any = cli.open_dataset(args, "data_root")
    channels = cli.channel_options(args)
    dataset.extras = cli.check_channels(args, loaded, dataset.extras)

    def find_extras(images: Sequence[Path]) -> Sequence[lib.ChannelFiles]:
        return cli.check_channels(args, loaded, lib.find_channels(images, **(channels or {})))

    overlays, masks = (f"{args.out_dir}/{folder}/{{name}}.png" for folder in ("overlays", "masks"))
    options = lib.ImageOptions(
        image=args.image, channel_sources=args.extra or (), out=overlays, save_labels=masks
    )
    label_files = [file for files in dataset.label_files for file in files]
    jobs, _, _ = lib.plan_jobs(options, find_extras if channels else None, skipped=label_files)
    with lib.own_folder(args.out_dir):
        classifier, classes, ious = lib.fit_and_evaluate(describer, dataset, args.base_model_weights)
        lib.classify_images(describer, classifier, classes, jobs, args.out_dir / "classes.csv")
    return ious


def load_model(args: argparse.Namespace) -> lib.LoadedModel:
    """Load any model. Without extra channels, a composite model is replaced by its base."""
    loaded = lib.load_model(args.base_model_weights)
    if loaded.kind != COMPOSITE:
        return loaded
    if cli.channel_options(args) is not None:
        args.comp_model_weights, args.deepfdim, args.optflow_deepfdim = args.base_model_weights, None, None
        return cli.load_composite(args)
    logger.warning("%s gets no extra channels, so only its base model is used", args.base_model_weights)
    return lib.find_base_model(loaded, [])[1]


if __name__ == "__main__":
    cli.run(main)
