"""Find images by name, folder or pattern, and plan their output files."""

import glob
import itertools
import logging
import math
import mimetypes
import os
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from PIL import Image

from lib.files.atomic import check_output_file
from lib.files.gdal import NEEDS_PYOGRIO, VECTOR_SUFFIXES, import_rasterio
from lib.files.images import is_image, read_image_shape
from lib.files.marks import read_mark
from lib.files.pairing.candidates import leave_out_channels, leave_out_files
from lib.files.pairing.kinds import VIDEO_SUFFIXES
from lib.files.pairing.listing import NAME, list_below, log_left_out
from lib.files.protection import Output, check_outputs
from lib.files.reading import is_tiff
from lib.files.values import ARRAY_SUFFIXES, split_array_name
from lib.jobs.options import ImageOptions
from lib.outputs.writing import NESTED_LABEL_SUFFIX, OUTPUT_SUFFIXES, OutputFiles, option_of
from lib.runtime.defaults import ANNOTATION_SUFFIXES
from lib.runtime.errors import InputError, missing_path, need

if TYPE_CHECKING:
    from lib.datasets.channels import ChannelFiles
    from lib.files.ground_truth.labels import Label
    from lib.optflow.sources import FlowOfFrame, FlowOfImage

logger = logging.getLogger(__name__)

_ENDINGS = {*ARRAY_SUFFIXES, *VECTOR_SUFFIXES, *itertools.chain.from_iterable(OUTPUT_SUFFIXES.values())}

RESULT_FILE, RESULT_FOLDER = "results.png", "results"  # overlays without --out
_MAX_PNG_PIXELS = 2**26  # A PNG file is written at once, which takes 2 GB at this size.

# Returns the flow or other extra channels of each image.
FindExtras = Callable[[Sequence[Path]], "Sequence[FlowOfFrame | FlowOfImage | ChannelFiles]"]


class ImageJob(NamedTuple):
    """Image file, with its mask and extra channels, and the files to write for it."""

    image: Path
    files: OutputFiles
    mask: Sequence[Label] | None = None  # of the pixels to segment; empty if it is missing
    extra: FlowOfFrame | FlowOfImage | ChannelFiles | None = None
    within: Sequence[Label] = ()  # objects whose boundaries no superpixel crosses
    focus: Sequence[Label] = ()  # focus maps
    points: Sequence[tuple[float, float]] = ()  # (x, y) on objects in focus, instead of `focus`

    @property
    def overlay(self) -> Path:
        """The path of the overlay, which every job has."""
        assert self.files.overlay is not None
        return self.files.overlay

    @property
    def inputs(self) -> list[Path]:
        """The files that are read."""
        labels = *self.within, *self.focus, *(self.mask or ())
        return [self.image, *(self.extra.files if self.extra else []), *(label.file for label in labels)]


def advise_single_video(video: Path) -> str:
    """Return the advice for a video that is one of several inputs, or lies in a folder."""
    return f"{video} is a video; give each video as the only input of a run"


def plan_jobs(
    options: ImageOptions,
    find_extras: FindExtras | None = None,
    *,
    skipped: Collection[Path] = (),
    advise_on_video: Callable[[Path], str] = advise_single_video,
) -> tuple[list[ImageJob], dict[Path, str], Path | None]:
    """Find the images that the options name, and plan the output files of each.

    Also returns the output folders of a run over several images, each with its option, and the COCO file that
    all images share, if there is one.

    An output is a file, a folder, or a path in which `{name}` stands for the image. The name is the path
    below the given folder, without its file extension. If two images would share a name, it is the path below
    all given folders, with the extension if necessary. Masks, extra channels and outputs are never taken for
    images, and neither are the `skipped` files; see `lib.files.pairing.candidates`.

    Raises `InputError` if no image is found, or if an output cannot be written. If only videos are found,
    `advise_on_video` words it.
    """
    first = Path(options.image[0])
    is_file = not first.is_dir() and (first.exists() or not glob.has_magic(options.image[0]))
    is_single = len(options.image) == 1 and is_file
    roots = _find_images(options.image, advise_on_video)
    templates = _output_templates(options, is_single=is_single)
    folders = {}
    if not is_single:
        channels = [split_array_name(source)[0] for source in options.channel_sources]
        constraints = [*options.within, *options.focus, *filter(None, [options.mask])]
        folders = {_folder_of(path): option_of(kind) for kind, path in templates.items() if NAME in path}
        images = leave_out_files(roots, [*map(str, folders), *constraints], set(roots.values()))
        images = _skip_label_maps(leave_out_channels(images, channels, set(roots.values())))
        if others := {file.resolve() for file in skipped}:
            images = [file for file in images if file.resolve() not in others]
        roots = {file: roots[file] for file in images}
    if not roots:
        text = f"{' '.join(options.image)}: no image found outside the folders of outputs and masks"
        raise InputError(text, parameter="images")

    coco_file = None
    if len(roots) > 1 and NAME not in templates.get("annotations", NAME):
        from lib.jobs.annotation_output import parts_folder

        coco_file = Path(templates["annotations"])
        if options.style.annotation_format not in (None, "coco"):
            text = f"{coco_file} is for all images, but labelme has a file for each image; give a folder"
            raise InputError(text, parameter="save_annotations")
        templates["annotations"] = str(parts_folder(coco_file) / f"{NAME}.json")
    if templates.get("outlines", "").lower().endswith(".gpkg"):
        need("pyogrio", NEEDS_PYOGRIO)
        if any(map(is_tiff, roots)):
            import_rasterio()
    jobs = _create_jobs(_name_images(roots), templates, options, find_extras)
    if options.spixel_size is not None and templates["overlay"] != options.out:  # The format is our choice.
        jobs = [_prefer_tiff(job) for job in jobs]
    return jobs, folders, coco_file


