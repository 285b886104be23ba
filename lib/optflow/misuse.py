"""Recognize optical flow that was given as extra channels, which are scalars without a direction."""

import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from lib.files.images import ImageReader
from lib.files.pairing.candidates import fixed_folder, is_pattern, list_files
from lib.files.pairing.sequences import videos_of
from lib.files.videos import video_of_images
from lib.optflow.archive import archive_name
from lib.optflow.consistency import explains_frames
from lib.optflow.files import has_flow_layout, read_flow_file
from lib.pipeline.preprocessing.resampling import fit_flow
from lib.runtime.errors import InputError

_FLOW_WORD = re.compile(r"(?<![a-z])(opt|optical)?flows?(?![a-z])", re.IGNORECASE)


def reject_named_flow(source: str) -> None:
    """Raise `InputError` if the formats or the names of the files in a source of channels show flow."""
    files = [Path(source)] if Path(source).is_file() else list_files([], source)
    folder = Path(fixed_folder(source) if is_pattern(source) else source)
    named = [file for file in files if _FLOW_WORD.search(f"{folder.name} {file.stem}")]
    is_flow = any(file.suffix.lower() == ".flo" or file.match(archive_name("*", "*")) for file in files)
    if is_flow or any(map(has_flow_layout, named[:1])):
        raise _wrong_option(folder)


def reject_matching_flow(image: Path, files: Sequence[Path], reader: ImageReader) -> None:
    """Raise `InputError` if a file of an image's channels describes the motion to the next frame."""
    for file in filter(has_flow_layout, files):
        is_flow = False
        with suppress(InputError, ValueError):  # The image is not followed by a frame of the same size.
            frames = videos_of([image])[image].frames
            pair = list(video_of_images(image.name, frames[frames.index(image) :][:2], reader=reader).read())
            flow = fit_flow(read_flow_file(file), pair[0].shape[:2])
            # Small values explain any frames, so the opposite direction must fail.
            is_flow = explains_frames([flow], pair) and not explains_frames([-flow], pair)
        if is_flow:
            raise _wrong_option(file.parent.parent if file.parent.name == image.parent.name else file.parent)


def _wrong_option(path: Path) -> InputError:
    text = f"{path} holds optical flow, but `extra` is for scalar channels such as depth"
    return InputError(f"{text}; give `flow` {shlex.quote(str(path))} instead, or `flow` alone to estimate it")
