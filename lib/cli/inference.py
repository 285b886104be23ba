"""Options of the inference scripts, and the start of their runs.

From here, images go to `segment_images` in lib/jobs/image_files.py, and a video goes to `segment_video`
in lib/jobs/video_files.py. The modules for videos, flow and extra channels are imported where they are
used, so that a plain image does not wait for them.
"""

import argparse
import glob
import logging
import re
import shlex
from collections.abc import Sequence
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from PIL import ImageColor

from lib.checkpoints.weights import LoadedModel, load_model
from lib.cli.entry_point import Parser
from lib.cli.options import (
    FROM_WEIGHTS,
    SEVERAL,
    SPIXEL_OPTIONS,
    add_gap_or_auto,
    add_options,
    add_shared,
    channel_options,
    check_channels,
    find_unused_models,
    image_reader,
    load_composite,
    open_segmenter,
    option,
    stored_frame_gap,
)
from lib.cli.types import AUTO_BOOL, BOOL, FLAG, PIXEL_SPACING, non_negative_float, positive_int
from lib.files.reading import VIDEO_SUFFIXES
from lib.jobs.image_files import RunSummary, segment_images
from lib.jobs.options import ImageOptions, RunOptions, VideoOptions
from lib.jobs.planning import FindExtras
from lib.outputs.writing import OutputStyle
from lib.runtime.defaults import ANNOTATION_SUFFIXES, NO_NETWORK, OVERLAYS, SHIPPED_WEIGHTS
from lib.runtime.device import Stopwatch
from lib.runtime.errors import InputError
from lib.runtime.notices import RESULT, logged
from lib.runtime.signals import preparing_run
from lib.segmentation.segmenter import Segmenter

if TYPE_CHECKING:
    from lib.datasets.channels import ChannelFiles
    from lib.jobs.video_files import VideoSummary
    from lib.optflow.settings import FlowSettings, FrameGap

logger = logging.getLogger(__name__)


def _rgb_color(text: str) -> tuple[int, ...]:
    """Read the name of a color, or #rrggbb."""
    try:
        return ImageColor.getrgb(text)[:3]
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected the name of a color or #rrggbb, got {text!r}") from None


_MAIN_OPTIONS = (
    *("nspix", "spixel_size", "levels", "out", "base_model_weights", "comp_model_weights", "extra"),
    *("extra_missing", "flow", "frame_gap", "value_range", "temporal", "supervoxels", "save_labels"),
    *("overwrite", "every", "device"),
)
_IMAGES = "segment these image files, folders (recursively) or patterns such as '*.jpg', or one video"


class _Sources:
    """What to segment, and where to draw it."""

    out = option(
        "write the overlay to this image file, or to an .mp4 file for a video; for several images, give a "
        "folder or a name with {name}; default: results.png, results.mp4 for a video, the folder results "
        "for several images"
    )
    video = option(
        "segment an animated GIF, WebP, APNG or TIFF, or a folder of frames, as a video; video files are "
        "recognized without this option",
        type=Path,
        metavar="FILE|FOLDER",
    )


class _Flow:
    """Optical flow of images and videos."""

    flow = option(
        "use optical flow; without a path, estimate it from the adjacent frames; a path is a .flo, .npy or "
        "KITTI .png file with (dx, dy) to the next frame, a folder of such files, an HDF5 flow file or a "
        "folder of them; a second path holds the backward flow, to the previous frame",
        type=Path,
        nargs="*",
        metavar="PATH",
    )
    optflow_data = option(
        "use optical flow from one path, like --flow; auto estimates the flow",
        type=Path,
        metavar="FILE|FOLDER|auto",
    )
    optflow_data_fr_idx = option(
        "use the flow of this frame for a single image, counted from 0; default: the position of the image "
        "in its folder",
        of_images=True,
        type=int,
        metavar="N",
    )
    save_flow = option(
        "write a color visualization of the flow to this image file; for several images, see --out",
        of_images=True,
    )


