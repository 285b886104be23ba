"""DAVIS 2017 at 480p, frames of videos with one mask each: Pont-Tuset et al., arXiv 1704.00675."""

import logging
from pathlib import Path, PureWindowsPath

import numpy as np
from PIL import Image

from lib.datasets.base import FileDataset, SegmentedImage
from lib.files.ground_truth.label_maps import cast_labels, read_label_map
from lib.files.images import read_image, read_image_shape, resize_image
from lib.files.pairing.listing import list_folders, list_visible
from lib.files.pairing.sequences import list_in_order
from lib.files.text import read_lines
from lib.files.videos import video_of_images
from lib.optflow.archive import FlowArchive, archive_name, find_archives
from lib.optflow.mistakes import reject_wrong_flow
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import FlowOfFrame
from lib.optflow.window import FrameCache, FrameWindow
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError, size_text
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_RESOLUTIONS = ("480p", "Full-Resolution", "1080p")  # folder names; the first one that exists is read
_FRAME_SHAPE = (480, 854)  # rows, columns in pixels; the few videos of another width are resized

SPLIT_LIST_DIR = Path(__file__).parent / "davis_splits"
SPLITS = tuple(file.stem for file in list_visible(SPLIT_LIST_DIR, "*.txt"))

# DAVIS and PASCAL VOC number at most 20 objects, starting from 1. If the smallest nonzero label is above the
# second value, the labels are gray levels, and 255 is an object too.
_VOID_LABEL, _MAX_FIRST_LABEL = 255, 30


class DAVISDataset(FileDataset):
    """Frames of a list of videos, read lazily, video by video.

    Expects this tree; frames and masks are paired by name, and hidden files are ignored::

        <davis_root>/DAVIS/JPEGImages/480p/<video>/00000.jpg
        <davis_root>/DAVIS/Annotations/480p/<video>/00000.png

    `davis_root` may also be the folder DAVIS itself, under any name.

    `split` is "train" (45 videos), "val" (15), "test" (30), or a text file that names one video a line.
    "train" and "val" divide the official training list, and "test" is the official validation list. The lists
    in `ImageSets` of DAVIS 2016 can be given as text files. Only the first `max_frames` of a video are used.

    With a folder of HDF5 flow files, each image has its flow as the extra channels [fwd_dy, fwd_dx, bwd_dy,
    bwd_dx]; see `find_archives`.

    Raises `InputError` if a video, a mask or a flow file is missing, or if the flow contradicts the frames.
    Error messages refer to `split` by the name `parameter`. If that is an option of a training run, the
    videos of "train" and "val" that have no flow are skipped instead.
    """

    benchmark = "DAVIS"
    n_name_parts = 2
    has_videos = True

    def __init__(
        self,
        davis_root: Path,
        split: str,
        *,
        optflow_folder: Path | None = None,
        optflow_method: str | None = None,
        max_frames: int | None = None,
        parameter: str = "davis_split",
    ) -> None:
        videos = read_split(split, parameter=parameter, root=davis_root)
        if optflow_folder is not None and split in ("train", "val") and parameter != "davis_split":
            videos = _videos_with_flow(videos, davis_root, Path(optflow_folder), optflow_method, split)
        frames_of_videos = find_frames(davis_root, videos, named_in=f"`{parameter}` {split}")
        self.max_frames = max_frames
        # These lengths count all frames, including those beyond `max_frames`.
        self.video_lengths = {video: len(frames) for video, frames in frames_of_videos.items()}
        self.image_files = [frame for frames in frames_of_videos.values() for frame in frames[:max_frames]]
        folder, resolution = find_davis(davis_root), self.image_files[0].parents[1].name
        mask_root = folder / "Annotations" / resolution
        self.label_files = [[mask_root / f"{self.name_of(frame)}.png"] for frame in self.image_files]
        missing = [file for (file,) in self.label_files if not file.is_file()]
        if missing:
            text = f"{davis_root}: {len(missing)} frames have no mask; the first missing file is {missing[0]}"
            if (unsupervised := folder / "Annotations_unsupervised").is_dir():
                text += f"; to use the masks in {unsupervised}, rename or link that folder to Annotations"
            raise InputError(text, parameter="davis_root")
        self.frame_shape = common_shape(self.image_files[0])
        if optflow_folder is not None:
            archives = find_archives(Path(optflow_folder), videos, optflow_method)
            # The frames follow flow that is stored at this size, whatever their own height is.
            if archives[0].frame_shape == _FRAME_SHAPE:
                self.frame_shape = _FRAME_SHAPE
            cache = FrameCache()
            self.extras = [
                flow
                for archive, frames in zip(archives, frames_of_videos.values(), strict=True)
                for flow in _flows_of_video(archive, frames, self.frame_shape, cache)[:max_frames]
            ]

    @property
    def sequence_keys(self) -> list[Path]:
        return [file.parent for file in self.image_files]

    def name_of(self, image_file: Path) -> str:
        return f"{image_file.parent.name}/{image_file.stem}"

    def n_used(self, video: str) -> int:
        """Return the number of frames of a video that the dataset uses."""
        return len(range(self.video_lengths[video])[: self.max_frames])

    def read(self, image_file: Path, label_files: list[Path]) -> SegmentedImage:
        image_rgb = resize_image(read_image(image_file), self.frame_shape)
        mask = read_object_numbers(label_files[0], self.frame_shape)
        return SegmentedImage(self.name_of(image_file), image_rgb, [mask])


