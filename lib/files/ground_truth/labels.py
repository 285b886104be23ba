"""Find and read the ground truth of images: label maps and annotation files, also inside zip files."""

import atexit
import logging
import re
import shutil
import tempfile
import zipfile
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from os.path import abspath, dirname, join
from pathlib import Path

import numpy as np
from scipy.sparse import coo_array

from lib.files.gdal import VECTOR_SUFFIXES, is_geotiff
from lib.files.ground_truth.annotation_files import (
    DRAWN_SUFFIXES,
    DrawnImage,
    lay_on_top,
    read_annotations,
)
from lib.files.ground_truth.assignment import (
    LABEL_SOURCES,
    assign_constraints,
    assign_keyframes,
    assign_truth,
    has_content,
)
from lib.files.ground_truth.label_maps import (
    LOSSY_SUFFIXES,
    LabelMapFile,
    is_natural_image,
    is_pickled,
    read_label_map,
)
from lib.files.ground_truth.meaning import Decision, Label, Labelled
from lib.files.ground_truth.vector_files import VectorFile
from lib.files.images import are_as_stored, is_image, read_stored
from lib.files.marks import SOFTWARE, mark_of, read_mark
from lib.files.pairing.candidates import (
    NUMBER,
    UNPACKED,
    CandidateFile,
    folder_of,
    is_pattern,
    list_files,
    to_candidates,
)
from lib.files.pairing.kinds import LABEL_WORD, without_kinds
from lib.files.pairing.listing import NAME, list_below
from lib.files.pairing.rule import Rule, pair_files
from lib.files.reading import named_errors
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError, missing_path
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_UNKNOWN_SIZE = 2048, 2048  # pixels on which shapes are compared if their file does not state the size

GEOJSON = ".geojson"
PICKLED = "holds pickled Python objects, which are never loaded"
# The outlines that this program writes start with these bytes. Other programs change them when they save.
_OUTLINES_START = re.compile(
    rb'{"type": "FeatureCollection", "features": \[{"type": "Feature", "properties": {"label": [01], "size"'
)


def find_labels(
    images: Collection[Path],
    sources: Iterable[str],
    *,
    is_truth: bool = False,
    are_frames: bool = False,
    parameter: str = LABEL_SOURCES,
) -> Labelled:
    """Return the labels of each image that has some in the given sources; see `lib.files.pairing.rule`.

    With `is_truth`, the labels serve as ground truth for training or evaluation, so unedited superpixels that
    this program wrote are skipped. Without it, they are accepted, for example as mask constraints. If the
    images `are_frames` of videos, constraints may go by position.

    Raises `InputError` if a source does not exist or cannot be read, if its numbers are shifted, or if
    several of its files match one image. The message then lists the value of `parameter` for each file.
    """
    candidates = _list_candidates(images, sources, is_truth=is_truth, parameter=parameter)
    assign = assign_truth if is_truth else assign_constraints
    return assign(images, candidates, are_frames=are_frames, parameter=parameter)


def orient_alike(found: Labelled, *, with_edges: bool = True) -> Labelled:
    """Return the labels of images, with the label maps of each folder marked by `are_as_stored`.

    A folder that does not show its orientation follows the other folders, if they agree.
    """
    folders: dict[Path, dict[Path, Path]] = {}  # the label map of each image
    for image, own in found.items():
        for file in (each.file for each in own if isinstance(each, LabelMapFile)):
            folders.setdefault(file.parent, {})[image] = file

    def judge(maps: dict[Path, Path]) -> bool | None:
        return are_as_stored(
            maps, lambda image: read_label_map(maps[image], is_named=True), with_edges=with_edges
        )

    kinds = {folder: kind for folder, maps in folders.items() if (kind := judge(maps)) is not None}
    usual = next(iter(kinds.values())) if len(set(kinds.values())) == 1 else None

    def orient(label: Label) -> Label:
        if isinstance(label, LabelMapFile):
            return replace(label, is_as_stored=kinds.get(label.file.parent, usual))
        return label

    return {image: list(map(orient, own)) for image, own in found.items()}