class _Inputs:
    """Constraints of images and videos, and how they are read."""

    mask = option(
        "segment only the pixels inside this mask; black or transparent pixels, and dark ones in a JPEG, "
        "are excluded",
        of_images=True,
    )
    within = option(
        "apply mask constraints, so that no superpixel crosses an object boundary; give a folder of label "
        "maps or masks, a path with {name}, or the file of an annotation tool; for a video, give a folder "
        "with a map per frame",
        needs="enforce_connectivity",
        unless={"fine_factor": [1]},
        **SEVERAL,
        metavar="PATH",
    )
    focus = option(
        "concentrate superpixels on grayscale maps or masks, from the same sources as --within, or on the "
        "objects at points x,y in pixels, such as 250,120",
        needs="enforce_connectivity",
        unless={"fine_factor": [1]},
        **SEVERAL,
        metavar="PATH|X,Y",
    )
    skip_existing = option(
        "skip images whose outputs already exist; several such runs can write to the same folder",
        of_images=True,
        **FLAG,
    )
    batchsize = option(
        "segment this many images, frames or tiles at a time, or fewer if they are large; default: on CUDA, "
        "8 or a batch that fits the memory; 1 on MPS; and one per PyTorch thread on a CPU, up to 8",
        type=positive_int,
    )
    out_of_core = option(
        "keep the pixel features (80 bytes per pixel) in a temporary file next to --out; auto uses the "
        "system's temporary folder if they exceed 4 GB; default: auto",
        of_images=True,
        **AUTO_BOOL,
    )
    temporal = option(
        "make the superpixels of a video temporally consistent, by tracking them with optical flow",
        needs="video",
        unless={"fine_factor": [1]},
        **FLAG,
    )
    supervoxels = option(
        "segment a whole video into exactly N supervoxels, with up to 4 MB of memory per 480p frame",
        needs="video",
        unless={"fine_factor": [1]},
        type=positive_int,
        metavar="N",
    )
    single_shot = option(
        "with --supervoxels, declare that the video has no shot change, so that fast motion is not taken "
        "for one",
        needs="supervoxels",
        **FLAG,
    )
    every = option(
        "read only every Nth frame of a video, starting with the first",
        needs="video",
        type=positive_int,
        default=1,
        metavar="N",
    )


class _Outputs:
    """Files that are written in addition to the overlay, and its style."""

    save_labels = option(
        "write the label map as .npy, .png, .tif or .h5; videos and --levels need .h5", metavar="PATH"
    )
    save_features = option(
        "write position-invariant features of pixels and superpixels as .npz", of_images=True
    )
    save_outlines = option(
        "write the outlines as .geojson or .svg in pixels, or as a georeferenced .gpkg",
        needs="enforce_connectivity",
        of_images=True,
    )
    pixel_spacing = option(**PIXEL_SPACING, needs="save_outlines", of_images=True)
    save_annotations = option(
        "write the superpixels for annotation tools as .json (per image, or one file for all) or .zip",
        of_images=True,
    )
    simplify = option(
        "simplify outlines and labelme_polygons with this tolerance, in pixels",
        of_images=True,
        type=non_negative_float,
        default=0,
        metavar="PIXELS",
    )
    annotation_format = option(
        "write --save_annotations in this format; default: coco for .json, cvat for .zip",
        needs="save_annotations",
        of_images=True,
        choices=ANNOTATION_SUFFIXES,
    )
    save_lifetimes = option(
        "with --temporal or --supervoxels, plot the first and last frame of each track to this .png file",
        type=Path,
        metavar="FILE",
    )
    overlay = option(
        "draw the boundaries over the image, or fill each superpixel with its mean color or a label color",
        choices=OVERLAYS,
        default=OVERLAYS[0],
    )
    boundary_color = option(
        "draw the boundaries in this color, a name or #rrggbb",
        unless={"overlay": OVERLAYS[1:]},
        type=_rgb_color,
        default="yellow",
        metavar="COLOR",
    )
    boundary_width = option(
        "draw the boundaries with this width, in pixels; default: proportional to the superpixel size; with "
        "--levels, 1 pixel for the finest level and 2 more for each coarser level",
        unless={"overlay": OVERLAYS[1:]},
        type=positive_int,
    )


