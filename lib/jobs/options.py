"""Options of a run over image files or a video. The fields are named after the command-line options."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from lib.outputs.writing import DEFAULT_STYLE, OutputStyle


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """Options that images and videos share."""

    nspix: int = 200  # requested number of superpixels; with `levels`, the largest of them
    spixel_size: float | None = None  # mean width of a superpixel in pixels, instead of `nspix`
    levels: Sequence[int] = ()  # numbers of superpixels of a hierarchy, in ascending order
    within: Sequence[str] = ()  # sources of mask constraints; see `lib.files.pairing.candidates`
    focus: Sequence[str] = ()  # sources of focus maps
    out: str | None = None  # path of the overlay
    save_labels: str | None = None
    overwrite: bool = False  # True replaces any file that is not an input
    style: OutputStyle = DEFAULT_STYLE
    model_name: str = ""  # is stored with the labels
    compile: bool = False  # True if the network is compiled
    batchsize: int | None = None  # number of images or frames in progress; see `count_threads`


@dataclass(frozen=True, kw_only=True)
class ImageOptions(RunOptions):
    """Options of `segment_images`. For the paths of outputs, see `plan_jobs`."""

    image: Sequence[str]  # files, folders or glob patterns
    mask: str | None = None  # source of the masks of the pixels to segment
    points: Sequence[tuple[float, float]] = ()  # (x, y) on objects in focus
    channel_sources: Sequence[str] = ()  # of flow or other extra channels; their files are not segmented
    save_features: str | None = None
    save_outlines: str | None = None
    save_annotations: str | None = None
    save_flow: str | None = None
    enforce_connectivity: bool = True
    exact_nspix: bool = False
    skip_existing: bool = False
    scheduler: str | None = None  # address of the Dask cluster for images in tiles
    out_of_core: bool | Literal["auto"] | None = None  # True keeps the features in a file next to the overlay


@dataclass(frozen=True, kw_only=True)
class VideoOptions(RunOptions):
    """Options of `segment_video`."""

    video: Path  # file, or folder of frames
    every: int = 1  # step between the frames that are read
    temporal: bool = False  # True for temporally consistent superpixels
    supervoxels: int | None = None  # number of labels in the whole video, instead of `nspix`
    single_shot: bool = False  # True if supervoxels may cross what looks like a shot change
    save_lifetimes: Path | None = None


def describe_counts(options: RunOptions, n_measured: int | str) -> str:
    """Describe the numbers of superpixels for the log."""
    if options.levels:
        return f"levels of {', '.join(map(str, options.levels))} superpixels"
    if options.spixel_size is not None:
        return f"{n_measured} superpixels of width {options.spixel_size:g}"
    return f"{options.nspix} superpixels requested, {n_measured} measured"
