"""Turn a folder into the rows of a table of samples. Each guess about its files starts here."""

import logging
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from os.path import dirname
from pathlib import Path

import numpy as np

from lib.datasets.bsds import find_ground_truth
from lib.datasets.channels import find_channels
from lib.datasets.guesses import guess_splits, look_like_videos, read_annotated
from lib.datasets.samples import USE_A_TABLE, Sample, sort_frames
from lib.files.gdal import VECTOR_SUFFIXES
from lib.files.ground_truth.annotation_files import DRAWN_SUFFIXES, read_annotations
from lib.files.ground_truth.label_folders import find_label_folders
from lib.files.ground_truth.label_maps import LabelMapFile, is_edge_map, is_field_of_view
from lib.files.ground_truth.label_problems import ANNOTATE_FRAMES, describe_unreadable, reject_copies
from lib.files.ground_truth.labels import (
    GEOJSON,
    Label,
    Labelled,
    find_label_maps,
    find_labels,
    find_labels_near,
    unpack,
)
from lib.files.ground_truth.meaning import warn_of_skipped_shapes
from lib.files.ground_truth.vector_files import VectorFile
from lib.files.images import DEFAULT_READER, ImageReader, is_image, read_image_shape
from lib.files.marks import PARTIAL, has_mark, read_mark
from lib.files.pairing.candidates import describe_lacking, fixed_folder, leave_out_channels, leave_out_files
from lib.files.pairing.kinds import IMAGE_WORDS, LABEL_WORD, PARTS
from lib.files.pairing.listing import NAME, list_below, list_visible, log_left_out
from lib.files.pairing.sequences import FrameSequence, by_frame, find_videos, videos_of
from lib.files.reading import advise_extraction
from lib.files.stacks import is_video
from lib.files.tiff import is_time_series
from lib.files.values import split_array_name
from lib.optflow.files import has_flow_layout
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import pair_stored_flow
from lib.runtime.errors import InputError, count_text
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_SPREADSHEET_SUFFIXES = (".xlsx", ".xls", ".ods", ".numbers")


def discover_samples(
    root: Path,
    *,
    label_sources: Sequence[str] = (),
    channel_sources: Sequence[str] = (),
    flow_paths: Sequence[str] | None = None,
    flow_method: str | None = None,
    reader: ImageReader = DEFAULT_READER,
) -> tuple[Path, list[Sample]]:
    """Find the images in a folder or zip file, with their files, their splits and their videos.

    Parameters
    ----------
    root : Path
        A folder or a zip file.
    label_sources : sequence of str
        Sources of ground truth, which may be relative to `root`; see `lib.files.pairing.candidates`.
        Without them, the ground truth is first searched next to the images. If some images have none there,
        the search continues in all of `root`, and next to `root` if that has a name such as `images`. Zip
        files are searched last.
    channel_sources : sequence of str
        Sources of extra channels; see `find_channels`.
    flow_paths, flow_method
        The sources of stored flow; see `FlowSettings`. Unless `flow_paths` is None, the user has stated that
        the images are the frames of videos. Otherwise, `look_like_videos` decides.
    reader : ImageReader
        Reads the few images on which the guesses depend.

    Returns
    -------
    folder : Path
        `root`, or the temporary folder with the content of the zip file.
    samples : list of Sample
        The images with ground truth. With `flow_paths`, the other frames of their videos are included.

    Raises
    ------
    InputError
        If no image has ground truth, or if the files can be paired in several ways.
    """
    if root.suffix.lower() in _SPREADSHEET_SUFFIXES:
        raise InputError("a table of samples must be a CSV file; save it as CSV UTF-8")
    if is_video(root) or is_time_series(root):
        raise InputError(advise_extraction(root))
    folder, are_frames = root if root.is_dir() else unpack(root), flow_paths is not None
    try:
        inputs = channel_sources or flow_paths or ()
        labels = _find_labeled_images(
            folder, label_sources, inputs, are_frames=are_frames, has_bands=bool(reader.bands)
        )
        labels = _without_partial_keyframes(labels)
        splits = guess_splits([image.relative_to(folder).parent for image in labels])
        samples = [Sample(*pair, split) for pair, split in zip(labels.items(), splits, strict=True)]
        samples = _add_channels(samples, channel_sources)
        _check_kind_of_labels(samples, reader, is_named=bool(label_sources))
    except InputError as error:
        if find_ground_truth(folder) is not None:
            raise InputError("this is the layout of BSDS500; give the folder as `bsds_root`") from error
        raise InputError(f"{error} ({USE_A_TABLE})") from error
    videos = videos_of(labels) if are_frames else by_frame(find_videos(labels))
    videos = {image: videos[image] for image in labels}
    samples = _add_videos(samples, videos, folder, reader, are_frames=are_frames)
    if flow_paths:
        settings = FlowSettings("", [*map(Path, flow_paths)], flow_method)
        samples = _add_flow_files(samples, videos, settings, reader)
    elif are_frames and (unnumbered := [video for video in videos.values() if not video.is_numbered]):
        text = "the frames in %s have no numbers, so they are taken in alphabetical order"
        log_once(logger, "no numbers", text, unnumbered[0].folder)
    return folder, samples