class _Connectivity:
    """What becomes of the clusters."""

    enforce_connectivity = option(
        "make superpixels connected; False skips region merging and returns the raw argmax labels",
        of_images=True,
        **BOOL,
        default=True,
    )
    exact_nspix = option(
        "with --fine_factor 1, merge or split superpixels by size to get exactly --nspix",
        needs="enforce_connectivity",
        of_images=True,
        **FLAG,
    )


class _Speed:
    """How long it takes."""

    compile = option("compile the network, which takes a minute for each image size", **FLAG)
    scheduler = option(
        "run the tiles of large images on the dask.distributed cluster at this address, whose workers need "
        "this package and the same files; default: threads on this machine",
        needs="spixel_size",
        unless={"compile": [True]},
        of_images=True,
        metavar="ADDRESS",
    )
    profile = option("log the time of each stage", **FLAG)


class InferenceParser(Parser):
    """Parser with the options of inputs, output files, superpixels, device and speed.

    `weights` is the name of the option for the model. Options of extra channels are in the group `channels`.
    """

    def __init__(
        self, description: str | None, *, examples: Sequence[str], demo_image: Path, weights: str
    ) -> None:
        super().__init__(
            description, usage="[IMAGE ... | VIDEO] [options]", examples=examples, main_options=_MAIN_OPTIONS
        )
        self._negative_number_matcher = re.compile(r"-\.?\d")  # The point -3,4 is a value, not an option.
        first = self.add_argument_group("main options")
        add_shared(first.add_mutually_exclusive_group(), "nspix", "spixel_size", "levels")
        add_options(first, _Sources, "out")
        add_shared(first, weights)
        self.channels = self.add_argument_group("optical flow and other extra channels")
        add_shared(self.channels, "extra", "extra_bands", "extra_missing", "extra_weight")
        add_options(self.channels, _Flow)
        add_gap_or_auto(self.channels, default="from the checkpoint, else auto with --supervoxels, else 1")
        add_shared(self.channels, "optflow_method")
        inputs = self.add_argument_group("images and videos")
        sources = inputs.add_mutually_exclusive_group()
        sources.add_argument("image", nargs="*", default=argparse.SUPPRESS, metavar="IMAGE", help=_IMAGES)
        sources.add_argument("--image", **SEVERAL, default=[str(demo_image)], metavar="IMAGE", help=_IMAGES)
        add_options(sources, _Sources, "video")
        add_shared(inputs, "value_range", "bands")
        add_options(inputs, _Inputs)
        of_each = "For several images, give a folder or a name with {name} instead of a file."
        outputs = self.add_argument_group("output files and overlay", of_each)
        add_options(outputs, _Outputs)
        add_shared(outputs, "overwrite")
        spixels = self.add_argument_group("superpixels", FROM_WEIGHTS)
        add_shared(spixels, "pos_scale", *SPIXEL_OPTIONS)
        add_options(spixels, _Connectivity)
        speed = self.add_argument_group("device and speed")
        add_shared(speed, "device", "precision")
        add_options(speed, _Speed)

    def error(self, message: str) -> NoReturn:
        """Add a way out to the error of an option whose values include an image."""
        value = re.search(r"^argument (--\w+): .* got '(.+)'$", message)
        if value and Path(value[2]).exists():
            message += f"; to segment it, give it before {value[1]}, or after --image"
        if message == "argument IMAGE: not allowed with argument --video":
            message += "; a run takes only one video, so start a separate run for each"
        super().error(message)


