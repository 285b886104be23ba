"""Measure the time and the peak memory of each feature through each interface, on two sizes of input.

All inputs are made from the first frames of one video, which are resized. Their depth, their labels and their
dark 16-bit versions are stand-ins that are computed from the colors. Each task runs in a new process, so it
includes the start, which the first rows measure alone. Wall times need an idle machine. Set OMP_NUM_THREADS=1
to measure one core. This needs Linux, and the web demo needs Chromium and Playwright.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image, ImageFilter

from lib import cli
from lib.apps.video_masks.annotation.video_annotation import VideoAnnotation
from lib.cli.types import positive_int
from lib.files.videos import open_video
from lib.outputs.video_writing import encode_video
from lib.runtime.errors import RunError
from lib.segmentation.segmenter import Segmenter

EXAMPLES = ("%(prog)s clip.mp4",)
SIZES = {"small": (426, 240), "large": (1920, 1080)}  # width and height

# The stand-in labels do not follow the edges of the frames, so they would be rejected as samples.
FOLDERS = "--data_root frames --labels labels --ignore_label -1"
TABLE = "--data_root samples.csv --ignore_label -1"
TWO_COUNTS = f"eval_base_model.py {TABLE} --nspix 100 200"
COMMANDS = {
    "start": "segment.py --version",
    "image": "segment.py frames/00000.jpg --out out.png",
    "folder": "segment.py frames --out out",
    "RGB-D": "segment.py frames --extra depth --out out",
    "outdoor depth": "segment.py frames --extra outdoor --out out",
    "sparse depth": "segment.py frames --extra sparse --out out",
    "dark images": "segment.py dark --out out",
    "video": "segment.py clip.mp4 --out out.mp4",
    "flow": "segment.py clip.mp4 --flow --out out.mp4",
    "tracking": "segment.py clip.mp4 --flow --temporal --out out.mp4",
    "supervoxels": "segment.py clip.mp4 --flow --supervoxels 200 --out out.mp4",
    "moving objects": "propagate_masks.py clip.mp4 --moving_objects",
    "propagation": "propagate_masks.py clip.mp4 --labels labels/00000.png",
    "saved edits": "propagate_masks.py clip.mp4 --labels saved/annotation.json",
    "classification": f"classify_superpixels.py frames {FOLDERS}",
    "evaluation": f"eval_base_model.py {FOLDERS} --nspix 200 --nworkers 0",
    "comparison": f"{TWO_COUNTS} --compare grid --out_dir out",
    "stored comparison": f"{TWO_COUNTS} --compare before --out_dir out",
    "training step": f"train_base_model.py {FOLDERS} --train_iter 1 --nworkers 0",
    "accurate image": "segment.py frames/00000.jpg --base_model_weights accurate --out out.png",
    "accurate flow": "segment.py clip.mp4 --flow --comp_model_weights accurate_flow --out out.mp4",
    "head training step": f"train_head.py {TABLE} --train_iter 1 --nworkers 0",
    "accurate adaptation": f"train_base_model.py {TABLE} --init_weights accurate --train_iter 1 --nworkers 0",
}
PRELUDE = """
from glob import glob
import numpy as np
import torch
from PIL import Image
from ssn_superpixels import Segmenter, SuperpixelLayer, Tracker, VideoAnnotation, VideoGraph
from ssn_superpixels import batch_graph, pool, superpixels
load = Segmenter.from_checkpoint
read = lambda folder: (np.array(Image.open(file)) for file in sorted(glob(f"{folder}/*")))
image = next(read("frames"))

def segment_with_depth(folder):
    rgb = load()
    for each, depth in zip(read("frames"), read(folder)):
        rgb(each, 200, extra=depth)

def train_layer(name):
    images = torch.tensor(image).movedim(-1, 0)[None] / 255
    assignment = SuperpixelLayer.from_checkpoint(name)(images, 200).assignment
    (assignment.reconstruct(images) - images).square().mean().backward()

def segment_frames(flow):
    frames = list(read("frames"))
    for each, *around in zip(frames, [None, *frames], [*frames[1:], None]):
        flow(each, 200, neighbors=around)