def _create_jobs(
    names: Mapping[Path, str],
    templates: Mapping[str, str],
    options: ImageOptions,
    find_extras: FindExtras | None,
) -> list[ImageJob]:
    """Pair each image with its other inputs and its output files."""
    extras = [None] * len(names) if find_extras is None else find_extras(list(names))
    masks, objects, in_focus = {}, {}, {}
    if options.mask is not None or options.within or options.focus:
        from lib.datasets.constraints import find_known  # The readers of annotations take time to load.

        if options.mask is not None:  # Only the images without a mask fail.
            masks = dict.fromkeys(names, ()) | find_known(names, [options.mask], parameter="mask")
        objects = find_known(names, options.within, parameter="within") if options.within else {}
        in_focus = find_known(names, options.focus, parameter="focus") if options.focus else {}
    jobs = []
    for (file, name), channels in zip(names.items(), extras, strict=True):
        files = {kind: Path(template.replace(NAME, name)) for kind, template in templates.items()}
        known = objects.get(file, ()), in_focus.get(file, ())
        jobs.append(ImageJob(file, OutputFiles(**files), masks.get(file), channels, *known, options.points))
    return jobs


def _prefer_tiff(job: ImageJob) -> ImageJob:
    """Return a job whose overlay is a TIFF file if its image is too large for PNG."""
    if count_pixels(job.image) <= _MAX_PNG_PIXELS:
        return job
    return job._replace(files=job.files._replace(overlay=job.overlay.with_suffix(".tif")))


def count_pixels(image: Path) -> int:
    """Return the number of pixels of an image file, or 0 if it cannot be read, which is reported later."""
    with suppress(InputError):
        return math.prod(read_image_shape(image))
    return 0


def _output_templates(options: ImageOptions, *, is_single: bool) -> dict[str, str]:
    """Return the path of each requested output; it holds `{name}` for several images and for a folder."""
    templates = {}
    for kind, allowed in OUTPUT_SUFFIXES.items():
        path = getattr(options, option_of(kind))
        if kind == "overlay" and path is None:
            path = RESULT_FILE if is_single else RESULT_FOLDER
        if path is None:
            continue
        if kind == "labels" and options.levels:
            allowed = (NESTED_LABEL_SUFFIX,)
        elif kind == "annotations" and options.style.annotation_format:
            allowed = (ANNOTATION_SUFFIXES[options.style.annotation_format],)
        templates[kind] = _to_template(path, allowed, option_of(kind), is_single=is_single)
        if templates[kind].lower().endswith(".h5"):
            need("h5py", "HDF5 files need another package: pip install h5py")
        if templates[kind].lower().endswith(".zip"):
            from lib.outputs.annotations import check_cvat_count

            check_cvat_count(options.nspix)
    return templates


def _to_template(path: str, allowed: tuple[str, ...], option: str, *, is_single: bool) -> str:
    """Check the path of an output against the `allowed` file extensions, and add `{name}` to a folder."""
    suffix = Path(path).suffix.lower()
    if NAME in path:
        if suffix not in allowed:
            raise InputError(f"{path}: the name must end in {', '.join(allowed)}", parameter=option)
        return path
    # A name with an unknown extension may be a folder, such as overlays.final.
    has_extension = suffix in _ENDINGS or mimetypes.guess_type(f"a{suffix}")[0] is not None
    if path.endswith(("/", os.sep)) or Path(path).is_dir() or not (is_single or has_extension):
        return str(Path(path) / f"{NAME}{allowed[0]}")
    if not is_single and suffix in allowed and suffix != ".json":  # One COCO file can hold many images.
        advice = f"give a folder, or a name such as {NAME}{Path(path).suffix}"
        raise InputError(
            f"{path} is a single file, but the input may have several images: {advice}", parameter=option
        )
    check_output_file(option, Path(path), allowed)
    return path


