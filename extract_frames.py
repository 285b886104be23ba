"""Write videos as folders of frames, for annotation and training.

Each frame that inference reads from the file is written once and without loss, as
OUT_DIR/images/VIDEO/00000.png and so on. Colors of more than 8 bits and floats become TIFF files.
White in a 10-bit color video is 1023, and becomes 65535 in its frames. Gray videos keep their values.
"""

import argparse
import logging
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

import numpy as np
import tifffile
from PIL import Image
from tqdm import tqdm

from lib import cli
from lib.cli.types import FLAG, non_negative_int
from lib.files.atomic import name_failed_write, own_folder
from lib.files.values import read_values
from lib.files.videos import FRAME_SUFFIXES, Video, open_video
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.runtime.errors import InputError, count_text, missing_path
from lib.runtime.notices import RESULT, hides_progress
from lib.runtime.signals import stop_flag

logger = logging.getLogger(__name__)

EXAMPLES = (
    "python %(prog)s clip.mp4",
    "python %(prog)s clip.mp4 --out_dir my_videos",
    "python %(prog)s clip.mp4 --first 300 --last 399",
)

# A natural image has this many gray levels, and this fraction of its pixels differ from their neighbor.
_MIN_LEVELS, _MIN_TEXTURED = 64, 0.3
_RINGING = 0.05  # Within this fraction of black and white, a JPEG mask has texture too.


def build_parser() -> argparse.ArgumentParser:
    parser = cli.Parser(__doc__, usage="VIDEO [VIDEO ...] [options]", examples=EXAMPLES)
    parser.add_argument(
        "videos",
        type=Path,
        nargs="+",
        metavar="VIDEO",
        help="read these video files, animated images or TIFF movies",
    )
    parser.add_argument(
        "--out_dir", type=Path, default=Path("videos"), help="write to this dataset, the later --data_root"
    )
    parser.add_argument(
        "--masks", **FLAG, help="write to masks/ instead of images/, for TIFF stacks of label maps"
    )
    parser.add_argument(
        "--first", type=non_negative_int, default=0, metavar="N", help="start at this frame, counted from 0"
    )
    parser.add_argument(
        "--last", type=non_negative_int, metavar="N", help="stop after this frame; default: the last one"
    )
    parser.add_argument(
        "--overwrite", **FLAG, help="replace earlier frames in this range, but stop if one may be a mask"
    )
    return parser


def main(argv: Sequence[str] | None = None) -> list[Path]:
    """Return the folder of each video."""
    parser = build_parser()
    args = parser.parse_args(argv)
    numbers = range(args.first, sys.maxsize if args.last is None else args.last + 1)
    if not numbers:
        parser.error(f"--last {args.last} is before --first {args.first}")
    parent = args.out_dir / ("masks" if args.masks else "images")
    folders = [parent / path.stem for path in args.videos]
    _check_paths(args.videos, folders, numbers, overwrite=args.overwrite)
    with own_folder(args.out_dir), name_failed_write(parent):
        # No folder changes before all videos are decoded, and all files that they replace are checked.
        with stop_flag.raises_at_once():
            videos = [open_video(path, has_labels=args.masks) for path in args.videos]
        for path, video in zip(args.videos, videos, strict=True):
            if args.first >= len(video):
                raise InputError(f"--first {args.first}: {path} has only the frames 0 to {len(video) - 1}")
        parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".", dir=parent) as temporary:
            with stop_flag.raises_at_once():
                for video, folder in zip(videos, folders, strict=True):
                    staged = Path(temporary, folder.name)
                    write_frames(video, staged, numbers, has_labels=args.masks)
                    _protect_annotations(_list_numbered(folder, numbers), staged, has_labels=args.masks)
            for folder in folders:
                _replace_frames(folder, Path(temporary, folder.name), numbers)
    if not args.masks:
        example = args.out_dir / "masks" / folders[0].name / f"{args.first:05}.png"
        logger.log(RESULT, "Save the masks under the numbers of their frames, such as %s", example)
    return folders


def write_frames(video: Video, folder: Path, numbers: range, *, has_labels: bool) -> None:
    """Write those frames of a video that have one of the `numbers` to a new folder."""
    folder.mkdir()
    frames = islice(enumerate(video.read_raw()), numbers.start, numbers.stop)
    n_frames = min(len(video), numbers.stop) - numbers.start
    for idx, frame in tqdm(frames, video.name, n_frames, unit="frame", disable=hides_progress()):
        _write_frame(frame, folder / f"{idx:05}", has_labels=has_labels)


