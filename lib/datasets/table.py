"""Read a table of samples. What it states is believed, so no pairing rule applies here.

`docs/formats.md` describes the columns, and `lib.outputs.pair_table` writes them.
"""

import csv
import difflib
import io
import logging
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from unicodedata import normalize

from lib.datasets.channels import Source, ValueFile, fill_gaps
from lib.datasets.samples import UNSPLIT, Sample, group_videos
from lib.files.gdal import VECTOR_SUFFIXES
from lib.files.ground_truth.annotation_files import DRAWN_SUFFIXES, DrawnImage, read_annotations
from lib.files.ground_truth.label_maps import LabelMapFile
from lib.files.ground_truth.labels import Label, unpack
from lib.files.ground_truth.vector_files import VectorFile
from lib.files.images import is_image
from lib.files.pairing.kinds import PARTS
from lib.files.reading import named_errors
from lib.files.stacks import StackEntry, open_stack
from lib.files.text import read_text, unescape_cell
from lib.files.values import split_array_name
from lib.optflow.files import FLOW_SUFFIXES
from lib.optflow.sources import FrameFiles
from lib.runtime.errors import InputError

logger = logging.getLogger(__name__)

COLUMNS = "split", "video", "image", "ground_truth", "extra", "flow", "backward_flow", "neighbors", "name"
SEPARATOR = "; "  # between the files in a cell

_ENTRY = re.compile(r"(?s)(?P<file>.+?) ?\[(?P<number>\d+) of (?P<count>\d+)\]")
_LEADS_OUT = re.compile(r"^[/\\]|^\w:|(^|[/\\])\.\.($|[/\\])")  # an absolute path, or one with ..
_NEIGHBORS = {"": True, "yes": True, "true": True, "no": False, "false": False}

Row = dict[str, str]  # the cell of each of `COLUMNS`


def read_table(path: Path) -> list[Sample]:
    """Return the samples in a CSV file. An `InputError` names the first row that cannot be used."""
    files, samples = _Files(path), {}
    rows = read_rows(path, logs_ignored=True)
    n_sources = max(len(split_cell(row["extra"])) for row in rows.values())
    files.n_users.update(row["ground_truth"] for row in rows.values())
    first_rows: dict[object, int] = {}  # of each image, and of each stated name
    for number, row in rows.items():
        with _naming_row(number):
            samples[number] = sample = _read_sample(row, files, n_sources)._replace(row_number=number)
            for key in filter(None, (sample.image, sample.name)):
                if first_rows.setdefault(key, number) != number:
                    advice = f"keep one row per image, and separate several files by '{SEPARATOR}'"
                    raise InputError(f"{key} is already in row {first_rows[key]}; {advice}")
    _check_flow(samples)
    if not any(sample.labels for sample in samples.values()):
        raise InputError("no row has ground truth")
    return _with_gaps(list(samples.values()), n_sources)


def read_rows(path: Path, *, logs_ignored: bool = False) -> dict[int, Row]:
    """Return the rows that are not empty, by their number in a spreadsheet. No other file is opened."""
    with named_errors(path, "table"):
        lines, header_idx = _split_lines(read_text(path))
    header = [*map(_column_name, lines[header_idx])]
    _check_header(header, logs_ignored=logs_ignored)
    rows = {}
    for number, line in enumerate(lines[header_idx + 1 :], header_idx + 2):
        if any(map(str.strip, line[len(header) :])):
            raise InputError(f"row {number} has more cells than the header; put quotes around each cell")
        cells = dict(zip(header, line, strict=False))
        row = {name: unescape_cell(cells.get(name, "")) for name in COLUMNS}
        if any(row.values()):
            rows[number] = row
    if not rows:
        raise InputError("the table has no rows below its header")
    return rows


def split_cell(cell: str) -> list[str]:
    """Return the entries of a cell. In the column `extra`, an empty entry stands for a missing file."""
    has_spaces = SEPARATOR in cell  # The names of these files may contain a semicolon without a space.
    return [entry.strip() for entry in re.split(r";(?: |$)" if has_spaces else ";", cell)] if cell else []


def split_entry(text: str) -> tuple[str, tuple[int, int] | None]:
    """Split `depth.npy[3 of 10]` into the file, and the index from 0 with the number of entries."""
    match = _ENTRY.fullmatch(text)
    return (match["file"], (int(match["number"]) - 1, int(match["count"]))) if match else (text, None)


class AnnotationFile:
    """The entries of an annotation file, which may list many images."""

    def __init__(self, file: Path) -> None:
        self.entries = read_annotations(file, is_truth=True)
        self._by_stem = defaultdict(list)
        for entry in self.entries:
            self._by_stem[entry.images[-1].stem].append(entry)

    def find(self, image: Path) -> list[DrawnImage]:
        """Return the entries whose paths end most like the path of an image, and at least in its stem."""
        entries = self._by_stem.get(image.stem, [])
        agreement = [_count_shared_parts(entry.images[-1], image) for entry in entries]
        best = [entry for entry, count in zip(entries, agreement, strict=True) if count == max(agreement)]
        if len({entry.images for entry in best}) > 1:
            return []
        return [entry for entry in best if entry.shapes] or best[:1]


