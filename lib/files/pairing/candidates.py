"""List the files in the sources that the user names, for `lib.files.pairing.rule`, and suggest sources.

A source is a folder or zip file that holds the files, or one file, or a path in which `{name}` stands for the
name of the image: `masks/{name}_mask.png`. Without a folder, `{name}_mask.png` lies next to the images. For
datasets with one folder per scene, `*` in a path matches any name, and `**` any folders: `scenes/**/depth`.
"""

import os
import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache
from itertools import chain
from os.path import abspath, basename, dirname, isabs, join, normcase, split, splitext
from pathlib import Path
from typing import Any
from unicodedata import normalize

from lib.files.pairing.kinds import CHANNEL_WORD, FRAME_OR_LABEL_WORD, FRAME_WORD, without_kinds
from lib.files.pairing.listing import NAME, list_below
from lib.files.pairing.numbering import numbers_of
from lib.files.pairing.sequences import list_other_images
from lib.runtime.errors import InputError

UNPACKED = "superpixels_unpacked_"  # starts the names of temporary folders of zip files

OME = re.compile(r"(?i)\.ome$")  # QuPath takes this for a part of the file extension.
# This number of one of several annotations ends the stem of a file. In 10-20-30.500000, it is microseconds.
NUMBER = re.compile(r"(?!(?<=\D\d\d)\.\d{6})\.\d+\Z")


@dataclass(frozen=True, eq=False)
class CandidateFile:
    """A file that may belong to an image, or an entry of an annotation file."""

    file: Path
    source: str = ""  # the file, folder or pattern in which it was found, if the user has named that
    # The paths that the entry or a pattern gives for the image, without suffix, starting with the likeliest.
    image_paths: Sequence[str] = ()
    content: Any = None

    @cached_property
    def path(self) -> str:
        """The absolute path of the file without its suffix."""
        return join(folder_of(self.file), self.file.stem)

    @property
    def name(self) -> str:
        """The path that is compared with those of the images."""
        return self.image_paths[0] if self.image_paths else self.path

    def is_stated(self, folder: str) -> bool:
        """Return True if the user has named a folder in the path of the file."""
        names = abspath(self.source).split(os.sep)
        return bool(self.source) and basename(folder) in (*names, splitext(names[-1])[0])


def is_pattern(source: str) -> bool:
    """Return True if a path contains `{name}` or a wildcard."""
    return NAME in source or "*" in source


def fixed_folder(pattern: str) -> str:
    """Return the folder of a pattern up to its first `{name}` or wildcard; empty if it has none."""
    return dirname(pattern.replace(NAME, "*").partition("*")[0])


def for_all_scenes(path: str, photo: Path, photos: Collection[Path]) -> str:
    """Replace the folders in a path that are specific to one of several images with `**`."""
    own, *others = ({*Path(folder_of(each)).parts, each.stem} for each in (photo, *photos))
    specific = own - own.intersection(*others)
    parts = []
    for part in Path(path).parts:
        scene, _, kind = part.rpartition("_")  # as in 01_GT
        parts.append("**" if part in specific else f"*_{kind}" if scene in specific else part)
    return re.sub(r"\*\*([/\\]\*\*)+", "**", join(*parts))


def describe_lacking(
    photos: Collection[Path], found: Collection[Path], sources: Iterable[str], kind: str
) -> str:
    """Say how many photos have no file in some sources, and which files were looked for."""
    photo, *others = (photo for photo in photos if photo not in found)
    expected = []
    for source in sources:
        if is_pattern(source):
            expected.append(source.replace(NAME, photo.stem))
        elif Path(source).is_dir():
            expected += [f"{join(source, photo.stem)}.png", join(source, photo.stem, "*.png")]
        else:
            expected.append(f"an entry for {photo.name} in {source}")
    text = f"{len(others) + 1} of {len(photos)} images have no {kind}, such as {photo}"
    return f"{text}; expected {' or '.join(expected)}"