def _add_channels(samples: Sequence[Sample], sources: Sequence[str]) -> list[Sample]:
    """Give each sample its sources of extra channels."""
    for source in filter(is_video, map(Path, sources)):
        text = f"{source} is a video, which cannot be read in random order; save one file per frame"
        raise InputError(text, parameter="extra")
    extras: list = find_channels([sample.image for sample in samples], sources)
    return [sample._replace(extra=extra.sources) for sample, extra in zip(samples, extras, strict=True)]


def _check_kind_of_labels(samples: Sequence[Sample], reader: ImageReader, *, is_named: bool) -> None:
    """Reject boundary maps and field-of-view masks, which datasets often hold next to their ground truth."""
    first, read = samples[0].labels[0], []
    for sample in samples[:: len(samples) // 3 + 1] if isinstance(first, LabelMapFile) else ():
        with suppress(InputError):  # The error is reported when the image is used.
            read.append(read_annotated(sample, reader))
    if 2 * sum(is_edge_map(labels, image_rgb) for image_rgb, labels in read) > len(read):
        if not is_named:
            advice = "give `label_sources` with one label per region, or with these files to use them anyway"
            raise InputError(f"{first.file} is a boundary map; {advice}")
        logger.warning("%s looks like a boundary map, but each region needs its own label", first.file)
    if read and not is_named and all(is_field_of_view(labels) for _, labels in read):
        text = f"{first.file} looks like a field-of-view mask; give the ground truth with `label_sources`"
        raise InputError(text)


def _add_videos(
    samples: Sequence[Sample],
    videos: dict[Path, FrameSequence],
    folder: Path,
    reader: ImageReader,
    *,
    are_frames: bool,
) -> list[Sample]:
    """Name the video of each frame, add the frames without ground truth, and sort the frames by time."""
    rows = {sample.image: sample for sample in samples}
    sequences = [each for each in dict.fromkeys(videos.values()) if are_frames or each.is_numbered]
    are_videos = are_frames or look_like_videos(
        [[rows[file] for file in each.frames] for each in sequences], reader
    )
    names = {each: "/".join(filter(None, [each.name, each.title])) for each in sequences}
    counts, times = Counter(names.values()), {}
    for sequence, name in names.items():
        if counts[name] > 1 or not name:
            name = (sequence.folder.relative_to(folder) / sequence.pattern).as_posix()
        title = sequence.title if are_frames else sequence.stem
        for time, frame in enumerate(sequence.frames):
            rows[frame] = rows.get(frame, Sample(frame))._replace(video=name * are_videos, title=title)
            times[frame] = time
    by_path = sorted(rows.values(), key=lambda sample: sample.image.parts)
    return sort_frames(by_path, lambda sample: times[sample.image])


def _add_flow_files(
    samples: Sequence[Sample], videos: dict[Path, FrameSequence], settings: FlowSettings, reader: ImageReader
) -> list[Sample]:
    """Give each frame its stored flow. A video without any is an error only if its split is used."""
    rows = {sample.image: sample for sample in samples}
    owners: dict[Path, FrameSequence] = {}
    for sequence in dict.fromkeys(videos.values()):
        try:
            files = pair_stored_flow(sequence, videos, settings, reader, owners)
            rows |= {frame: rows[frame]._replace(flow=files[frame]) for frame in sequence.frames}
        except InputError as error:
            rows |= {frame: rows[frame]._replace(flow_error=str(error)) for frame in sequence.frames}
    return list(rows.values())


def _resolve_source(source: str, root: Path) -> str:
    """Return a source of ground truth with `root` as its prefix, if it is relative to `root`."""
    if "*" in source:
        return str(root / source) if (root / fixed_folder(source)).exists() else source
    folder = dirname(source.partition(NAME)[0])
    is_below = folder if NAME in source else not Path(source).exists()
    return str(root / source) if is_below and (root / (folder or source)).exists() else source


def _find_labeled_images(
    root: Path,
    label_sources: Sequence[str],
    channel_sources: Sequence[str],
    *,
    are_frames: bool,
    has_bands: bool,
) -> Labelled:
    """Return the ground truth of each image below a folder, and log where it was found.

    If the images `are_frames` of videos, most of them are expected to have no ground truth. The pages of a
    TIFF file are then points in time, unless the user `has_bands` selected among them.
    """
    image_like, annotation_files, other_files = _list_files(root)
    stacks = [file for file in image_like if are_frames and not has_bands and is_time_series(file)]
    skipped = {*stacks, *(_find_flow_arrays(image_like) if are_frames else ())}
    image_like = [file for file in image_like if file not in skipped]
    packed = [*filter(is_video, other_files), *stacks]
    channel_sources = [split_array_name(each)[0] for each in channel_sources]
    image_like = leave_out_channels(image_like, channel_sources, [root])
    label_sources = [_resolve_source(source, root) for source in label_sources]
    likely_images = leave_out_files(image_like, label_sources, [root])
    label_folders = find_label_folders(
        root, image_like, annotation_files, expects_images=are_frames or bool(label_sources)
    )
    likely_images = [file for file in likely_images if dirname(file) not in label_folders]
    frames = _find_frames_named_like_masks(likely_images, image_like) if are_frames else set()
    images: list[Path] = []
    found: Labelled = {}
    # The second pass finds images in a folder whose name suggests labels, such as `labelled`.
    for scope in (likely_images, image_like):
        if found or (images and label_sources):
            break
        maps = find_label_maps(scope, annotation_files).keys() - frames
        for sequence in find_videos(scope) if are_frames and maps else ():
            if sequence.is_numbered and not maps.isdisjoint(sequence.frames):  # A mask may lack its frame.
                maps.update(sequence.frames)
        images = [file for file in scope if not (file in maps or read_mark(file))] or images
        if images and label_sources:
            found = find_labels(images, label_sources, is_truth=True, are_frames=are_frames)
        elif images:
            found = find_labels_near(
                images,
                [*image_like, *annotation_files, *_list_nearby_annotations(root)],
                are_frames=are_frames,
            )
    if packed and not (found or (images and likely_images)):
        raise InputError(advise_extraction(packed[0]))
    if not images:
        archives = [file for file in annotation_files if file.suffix.lower() == ".zip"]
        if archives:
            raise InputError(
                f"no image outside zip files such as {archives[0].name}; unpack each into a folder"
            )
        raise InputError("no readable image (files named <name>.<number>.png are label maps)")
    warn_of_skipped_shapes(found)
    found = {image: found[image] for image in images if _has_objects(found.get(image, ()), image)}
    if are_frames:
        found = without_placeholders(images, found)
    if len(found) < len(images):
        files = [*image_like, *annotation_files, *leave_out_channels(other_files, channel_sources, [root])]
        advice = advise_extraction(packed[0]) if packed else ANNOTATE_FRAMES
        _report_lacking(images, found, files, label_sources, advice if are_frames else "")
    if stacks:
        logger.warning("skipped %s: %s", count_text(len(stacks), "TIFF stack"), advise_extraction(stacks[0]))
    reject_copies(found, label_sources)
    return found


def _without_partial_keyframes(found: Labelled) -> Labelled:
    """Skip the keyframes that are marked as partial, whose missing objects would count as background."""
    partial = {
        image: label.file
        for image, labels in found.items()
        for label in labels
        if label.file.suffix == ".png" and has_mark(label.file, PARTIAL)
    }
    if partial:
        text = (
            f"partial keyframes such as {next(iter(partial.values()))} lack objects of their frames; give "
            "the folder masks of that annotation as `label_sources`"
        )
        if len(partial) == len(found):
            raise InputError(text)
        logger.warning("skipped %s, because %s", count_text(len(partial), "frame"), text)
    return {image: labels for image, labels in found.items() if image not in partial}


def _find_flow_arrays(files: Sequence[Path]) -> list[Path]:
    """Return the .npy files that hold flow, judging by the first file of each sequence."""
    sequences = find_videos(file for file in files if file.suffix.lower() == ".npy")
    return [file for each in sequences if has_flow_layout(each.frames[0]) for file in each.frames]


def _find_frames_named_like_masks(images: Sequence[Path], files: Sequence[Path]) -> set[Path]:
    """Return the frames of videos such as images/mask_*.png that have labels of their name among `files`."""
    annotated = {file.stem for file in set(files).difference(images)}
    videos = find_videos(image for image in images if LABEL_WORD.search(image.stem))
    return {
        frame
        for video in videos
        if annotated & {each.stem for each in video.frames}
        for frame in video.frames
    }


def without_placeholders(
    frames: Sequence[Path], found: Labelled, shape: tuple[int, int] | None = None
) -> Labelled:
    """Skip the empty annotations of videos that have an annotation for every frame.

    Annotation tools export an empty entry for each frame that was not annotated. Training on these would
    teach the model to ignore the objects. The frames of a video file need their `shape`, (H, W).
    """
    videos = by_frame(find_videos(frames))
    sparse = {videos[frame] for frame in frames if frame not in found}
    kept = {
        frame: labels
        for frame, labels in found.items()
        if videos[frame] in sparse or not all(_is_empty(label, frame, shape) for label in labels)
    }
    if len(kept) < len(found):
        text = (
            "skipped %s with an empty annotation, because tools export one for every frame; to use "
            "empty annotations, leave one frame of their video without any"
        )
        logger.info(text, count_text(len(found) - len(kept), "frame"))
    return kept


def _report_lacking(
    images: Sequence[Path],
    found: Labelled,
    files: Sequence[Path],
    label_sources: Sequence[str],
    advice_for_videos: str,
) -> None:
    """Warn of the images without ground truth, or raise `InputError` if no image has any.

    `files` are the files of the dataset. If one of them was meant as ground truth, the message names it.
    `advice_for_videos` is empty unless the images are frames, most of which need no ground truth.
    """
    lacking = [image for image in images if image not in found]
    stems = {image.stem for image in lacking}
    for file in files:
        if file.suffix.lower() in DRAWN_SUFFIXES and (file.stem in stems or not found):
            read_annotations(file)  # This raises an error if the file is damaged.
    problems = describe_unreadable(images, lacking, files, label_sources)
    if problems and not found:
        raise InputError(f"the ground truth cannot be used: {next(iter(problems.values()))}")
    if not found:
        beside = f"{NAME}_mask.png" if images[0].suffix.lower() == ".png" else f"{NAME}.png"
        expected = label_sources or [beside, f"{NAME}.json", f"masks/{NAME}.png"]
        text = describe_lacking(images, (), expected, "labels")
        text += "" if label_sources else "; or give their location with `label_sources`"
        raise InputError(f"{text}; {advice_for_videos}" if advice_for_videos else text)
    if problems:
        text = "skipped %d images whose ground truth cannot be used: %s"
        logger.warning(text, len(problems), next(iter(problems.values())))
    if not advice_for_videos and (missing := [image for image in lacking if image not in problems]):
        text = "skipped %d images without ground truth, such as %s; `label_sources` can locate it"
        logger.warning(text, len(missing), missing[0])


def _list_files(root: Path) -> tuple[list[Path], list[Path], list[Path]]:
    """List the images and arrays below a folder, the annotation files, and all other files."""
    images, annotations, others = [], [], []
    for file in list_below(root):
        if file.suffix.lower() in (*DRAWN_SUFFIXES, GEOJSON, ".zip"):
            annotations.append(file)
        elif file.suffix.lower() == ".npy" or is_image(file):
            images.append(file)
        else:
            others.append(file)
    if skipped := [file for file in others if file.suffix.lower() not in VECTOR_SUFFIXES]:
        log_left_out(logger, skipped)
    return images, annotations, others


def _has_objects(labels: Sequence[Label], image: Path) -> bool:
    """Return False if an image has only vector files, and none of their polygons is inside the image.

    One georeferenced vector file is assigned to all images, although it may cover only some of them.
    """
    return not all(isinstance(label, VectorFile) and _is_empty(label, image) for label in labels)


def _is_empty(label: Label, image: Path, shape: tuple[int, int] | None = None) -> bool:
    """Return True for an annotation without objects. The background of a label map may have any value."""
    stored = label.read(shape or read_image_shape(image), image if image.is_file() else None)
    labels = np.ma.compressed(stored.labels)
    return not (labels != (labels[:1] if isinstance(label, LabelMapFile) else 0)).any()


def _list_nearby_annotations(root: Path) -> Iterator[Path]:
    """List the label folders and annotation files next to a folder such as `images` or `images/train`."""
    root = Path(os.path.abspath(root))
    for folder in (root, root.parent):
        words = set(re.findall(r"[a-z]+", folder.name.lower())) - {"dir"}
        if words and words <= IMAGE_WORDS | PARTS.keys():
            for entry in list_visible(folder.parent):
                is_label_folder = entry.is_dir() and entry != folder and LABEL_WORD.search(entry.name)
                if is_label_folder or entry.suffix.lower() in (".json", ".xml"):
                    yield entry