class _Files:
    """Opens the files that the cells of a table name. A file that many rows share is read once."""

    def __init__(self, table: Path) -> None:
        self.n_users = Counter[str]()  # the number of rows with each cell of ground truth
        self._folder = os.path.realpath(table.parent)
        self._unpack, self._open_annotations = cache(unpack), cache(AnnotationFile)
        self._open_stack = cache(open_stack)

    def locate(self, text: str) -> Path:
        """Return the file that a cell names. Its path may lead through a zip file."""
        if path := self._find(text):
            return path
        expected = os.path.normpath(os.path.join(self._folder, text))
        problem = "is a folder, not a file" if os.path.isdir(expected) else "does not exist"
        raise InputError(f"{expected} {problem}; each path is absolute, or relative to the table")

    def split(self, cell: str) -> list[str]:
        """Return the result of `split_cell`, unless the cell names one file with a semicolon."""
        return [cell] if ";" in cell and self._find(cell) else split_cell(cell)

    def open_labels(self, text: str, image: Path) -> list[Label]:
        """Return the ground truth that a file holds for an image."""
        name, position = split_entry(text)
        file = self.locate(name)
        suffix = file.suffix.lower()
        if suffix in VECTOR_SUFFIXES:
            return [VectorFile(file)]
        if suffix == ".npy" or (suffix not in DRAWN_SUFFIXES and is_image(file)):
            return [LabelMapFile(file, is_named=True)]
        annotations = self._open_annotations(file) if suffix in DRAWN_SUFFIXES else None
        if annotations is None or not annotations.entries:
            raise InputError(f"{file} has no labels in a supported format; see docs/formats.md")
        entries = annotations.entries
        if position:
            return [entries[_check_position(position, len(entries), file)]]
        if len(entries) == 1 and (self.n_users[text] <= 1 or file in entries[0].images):
            return [*entries]
        if not (found := annotations.find(image)):
            advice = f"select an entry by its position, as in {file.name}[1 of {len(entries)}]"
            raise InputError(f"{file} lists no single image named {image.stem}; {advice}")
        return [*found]

    def open_channels(self, text: str) -> ValueFile | StackEntry | None:
        """Return the extra channels in a file, or in one entry of a stack."""
        if not text:
            return None
        source, position = split_entry(text)
        name, array_name = (source, None) if self._find(source) else split_array_name(source)
        file = self.locate(name)
        if position is None:
            return ValueFile(file, array_name)
        entries = self._open_stack(file, array_name, position[1])
        return entries[_check_position(position, len(entries), file)]

    def _find(self, text: str) -> Path | None:
        for spelling in dict.fromkeys([text, text.replace("\\", "/")]):  # Windows writes backslashes.
            path = os.path.normpath(os.path.join(self._folder, spelling))
            if os.path.isfile(path):
                return Path(path)
            start = Path(path).anchor
            for part in Path(path).parts[1:] if ".zip" in path.lower() else ():
                is_archive = start.lower().endswith(".zip") and os.path.isfile(start)
                start = os.path.join(self._unpack(Path(start)) if is_archive else start, part)
            if os.path.isfile(start):
                return Path(start)
        return None


def _split_lines(text: str) -> tuple[list[list[str]], int]:
    """Return the cells of each row, and the index of the header, which also shows the delimiter."""
    lines = io.StringIO(f"{text}\n", newline=None).readlines()
    for delimiter in ",;\t":
        with suppress(csv.Error):  # With another delimiter, a quote may remain open.
            for idx, cells in enumerate(csv.reader(lines, delimiter=delimiter, skipinitialspace=True)):
                if {"image", "ground_truth"} <= set(map(_column_name, cells)):
                    return _read_cells(lines, delimiter), idx
    raise InputError("needs a header with the columns image and ground_truth; see docs/formats.md")


def _read_cells(lines: Sequence[str], delimiter: str) -> list[list[str]]:
    """Return the cells of each row; raise an InputError if an unclosed quote would swallow later rows."""
    read = partial(csv.reader, delimiter=delimiter, skipinitialspace=True)
    reader, rows, start = read(lines), list[list[str]](), 0
    try:
        for cells in reader:
            if any("\n" in cell for cell in cells):  # In other rows, text after a closing quote is harmless.
                next(read((line.replace('" ', '"') for line in lines[start : reader.line_num]), strict=True))
            rows.append(cells)
            start = reader.line_num
    except csv.Error as error:
        raise InputError(f"has an unclosed quote in row {len(rows) + 1}; close or delete it") from error
    return rows


def _column_name(cell: str) -> str:
    return re.sub(r"[\s_-]+", "_", cell.strip().lower())