def find_keyframe_labels(
    frames: Collection[Path], sources: Iterable[str], corrections: Collection[Path] | None
) -> Labelled:
    """Return the annotations of the frames of a video, to which corrected outputs may have been added.

    Such masks are named like their frames, and an equal name would displace the other annotations. The two
    kinds are therefore paired separately. The masks with equal names come last for each frame.

    If the user has stated the files of the `corrections`, these are skipped.
    """
    skipped = {file.resolve() for file in corrections or ()}
    forms = {re.sub(r"\d+", "0", f"{frame.stem}.png") for frame in frames}
    outputs, others = [], []
    for candidate in _list_candidates(frames, sources, is_truth=True, parameter=LABEL_SOURCES):
        if candidate.file.resolve() in skipped:
            continue
        if re.sub(r"\d+", "0", candidate.file.name) in forms and Path(candidate.source) in (
            candidate.file,
            candidate.file.parent,
        ):
            outputs.append(replace(candidate, content=replace(candidate.content, is_like_output=True)))
        else:
            others.append(candidate)
    folders = {candidate.file.parent for candidate in outputs}
    previews = [
        each
        for each in others
        if isinstance(each.content, LabelMapFile) and each.file.parent in folders and _is_preview(each.file)
    ]
    if pair_files(frames, previews).keys() <= pair_files(frames, outputs).keys():  # The masks displace them.
        outputs, others = outputs + previews, [candidate for candidate in others if candidate not in previews]
    found: Labelled = defaultdict(list)
    for candidates in (others, outputs):
        for frame, labels in assign_keyframes(
            frames, candidates, keeps_listed=corrections is not None
        ).items():
            found[frame] += labels
    return orient_alike(found)


def _is_preview(file: Path) -> bool:
    """Return True for a file that shows an image. In a lossy format, that cannot be read as labels."""
    try:
        return is_natural_image(file, read_label_map(file, is_named=True))
    except InputError:
        return file.suffix.lower() in (*LOSSY_SUFFIXES, ".webp")


def _list_candidates(
    images: Collection[Path], sources: Iterable[str], *, is_truth: bool, parameter: str
) -> list[CandidateFile]:
    candidates: list[CandidateFile] = []
    for source in sources:
        path = Path(source.removesuffix(f"/{NAME}"))
        if is_pattern(str(path)):
            for candidate in to_candidates(images, source, list_files(images, source)):
                labels = read_files([candidate.file], is_truth=is_truth, strict=len(images) == 1)
                candidates += [replace(candidate, content=label) for label in labels]
        elif path.is_file() and not _is_supported(path):
            formats = ", ".join((*DRAWN_SUFFIXES, *VECTOR_SUFFIXES))
            text = f"{source}: this file format is not supported; give a label image, .npy, .zip, {formats}"
            raise InputError(text, parameter=parameter)
        elif path.exists():
            labels = read_files([path], is_truth=is_truth, strict=True)
            candidates += _make_candidates(labels, images, source=source, is_file=path.is_file())
        else:
            text = f"{source}: {missing_path(source, 'file or folder of labels')}"
            raise InputError(text, parameter=parameter)
    return [
        replace(each, content=replace(each.content, is_named=is_truth))
        if isinstance(each.content, LabelMapFile)
        else each
        for each in candidates
    ]


