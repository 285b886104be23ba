"""Tell folders of ground truth from folders of images, which may have names such as `face_mask` too."""

import os
from collections.abc import Collection
from pathlib import Path

from lib.files.ground_truth.annotation_files import DRAWN_SUFFIXES, DrawnImage
from lib.files.ground_truth.label_maps import LOSSY_SUFFIXES
from lib.files.ground_truth.labels import find_label_maps, read_files
from lib.files.pairing.kinds import FRAME_WORD, IMAGE_WORDS, LABEL_WORD, without_kinds


def find_label_folders(
    root: Path, image_like: Collection[Path], annotation_files: Collection[Path], *, expects_images: bool
) -> set[str]:
    """Return the folders below `root` whose image files are ground truth, by the names in their paths.

    If a path has names such as both `images` and `masks`, the last one decides. The names of videos and other
    scenes do not count. With `expects_images`, as for videos or if the labels are given, it takes less
    evidence to tell these names.
    """
    paths = {each: Path(each).relative_to(root).parts for each in set(map(os.path.dirname, image_like))}
    names = {name for path in paths.values() for name in path}
    # In face_mask/masks and face_mask_GT, the plain name says what the files are.
    scenes = {name for path in paths.values() if any(map(_is_plain, path)) for name in path}
    scenes |= {name.rpartition("_")[0] for name in names if _is_plain(name.rpartition("_")[2])}
    scenes |= _find_video_names(image_like, annotation_files) if expects_images else set()
    # The folder 01_GT belongs to the scene 01, unless it is mirrored like a scene, as by masks/01_GT.
    mirrored = {path[-1] for path in paths.values() if len(path) > 1 and _is_plain(path[-2])}
    scenes = mirrored | {name for name in scenes if without_kinds(name) not in names - {name}}
    telling = {name for name in names if _is_plain(name) or (LABEL_WORD.search(name) and name not in scenes)}
    folders = set()
    for folder, path in paths.items():
        deciding = [name for name in path if name in telling or name.lower() in IMAGE_WORDS]
        # If there is masks/mask, then images/mask holds the frames of a video.
        if (
            deciding
            and deciding[-1] in telling
            and not (path[-1] in mirrored and _is_in_images(Path(folder)))
        ):
            folders.add(folder)
    return folders


def _find_video_names(image_like: Collection[Path], annotation_files: Collection[Path]) -> set[str]:
    """Return names such as face_mask of folders that lie in `images`, or hold JPEG or annotated files."""
    doubtful = [
        file for file in image_like if LABEL_WORD.search(file.parent.name) and not _is_plain(file.parent.name)
    ]
    drawn = read_files(
        [file for file in annotation_files if doubtful and file.suffix.lower() in DRAWN_SUFFIXES]
    )
    listed = (path for label in drawn if isinstance(label, DrawnImage) for path in label.images)
    annotated = {(path.parent.name, path.stem) for path in listed}
    frames = [*filter(None, find_label_maps(doubtful).values())]
    frames += [file for file in doubtful if (file.parent.name, file.stem) in annotated]
    # A folder such as binary_masks, or one next to `frames`, holds labels in any format and under any path.
    with_frames = {file.parent.parent for file in image_like if FRAME_WORD.fullmatch(file.parent.name)}
    for file in doubtful:
        holds_labels = (
            file.parent.name.lower().endswith(("masks", "labels")) or file.parent.parent in with_frames
        )
        if not holds_labels and (_is_in_images(file.parent) or file.suffix.lower() in LOSSY_SUFFIXES):
            frames.append(file)
    return {file.parent.name for file in frames}


def _is_in_images(folder: Path) -> bool:
    return FRAME_WORD.fullmatch(Path(os.path.abspath(folder)).parent.name) is not None


def _is_plain(name: str) -> bool:
    """Return True for a name such as `masks` or `ground_truth`, which only says what its files are."""
    return LABEL_WORD.search(name) is not None and not without_kinds(name)