def parse_inference_args(parser: Parser, argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the options, report those that contradict each other, and derive the fields of `RunOptions`."""
    args, defaults = parser.parse_args(argv), parser.parse_args([])
    _identify_input(parser, args, has_image=args.image is not defaults.image)
    _check_combinations(parser, args, defaults)
    args.levels = sorted(args.levels or [])
    if len(set(args.levels)) < len(args.levels):
        parser.error(f"--levels {' '.join(map(str, args.levels))}: a level is repeated")
    args.nspix = max(args.levels, default=args.nspix)
    args.within = args.within or []
    args.focus, args.points = _split_focus(parser, args.focus or [])
    if args.points and args.video is not None:
        parser.error("--focus points are for images; for a video, give a folder of masks")
    flow_paths = [*(args.flow or ()), *filter(None, [args.optflow_data])]
    args.flow_paths = [path for path in flow_paths if path != Path("auto")]
    args.channel_sources = [*(args.extra or ()), *map(str, args.flow_paths)]
    boundaries = args.boundary_color, args.boundary_width
    args.style = OutputStyle(args.overlay, *boundaries, args.simplify, args.annotation_format)
    args.model_name = ""
    return args


def asks_for_flow(args: argparse.Namespace) -> bool:
    """Return True if any option of optical flow is given."""
    names = "flow", "optflow_data", "optflow_data_fr_idx", "optflow_method", "save_flow"
    return any(getattr(args, name) is not None for name in names)


def segment_with_channels(args: argparse.Namespace) -> RunSummary | VideoSummary:
    """Segment with `--comp_model_weights`. If that is a base model, it takes flow or the given channels."""
    loaded = load_model(args.comp_model_weights, n_learned_features=args.deepfdim)
    if loaded.model.inputs.n_channels:
        return segment_inputs(args, load_composite(args), args.comp_model_weights)
    return segment_inputs(args, loaded, args.comp_model_weights, with_flow=channel_options(args) is None)


def segment_inputs(
    args: argparse.Namespace, loaded: LoadedModel, weights: Path | str, *, with_flow: bool = False
) -> RunSummary | VideoSummary:
    """Segment the images or the video that the options name with the model loaded from `weights`.

    A base model uses optical flow without training if an option asks for it, or if `with_flow` is set.

    Raises `InputError` if an option, the video or a single image cannot be used, and `RunError` if files
    cannot be written or one of several images failed.
    """
    logged.clear()  # A new run repeats its warnings.
    channels, takes_flow = channel_options(args), loaded.model.inputs.is_flow
    if not loaded.model.inputs.n_channels and channels is None:
        takes_flow = with_flow or asks_for_flow(args)
    if not takes_flow and (args.flow is not None or args.optflow_data or args.save_flow):
        raise InputError("--flow, --optflow_data and --save_flow cannot be combined with extra channels")
    if args.frame_gap not in (None, 1) and not takes_flow:
        raise InputError("--frame_gap needs optical flow; give --flow, without --extra or --extra_bands")
    if args.extra_weight is not None and channels is None and not takes_flow:
        raise InputError("--extra_weight needs optical flow, --extra or --extra_bands")
    segmenter = open_segmenter(args, loaded)
    args.model_name = Path(weights).name.encode(errors="replace").decode()  # HDF5 needs valid UTF-8.
    inputs = "RGB and optical flow" if takes_flow else "RGB and extra channels" if channels else "RGB"
    pretrained = {path: name for name, path in SHIPPED_WEIGHTS.items()}
    logger.info("model: %s, on %s", pretrained.get(Path(weights), weights), inputs)
    if Path(weights) in pretrained:
        _warn_of_unused_model(args, loaded, weights)
    if args.compile:
        segmenter.model.compile_network()
    if args.profile:
        segmenter.stopwatch = Stopwatch(segmenter.device)
    flow = _flow_settings(args, loaded, weights) if takes_flow else None
    try:
        if args.video is None:
            return _segment_images(args, loaded, segmenter, flow)
        return _segment_video(args, loaded, segmenter, flow)
    finally:
        if args.profile and segmenter.stopwatch.seconds:
            logger.log(RESULT, "%s", segmenter.stopwatch)


def _warn_of_unused_model(args: argparse.Namespace, loaded: LoadedModel, weights: Path | str) -> None:
    """Warn if a training run left a model for the same inputs, which the user may expect to be used."""
    for path, trained in find_unused_models([weights]):
        inputs = trained.model.inputs
        if inputs.n_channels and not inputs.is_flow:
            fits = channel_options(args) is not None
        else:
            fits = inputs.is_flow == loaded.model.inputs.is_flow
        option = "comp_model_weights" if inputs.n_channels else "base_model_weights"
        if fits and option in args:
            logger.warning("%s, from a training run, is not used; add --%s %s", path, option, path)


def _segment_images(
    args: argparse.Namespace, loaded: LoadedModel, segmenter: Segmenter, flow: FlowSettings | None
) -> RunSummary:
    reader, channels = image_reader(args), channel_options(args)
    find_extras: FindExtras | None = None
    if flow is not None:
        from lib.optflow.sources import flows_of_images

        find_extras = partial(flows_of_images, settings=flow, reader=reader)
    elif channels is not None:
        from lib.datasets.channels import find_channels

        def find_extras(images: Sequence[Path]) -> Sequence[ChannelFiles]:
            return check_channels(args, loaded, find_channels(images, **channels))

    return segment_images(segmenter, _read_options(args, ImageOptions), reader, find_extras)


def _segment_video(
    args: argparse.Namespace, loaded: LoadedModel, segmenter: Segmenter, flow: FlowSettings | None
) -> VideoSummary:
    from lib.datasets.channels import find_frame_channels
    from lib.files.videos import open_video
    from lib.jobs.video_files import segment_video
    from lib.optflow.estimation import choose_preset
    from lib.optflow.settings import FlowSettings

    flow = flow or FlowSettings(preset=choose_preset(loaded.model.pipeline))  # for tracking
    options, channels = _read_options(args, VideoOptions), channel_options(args)
    with preparing_run():
        video = open_video(args.video, every=args.every, reader=image_reader(args))
        extras = []
        if channels is not None:
            extras = find_frame_channels(args.video, len(video), every=args.every, **channels)
    return segment_video(segmenter, options, video, flow, check_channels(args, loaded, extras))


def _identify_input(parser: Parser, args: argparse.Namespace, *, has_image: bool) -> None:
    """Set `video` if the input is one, and report an image that another option took for its value."""
    if args.video is not None:
        return
    if not has_image and args.flow and args.flow[-1].suffix.lower() in VIDEO_SUFFIXES:  # --flow clip.mp4
        args.video = args.flow.pop()
        return
    for name in ("within", "focus", "flow"):  # These options take all values that follow them.
        if not has_image and any(Path(value).exists() for value in getattr(args, name) or ()):
            parser.error(f"no image is given; give it before --{name}, or after --image")
    *others, last = args.image
    if others and Path(others[0]).exists() and not (Path(last).exists() or glob.has_magic(last)):
        parser.error(f"no image file {last}; to write it, give {shlex.join(['--out', last])}")
    is_pattern = glob.has_magic(last) and not Path(last).exists()
    if (others or is_pattern) and (args.temporal or args.supervoxels or args.every > 1):
        paths = [match for each in args.image for match in sorted(glob.glob(each)) or [each]]
        if video := next((each for each in paths if _is_video(Path(each), args)), None):
            parser.error(f"a run takes only one video, so start a separate run for each, such as {video}")
    if has_image and not others and not is_pattern and _is_video(Path(last), args):
        args.video = Path(last)


def _is_video(path: Path, args: argparse.Namespace) -> bool:
    """Return True for a video file, and for a folder or a GIF if the options only make sense for a video."""
    needs_video = args.temporal or bool(args.supervoxels) or Path(args.out or "").suffix.lower() == ".mp4"
    if path.is_dir():
        return needs_video
    if path.suffix.lower() == ".gif":
        return needs_video or args.flow is not None
    return path.suffix.lower() in VIDEO_SUFFIXES


def _check_combinations(parser: Parser, args: argparse.Namespace, defaults: argparse.Namespace) -> None:
    """Report options that contradict each other; see `option` for the rules that options declare."""
    # An option with its default value changes nothing, so it contradicts no other.
    changed = [name for name, value in vars(args).items() if value != getattr(defaults, name)]
    # An option that refines another one is declared after it, and should be reported first.
    for action in reversed(parser._actions):
        name, rules = action.dest, vars(action)
        if name not in changed:
            continue
        if rules.get("needs") and not getattr(args, rules["needs"]):
            parser.error(f"--{name} needs --{rules['needs']}")
        for other, excluded in (rules.get("unless") or {}).items():
            if getattr(args, other) in excluded:
                parser.error(f"--{name} cannot be combined with --{other} {getattr(args, other)}")
        if rules.get("of_images") and args.video is not None:
            parser.error(f"--{name} is for images, not for a video")
    for name in ("nspix", "spixel_size", "levels", "temporal", "within", "focus"):
        if args.supervoxels and name in changed:
            parser.error(f"--{name} cannot be combined with --supervoxels")
    if args.save_lifetimes and not (args.temporal or args.supervoxels):
        parser.error("--save_lifetimes needs --temporal or --supervoxels")
    if "simplify" in changed and not args.save_outlines and args.annotation_format != "labelme_polygons":
        parser.error("--simplify needs --save_outlines, or --annotation_format labelme_polygons")
    if args.fine_factor not in (None, 1) and not args.enforce_connectivity:
        parser.error("--fine_factor above 1 needs --enforce_connectivity")
    if str(getattr(args, "base_model_weights", "")) == NO_NETWORK:
        for name in ("save_features", "compile"):
            if getattr(args, name):
                parser.error(f"--{name} needs a network")


def _split_focus(parser: Parser, values: Sequence[str]) -> tuple[list[str], list[tuple[float, float]]]:
    """Split the values of `--focus` into paths and points (x, y); only one of the two may be given."""
    paths, points = [], []
    for value in re.sub(r"(?<=\d)\n?,\n?(?=-?\d)", ",", "\n".join(values)).splitlines():  # also 30, 40
        if Path(value).exists() or not re.fullmatch(r"[-+\d\s.,;()]+", value):
            paths.append(value)
            continue
        try:
            x, y = map(float, value.strip("()").split(","))
        except ValueError:
            parser.error(f"--focus {value}: expected a path, or a point x,y in pixels, such as 250,120")
        points.append((x, y))
    if paths and points:
        parser.error(f"--focus takes either points or {' '.join(paths)}, not both")
    return paths, points


def _read_options[Options: RunOptions](args: argparse.Namespace, options: type[Options]) -> Options:
    return options(**{field.name: getattr(args, field.name) for field in fields(options)})


def _flow_settings(args: argparse.Namespace, loaded: LoadedModel, weights: Path | str) -> FlowSettings:
    from lib.optflow.settings import choose_flow_settings

    if args.flow is not None and args.optflow_data is not None:
        raise InputError("--flow and --optflow_data both name the source of the flow; give only one")
    if args.video is None and args.flow is None and args.optflow_data is None and not args.flow_paths:
        raise InputError(
            "the model needs optical flow: give --flow or --optflow_data with a flow file or folder, or "
            "--flow alone to estimate it from the adjacent images in the folder"
        )
    default: FrameGap = "auto" if args.supervoxels else 1
    has_stored_flow = bool(args.flow_paths)
    gap = args.frame_gap or stored_frame_gap(weights, loaded, has_stored_flow=has_stored_flow) or default
    settings = choose_flow_settings(loaded.model, args.flow_paths, args.optflow_method, gap)
    suggests_gap = gap == 1 and not has_stored_flow and not loaded.scales.frame_gap
    return settings._replace(frame_idx=args.optflow_data_fr_idx, suggests_gap=suggests_gap)