def _check_header(header: Sequence[str], *, logs_ignored: bool) -> None:
    """Reject a repeated or misspelled column, whose content would otherwise be ignored."""
    if repeated := [name for name in COLUMNS if header.count(name) > 1]:
        raise InputError(f"the header has the column {repeated[0]} twice")
    unknown = [name for name in header if name and name not in COLUMNS]
    absent = [name for name in COLUMNS if name not in header and name != "name"]
    for name in unknown:
        meant = [each for each in absent if name in (f"{each}_id", f"{each}_name", f"{each}_path")]
        if meant := meant or difflib.get_close_matches(name, absent, n=1, cutoff=0.8):
            raise InputError(f"the column {name} is unknown; name it {meant[0]}, or delete it")
    if unknown and logs_ignored:
        logger.info("ignored the columns %s of the table", ", ".join(unknown))


@contextmanager
def _naming_row(number: int) -> Iterator[None]:
    try:
        yield
    except InputError as error:
        raise InputError(f"row {number}: {error}") from error


def _read_sample(row: Row, files: _Files, n_sources: int) -> Sample:
    if not row["image"]:
        raise InputError("the image is missing")
    image = files.locate(row["image"])
    split = PARTS.get(row["split"].lower()) if row["split"] else UNSPLIT
    if split is None:
        raise InputError(f"the split {row['split']} is unknown; write train, val or test")
    entries = dict.fromkeys(filter(None, files.split(row["ground_truth"])))
    labels = [label for entry in entries for label in files.open_labels(entry, image)]
    if any(label.file == image for label in labels):
        raise InputError(f"{image.name} is its own ground truth")
    extra: list = [*map(files.open_channels, files.split(row["extra"]))] or [None] * n_sources
    if len(extra) != n_sources:
        text = f"extra has {len(extra)} of the {n_sources} files that other rows have"
        raise InputError(f"{text}; keep the semicolon of a missing file")
    if (uses_neighbors := _NEIGHBORS.get(row["neighbors"].lower())) is None:
        raise InputError(f"neighbors must be yes or no, not {row['neighbors']}")
    forward, backward = (files.locate(row[name]) if row[name] else None for name in ("flow", "backward_flow"))
    if _LEADS_OUT.search(row["name"]):
        raise InputError(f"the name {row['name']} leads out of the folder of the results")
    flow = FrameFiles(forward, backward, uses_neighbors=uses_neighbors and bool(row["video"]))
    video = " ".join(normalize("NFC", row["video"]).split())  # Invisible differences would divide a video.
    return Sample(image, labels, split, video, row["name"], extra, flow)


def _check_flow(samples: Mapping[int, Sample]) -> None:
    """Reject an HDF5 flow file unless it is the flow of a whole video, and a video of two kinds of rows."""
    videos = group_videos(list(samples.values()))
    for number, sample in samples.items():
        flow, first = sample.flow, videos.get(sample.video, [sample])[0].flow
        with _naming_row(number):
            if flow.backward and flow.backward.suffix.lower() not in FLOW_SUFFIXES:
                raise InputError("backward_flow must be a .flo, .npy or 16-bit KITTI .png file")
            if flow.uses_neighbors != first.uses_neighbors:
                raise InputError(f"neighbors differs from the first row of the video {sample.video}")
            if (flow.is_archive or first.is_archive) and not (flow == first and flow.uses_neighbors):
                raise InputError(
                    "an HDF5 flow file covers a whole video, so name it in each row of one video"
                )


def _with_gaps(samples: Sequence[Sample], n_sources: int) -> list[Sample]:
    """Replace the missing files of extra channels with gaps, which a warning counts."""
    annotated = [sample for sample in samples if sample.labels]
    images, columns = [sample.image for sample in annotated], []
    for idx in range(n_sources):
        sources: list = [sample.extra[idx] for sample in annotated]
        if not any(sources):
            raise InputError(f"no row with ground truth has file {idx + 1} of the column extra")
        columns.append(fill_gaps(images, sources, "the table"))
    extras: dict[Path, list[Source]] = {image: own for image, *own in zip(images, *columns, strict=True)}
    return [sample._replace(extra=extras.get(sample.image, ())) for sample in samples]


def _check_position(position: tuple[int, int], n_entries: int, file: Path) -> int:
    """Return the index of an entry. If their number differs, the file has changed since it was listed."""
    idx, n_stated = position
    if n_stated != n_entries or not 0 <= idx < n_entries:
        raise InputError(f"{file} has {n_entries} entries, so it has no entry {idx + 1} of {n_stated}")
    return idx


def _count_shared_parts(path: Path, other: Path) -> tuple[int, bool]:
    """Count the equal folders at the ends of two paths, and tell whether the file extensions are equal."""
    pairs = zip(path.parent.parts[::-1], other.parent.parts[::-1], strict=False)
    return [*(ours == theirs for ours, theirs in pairs), False].index(False), path.suffix == other.suffix
