"""Write videos as folders of frames, for annotation and training.

Each frame that inference reads from the file is written once and without loss, as
OUT_DIR/images/VIDEO/00000.png and so on. Colors of more than 8 bits and floats become TIFF files.
White in a 10-bit color video is 1023, and becomes 65535 in its frames. Gray videos keep their values.
"""

import argparse
import logging
import sys
from collections import Counter
from collections.abc import Sequence
from itertools import islice, product
from pathlib import Path

import numpy as np
import tifffile
from PIL import Image
from tqdm import tqdm

from lib import cli
from lib.cli.types import FLAG, non_negative_int
from lib.files.atomic import name_failed_write, own_folder, remove_leftovers
from lib.files.protection import Output, Stage, check_outputs, replace_together
from lib.files.seals import UNMARKED_SEAL, checksum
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
    text = "replace the numbered images in this range, even if they are not unedited frames of the same video"
    cli.add_shared(parser, "overwrite", help=text)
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
    _check_paths(args.videos, folders)
    with own_folder(args.out_dir), name_failed_write(parent):
        # Frames of another video with the same name are not a result of this command.
        kinds = [f"frames of {checksum(path)}" for path in args.videos]
        earlier = [
            Output(file, "out_dir", args.overwrite, kind)
            for folder, kind in zip(folders, kinds, strict=True)
            for file in _list_numbered(folder, numbers)
        ]
        check_outputs(earlier, args.videos)
        with stop_flag.raises_at_once():
            videos = [open_video(path, has_labels=args.masks) for path in args.videos]
        outputs = []
        for path, video, folder, kind in zip(args.videos, videos, folders, kinds, strict=True):
            if args.first >= len(video):
                raise InputError(f"--first {args.first}: {path} has only the frames 0 to {len(video) - 1}")
            remove_leftovers(folder)
            for idx, suffix in product(range(len(video))[numbers.start : numbers.stop], (".png", ".tif")):
                outputs.append(Output(folder / f"{idx:05}{suffix}", "out_dir", args.overwrite, kind))
        # No folder changes before all videos are decoded, and no file is deleted before the new ones exist.
        with replace_together(outputs) as stage, stop_flag.raises_at_once():
            written = {
                folder: write_frames(video, folder, numbers, stage, has_labels=args.masks)
                for video, folder in zip(videos, folders, strict=True)
            }
        for output in earlier:
            new = output.path.with_suffix(output.path.suffix.lower())  # A file system may ignore the case.
            is_new = new in written[new.parent] and output.path.exists() and new.samefile(output.path)
            if not is_new and not output.is_protected:
                output.path.unlink(missing_ok=True)
    for folder, files in written.items():
        logger.log(RESULT, "%s: %s", folder, count_text(len(files), "frame"))
    if not args.masks:
        example = args.out_dir / "masks" / folders[0].name / f"{args.first:05}.png"
        logger.log(RESULT, "Save the masks under the numbers of their frames, such as %s", example)
    return folders


def write_frames(video: Video, folder: Path, numbers: range, stage: Stage, *, has_labels: bool) -> set[Path]:
    """Write those frames of a video that have one of the `numbers`, and return their files."""
    frames = islice(enumerate(video.read_raw()), numbers.start, numbers.stop)
    n_frames = min(len(video), numbers.stop) - numbers.start
    watched = tqdm(frames, video.name, n_frames, unit="frame", disable=hides_progress())
    return {_write_frame(frame, folder / f"{idx:05}", stage, has_labels=has_labels) for idx, frame in watched}


def _check_paths(videos: Sequence[Path], folders: Sequence[Path]) -> None:
    """Raise `InputError` if an input is missing, or if two videos would share a folder."""
    counts = Counter(folders)
    for video, folder in zip(videos, folders, strict=True):
        if video.is_dir():
            raise InputError(f"{video} is a folder; give its video files, such as {video / '*.mp4'}")
        if not video.is_file():
            raise missing_path(video, "video file")
        if counts[folder] > 1:
            raise InputError(f"several videos would be written to {folder}; rename them")


def _list_numbered(folder: Path, numbers: range) -> list[Path]:
    """List the images that are named by one of the `numbers` alone. They are replaced or deleted.

    Raises `InputError` if they are not a single series, because masks then lie between the frames.
    """
    images = (file for file in sorted(folder.glob("*")) if file.suffix.lower() in FRAME_SUFFIXES)
    files = [file for file in images if file.stem.isdecimal() and int(file.stem) in numbers]
    by_number: dict[int, Path] = {}
    for file in files:
        other = by_number.setdefault(int(file.stem), file)
        if other != file or file.suffix != files[0].suffix:
            text = f"{file} or {files[0] if other == file else other} may be a mask"
            advice = "move the masks away, or choose another `out_dir`"
            raise InputError(f"{text}, and `overwrite` replaces only a single series of images; {advice}")
    return files


def _write_frame(frame: RawImage, stem: Path, stage: Stage, *, has_labels: bool) -> Path:
    """Write a frame without loss, and return its path with the file extension."""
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
        with stage(stem.with_suffix(".png")) as to:
            Image.fromarray(pixels).save(to, compress_level=3)
        return stem.with_suffix(".png")
    gray = "miniswhite" if frame.is_inverted else "minisblack"
    photometric = gray if is_gray else "rgb"
    with stage(stem.with_suffix(".tif")) as to:
        tifffile.imwrite(to, pixels, photometric=photometric, compression="zlib", software=UNMARKED_SEAL)
    return stem.with_suffix(".tif")


if __name__ == "__main__":
    cli.run(main)
