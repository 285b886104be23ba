"""Export the feature network of a checkpoint to other runtimes, and verify it against PyTorch.

The network maps scaled input channels to pixel features. Clustering and region merging stay in Python.
docs/library.md describes the input channels.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

from lib import cli
from lib.checkpoints.weights import load_model
from lib.cli.types import weight_file
from lib.datasets.provenance import inherit_training_data
from lib.files.protection import Output, check_outputs
from lib.outputs.export import EXPORT, export_model

EXAMPLES = (
    "python %(prog)s --weights fast --out fast.onnx",
    "python %(prog)s --weights fast_flow --out fast_flow.safetensors",
)


def build_parser() -> argparse.ArgumentParser:
    parser = cli.Parser(__doc__, usage="--weights FILE --out FILE", examples=EXAMPLES)
    files = parser.add_argument_group("files")
    files.add_argument(
        "--weights",
        type=weight_file,
        required=True,
        metavar="FILE",
        help="export this checkpoint of a base or composite model, or a pretrained model such as fast",
    )
    files.add_argument(
        "--out",
        type=Path,
        required=True,
        metavar="FILE",
        help="write this file: .onnx, .pt2 (torch.export), or .safetensors (weights and settings, which "
        "all scripts accept instead of .pth)",
    )
    cli.add_shared(files, "overwrite")
    return parser


def main(argv: Sequence[str] | None = None) -> tuple[int, int, float]:
    args = build_parser().parse_args(argv)
    check_outputs([Output(args.out, "out", args.overwrite, EXPORT)], [Path(args.weights)])
    loaded, training_data = load_model(args.weights), inherit_training_data([args.weights])
    return export_model(loaded, args.out, training_data, overwrite=args.overwrite)


if __name__ == "__main__":
    cli.run(main)
