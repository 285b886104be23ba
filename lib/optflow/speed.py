"""Measure how fast the objects and the camera of a video move, and choose a frame gap from that."""

import logging
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, pairwise
from typing import Any, NamedTuple

import numpy as np
from tqdm import tqdm

from lib.files.videos import Video, select_frames
from lib.optflow.estimation import NEEDS_OPENCV, QUICK, estimate_direction
from lib.optflow.settings import FlowSettings
from lib.optflow.shot_changes import is_shot_change
from lib.pipeline.encoding.motion import remove_camera_motion
from lib.pipeline.preprocessing.scaling import to_uint8
from lib.runtime.errors import InputError, need
from lib.runtime.notices import hides_progress, log_once
from lib.runtime.signals import stop_flag
from lib.runtime.threads import Mapper

logger = logging.getLogger(__name__)

SLOW_SPAN = 4  # The slowest objects show only across this many frames.
_N_SAMPLES, _MAX_SAMPLE_STEP = 7, 10  # A video is measured at this many frames, or at every tenth one.
_N_PIXELS = 60_000  # Larger frames are measured at about this size, to which the lengths below refer.
_MIN_SPEED, _MAX_SPEED = 0.025, 2.0  # of slow objects, in pixels per frame
# Noise has flow too. A pixel moves only if, within a window, its flow lowers the warping error of the camera
# motion to this fraction, less a margin in gray levels. It must also lower that of a fixed camera, because
# the noise in a large plain area misleads the fit of the camera motion.
_WINDOW, _MAX_ERROR, _MARGIN = (13, 13), 0.6, 0.3
_MIN_MOVING = 0.003  # fraction of the frame
# The flow has missed an object if a whole block of pixels has this warping error, in levels of any channel.
_MISSED_ERROR, _MISSED_WIDTH = 80, 4
_RIM_WIDTH, _RIM_SPEED = 2, 6.0  # A thinner error is the rim of a small object, which counts as this fast.

# Across the chosen gap, the objects and the camera move by at most this many pixels, or the flow would fail.
_MAX_DISTANCE, _MAX_GAP = 8, 5
# A gap magnifies parallax, so a camera above this speed, in pixels per frame, allows only a small one.
_MOVING_CAMERA_SPEED, _MOVING_CAMERA_GAP = 0.5, 2
# A frame within the gap from either end of its shot lacks a neighbor. Unless the objects are slow, this
# costs more than the gap gains, so two thirds of the frames must then keep both neighbors.
_MIN_GAPS_PER_SHOT = 6
_MAX_MISSED = 2 / 3  # If the flow misses an object in more of the samples, the measured speeds are too low.
_BLOCK_FRAMES = 100  # of `LocalGaps`; at 720p, measuring them takes about two seconds


class Speeds(NamedTuple):
    """Speeds in pixels per frame. They are 0 if the flow shows only noise."""

    objects: float  # relative to the camera
    camera: float
    misses_object: bool = False  # True if an object is too fast for the flow


class SpeedSurvey:
    """Collect the speeds of evenly spaced frames, and log one line as soon as most of them are slow."""

    def __init__(self, n_frames: int) -> None:
        self._sampled = set(np.linspace(0, n_frames - 1, _N_SAMPLES).round().tolist())
        self._slow: set[int] = set()

    def needs(self, idx: int) -> bool:
        """Return True if the speed of a frame is to be added."""
        return idx in self._sampled

    def add(self, idx: int, speed: float) -> None:
        """Count the speed of the objects in a frame."""
        if _MIN_SPEED < speed < _MAX_SPEED:
            self._slow.add(idx)
        if 2 * len(self._slow) > len(self._sampled):
            text = (
                "objects mostly move less than %g pixels per frame; --frame_gap auto may separate them better"
            )
            log_once(logger, "slow motion", text, _MAX_SPEED, level=logging.INFO)


class LocalGaps:
    """The gap of each frame. A click must not wait for a long video, so only its block is measured."""

    def __init__(self, video: Video, settings: FlowSettings) -> None:
        self._video, self._settings, self._gaps = video, settings, dict[int, int]()

    def __getitem__(self, idx: int) -> int:
        if not self._settings.chooses_gap:
            return self._settings.frame_gap
        if idx not in self._gaps:
            first = idx - idx % _BLOCK_FRAMES
            block = select_frames(self._video, first, first + _BLOCK_FRAMES - 1)
            self._gaps.update(enumerate(choose_frame_gaps(block, self._settings).chosen_gaps, first))
        return self._gaps[idx]