def _check_paths(videos: Sequence[Path], folders: Sequence[Path], numbers: range, *, overwrite: bool) -> None:
    """Raise `InputError` before anything is written if an input is missing or an output is taken."""
    counts = Counter(folders)
    for video, folder in zip(videos, folders, strict=True):
        if video.is_dir():
            raise InputError(f"{video} is a folder; give its video files, such as {video / '*.mp4'}")
        if not video.is_file():
            raise missing_path(video, "video file")
        if counts[folder] > 1:
            raise InputError(f"several videos would be written to {folder}; rename them")
        files = _list_numbered(folder, numbers)
        if video.resolve() in map(Path.resolve, files):
            raise InputError(f"{video} would be replaced by its frames; choose another --out_dir")
        if files and not overwrite:
            advice = "choose another --out_dir, or give --overwrite, which replaces frames but never masks"
            raise InputError(f"{folder} already holds numbered images; {advice}")


def _list_numbered(folder: Path, numbers: range) -> list[Path]:
    """List the images that are named by one of the `numbers` alone. They may be frames or masks."""
    files = (file for file in sorted(folder.glob("*")) if file.suffix.lower() in FRAME_SUFFIXES)
    return [file for file in files if file.stem.isdecimal() and int(file.stem) in numbers]


def _protect_annotations(files: Sequence[Path], staged: Path, *, has_labels: bool) -> None:
    """Raise `InputError` unless each file equals its replacement in `staged`, or is evidently a frame."""
    advice = "nothing was changed; move the masks away and delete the old frames, or choose another --out_dir"
    by_number: dict[int, Path] = {}
    for file in files:
        other = by_number.setdefault(int(file.stem), file)
        if other != file or file.suffix != files[0].suffix:
            raise InputError(f"{file} or {files[0] if other == file else other} may be a mask, so {advice}")
    for file in files:
        values, new = read_values(file), staged / file.name
        if not has_labels and _is_natural_image(values):
            continue
        if not new.exists() or not np.array_equal(values, read_values(new), equal_nan=True):
            raise InputError(f"{file} may be a mask, so {advice}")


def _is_natural_image(values: np.ndarray) -> bool:
    """Return True if an image (H, W, C) has more texture than any label map, and is not a cut-out."""
    gray = values[..., :3].mean(axis=2)
    if np.isnan(gray).any() or len(np.unique(gray)) < _MIN_LEVELS:
        return False
    margin = _RINGING * np.ptp(gray)
    is_midtone = (gray > gray.min() + margin) & (gray < gray.max() - margin)
    return bool(np.mean(is_midtone & (gray != np.roll(gray, 1, axis=1))) > _MIN_TEXTURED)


def _replace_frames(folder: Path, staged: Path, numbers: range) -> None:
    """Move the files of `staged` into a folder, instead of its frames with these `numbers`."""
    folder.mkdir(exist_ok=True)
    for file in _list_numbered(folder, numbers):
        file.unlink()
    files = sorted(staged.iterdir())
    for file in files:
        file.replace(folder / file.name)
    logger.log(RESULT, "%s: %s", folder, count_text(len(files), "frame"))


def _write_frame(frame: RawImage, stem: Path, *, has_labels: bool) -> None:
    """Write a frame without loss, and add the file extension to its path."""
    pixels, is_gray = frame.colors, frame.colors.shape[2] == 1
    if pixels.dtype == np.uint8:
        pixels = 255 - pixels if frame.is_inverted else pixels
        if frame.opacity is not None:
            pixels = np.dstack([pixels, np.rint(255 * frame.opacity).astype(np.uint8)])
    elif pixels.dtype == np.uint16 and frame.white and not (is_gray or has_labels):
        # Other programs show the highest 8 bits of a color, in which 10 bits would be black.
        pixels = np.rint(pixels * ((2**16 - 1) / frame.white)).astype(np.uint16)
    pixels = pixels[..., 0] if pixels.shape[2] == 1 else pixels
    if pixels.dtype == np.uint8 or (pixels.dtype == np.uint16 and is_gray and not frame.is_inverted):
        Image.fromarray(pixels).save(stem.with_suffix(".png"), compress_level=3)
    else:
        gray = "miniswhite" if frame.is_inverted else "minisblack"
        photometric = gray if is_gray else "rgb"
        tifffile.imwrite(stem.with_suffix(".tif"), pixels, photometric=photometric, compression="zlib")


if __name__ == "__main__":
    cli.run(main)
