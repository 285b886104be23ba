"""Measure what our models gain on DAVIS 2016 val if stored flow, such as that of GMA, replaces DIS.

The frames are those of benchmark_extra_channels.py. `fast` uses the flow in its training-free mode. The gains
in object IoU are paired, and their standard errors treat each video as one sample.
"""

import argparse
from collections.abc import Iterable, Iterator, Sequence

from benchmarks.benchmark_extra_channels import Sample, read_davis
from benchmarks.benchmark_test_sets import with_error
from lib import cli
from lib.cli.types import existing_dir, positive_int, weight_file
from lib.datasets.davis import find_davis
from lib.evaluation.tables import Row, group, mean
from lib.metrics import score_label_maps
from lib.runtime.memory import keep_freed_memory
from lib.runtime.reuse import NetworkCache
from ssn_superpixels import Segmenter

EXAMPLES = ("%(prog)s gma_flow --davis_root DAVIS2016",)
METRIC = "mean_iou_foreground"


def compare(segmenter: Segmenter, samples: Iterable[Sample], counts: Sequence[int]) -> Iterator[Row]:
    """Yield the object IoU with both kinds of flow, for each frame and number of superpixels."""
    networks = NetworkCache()
    for sample in samples:
        with networks.for_image():
            for n_spixels in counts:
                row: Row = {"scene": sample.scene, "superpixels": n_spixels}
                for name, flow in (("DIS", sample.flow), ("stored", sample.stored_flow)):
                    labels = segmenter(sample.image_rgb, n_spixels, flow=flow).labels
                    (scores,) = score_label_maps([labels], sample.image_rgb, [sample.gt_labels], [METRIC])
                    row[name] = scores.pairs[0][METRIC]
                yield row


def build_parser() -> argparse.ArgumentParser:
    prog = "python -m benchmarks.benchmark_stored_flow"
    parser = cli.Parser(__doc__, usage="DIR --davis_root DIR [options]", examples=EXAMPLES, prog=prog)
    text = "read the flow from this folder, in any layout that ssn-superpixels --flow reads"
    parser.add_argument("flow", type=existing_dir, metavar="DIR", help=text)
    text = "read DAVIS 2016 from the folder that contains JPEGImages/ or DAVIS/"
    parser.add_argument("--davis_root", type=existing_dir, required=True, help=text)
    parser.add_argument("--weights", type=weight_file, default="fast_flow", help="evaluate this model")
    parser.add_argument("--reduce", type=positive_int, help="downsample the frames by this factor")
    text = "evaluate at these numbers of superpixels"
    parser.add_argument("--nspix", type=positive_int, nargs="+", default=[10, 50, 200], help=text)
    return parser


def main(argv: Sequence[str] | None = None) -> None:
    """Print a row for each number of superpixels."""
    args = build_parser().parse_args(argv)
    split = find_davis(args.davis_root) / "ImageSets/480p/val.txt"
    samples = read_davis(args.davis_root, split, args.weights, flow_folder=args.flow)
    segmenter = Segmenter.from_checkpoint(args.weights, reduce=args.reduce)
    rows = list(compare(segmenter, samples, args.nspix))
    print("| superpixels | DIS | stored flow | gain |")
    print("|" + " ---: |" * 4)
    for (n_spixels,), of_count in group(rows, ["superpixels"]).items():
        videos = group(of_count, ["scene"]).values()
        dis, stored = ([mean(row[name] for row in video) for video in videos] for name in ("DIS", "stored"))
        gains = [after - before for before, after in zip(dis, stored, strict=True)]
        print(f"| {n_spixels} | {mean(dis):.3f} | {mean(stored):.3f} | {with_error(gains, 3)} |")


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