def find_labels_near(images: Collection[Path], files: Iterable[Path], *, are_frames: bool) -> Labelled:
    """Search `files` for the ground truth of images, if the user has named no source.

    Files next to the images are tried first, then files in other folders, and zip files last. GeoJSON files
    serve the images that have nothing else, because masks are often rasterized from them. Unedited
    superpixels that this program wrote are skipped.
    """
    folders, known = set(map(dirname, images)), set(images)
    parts: list[list[Path]] = [[], [], []]
    polygons = []
    for file in files:
        if file.suffix.lower() == GEOJSON:
            polygons.append(file)
        elif file not in known:
            parts[2 if file.suffix.lower() == ".zip" else dirname(file) not in folders].append(file)
    candidates: list[CandidateFile] = []
    for part, n_enough in zip(parts, (len(images), 1, 1), strict=True):
        candidates += _make_candidates(read_files(part, is_truth=True), images)
        paired = pair_files(images, list(filter(has_content, candidates)))
        if len(paired) >= n_enough:
            break
    vector_files = [VectorFile(file) for file in polygons if not is_unedited_output(file)]
    for image, match in pair_files(images, _make_candidates(vector_files, images)).items():
        if image not in paired:
            candidates += match.candidates
    return assign_truth(images, candidates, are_frames=are_frames)


def find_label_maps(
    image_like: Collection[Path], annotation_files: Collection[Path] = ()
) -> dict[Path, Path | None]:
    """Find the label maps among image files, and return the image of each map, or None if it has none.

    For a.jpg, the files a.png, a.0.png and a_mask.png are label maps. A file such as gas_mask.png is an image
    instead if it has a numbered label map or an annotation file of its own.
    """
    suffixes = defaultdict(set)  # The keys are paths without their file extension.
    for file in image_like:
        suffixes[file.with_suffix("")].add(file.suffix.lower())
    # A number before the extension is not enough, because "Screenshot 10.30.15.png" is an image. A numbered
    # label map must have a matching image, or must end in .0 and have no annotation of its own.
    names = {path.name for path in suffixes}
    extended = {name for name, following in pairwise(sorted(names)) if following.startswith(name)}
    extended |= {annotation_file.stem for annotation_file in annotation_files}
    numbered = {path for path in suffixes if NUMBER.search(path.name) and path.stem in names}
    numbered |= {path for path in suffixes if path.suffix == ".0" and path.name not in extended}
    if len(numbered) == len(suffixes):  # If all files are numbered, like render.0001.png, they are images.
        numbered = set()
    labelled = {path.with_suffix("") for path in (*numbered, *annotation_files)}
    maps: dict[Path, Path | None] = {}
    named = []  # These files are named like labels, but are images unless they match another image.
    for file in image_like:
        path, suffix = file.with_suffix(""), file.suffix.lower()
        if suffix == ".npy" or (suffix == ".png" and (path in numbered or suffixes[path] - {".png", ".npy"})):
            maps[file] = None
        elif suffix not in LOSSY_SUFFIXES and path not in labelled and LABEL_WORD.search(path.name):
            named.append(file)
    images = set(image_like) - maps.keys() - set(named)
    candidates = _make_candidates([*map(LabelMapFile, [*maps, *named])], images)
    # The number of gt0001.png is enough to find its frame, but face_mask_0001.png may be a frame itself.
    for image, (own, rule) in pair_files(images, candidates).items():
        files = [candidate.file for candidate in own]
        maps |= {file: image for file in files if rule is Rule.NAME or without_kinds(file.stem).isdecimal()}
    return maps


def _make_candidates(
    labels: Collection[Label], images: Collection[Path], *, source: str = "", is_file: bool = False
) -> list[CandidateFile]:
    """Return a `CandidateFile` for each label, with the paths from which `pair_files` finds its image.

    The images themselves are never labels. If the source `is_file` and holds a single label, that label
    belongs to the only image, whatever its name. A single vector file belongs to all GeoTIFF images.
    """
    known = {abspath(image) for image in images}
    candidates = []
    for label in labels:
        named_images = [*label.images] if isinstance(label, DrawnImage) else []
        # The images that train.json names are searched in a folder `train`.
        if named_images and label.file in named_images[0].parents:
            named_images = [
                label.file.with_suffix("") / image.relative_to(label.file) for image in named_images
            ]
        elif is_file and len(labels) == 1:
            is_vector = isinstance(label, VectorFile)
            owners = [image for image in images if len(images) == 1 or (is_vector and is_geotiff(image))]
            if owners:
                return [
                    CandidateFile(label.file, source, [_path_without_suffix(image)], label)
                    for image in owners
                ]
        if abspath(label.file) not in known:
            candidates.append(
                CandidateFile(label.file, source, [*map(_path_without_suffix, named_images)], label)
            )
    return candidates