def build_graphs():
    images, classes = (torch.tensor(np.stack([*read(name)])) for name in ("frames", "labels"))
    images = images.movedim(-1, 1).float().div_(128).sub_(1)
    labels = load().labels(images, 200, value_range=([-1] * 3, [1] * 3))
    batch_graph(labels, 200)
    pool(images[..., ::4, ::4], labels, 200)
    pool(classes, labels, 200, reduce="majority", ignore_index=255)

def click_ten_times(segmenter):
    selector = segmenter(image, 200).selector()
    for point in np.linspace(0.1, 0.9, 10)[:, None] * image.shape[:2]:
        selector.add(point.astype(int))
"""
PROGRAMS = {
    "start": "load()",
    "image": "load()(image, 200)",
    "folder": "for each in read('frames'): superpixels(each, 200, model='fast')",
    "batch of graphs": "build_graphs()",
    "RGB-D": "segment_with_depth('depth')",
    "outdoor depth": "segment_with_depth('outdoor')",
    "sparse depth": "segment_with_depth('sparse')",
    "dark images": "rgb = load()\nfor each in read('dark'): rgb(each, 200)",
    "flow": "segment_frames(load('fast_flow'))",
    "tracking": "tracker = Tracker(load('fast_flow'), 200)\nfor each in read('frames'): tracker(each)",
    "supervoxels": "VideoGraph(load('fast_flow'), 'clip.mp4').supervoxels(200)",
    "moving objects": "work = VideoAnnotation(load('fast_flow'), 'clip.mp4')\n"
    "work.add_moving_objects()\nwork.save('out')",
    "propagation": "work = VideoAnnotation(load('fast_flow'), 'clip.mp4')\n"
    "work.add_mask(0, next(read('labels')) > 0, 1)\nwork.save('out')",
    "ten clicks": "click_ten_times(load())",
    "evaluation": "from ssn_superpixels.lib.metrics import score_label_maps\nrgb = load()\n"
    "for each, truth in zip(read('frames'), read('labels')):\n"
    "    score_label_maps([rgb(each, 200).labels], each, [truth], ['asa', 'boundary_recall'])",
    "training step": "train_layer('fast')",
    "accurate image": "load('accurate')(image, 200)",
    "accurate flow": "segment_frames(load('accurate_flow'))",
    "head training step": "train_layer('accurate')",
    "accurate clicks": "click_ten_times(load('accurate'))",
}
VISITS = {  # the arguments of demo_visit.py
    **{name: [name] for name in ("start", "moving objects", "propagation", "ten clicks")},
    "accurate clicks": ["ten clicks", "--comp_model_weights=accurate_flow"],
}
# On Linux, a process inherits the peak memory of its parent, so this small one starts and measures each task.
LAUNCHER = """
import resource, subprocess, sys, time
start = time.perf_counter()
status = subprocess.call(sys.argv[1:], stdout=sys.stderr)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(time.perf_counter() - start, usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e9)
sys.exit(status)
"""


class Result(NamedTuple):
    """The cost of one task."""

    seconds: float
    processor_seconds: float
    gigabytes: float


def derive_maps(image: Image.Image) -> dict[str, np.ndarray]:
    """Return the stand-ins for a frame, by the names of their folders."""
    gray = np.array(image.convert("L"), np.uint16)
    smooth = np.array(image.convert("L").filter(ImageFilter.GaussianBlur(image.width / 50)), np.uint16)
    depth = 20 * smooth + 500
    outdoor = np.geomspace(60_000, 300, image.height)[:, None] * (0.5 + smooth / 510)
    outdoor[: image.height // 4] = 0  # the sky
    sparse = np.zeros_like(depth)
    sparse[::8, ::3] = depth[::8, ::3]  # scan lines with 4 % of the pixels
    return {
        "depth": depth,
        "outdoor": outdoor.astype(np.uint16),
        "sparse": sparse,
        "dark": np.where(smooth > np.quantile(smooth, 0.99), 30_000, 200 + gray),  # with bright spots
        "labels": np.uint8(smooth > np.quantile(smooth, 0.8)),
    }


def write_inputs(frames: Sequence[np.ndarray], size: tuple[int, int], root: Path) -> None:
    """Write the `frames` and their stand-ins, `samples.csv`, `clip.mp4`, and its annotation `saved`."""
    (root / "frames").mkdir()
    for idx, image_rgb in enumerate(frames):
        image = Image.fromarray(image_rgb).resize(size)
        image.save(root / "frames" / f"{idx:05}.jpg", quality=95)
        for name, values in derive_maps(image).items():
            (root / name).mkdir(exist_ok=True)
            Image.fromarray(values).save(root / name / f"{idx:05}.png")
    rows = [f"frames/{idx:05}.jpg,labels/{idx:05}.png" for idx in range(len(frames))]
    (root / "samples.csv").write_text("\n".join(["image,ground_truth", *rows]))
    clip = open_video(root / "frames")
    with encode_video(root / "clip.mp4", size[::-1], clip) as append:
        for image_rgb in clip.read():
            append(image_rgb)
    work = VideoAnnotation(Segmenter.from_checkpoint("fast_flow"), root / "clip.mp4")
    work.add_mask(0, np.array(Image.open(root / "labels" / "00000.png")) > 0, 1)
    work.save(root / "saved")


def split_command(line: str) -> list[str]:
    """Return the arguments of a command, with the path of its script."""
    script, *options = line.split()
    return [str(cli.REPO_ROOT / script), *options]


def measure(arguments: Sequence[str], inputs: Path) -> Result:
    """Run Python in a new folder that links to the inputs."""
    command = [sys.executable, "-c", LAUNCHER, sys.executable, *arguments]
    environment = os.environ | {"PYTHONPATH": str(cli.REPO_ROOT)}
    with tempfile.TemporaryDirectory() as folder:
        for each in inputs.iterdir():
            Path(folder, each.name).symlink_to(each)
        process = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if process.returncode:
        raise RunError(f"{' '.join(arguments)} failed: {process.stderr}")
    return Result(*map(float, process.stdout.split()))


def main(argv: Sequence[str] | None = None) -> dict[tuple[str, str, str], Result]:
    """Print and return the cost of each task, interface and size."""
    prog = "python -m benchmarks.benchmark_speed"
    parser = cli.Parser(__doc__, usage="VIDEO [options]", examples=EXAMPLES, prog=prog)
    parser.add_argument("video", type=Path, metavar="VIDEO", help="read this video file or folder of frames")
    parser.add_argument("--n_frames", type=positive_int, default=24, help="use this many frames")
    names = list(COMMANDS | PROGRAMS)
    parser.add_argument("--tasks", nargs="+", choices=names, metavar="TASK", help=f"run only some of {names}")
    args = parser.parse_args(argv)
    tasks = {(name, "command"): split_command(line) for name, line in COMMANDS.items()}
    tasks |= {(name, "Python"): ["-c", PRELUDE + program] for name, program in PROGRAMS.items()}
    visit = "-m", "benchmarks.demo_visit", "clip.mp4"
    tasks |= {(name, "web demo"): [*visit, *arguments] for name, arguments in VISITS.items()}
    frames, results = list(islice(open_video(args.video).read(), args.n_frames)), {}
    print("task,interface,size,seconds,processor_seconds,gigabytes")
    for size, pixels in SIZES.items():
        with tempfile.TemporaryDirectory() as inputs:
            write_inputs(frames, pixels, Path(inputs))
            if "stored comparison" in (args.tasks or names):
                measure([*split_command(TWO_COUNTS), f"--out_dir={inputs}/before"], Path(inputs))
            for name, interface in sorted(tasks, key=lambda task: names.index(task[0])):
                if name in (args.tasks or names):
                    result = results[name, interface, size] = measure(tasks[name, interface], Path(inputs))
                    print(name, interface, size, "{:.1f},{:.1f},{:.2f}".format(*result), sep=",", flush=True)
    return results


if __name__ == "__main__":
    cli.run(main)
