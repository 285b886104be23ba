"""The settings of the demo page that determine the superpixels."""

from typing import NamedTuple


class SecondFile(NamedTuple):
    """The next frame of a video, or a file with extra channels such as depth."""

    path: str
    is_next_frame: bool
    missing: float | None = None  # The value of extra channels that marks a missing measurement.


class Settings(NamedTuple):
    """Everything that determines the superpixels of an image."""

    image: str
    second: SecondFile | None
    weights: str
    n_spixels: int
    compactness: float
    n_iter: int | None
    focus: tuple[tuple[int, int], ...]  # Points (x, y) on objects that get more superpixels.
    is_frame: bool = False  # True if the image lies among the frames of its video, which give its flow.