def _path_without_suffix(file: Path) -> str:
    return join(folder_of(file), file.stem)


def read_files(paths: Collection[Path], *, is_truth: bool = False, strict: bool = False) -> list[Label]:
    """Read the labels in files, folders and zip files. Damaged annotation files are logged and skipped.

    With `is_truth`, superpixels that this program wrote are skipped unless they were edited. With `strict`, a
    damaged annotation file or a pickled array raises `InputError` if it is the only file.
    """
    labels: list[Label] = []
    for path in paths:
        suffix = path.suffix.lower()
        if path.is_dir() or suffix == ".zip":
            inside = list_below(path if path.is_dir() else unpack(path))
            labels += read_files(inside, is_truth=is_truth, strict=strict)
        elif suffix in VECTOR_SUFFIXES:
            labels.append(VectorFile(path))
        elif suffix in DRAWN_SUFFIXES:
            try:
                labels += read_annotations(path, is_truth=is_truth)
            except InputError as error:  # The file may belong to another program.
                if strict and len(paths) == 1:
                    raise
                log_once(logger, path, "%s; the file is skipped", error)
        elif not _is_supported(path):
            continue
        elif is_pickled(path):
            if strict and len(paths) == 1:
                raise InputError(f"{path} {PICKLED}; save the masks as PNG or TIFF")
            log_once(logger, "pickled", "%s %s; such files are skipped", path, PICKLED)
        elif is_truth and is_unedited_output(path):
            log_once(
                logger,
                "outputs",
                "%s is an unedited output of this program, not ground truth; such files are skipped",
                path,
            )
        else:
            labels.append(LabelMapFile(path))
    return labels


def _is_supported(file: Path) -> bool:
    """Return True if a file has a format that may contain labels."""
    return file.suffix.lower() in (".npy", ".zip", *DRAWN_SUFFIXES, *VECTOR_SUFFIXES) or is_image(file)


def is_unedited_output(file: Path) -> bool:
    """Return True for a visualization, label map or GeoJSON file of this program that nobody has edited."""
    if file.suffix.lower() == GEOJSON:
        with named_errors(file, VectorFile.kind), file.open("rb") as opened:
            return bool(_OUTLINES_START.match(opened.read(len(_OUTLINES_START.pattern))))
    mark = read_mark(file)
    if mark in ("", SOFTWARE):  # This mark has no checksum.
        return mark == SOFTWARE
    pixels = np.load(file) if file.suffix.lower() == ".npy" else read_stored(file).pixels
    # The mark of a class mask is that of its palette indices.
    return mark == mark_of(pixels) or (pixels.shape[2:] == (3,) and mark == mark_of(read_label_map(file)))


def read_labels(
    labels: Sequence[Label], size: tuple[int, int], image: Path | None, decision: Decision | None = None
) -> list[np.ndarray]:
    """Return the annotations of an image, each (H, W) int32, with the void and the frames of a `decision`.

    `size` is (H, W) of the image. `image` is its file, if it has one, and supplies the georeference and the
    EXIF orientation.

    Each numbered label map, such as `a.0.png`, is a separate annotation, and so is an entry of an annotation
    file that repeats another. All other files are combined into one annotation, in which objects are numbered
    from 1, smaller objects cover larger ones, and 0 is the background.
    """
    read = []
    for parts in split_annotations(labels):
        maps = (_read_with_void(part, size, image, decision or Decision()) for part in parts)
        read.append(next(maps) if len(parts) == 1 else join_objects(maps, size))
    return read