def choose_frame_gaps(video: Video, settings: FlowSettings) -> FlowSettings:
    """Measure the speeds in each shot of a video, and return the settings with the gap of each frame."""

    def read_usable() -> Iterator[np.ndarray]:
        frames = tqdm(video.read(), "measuring the motion", len(video), delay=1, disable=hides_progress())
        with suppress(InputError):  # An unusable frame is reported when it is segmented.
            yield from map(to_uint8, frames)

    gaps: list[int] = []
    for gap, distances in survey_shots(read_usable(), len(video), map, single_shot=settings.single_shot):
        log_gap(video, gap, range(len(gaps), len(gaps) + len(distances)))
        gaps += len(distances) * [gap]
    gaps += (len(video) - len(gaps)) * [1]
    return settings._replace(frame_gap=max(gaps), chosen_gaps=gaps, chooses_gap=False)


def log_gap(video: Video, gap: int, shot: range) -> None:
    """Log the gap that was chosen for a shot of a video."""
    first, last = video.first_number + shot[0], video.first_number + shot[-1]
    logger.info("%s: chose a frame gap of %d for frames %d to %d", video.name, gap, first, last)


def survey_shots(
    frames: Iterable[np.ndarray],
    n_frames: int,
    mapper: Mapper,
    *,
    single_shot: bool,
    with_distances: bool = False,
) -> Iterator[tuple[int, list[float]]]:
    """Yield the gap of each shot, and how far the objects or the camera have moved in each of its frames.

    The frames are (H, W, 3), uint8. The distances are 0 unless they are requested, and infinite if an
    object is too fast for the flow.
    """

    def compare(pair: tuple[Any, Any]) -> tuple[np.ndarray, bool, float]:
        (previous, small_previous), (frame, small) = pair
        if previous is None or (not single_shot and _starts_shot(previous, frame)):
            return frame, previous is not None, 0
        return frame, False, _measure_distance(small, small_previous) if with_distances else 0

    pairs = pairwise(chain([(None, None)], ((each, _make_thumbnail(each)) for each in frames)))
    step = min(math.ceil(n_frames / _N_SAMPLES), _MAX_SAMPLE_STEP)
    recent: deque[np.ndarray] = deque(maxlen=SLOW_SPAN + 1)
    distances, samples = list[float](), list[Speeds]()
    for frame, starts_shot, distance in mapper(compare, pairs):
        stop_flag.raise_if_set()
        if starts_shot:
            yield _choose_gap(samples, len(distances)), distances
            recent.clear()
            distances, samples = [], []
        recent.append(frame)
        if distances and (len(distances) - 1) % step == 0:
            samples.append(_sample_speeds(recent))
        distances.append(distance)
    if distances:
        yield _choose_gap(samples, len(distances)), distances


def measure_speeds(frames: Sequence[np.ndarray]) -> Speeds:
    """Return the speeds in the last of two or more consecutive frames (H, W, 3), uint8."""
    speeds, span = _compare_frames(frames[-1], frames[-2])[0], len(frames) - 1
    if speeds.objects or span == 1:
        return speeds
    return speeds._replace(objects=_compare_frames(frames[-1], frames[0])[0].objects / span)


def _sample_speeds(frames: Sequence[np.ndarray]) -> Speeds:
    """Return the result of `measure_speeds` in the pixels of a thumbnail."""
    speeds, scale = measure_speeds(frames), _scale_of(frames[-1])
    distance = _measure_distance(_make_thumbnail(frames[-1]), _make_thumbnail(frames[-2]))
    return Speeds(scale * speeds.objects, scale * speeds.camera, misses_object=math.isinf(distance))