def ask_to_choose(
    photo: Path, choices: Iterable[Iterable[Path]], photos: Collection[Path], parameter: str
) -> InputError:
    """Return the error for a photo that several files, or groups of them, fit, with what chooses each."""
    whole = normalize("NFC", photo.stem)
    short = sorted((short for short, name in _short_names(photos).items() if name == whole), key=len)

    def to_pattern(file: Path) -> str:
        """Return the path of a file with `{name}` for the photo, from the folders on that differ."""
        stem = normalize("NFC", NUMBER.sub("", file.stem))
        found = (re.search(rf"(?<!\d){re.escape(name)}(?!\d)", stem) for name in short[::-1] if name)
        stem = next((stem[: each.start()] + NAME + stem[each.end() :] for each in found if each), "")
        folder, above = Path(folder_of(file)), Path(folder_of(photo))
        if folder == above and stem:
            return f"{stem}{file.suffix}"
        while stem and folder.name == above.name:
            folder, above = folder.parent, above.parent
        scenes = for_all_scenes(str(folder), photo, photos)
        # Other images in the same folder have other files, so a literal name would select only this image.
        is_alone = sum(each.parent == photo.parent for each in photos) <= 1
        path = join(
            scenes,
            file.name if is_alone and not stem else f"{stem or _mark_number(file, photo)}{file.suffix}",
        )
        if "**" in scenes and list_below(file.parent) == [file] and file.parent.name == basename(scenes):
            path = scenes  # in other scenes, the file may not be named after its image
        path = path.partition(f".zip{os.sep}")[2] or path
        below, rest_of_cwd = without_shared_start(abspath(path), os.getcwd())
        return path if rest_of_cwd else str(Path(*below))

    texts = [f"`{parameter}` {shlex.join(dict.fromkeys(map(to_pattern, files)))}" for files in choices]
    return InputError(f"several files match {photo.name}; choose: {', or '.join(texts)}")


def _mark_number(file: Path, image: Path) -> str:
    """Return the stem of a file with `{name}` for the number of its image, or else for all its numbers."""
    own = re.fullmatch(r"\D*(\d+)\D*", image.stem)
    found = own and re.search(rf"(?<![\d.])0*{int(own[1])}(?![\d.])", file.stem)
    found = found or re.search(r"\d(.*\d)?", file.stem)
    return file.stem[: found.start()] + NAME + file.stem[found.end() :] if found else "*"


def _short_names(photos: Collection[Path]) -> dict[str, str]:
    """Return the names of photos by what `{name}` may stand for.

    That is a name, also without words such as "image", or without an ending that all of several names share.
    """
    names = {normalize("NFC", photo.stem) for photo in photos}
    found = {without_kinds(name, FRAME_OR_LABEL_WORD): name for name in names}
    found |= {OME.sub("", name): name for name in names}
    for separator in re.finditer("[ _.-]", one := min(names, default="")):
        ending = one[separator.start() :]
        if len(names) > 1 and all(name.endswith(ending) for name in names):
            found = {name.removesuffix(ending): name for name in names} | found
    return found | {name: name for name in names}


def leave_out_files(pictures: Iterable[Path], sources: Iterable[str], roots: Collection[Path]) -> list[Path]:
    """Skip the files that belong to sources, in folders below `roots` or by a path with `{name}`."""
    pictures = list(pictures)
    real = cache(lambda folder: Path(os.path.realpath(folder)))  # without links
    for source in sources:
        start = fixed_folder(source) if is_pattern(source) else source
        if "*" in source and NAME not in source:
            pattern = _pattern_of(source)
            pictures = [file for file in pictures if not pattern.fullmatch(abspath(file))]
        elif (
            start and not any(real(root).is_relative_to(real(start)) for root in roots) and "*" not in source
        ):
            inside = {each for each in {*map(dirname, pictures)} if real(each).is_relative_to(real(start))}
            pictures = [file for file in pictures if dirname(file) not in inside]
        elif NAME in source and Path(source).name != NAME:
            pattern = _pattern_of(source)
            names = {file: match["name"] for file in pictures if (match := pattern.fullmatch(abspath(file)))}
            photos = {file.stem for file in pictures if file not in names}
            pictures = [file for file in pictures if basename(names.get(file, "")) not in photos]
    return pictures


def leave_out_channels(images: Iterable[Path], sources: Iterable[str], roots: Collection[Path]) -> list[Path]:
    """Skip the files of extra channels among images; see `leave_out_files`.

    If a source shares its folder with the images, its files are recognized by words such as `depth`.
    """
    images, sources = list(images), list(sources)
    kept = set(leave_out_files(images, sources, roots))
    channels = {file for file in images if CHANNEL_WORD.search(file.stem)} if sources else set()
    if 0 < len(channels) < len(images):
        others = [file for file in images if file not in channels]
        listed = {abspath(file) for source in sources for file in list_files(others, source)}
        channels = {file for file in channels if abspath(file) in listed}
        # In Replica, for example, the folder of depth0.png also holds frame0.jpg.
        numbered = {(file.parent, numbers_of(file)) for file in channels}
        frames = [file for file in others if FRAME_WORD.search(file.stem)]
        shared = {file.parent for file in frames if (file.parent, numbers_of(file)) in numbered}
        kept = kept - channels | {file for file in frames if file.parent in shared}
    return [file for file in images if file in kept]