def split_annotations(labels: Sequence[Label]) -> list[list[Label]]:
    """Return the files of each annotation of an image; see `read_labels`."""
    annotations: dict[str | int, list[Label]] = defaultdict(list)
    for label in labels:
        number = NUMBER.search(label.file.stem)
        if number and isinstance(label, LabelMapFile):
            annotations[number[0]].append(label)
        else:
            idx = 0
            while any(_repeats(label, other) for other in annotations[idx]):
                idx += 1
            annotations[idx].append(label)
    return list(annotations.values())


def _repeats(label: Label, other: Label) -> bool:
    """Return True if one file lists an image twice, or if two annotation files outline the same objects."""
    if not isinstance(label, DrawnImage) or not isinstance(other, DrawnImage):
        return False
    if label.file == other.file and label.images == other.images:
        return True
    size = (int(label.size[0]), int(label.size[1])) if all(label.size) else _UNKNOWN_SIZE
    first, second = (np.ma.filled(each.read(size, None).labels, 0) for each in (label, other))
    if first.shape != second.shape:
        return False
    overlaps = coo_array((np.ones(first.size), (first.ravel(), second.ravel()))).toarray()
    areas, other_areas = overlaps.sum(axis=1)[1:], overlaps.sum(axis=0)[1:]
    n_coinciding = np.sum(3 * overlaps[1:, 1:] > areas[:, None] + other_areas)  # Their IoU is above 0.5.
    return bool(2 * n_coinciding > min(np.count_nonzero(areas), np.count_nonzero(other_areas)))


def _read_with_void(
    label: Label, size: tuple[int, int], image: Path | None, decision: Decision
) -> np.ndarray:
    """Read non-negative labels, (H, W) int32, with `VOID` for void pixels."""
    kept = np.ma.asarray(decision.read(label, size, image).labels)
    numbers, is_void = kept.data, kept.mask
    if kept.count() and not 0 <= kept.min() <= kept.max() <= np.iinfo(np.int32).max:
        numbers = np.searchsorted(np.unique(kept.compressed()), numbers)
    return np.where(is_void, VOID, numbers.astype(np.int32))  # An unsigned type cannot hold `VOID`.


def join_objects(maps: Iterable[np.ndarray], size: tuple[int, int]) -> np.ndarray:
    """Combine the objects of several label maps in one map, in which smaller objects cover larger ones."""
    joined, n_objects = np.zeros(size, np.int32), 0
    areas = np.full(size, joined.size + 1)  # This is the area of the topmost object at each pixel.
    for labels in maps:
        joined[(labels == VOID) & (joined == 0)] = VOID
        inside = np.nonzero(labels > 0)
        _, idx, counts = np.unique(labels[inside], return_inverse=True, return_counts=True)
        lay_on_top(joined, areas, inside, n_objects + 1 + idx, counts[idx])
        n_objects += len(counts)
    return joined


def unpack(archive: Path) -> Path:
    """Unpack a zip file into a temporary folder, deleted when the program ends."""
    parent = Path(tempfile.mkdtemp(prefix=UNPACKED))
    atexit.register(shutil.rmtree, parent, ignore_errors=True)
    # The path of the archive is kept, because its words tell images with the same name apart.
    folder = parent.joinpath(*archive.absolute().parts[1:])
    with named_errors(archive, "zip file"), zipfile.ZipFile(archive) as file:
        for entry in file.infolist():
            entry.filename = entry.filename.replace("\\", "/")  # PowerShell writes backslashes.
            with suppress(UnicodeError):  # macOS stores UTF-8 without the flag that says so
                entry.filename = entry.filename.encode("cp437").decode()
            file.extract(entry, folder)
    return folder
