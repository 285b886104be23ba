"""Compare supervoxels with tracked superpixels, 3D SLIC, GBH and SWA on Xiph, and with tracks on DAVIS 2016.

The metrics are those of Xu and Corso, "Evaluation of Super-voxel Methods for Early Video Processing", CVPR
2012. LIBSVX includes their results. These and the results of 3D SLIC are interpolated at the number of
supervoxels. The length is the mean number of frames in which a label occurs, and the pieces are its connected
components in such a frame. See convert_videos.py for the downloads.

    python -m benchmarks.benchmark_tracking --svxbench svxbench --nspix 75 170
    python -m benchmarks.benchmark_tracking --davis DAVIS2016/DAVIS --nspix 200
"""

import argparse
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path

import numpy as np
from scipy.io import loadmat

from benchmarks.baselines import SLIC_3D
from benchmarks.convert_videos import Video, read_videos
from benchmarks.scoring import score_slic_3d, score_volume
from benchmarks.whole_videos import connect, track
from lib.cli.types import existing_dir, positive_int
from lib.files.images import read_image

PEERS = "gbh", "swa"
# The file of LIBSVX with each published metric, and its row there. Row 0 has the numbers of labels.
PUBLISHED = {"sa3d": ("Chen", 5), "ue3d": ("Chen", 4), "ev3d": ("Chen_EV", 1), "length": ("Chen_Length", 1)}
FORMATS = {"n_labels": ".0f", "sa3d": ".3f", "ue3d": ".1f", "ev3d": ".3f", "length": ".1f", "pieces": ".2f"}

Scores = dict[str, float]


def label_xiph(
    video: Video, n_spixels: Sequence[int], counts: Sequence[int]
) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the name and the labels of our tracks and supervoxels on Xiph."""
    graph = connect("fast", video)
    for count in n_spixels:
        yield f"tracks of {count} superpixels", track("fast", video, count)
    for count in counts:
        yield f"{count} supervoxels", graph.supervoxels(count)


def label_davis(video: Video, n_spixels: Sequence[int]) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the tracks of both models, and as many supervoxels."""
    for model in ("fast", "fast_flow"):
        graph = connect(model, video)
        for count in n_spixels:
            tracks = track(model, video, count)
            yield f"{model}, tracks of {count} superpixels", tracks
            yield f"{model}, as many supervoxels as tracks of {count}", graph.supervoxels(tracks.max() + 1)


def read_published(svxbench: Path, method: str, video: str, n_labels: float) -> Scores:
    """Return the published scores of a method on a video, interpolated at a number of labels."""
    scores = {"n_labels": n_labels, "pieces": np.nan}
    for metric, (file, row) in PUBLISHED.items():
        videos = loadmat(svxbench / f"XuCorso_CVPR2012_mat/{file}.mat", simplify_cells=True)[method]
        curve = next(each["stat_sorted"] for each in videos if video in each["name"])
        if not curve[0].min() <= n_labels <= curve[0].max():
            text = f"{method} has no result near {n_labels:.0f} labels on {video}; choose other --supervoxels"
            raise SystemExit(f"error: {text}")
        scores[metric] = float(np.interp(n_labels, curve[0], curve[row]))
    return scores


def main(argv: Sequence[str] | None = None) -> dict[str, Scores]:
    """Print a table, and return the mean scores of each method over the videos."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--svxbench", type=existing_dir, help="folder svxbench/ of LIBSVX")
    source.add_argument("--davis", type=existing_dir, help="folder of DAVIS 2016")
    parser.add_argument(
        "--nspix", type=positive_int, nargs="+", default=[80], help="tracked superpixels per frame"
    )
    parser.add_argument(
        "--supervoxels", type=positive_int, nargs="+", default=[200, 500], help="labels per video of Xiph"
    )
    args = parser.parse_args(argv)

    rows = defaultdict(list)
    for video in read_videos("davis", args.davis) if args.davis else read_videos("xiph", args.svxbench):
        images = np.stack([read_image(file) for file in video.frames])
        gt_labels = np.stack([video.read_labels(idx) for idx in range(len(images))])
        if args.davis:
            methods = label_davis(video, args.nspix)
        else:
            methods = label_xiph(video, args.nspix, args.supervoxels)
            for peer, count in product(PEERS, args.supervoxels):
                rows[f"{peer.upper()} at {count}"].append(
                    read_published(args.svxbench, peer, video.name, count)
                )
            for count in args.supervoxels:
                rows[f"3D SLIC at {count}"].append(score_slic_3d(images, gt_labels, count, **SLIC_3D))
        for method, labels in methods:
            rows[method].append(score_volume(labels, gt_labels, images))

    print("| method | labels per video | SA3D | UE3D | EV3D | length in frames | pieces |")
    print("| --- |" + " ---: |" * len(FORMATS))
    results = {}
    for method, of_videos in rows.items():
        means = results[method] = {name: float(np.mean([row[name] for row in of_videos])) for name in FORMATS}
        print(f"| {method} | {' | '.join(format(means[name], spec) for name, spec in FORMATS.items())} |")
    return results


if __name__ == "__main__":
    main()