def list_files(photos: Collection[Path], source: str) -> list[Path]:
    """List the files of a folder or pattern other than the images themselves; `{name}` matches any name."""
    known = {abspath(photo) for photo in photos}
    if NAME not in source or Path(source).name == NAME:
        known |= {f"{splitext(path)[0]}.png" for path in known if splitext(path)[1]}  # adjacent label maps
    if not is_pattern(source):
        return [file for file in list_below(Path(source)) if abspath(file) not in known]
    pattern, folders = _pattern_of(source), [Path(fixed_folder(source))]
    if NAME in source and not fixed_folder(source) and not dirname(source.partition(NAME)[0]):
        parents = {photo.parent for photo in photos}
        folders = [each for each in parents if parents.isdisjoint(each.parents)]
    files = chain.from_iterable(map(list_below, folders))
    return [file for file in files if abspath(file) not in known and pattern.fullmatch(abspath(file))]


def to_candidates(images: Collection[Path], source: str, files: Collection[Path]) -> list[CandidateFile]:
    """Return a candidate for each of the files of `list_files` that may belong to an image."""
    if not is_pattern(source):
        return [CandidateFile(file, source) for file in files]
    if NAME not in source:
        return list(_candidates_in_scenes(files, images, source))
    pattern, names = _pattern_of(source), _short_names([*images, *list_other_images(images, files)])
    named, numbered = [], []
    for file in files:
        if match := pattern.fullmatch(abspath(file)):
            above, short = split(match["folder"] + match["name"])
            short = normalize("NFC", short)
            if name := names.get(short) or names.get(NUMBER.sub("", short)):
                named.append(CandidateFile(file, source, [join(above, name)]))
            elif re.search(r"\d", short):
                numbered.append(CandidateFile(file, source, [join(above, short)]))
    # If {name}.png finds 1.png, it is meant to exclude 2_mask.png.
    forms = {re.sub(r"\d", "", candidate.file.stem) for candidate in named}
    return named + [
        candidate for candidate in numbered if not named or re.sub(r"\d", "", candidate.file.stem) in forms
    ]


def _candidates_in_scenes(
    files: Collection[Path], photos: Collection[Path], source: str
) -> Iterator[CandidateFile]:
    """Yield the candidates. The only file of a scene belongs to its only image, whatever its name."""
    photos_below = defaultdict(list)
    for photo in photos:
        for folder in Path(folder_of(photo), photo.name).parents:
            photos_below[folder].append(join(folder_of(photo), photo.stem))
    paths = {file: Path(folder_of(file), file.stem) for file in files}
    n_files_below = Counter(folder for path in paths.values() for folder in path.parents)
    for file, path in paths.items():
        scene = next((folder for folder in path.parents if folder in photos_below), path)
        is_pair = len(photos_below.get(scene, ())) == n_files_below[scene] == 1
        yield CandidateFile(file, source, photos_below[scene] if is_pair else ())


def _pattern_of(source: str) -> re.Pattern[str]:
    """Return the pattern of absolute paths in which `{name}` stands for a photo, maybe with folders.

    Without `{name}`, it also matches the files below a matching folder.
    """
    sep = re.escape(os.sep)

    def translate(text: str) -> str:
        """Escape a text, except for its wildcards."""
        escaped = re.escape(text).replace(rf"\*\*{sep}", f"(?:.*{sep})?")
        return escaped.replace(r"\*", f"[^{sep}]*")

    if NAME not in source:
        return re.compile(f"{translate(abspath(source))}(?:{sep}.+)?")
    start, *rest = source.split(NAME)
    folder, before = split(start)
    above = translate(join(abspath(folder), "")) if folder else f".*{os.sep}"
    after = "(?P=name)".join(map(translate, rest))
    suffix = "" if Path(source).suffix else r"(\.[^./]+)?"
    return re.compile(f"(?P<folder>{above}){translate(before)}(?P<name>.+?){after}{suffix}")


def without_shared_start(path: str, other: str) -> tuple[Sequence[str], Sequence[str]]:
    """Return the parts of two absolute paths after those that they share.

    Unlike `os.path.relpath` and `os.path.commonpath`, this accepts paths on different Windows drives.
    """
    parts, other_parts = Path(path).parts, Path(other).parts
    while parts and other_parts and normcase(parts[0]) == normcase(other_parts[0]):
        parts, other_parts = parts[1:], other_parts[1:]
    return parts, other_parts


def folder_of(file: Path) -> str:
    """Return the absolute path of the folder of a file; one from a zip file is beside that."""
    folder = dirname(file)
    return _clean_folder(folder if isabs(folder) else abspath(folder))


@lru_cache(maxsize=100_000)
def _clean_folder(folder: str) -> str:
    return re.sub(rf".*{UNPACKED}\w+", "", abspath(folder))
