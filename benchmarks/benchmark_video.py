"""Compare the time of `ssn-superpixels` on whole videos with and without optical flow.

The times include decoding, flow estimation and writing the overlay, but not importing PyTorch. The variants
run in turn, and each is divided by the RGB run of the same round, so that a changing load affects them alike.
Ratios refer to processor time. Wall times need an idle machine. Set OMP_NUM_THREADS=1 to measure one core.
"""

import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

import segment
from lib import cli
from lib.cli.types import positive_int
from lib.inference.video_files import VideoSummary
from lib.runtime.memory import keep_freed_memory

VARIANTS = {
    "RGB": ["--nspix={n}"],
    "flow": ["--nspix={n}", "--flow"],
    "temporal": ["--nspix={n}", "--temporal"],
    "temporal flow": ["--nspix={n}", "--temporal", "--flow"],
    "supervoxels": ["--supervoxels={n}"],
    "supervoxels flow": ["--supervoxels={n}", "--flow"],
}

EXAMPLES = ("%(prog)s clip.mp4 --n_rounds 1",)


def time_per_frame(video: Path, options: Sequence[str]) -> tuple[float, float]:
    """Segment a video, and return the processor time and the wall time per frame, in seconds."""
    with tempfile.TemporaryDirectory() as folder:
        start, wall_start = time.process_time(), time.perf_counter()
        summary = segment.main([f"--video={video}", f"--out={folder}/overlay.mp4", "--device=cpu", *options])
        assert isinstance(summary, VideoSummary)
        seconds, wall_seconds = time.process_time() - start, time.perf_counter() - wall_start
    return seconds / summary.n_frames, wall_seconds / summary.n_frames


def main(argv: Sequence[str] | None = None) -> dict[str, float]:
    """Print the times, and return the median time of each variant relative to RGB."""
    parser = cli.Parser(
        __doc__, usage="VIDEO ... [options]", examples=EXAMPLES, prog="python -m benchmarks.benchmark_video"
    )
    parser.add_argument("videos", type=Path, nargs="+", help="time these video files or folders of frames")
    parser.add_argument(
        "--nspix", type=positive_int, default=200, help="segment into this many superpixels or supervoxels"
    )
    parser.add_argument(
        "--reduce",
        type=positive_int,
        metavar="FACTOR",
        help="downsample the frames by this factor; default: as the model chooses",
    )
    parser.add_argument(
        "--n_rounds", type=positive_int, default=3, help="run each variant this many times per video"
    )
    args = parser.parse_args(argv)

    common = [f"--reduce={args.reduce or 'auto'}"]
    time_per_frame(args.videos[0], [*common, "--every=1000", "--temporal"])  # This loads all libraries.
    rounds = [
        {
            name: time_per_frame(video, [*common, *(each.format(n=args.nspix) for each in options)])
            for name, options in VARIANTS.items()
        }
        for video in args.videos
        for _ in range(args.n_rounds)
    ]
    ratios = {name: median(times[name][0] / times["RGB"][0] for times in rounds) for name in VARIANTS}
    for name, ratio in ratios.items():
        milliseconds, wall = (1000 * median(times[name][idx] for times in rounds) for idx in range(2))
        print(
            f"{name}: {milliseconds:.0f} ms per frame, {ratio:.2f} times RGB; "
            f"wall time {wall:.0f} ms, {1000 / wall:.1f} frames per second"
        )
    return ratios


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