def find_davis(davis_root: Path) -> Path:
    """Return the folder that contains JPEGImages: DAVIS within the given folder, or else that folder."""
    inner = Path(davis_root, "DAVIS")
    is_given = Path(davis_root, "JPEGImages").is_dir() and not (inner / "JPEGImages").is_dir()
    return Path(davis_root) if is_given else inner


def common_shape(frame: Path) -> tuple[int, int]:
    """Return the shape of all frames: 480x854, unless `frame` in the 480p folder has another height."""
    if frame.parents[1].name != _RESOLUTIONS[0]:
        return _FRAME_SHAPE
    with Image.open(frame) as image:
        return _FRAME_SHAPE if image.height == _FRAME_SHAPE[0] else (image.height, image.width)


def read_object_numbers(file: Path, shape: tuple[int, int]) -> np.ndarray:
    """Read a mask as object labels, (H, W) int32, resized to `shape` by nearest neighbor interpolation.

    If the other objects are numbered from 1, the value 255 becomes `VOID`. Otherwise, 255 is an object. See
    `read_label_map` for the file formats.
    """
    numbers = cast_labels(read_label_map(file, shape), np.int32, file)
    if set(np.unique(numbers)) <= {0, 255}:
        numbers //= 255
    numbers[is_void(numbers)] = VOID
    if numbers.shape != shape:
        numbers = np.asarray(Image.fromarray(numbers).resize(shape[::-1], Image.Resampling.NEAREST))
    return numbers


def find_frames(
    davis_root: Path, videos: list[str] | None = None, *, named_in: str = ""
) -> dict[str, list[Path]]:
    """List the frames of the given videos, or of all videos, in order.

    An error about a missing video says that it is `named_in` an option or a file.
    """
    candidates = [find_davis(davis_root) / "JPEGImages" / name for name in _RESOLUTIONS]
    frame_root = next(filter(Path.is_dir, candidates), None)
    if frame_root is None:
        advice = f"only the resolutions {', '.join(_RESOLUTIONS)} are supported"
        advice = advice if candidates[0].parent.is_dir() else "give the folder that contains JPEGImages"
        raise InputError(f"{davis_root}: no folder {candidates[0]}; {advice}", parameter="davis_root")
    if frame_root != candidates[0]:
        log_once(
            logger, frame_root, "the frames in %s are resized to %s", frame_root, size_text(_FRAME_SHAPE)
        )
    if videos is None:
        videos = [folder.name for folder in list_folders(frame_root)]
    missing = [video for video in videos if not list_visible(frame_root / video, "*.jpg")]
    if missing:
        val_list = find_davis(davis_root) / "ImageSets/480p/val.txt"
        advice = f"; for DAVIS 2016, give a list such as {val_list}" if val_list.is_file() else ""
        raise InputError(
            f"{named_in} names videos without *.jpg in {frame_root}: {', '.join(missing)}{advice}"
        )
    return {video: list_in_order(frame_root / video, (".jpg",)) for video in videos}


