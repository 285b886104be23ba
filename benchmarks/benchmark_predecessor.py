"""Compare `fast_flow` with the flow model of vvarga90/ssn-pytorch-optflow on DAVIS 2016.

Its checkpoint runs without region merging, as in that project. Both models get the flow of DIS, unless the
other model gets stored flow. The flow is not timed. In each frame, `fast_flow` gets as many superpixels as
the other model has produced. The scales of that model are chosen one after the other on training videos, by
the smallest difference in object IoU.
"""

import argparse
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.benchmark_extra_channels import Sample, read_davis
from lib import cli
from lib.checkpoints.weights import load_model
from lib.cli.options import REPO_ROOT
from lib.cli.types import existing_dir, positive_int, weight_file
from lib.datasets.davis import find_davis
from lib.evaluation.tables import Row, group, mean, standard_error
from lib.metrics import score_label_maps
from lib.runtime.memory import keep_freed_memory
from ssn_superpixels import Segmenter

EXAMPLES = ("%(prog)s best_composite_model.pth --davis_root DAVIS2016",)
FLOW_SCALES, POS_SCALES = (0.15, 0.5, 1.5, 5, 15, 50), (2.5, 5, 10, 20)
FIRST_POS_SCALE = 5  # The search starts from the default of its training script.
N_CORRECTIONS = 2  # of the requested number of superpixels
TUNING_STEP = 2  # The middle frame of every second training video chooses the scales.
METRIC = "mean_iou_foreground"


class Trial(NamedTuple):
    """The result of the other model with some settings. The best trial sorts first."""

    gap: float  # the object IoU of `fast_flow` minus its own
    n_measured: float
    pos_scale: float
    flow_scale: float
    n_requested: int


def load_predecessor(weights: Path, pos_scale: float, flow_scale: float) -> Segmenter:
    """Return the other model with the given scales, and without region merging."""
    loaded = load_model(weights)
    scales = loaded.scales._replace(pos_scale=pos_scale, extra_scale=flow_scale)
    return Segmenter(loaded.model, scales, fine_factor=1)


def compare(theirs: Segmenter, samples: Iterable[Sample], n_spixels: int) -> Iterator[Row]:
    """Yield the number of superpixels of each frame, with the object IoU and the time of both models."""
    ours = Segmenter.from_checkpoint("fast_flow")
    for sample in samples:
        row: Row = {"scene": sample.scene, "superpixels": n_spixels}
        their_flow = sample.flow if sample.stored_flow is None else sample.stored_flow
        for name, segmenter, flow in (("their", theirs, their_flow), ("our", ours, sample.flow)):
            start = time.process_time()
            result = segmenter(sample.image_rgb, row["superpixels"], flow=flow)
            row[f"{name} seconds"], row["superpixels"] = time.process_time() - start, result.n_measured
            (scores,) = score_label_maps([result.labels], sample.image_rgb, [sample.gt_labels], [METRIC])
            row[f"{name} IoU"] = scores.pairs[0][METRIC]
        yield row | {"gain": row["our IoU"] - row["their IoU"]}


def tune(weights: Path, samples: Sequence[Sample], n_spixels: int) -> tuple[Segmenter, int]:
    """Return the other model with its best scales, and the request that gives about `n_spixels`."""

    @cache
    def evaluate(pos_scale: float, flow_scale: float, n_requested: int) -> Trial:
        rows = list(compare(load_predecessor(weights, pos_scale, flow_scale), samples, n_requested))
        gap, n_measured = (mean(row[name] for row in rows) for name in ("gain", "superpixels"))
        print(f"scales {pos_scale} and {flow_scale}: {gap:.4f} behind at {n_measured:.0f} superpixels")
        return Trial(gap, n_measured, pos_scale, flow_scale, n_requested)

    def match_count(pos_scale: float, flow_scale: float) -> Trial:
        """Correct the request, because a low position scale splits the superpixels into more pieces."""
        trials = [evaluate(pos_scale, flow_scale, n_spixels)]
        for _ in range(N_CORRECTIONS):
            n_requested = round(trials[-1].n_requested * n_spixels / trials[-1].n_measured)
            trials.append(evaluate(pos_scale, flow_scale, max(n_requested, 1)))
        return min(trials, key=lambda trial: abs(trial.n_measured - n_spixels))

    best = min(evaluate(FIRST_POS_SCALE, flow_scale, n_spixels) for flow_scale in FLOW_SCALES)
    best = min(match_count(pos_scale, best.flow_scale) for pos_scale in POS_SCALES)
    # Both scales compete in the clustering, so the best flow scale can change with the position scale.
    best = min(evaluate(best.pos_scale, flow_scale, best.n_requested) for flow_scale in FLOW_SCALES)
    return load_predecessor(weights, best.pos_scale, best.flow_scale), best.n_requested


def build_parser() -> argparse.ArgumentParser:
    prog = "python -m benchmarks.benchmark_predecessor"
    parser = cli.Parser(__doc__, usage="FILE --davis_root DIR [options]", examples=EXAMPLES, prog=prog)
    parser.add_argument("weights", type=weight_file, metavar="FILE", help="load the other model from here")
    text = "read DAVIS 2016 from the folder that contains JPEGImages/ or DAVIS/"
    parser.add_argument("--davis_root", type=existing_dir, required=True, help=text)
    text = "give the other model the flow in this folder, in any layout that ssn-superpixels --flow reads"
    parser.add_argument("--flow", type=existing_dir, help=text)
    text = "compare the models near these numbers of superpixels"
    parser.add_argument("--nspix", type=positive_int, nargs="+", default=[50, 200], help=text)
    return parser


def main(argv: Sequence[str] | None = None) -> None:
    """Print the chosen scales and the mean scores for each number of superpixels."""
    args = build_parser().parse_args(argv)
    root = args.davis_root
    read = partial(read_davis, root, flow_folder=args.flow)
    training = list(read(REPO_ROOT / "trained_models/davis_train.txt", n_frames=1))
    test = list(read(find_davis(root) / "ImageSets/480p/val.txt"))
    for n_spixels in args.nspix:
        theirs, n_requested = tune(args.weights, training[::TUNING_STEP], n_spixels)
        scales, rows = theirs.scales, list(compare(theirs, test, n_requested))
        print(f"--nspix {n_requested} --pos_scale {scales.pos_scale} --optflow_scale {scales.extra_scale}")
        videos = group(rows, ["scene"]).values()
        for name in sorted(rows[0].keys() - {"scene"}):
            means = [mean(row[name] for row in video) for video in videos]
            print(f"{name}: {mean(means):.4f} ± {standard_error(means) or 0:.4f}", flush=True)


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
