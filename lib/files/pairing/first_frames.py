"""Give the first frame of a video the labels that are named like the video, such as sample7.png."""

import re
import shlex
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from glob import escape
from os.path import basename, dirname, join
from pathlib import Path

from lib.files.pairing.kinds import FRAME_WORD, spell, words_of
from lib.files.pairing.listing import NAME, list_visible
from lib.files.pairing.numbering import in_order
from lib.files.pairing.places import Claim, folder_of
from lib.files.pairing.sequences import is_in_video_file, name_video
from lib.runtime.errors import InputError


def claim_first_frames(frames: Collection[Path], claims: Sequence[Claim]) -> list[Claim]:
    """Return the claims, of which those that are named like a video now name its first frame.

    If sample7.png is such a file, sample8.png next to it belongs to another video, and is skipped. Raises
    `InputError` if a name has two readings.
    """
    by_folder, videos = defaultdict(list), defaultdict(list)
    for frame in frames:
        by_folder[folder_of(frame)].append(frame)
    for folder, own in by_folder.items():
        videos[spell(name_video(Path(folder)))].append(own)
    first_frames: dict[Claim, Path] = {}
    for claim in claims:
        words = spell(basename(claim.name))
        for length in range(len(words), 0, -1):
            if len(found := videos.get(words[:length], ())) == 1:
                if _is_of_first_frame(claim, words[length:], found[0]):
                    first_frames[claim] = in_order(found[0])[0]
                break
    forms = {_form_of(claim) for claim in first_frames}
    renamed = []
    for claim in claims:
        if frame := first_frames.get(claim):
            renamed.append(replace(claim, image_paths=[join(folder_of(frame), frame.stem)]))
        elif _form_of(claim) not in forms:
            renamed.append(claim)
    return renamed


def _is_of_first_frame(claim: Claim, ending: Sequence[str], frames: Sequence[Path]) -> bool:
    """Return True if a name that starts with that of a video, followed by `ending`, has no frame number."""
    name, video = basename(claim.name), Path(folder_of(frames[0]))
    start, first = spell(name)[: -len(ending) or None], spell(frames[0].stem)
    if "".join(start).isdecimal() or first[:-1] == start[:-1] != ():
        # In the video 7, the name 7.png may also be that of a frame.
        return name == video.name and _names_no_frame(claim, frames)
    if all(map(str.isalpha, ending)):  # The frames may have no numbers either, as in cat_a.jpg.
        return not any(
            own and spell(name)[: len(own)] == own for own in (spell(each.stem) for each in frames)
        )
    if not claim.image_paths and first[: len(start)] != start:
        _reject_numbered_objects(claim.file, frames)
    return False


def _names_no_frame(claim: Claim, frames: Sequence[Path]) -> bool:
    """Return True if a file with the number of a video, and all numbered files next to it, name videos."""
    name, video = basename(claim.name), Path(folder_of(frames[0]))
    videos = {name} | {path.stem for path in list_visible(video.parent)}
    stems = {file.stem for file in list_visible(claim.file.parent, f"*{escape(claim.file.suffix)}")}
    numbered = {stem for stem in stems if re.sub(r"\d+", "0", stem) == re.sub(r"\d+", "0", name)}
    if video.name in claim.file.parent.parts[-2:] or not numbered <= videos:
        return False
    if name not in {frame.stem for frame in frames[1:]}:
        return True
    if is_in_video_file(frames[0]):
        text = f"{claim.file} is named like its video, and like one of its frames"
        raise InputError(f"{text}; rename it to {frames[0].stem}.png, or to frame_{name}.png")
    return False


def _reject_numbered_objects(file: Path, frames: Sequence[Path]) -> None:
    """Raise `InputError` for clip_1.png and clip_2.png, which may be two frames or two objects."""
    found = re.fullmatch(r"(.*\D)([1-9])(\D*)", file.stem)
    if not found or FRAME_WORD.search(found[1].removeprefix(name_video(frames[0].parent))):
        return
    start, number, end = found.groups()
    files = list_visible(file.parent, f"{escape(start)}[0-9]*{escape(end + file.suffix)}")
    numbers = {each.stem.removeprefix(start).removesuffix(end) for each in files}
    is_counted = numbers - {"0"} == set("123456789"[: len(numbers - {"0"})])
    first = in_order(frames)[0].stem
    if is_counted and len(numbers) < len(frames) - 1 and numbers != set(words_of(first)[-1:]):
        pattern = shlex.quote(str(file.with_stem(start + NAME + end)))
        raise InputError(
            f"the {number} in {file} may count frames or objects; for frames, give the pattern {pattern}; "
            f"for objects of the first frame, rename the files as in {first}_{number}{file.suffix}"
        )


def _form_of(claim: Claim) -> tuple[str, str]:
    """Return the folder of a claim, and its name with zeros for all numbers."""
    return dirname(claim.name), re.sub(r"\d+", "0", basename(claim.name))