def read_split(split: str, *, parameter: str = "davis_split", root: Path | None = None) -> list[str]:
    """Read the video names of a built-in split, or of a text file with one name a line.

    If `root` holds DAVIS 2016, a built-in split omits the videos that DAVIS 2017 has added.
    """
    file = SPLIT_LIST_DIR / f"{split}.txt" if split in SPLITS else Path(split)
    try:
        videos = list(dict.fromkeys(map(_video_in_line, read_lines(file))))
    except OSError as error:
        text = f"{split} is neither {', '.join(SPLITS)} nor a readable text file"
        raise InputError(text, parameter=parameter) from error
    if not videos:
        raise InputError(f"{split} lists no videos; write one name per line", parameter=parameter)
    if root and split in SPLITS and not (find_davis(root) / "ImageSets/2017").exists():
        lists = list_visible(find_davis(root) / "ImageSets/480p", "*.txt")
        known = {video for each in lists for video in read_split(str(each), parameter=parameter)}
        return [video for video in videos if video in known] or videos
    return videos


def _video_in_line(line: str) -> str:
    """Return the video that a line of a split names.

    A line holds the name of the video, its folder, or one of its frames. In the lists of DAVIS 2016, each
    line has the paths of a frame and of its mask.
    """
    path = PureWindowsPath(line)  # It splits at slashes of either kind.
    is_frame = path.suffix.lower() in (".jpg", ".png") and bool(path.parent.name)
    return path.parent.name if is_frame else path.name


def _videos_with_flow(
    videos: list[str], root: Path, folder: Path, method: str | None, split: str
) -> list[str]:
    """Skip training videos without flow: vvarga90/ssn-pytorch-optflow needs flow for only 45 of the 60."""
    found = [video for video in videos if any(folder.glob(archive_name(method or "*", video)))]
    skipped = [
        each for each in videos if each not in found and any(find_davis(root).glob(f"JPEGImages/*/{each}"))
    ]
    if found and skipped:
        text = "skipped the videos of the %s split that have no flow in %s: %s; estimate_optflow.py adds it"
        logger.warning(text, split, folder, ", ".join(skipped))
    return found or videos


def _flows_of_video(
    archive: FlowArchive, frames: list[Path], shape: tuple[int, int], cache: FrameCache
) -> list[FlowOfFrame]:
    """Return the flow of each frame. The file may hold it at the original size or at the size `shape`."""
    video = video_of_images(frames[0].parent.name, frames)
    archive = archive.for_video(video.name, len(frames), frames)
    original = None if archive.frame_shape == shape else read_image_shape(frames[0])
    settings = FlowSettings(preset="")  # Stored flow is not estimated.
    window = FrameWindow(video.read_frame, len(frames), settings, archive, cache=cache)
    flows = [FlowOfFrame(window, idx, frames, original) for idx in range(len(frames))]
    if original is not None:
        flows[0].read(shape)  # Flow that does not fit is reported now, not in the middle of a run.
    reject_wrong_flow(archive, video_of_images(video.name, frames, frame_shape=original or shape))
    return flows


def is_void(numbers: np.ndarray) -> np.ndarray:
    """Return the mask of void pixels, which have the value 255 if the objects are numbered from 1."""
    others = numbers[(numbers > 0) & (numbers != _VOID_LABEL)]
    are_few = others.size > 0 and others.min() <= _MAX_FIRST_LABEL and others.max() < _VOID_LABEL - 1
    return (numbers == _VOID_LABEL) & are_few