def _folder_of(template: str) -> Path:
    """Return the deepest folder that holds all files of a path with `{name}`."""
    return Path(os.path.dirname(template[: template.index(NAME)])).resolve()


def _find_images(given: Sequence[str], advise_on_video: Callable[[Path], str]) -> dict[Path, Path]:
    """Return the images, each with the folder that its name starts below."""
    images: dict[str, tuple[Path, Path]] = {}  # by absolute path: an image given twice is segmented once
    left_out: set[Path] = set()
    for value in given:
        root = Path(value)
        if root.is_file():
            root, files = root.parent, [root]
        elif root.is_dir():
            files = [file for file in list_below(root) if not read_mark(file)]
        else:
            root, files = _match(value)
        is_folder = root == Path(value)
        for file in files:
            if is_folder and not is_image(file):
                left_out.add(file)
            else:
                images.setdefault(os.path.abspath(file), (file, root))
    found = {file for file, _ in images.values()}
    videos = [file for file in sorted(found | left_out) if file.suffix.lower() in VIDEO_SUFFIXES]
    if videos and found <= {*videos}:
        raise InputError(advise_on_video(videos[0]))
    if left_out:
        log_left_out(logger, left_out)
    return dict(images.values())


def _match(pattern: str) -> tuple[Path, list[Path]]:
    """Return the files that a pattern matches, after the folder that it starts with."""
    if not glob.has_magic(pattern):
        raise missing_path(pattern, "image file")
    path = Path(pattern)
    root = next(parent for parent in path.parents if parent.is_dir())  # whose name may hold brackets
    pattern = os.path.join(glob.escape(str(root)), path.relative_to(root))
    found = [Path(file) for file in sorted(glob.glob(pattern, recursive=True)) if Path(file).is_file()]
    if not found:
        raise InputError(f"{path}: no file matches", parameter="images")
    return root, found


def _skip_label_maps(files: Collection[Path]) -> list[Path]:
    """Skip the label maps next to their images, if they have one channel and the size of the image."""
    from lib.files.ground_truth.labels import find_label_maps

    found = set()
    for file, image in find_label_maps(files).items():
        with suppress(InputError, OSError), Image.open(file) as labels:  # Errors are reported later.
            has_size = image is not None and read_image_shape(file) == read_image_shape(image)
            if len(labels.getbands()) == 1 and has_size:
                found.add(file)
    if found:
        logger.info("skipped %d label maps next to their images", len(found))
    return [file for file in files if file not in found]


def _name_images(roots: Mapping[Path, Path]) -> dict[Path, str]:
    """Return a unique name for each image, given the folder that it was found in; see `plan_jobs`."""
    names = {file: os.path.join(*file.parts[len(root.parts) : -1], file.stem) for file, root in roots.items()}
    if len(set(names.values())) == len(names):
        return names
    common = os.path.commonpath([os.path.abspath(root) for root in roots.values()])
    whole = {file: os.path.relpath(file, common) for file in names}
    stems = {file: os.path.splitext(path)[0] for file, path in whole.items()}
    found: dict[Path, str] = {}
    for candidates in (names, stems, whole):
        counts = Counter(candidates.values())
        found = {file: name for file, name in candidates.items() if counts[name] == 1} | found
    return {file: found[file] for file in names}


def check_jobs(jobs: Sequence[ImageJob], options: ImageOptions, coco_file: Path | None) -> None:
    """Raise `InputError` if an output must not be replaced, or would become a frame next to its image."""
    outputs = [Output(coco_file, "save_annotations", options.overwrite)] if coco_file else []
    for job in jobs:
        is_skipped = options.skip_existing and all(path.exists() for path in job.files.paths)
        outputs += job.files.list_outputs(overwrite=options.overwrite or is_skipped)
    # The files that are read from a zip file lie elsewhere, so the given paths count too.
    given = [*options.within, *options.focus, *filter(None, [options.mask])]
    given += [split_array_name(source)[0] for source in options.channel_sources]
    check_outputs(outputs, itertools.chain(map(Path, given), *(job.inputs for job in jobs)))
    for job in filter(_is_frame, jobs):
        for path in job.files.paths:
            has_suffix = path.suffix.lower() == job.image.suffix.lower()
            if has_suffix and path.parent.resolve() == job.image.parent.resolve():
                raise InputError(f"{path} would be a frame of the same video; choose another folder")


def _is_frame(job: ImageJob) -> bool:
    """Return True if the flow of an image is estimated from the other images in its folder."""
    if job.extra is None:
        return False
    from lib.optflow.sources import FlowOfFrame  # A plain image does not wait for the readers of flow.

    return isinstance(job.extra, FlowOfFrame)