def _choose_gap(samples: Sequence[Speeds], n_frames: int) -> int:
    moving = [each.objects for each in samples if each.objects > _MIN_SPEED]
    if not moving or np.mean([each.misses_object for each in samples]) > _MAX_MISSED:
        return 1
    camera = np.median([each.camera for each in samples])
    limit = _MOVING_CAMERA_GAP if camera > _MOVING_CAMERA_SPEED else _MAX_GAP
    if np.median(moving) >= _MAX_SPEED:
        limit = min(limit, max(1, n_frames // _MIN_GAPS_PER_SHOT))
    return int(np.clip(_MAX_DISTANCE // max(np.median(moving), camera), 1, limit))


def _scale_of(frame: np.ndarray) -> float:
    return min(1, math.sqrt(_N_PIXELS / frame[..., 0].size))


def _make_thumbnail(frame: np.ndarray) -> np.ndarray:
    cv2, scale = need("cv2", NEEDS_OPENCV), _scale_of(frame)
    return cv2.resize(frame, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)


def _measure_distance(image_rgb: np.ndarray, previous_rgb: np.ndarray) -> float:
    """Return the higher speed of the objects and the camera between two thumbnails."""
    cv2, (speeds, flow, is_moving) = need("cv2", NEEDS_OPENCV), _compare_frames(image_rgb, previous_rgb)
    y, x = np.indices(is_moving.shape, np.float32) + np.moveaxis(flow, 2, 0)
    # Pixels that come from outside the frame keep their own colors.
    warped = cv2.remap(previous_rgb, x, y, cv2.INTER_LINEAR, image_rgb.copy(), cv2.BORDER_TRANSPARENT)
    # Next to an object that the flow follows, the errors are occlusions.
    is_followed = cv2.dilate(is_moving.astype(np.uint8), np.ones(_WINDOW)) > 0
    errors = np.maximum.reduce(cv2.split(cv2.absdiff(warped, image_rgb)))
    has_block, has_rim = (
        np.any((cv2.erode(errors, np.ones((width, width))) > _MISSED_ERROR) & ~is_followed)
        for width in (_MISSED_WIDTH, _RIM_WIDTH)
    )
    if has_block or (has_rim and not speeds.objects):
        return math.inf
    return max(speeds.objects, speeds.camera, _RIM_SPEED if has_rim else 0)


def _starts_shot(previous: np.ndarray, frame: np.ndarray) -> bool:
    """Detect a shot change. Most frames match without any flow, which saves its estimation."""
    if previous.shape != frame.shape:
        return True
    no_flow = np.broadcast_to(np.float32(0), (*frame.shape[:2], 2))
    if not is_shot_change(no_flow, no_flow, (previous, frame), is_inverted=True):
        return False
    forward, backward = estimate_direction(previous, frame, QUICK), estimate_direction(frame, previous, QUICK)
    return is_shot_change(forward, backward, (previous, frame))


def _compare_frames(image_rgb: np.ndarray, neighbor_rgb: np.ndarray) -> tuple[Speeds, np.ndarray, np.ndarray]:
    """Return how far the objects and the camera move between two frames, the flow, and the moving pixels."""
    flow = estimate_direction(image_rgb, neighbor_rgb, QUICK)
    import cv2  # It has estimated the flow.

    step = max(1, round(math.sqrt(flow[..., 0].size / _N_PIXELS)))
    flow = flow[::step, ::step] / step
    relative = remove_camera_motion(flow)

    def find_details(frame: np.ndarray) -> np.ndarray:  # This removes most noise, and changes of exposure.
        gray: np.ndarray = cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY).astype(np.float32)
        gray = cv2.GaussianBlur(gray, (0, 0), step)[::step, ::step]
        return gray - cv2.blur(gray, _WINDOW)

    image, neighbor, errors = find_details(image_rgb), find_details(neighbor_rgb), []
    for motion in (flow, flow - relative, 0 * flow):
        y, x = np.indices(image.shape, np.float32) + np.moveaxis(motion, 2, 0)
        warped = cv2.remap(neighbor, x, y, cv2.INTER_CUBIC, borderMode=cv2.BORDER_REPLICATE)
        errors.append(cv2.blur(np.abs(warped - image), _WINDOW))
    is_moving, objects, camera = errors[0] < _MAX_ERROR * np.minimum(*errors[1:]) - _MARGIN, 0.0, 0.0
    if is_moving.mean() >= _MIN_MOVING:
        objects = float(np.percentile(np.linalg.norm(relative[is_moving], axis=1), 90))
    if errors[1].mean() < errors[2].mean():
        camera = float(np.median(np.linalg.norm(flow - relative, axis=2)))
    return Speeds(step * objects, step * camera), flow, is_moving
