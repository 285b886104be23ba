"""The limits on the videos that the demo page opens, and their frames."""

from pathlib import Path

from PIL import Image

from lib.files.videos import Video, count_packets, open_video
from lib.runtime.errors import InputError, missing_path, size_text

MAX_FRAMES = 3000  # At 720p, they take about 1 GB of memory, and their graph up to 5 GB of disk space.
MAX_FRAME_MEGAPIXELS = 2.1  # Full HD

_ADVICE = "or use propagate_masks.py"


def open_within_limits(path: Path, max_megapixels: float) -> Video:
    """Open a video file. Raises `InputError` if it is damaged, too long, or has too large frames."""

    def check(n_frames: int, shape: tuple[int, int]) -> None:
        if shape[0] * shape[1] > max_megapixels * 1e6:
            found = f"{path.name} has frames of {size_text(shape)} pixels"
            limit = f"the page takes at most {max_megapixels:g} megapixels"
            raise InputError(f"{found}, but {limit}; downsample it, {_ADVICE}")
        if n_frames > MAX_FRAMES:
            raise InputError(
                f"{path.name} is longer than the limit of {MAX_FRAMES} frames; shorten it, {_ADVICE}"
            )

    if not path.is_file():
        raise missing_path(path, "video file")
    if path.suffix.lower() == ".zip":
        raise InputError(f'{path.name} is not a video; open its video, and then press "Load saved work"')
    # `open_video` decodes every frame, which takes minutes for a film. Counting packets rejects it at once.
    n_packets, shape = count_packets(path, limit=3 * MAX_FRAMES)
    check(n_packets // 2, shape)
    video = open_video(path)
    check(len(video), next(video.read_raw()).shape)
    if len(video) < 2:
        raise InputError(f"{path.name} has only one frame; open it as an image")
    return video


def write_frames(video: Video, folder: Path) -> list[Path]:
    """Write the frames to a new folder, because a video file can only be read in order."""
    folder.mkdir()
    files = [folder / f"{idx:05}.jpg" for idx in range(len(video))]
    for file, image_rgb in zip(files, video.read(), strict=True):
        Image.fromarray(image_rgb).save(file, quality=95, subsampling=0)
    return files
