"""Explain why a dataset lacks ground truth, and name the label files that exist twice."""

import filecmp
import re
from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from os.path import join
from pathlib import Path

from lib.files.gdal import VECTOR_SUFFIXES
from lib.files.ground_truth.annotation_files import DRAWN_SUFFIXES
from lib.files.ground_truth.label_maps import is_pickled
from lib.files.ground_truth.labels import GEOJSON, PICKLED, Labelled, is_unedited_output, read_files
from lib.files.images import is_image
from lib.files.pairing.candidates import folder_of, list_files, to_candidates
from lib.files.pairing.kinds import LABEL_WORD
from lib.files.pairing.listing import NAME, list_visible
from lib.files.pairing.rule import pair_files
from lib.runtime.errors import InputError

ANNOTATE_FRAMES = (
    "annotate about ten frames from several videos, or segment without training: the pretrained fast_flow "
    "needs no annotations (segment.py VIDEO --flow)"
)

# Files with these extensions accompany images or shapefiles, and never hold ground truth.
_SIDECAR_SUFFIXES = (".tfw", ".jgw", ".pgw", ".wld", ".ovr", ".xmp", ".prj", ".dbf", ".shx", ".cpg")
# Browsers and file managers add this to a name that is taken: "a (1).json", "a(1).json" or "a - Copy.json".
_COPY_MARK = re.compile(r"(?: ?\(\d+\)|(?: -)? copy(?: \d+)?)+(?=\.\w+(?:$|[/\\]))", re.IGNORECASE)


def describe_unreadable(
    images: Sequence[Path], lacking: Sequence[Path], files: Sequence[Path], sources: Sequence[str]
) -> dict[Path, str]:
    """Return a description of the unusable label file of each `lacking` image that has one.

    The label files are searched in the `sources` that the user has named, or else among `files`. If all
    images lack ground truth, a file such as RoiSet.zip counts too, although its name matches no image.
    """
    if sources:
        candidates = [
            candidate
            for source in sources
            for candidate in to_candidates(images, source, list_files(images, source))
        ]
    else:
        candidates = to_candidates(images, "", files)
    candidates = [candidate for candidate in candidates if not _is_image_or_sidecar(candidate.file)]
    paired = pair_files(images, candidates)
    shared = []
    if len(lacking) == len(images):
        shared = [candidate for candidate in candidates if _suggests_labels(candidate.file)]
    is_unreadable, problems = cache(_is_unreadable), {}
    for image in lacking:
        for candidate in paired[image].candidates if image in paired else shared:
            if is_unreadable(candidate.file):
                problems[image] = f"{candidate.file} {_find_reason(candidate.file, is_named=bool(sources))}"
                break
    return problems


def _is_image_or_sidecar(file: Path) -> bool:
    return file.suffix.lower() in _SIDECAR_SUFFIXES or file.name.endswith(".aux.xml") or is_image(file)


def _is_unreadable(file: Path) -> bool:
    """Return False for a file that can be read, such as the superpixels that this program has exported."""
    suffix = file.suffix.lower()
    if suffix == ".npy":
        return is_pickled(file)
    if suffix == GEOJSON:
        return not is_unedited_output(file)
    if suffix in (".zip", *DRAWN_SUFFIXES):
        return not read_files([file])
    return True


def _suggests_labels(file: Path) -> bool:
    """Return True if the format or the name of a file suggests that it holds ground truth."""
    is_named = LABEL_WORD.search(f"{file.parent.name} {file.stem}") is not None
    return is_named or file.suffix.lower() in (".zip", *VECTOR_SUFFIXES)


def _find_reason(file: Path, *, is_named: bool) -> str:
    """Say why a file gave no ground truth. `is_named` is True if the user has named its source."""
    suffix = file.suffix.lower()
    if suffix == ".npy":
        return f"{PICKLED}; save the masks as PNG or TIFF"
    if suffix in VECTOR_SUFFIXES and not is_named and suffix != GEOJSON:
        return f"is read only if `label_sources` selects it, by its path or as '{NAME}{file.suffix}'"
    if suffix in VECTOR_SUFFIXES:
        return "has no polygon inside an image of that name; `label_sources` can assign it to other images"
    if suffix in (".zip", *DRAWN_SUFFIXES):
        return "has no outlines or masks of the image in a supported format; see docs/formats.md"
    return "has an unsupported format; export label maps as PNG or TIFF, or see docs/formats.md"


def reject_copies(labels: Labelled, sources: Sequence[str]) -> None:
    """Raise an InputError if a label file has two versions, like a.json and a (1).json after two downloads.

    The `sources` that the user has named settle it, if they select only one of the two.
    """
    is_selected = bool(sources) and all(NAME in source or Path(source).is_file() for source in sources)
    files_of = {image: {label.file for label in each} for image, each in labels.items()}
    used = set().union(*files_of.values())
    folders = {file.parent for file in used}
    versions = defaultdict(set)  # The keys are paths without the mark of a copy.
    for file in (file for folder in folders for file in list_visible(folder)):
        if file.is_file():
            versions[_original_path(file)].add(file)
    for image, own in files_of.items():
        if _COPY_MARK.search(image.name):  # The images themselves are numbered in this way.
            continue
        for file in own:
            copies = sorted(
                each for each in versions[_original_path(file)] if each in own or each not in used
            )
            is_settled = is_selected and len(own.intersection(copies)) == 1
            if not is_settled and not all(filecmp.cmp(file, each, shallow=False) for each in copies):
                paths = " and ".join(map(_shown_path, copies))
                raise InputError(
                    f"the ground truth exists twice, as {paths}; delete the outdated one, or select the "
                    "other with `label_sources`"
                )


def _shown_path(file: Path) -> str:
    """Return the absolute path of a file. For an unpacked file, the path leads through its zip file."""
    return join(folder_of(file), file.name)


def _original_path(file: Path) -> str:
    return _COPY_MARK.sub("", _shown_path(file))
