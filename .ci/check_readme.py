"""Run the commands and the Python examples of the README, with generated data and a few training steps.

Start this script in an environment that has only what the README installs, so that a missing requirement
fails. It downloads nothing, and writes only to a temporary folder.
"""

import os
import re
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from PIL import Image
from scipy.io import savemat

ROOT = Path(__file__).resolve().parent.parent
SHAPE = 96, 128  # of the generated images, in pixels

# An earlier command of the README would cause this warning if it trained into the default folder.
UNUSED_MODEL = re.compile(r"best_model\.pth.* is not (used|evaluated)")

Command = tuple[str, str]  # The text that is printed, and the line for the shell.

# These options are appended to the commands of a script.
SHORTER = {
    "train_base_model.py": "--train_iter 2 --batchsize 2 --crop_size 64",
    "train_optflow_composite_model.py": "--train_iter 2 --batchsize 2 --crop_size 64",
}


def draw_disk(seed: int, shift: int = 0) -> tuple[Image.Image, np.ndarray]:
    """Return a noisy image of a disk that has moved right by `shift` pixels, and its mask (H, W)."""
    rows, cols = np.indices(SHAPE)
    mask = np.hypot(rows - 45, cols - 50 - shift) < 25
    rng = np.random.default_rng(seed)
    background, disk = rng.integers(0, 100, (2, *SHAPE, 3)) + rng.integers(0, 156, (2, 1, 1, 3))
    return Image.fromarray(np.where(mask[..., None], np.roll(disk, shift, 1), background).astype("u1")), mask


def write_bsds(root: Path) -> None:
    """Write two images per split in the layout of BSDS500."""
    for seed, split in enumerate(2 * ["train", "val", "test"]):
        images, annotations = (root / "BSDS500/data" / kind / split for kind in ("images", "groundTruth"))
        for folder in (images, annotations):
            folder.mkdir(parents=True, exist_ok=True)
        image, mask = draw_disk(seed)
        image.save(images / f"{seed}.jpg")
        cells = np.array([[{"Segmentation": mask.astype(np.uint16) + 1}]])
        savemat(annotations / f"{seed}.mat", {"groundTruth": cells})


def write_label_maps(folder: Path, images: Path) -> None:
    """Write label maps that replace the scores of a published network, which only the real images have."""
    folder.mkdir()
    for image in images.iterdir():
        np.save(folder / image.stem, np.indices(SHAPE)[1] // 16)


def write_davis(root: Path) -> None:
    """Write one video of three frames per split in the layout of DAVIS 2016."""
    from lib.datasets.davis import read_split

    videos = [read_split(split)[0] for split in ("train", "val", "test")]
    (root / "ImageSets/480p").mkdir(parents=True)
    (root / "ImageSets/480p/trainval.txt").write_text("\n".join(videos))
    for seed, video in enumerate(videos):
        frames, masks = (root / kind / "480p" / video for kind in ("JPEGImages", "Annotations"))
        for folder in (frames, masks):
            folder.mkdir(parents=True)
        for idx in range(3):
            image, mask = draw_disk(seed, shift=4 * idx)
            image.save(frames / f"{idx:05}.jpg")
            Image.fromarray(255 * mask.astype(np.uint8)).save(masks / f"{idx:05}.png")


def list_commands(block: str, language: str) -> list[Command]:
    """Return the commands of a code block, without the installations, which .ci/run carries out."""
    if language == "python":
        return [(f"Python: {block.splitlines()[0]} ...", shlex.join(["python", "-c", block]))]
    commands = []
    for line in block.replace("\\\n", " ").splitlines():
        line = re.sub(r"(^|\s+)#.*", "", line)
        if line.startswith("pip install"):
            if f"'{line}'" not in (ROOT / ".ci/run").read_text("utf-8"):
                sys.exit(f".ci/run does not run this command of the README: {line}")
        elif line:
            short = " ".join([line, *(options for name, options in SHORTER.items() if name in line)])
            commands.append((line, short))
    return commands


def run_in_order(commands: list[Command], folder: Path) -> bool:
    """Run commands with one thread and print their times. Return False if one fails or warns of a model."""
    variables = {"HF_HUB_CACHE": str(folder / "hub"), "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    for title, line in commands:
        start = time.monotonic()
        run = subprocess.run(
            ["bash", "-c", line], cwd=folder, env=os.environ | variables, capture_output=True
        )
        print(f"{time.monotonic() - start:5.1f} s  {title}", flush=True)
        output = (run.stdout + run.stderr).decode()
        if run.returncode or UNUSED_MODEL.search(output):
            print(f"{output}\nThis part of the README failed: {title}", flush=True)
            return False
    return True


def main() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    with TemporaryDirectory() as temporary, ThreadPoolExecutor() as pool:
        folder = Path(temporary)
        for path in (*ROOT.glob("*.py"), *(ROOT / name for name in ("demo", "lib", "trained_models"))):
            (folder / path.name).symlink_to(path)
        write_bsds(folder / "BSR")
        write_label_maps(folder / "cds", folder / "BSR/BSDS500/data/images/test")
        write_davis(folder / "DAVIS2016/DAVIS")
        # The blocks of the training depend only on each other, so they run in parallel with the others.
        training: list[Command] = []
        others: list[Command] = []
        for language, block in re.findall(r"^```(bash|python)\n(.*?)^```$", readme, re.DOTALL | re.MULTILINE):
            chain = training if re.search(r"\btrain_\w+\.py|\blog\w*/", block) else others
            chain += list_commands(block, language)
        if not all(pool.map(partial(run_in_order, folder=folder), (training, others))):
            sys.exit("A command or an example of the README failed.")


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    main()
