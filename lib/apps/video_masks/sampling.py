"""Build the graph for the masks of a video from as few pixels and frames as it needs.

Large frames are downsampled when they are decoded, and only some frames, the *nodes*, are oversegmented. In
the sequence of the graph, any other frame has the regions of the node before it, as a repeated frame does.
"""

import logging
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice, pairwise
from typing import NamedTuple

import numpy as np

from lib.apps.video_masks.linking import oversegment_frame, plan_frame
from lib.apps.video_masks.propagation.propagator import Propagator
from lib.apps.video_masks.regions import FrameRegions, StageProgress, link_frames
from lib.apps.video_masks.storage import FrameStore, Key, LazyFrames, check_disk
from lib.files.videos import Video
from lib.optflow.consistency import stack_directions
from lib.optflow.estimation import NEEDS_OPENCV
from lib.optflow.repeats import group_copies, is_repeat
from lib.optflow.settings import FlowSettings
from lib.optflow.speed import log_gap, survey_shots
from lib.optflow.window import FrameWindow
from lib.pipeline.preprocessing.contrast import VideoContrast
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import to_uint8
from lib.runtime.errors import InputError, need, size_text
from lib.runtime.signals import stop_flag
from lib.runtime.threads import count_threads, worker_threads
from lib.segmentation.segmenter import Segmenter
from lib.video.frames import map_until_stopped, of_one_size

logger = logging.getLogger(__name__)

_N_PIXELS = 480 * 854  # Larger frames are downsampled to about this size, on which the networks were trained.
_MAX_DISTANCE = 16  # from node to node, in the pixels of `survey_shots`; chosen on SBI2015 and DAVIS 2016 val
_PIXEL_BYTES, _REGION_BYTES = 6, 310  # of a stored node
_MIN_STEPS = 5  # A short shot has a smaller step, because the search compares several nodes.


class _Survey(NamedTuple):
    """The T distinct frames of a video, which are the first copies of their images."""

    copies: np.ndarray  # (T + 1,): index of each one in the video, and the length of the video
    shots: list[range]  # of each one
    gaps: list[int]
    nodes: list[int]


class _Job(NamedTuple):
    """A frame with those around it in its shot."""

    images: list[RawImage]
    position: int  # of the frame in `images`
    ends: tuple[int, int]  # positions of the nodes before and after it, or its own if it has none
    gap: int
    known: Key | None  # key of its regions, if they are stored


class FrameSampler:
    """Choose the nodes of a video, and keep their regions in a temporary file.

    See `VideoAnnotation` for `reduce` and `frame_step`. Each result depends only on its arguments. The
    attribute `video` has the full size `shape` (H, W), and the values that the networks had.
    """

    def __init__(
        self,
        segmenter: Segmenter,
        video: Video,
        flow: FlowSettings,
        propagator: Propagator,
        reduce: int | None,
        frame_step: int,
    ) -> None:
        self._segmenter, self._flow, self._propagator = segmenter, flow, propagator
        self.shape, self._frame_step = next(video.read_raw()).shape, frame_step
        self._scale = reduce or _choose_scale(segmenter, self.shape)
        self._small_shape = _divide(self.shape, self._scale)
        self._check_disk = partial(check_graph_size, segmenter, self.shape, reduce, len(video))
        self.video = self._small = video
        if self._scale > 1:
            self.video = replace(video, read_raw=partial(_read_shown, video), value_range=None)
            self._small = replace(self.video, read_raw=partial(_downsample, self.video, self._scale))
        self._store = FrameStore()
        self._survey: _Survey | None = None
        self._keys: dict[int, Key] = {}  # of the nodes in the store
        self._inserted: dict[tuple[int, ...], dict[int, Key]] = {}  # the same for two nodes with more between

    def connect(self, keyframes: Collection[int], progress: StageProgress) -> Sequence[FrameRegions]:
        """Return the regions of each frame of the video. The `keyframes` are nodes too."""
        if not self._keys:
            self._check_disk(self._frame_step)  # The survey reads all frames.
            survey = self._measure(progress)
            self._check_disk(len(self.video) / len(survey.nodes))
            (self._keys,) = self._build([survey.nodes], "building the graph", progress)
        survey, keys = self._measure(progress), dict(self._keys)
        added = np.setdiff1d(np.searchsorted(survey.copies, list(keyframes), "right") - 1, survey.nodes)
        following = np.searchsorted(survey.nodes, added)
        chains = [
            (survey.nodes[idx - 1], *added[following == idx].tolist(), survey.nodes[idx])
            for idx in np.unique(following)
        ]
        if missing := [chain for chain in chains if chain not in self._inserted]:
            built = self._build(missing, "adding the keyframes", progress)
            self._inserted.update(zip(missing, built, strict=True))

        # An inserted node changes the links of the node after it, and the forward flow of the one before it.
        for chain in chains:
            keys |= {idx: self._inserted[chain][idx] for idx in chain[1:]}
        ahead = {chain[0]: self._inserted[chain][chain[0]] for chain in chains}
        entries = []
        for node, end in pairwise([*sorted(keys), len(survey.gaps)]):
            own = keys[node], ahead.get(node, keys[node]), end - node
            for idx in range(survey.copies[node], survey.copies[end]):
                lag = int(np.searchsorted(survey.copies, idx, "right")) - 1 - node
                entries.append((*own, lag, idx > survey.copies[node]))
        return LazyFrames(self._load, entries)

    def _load(self, entry: tuple[Key, Key, int, int, bool]) -> FrameRegions:
        key, forward_key, duration, lag, is_repeat = entry
        forward = self._store.load(forward_key).forward
        frame = replace(self._store.load(key), forward=forward, duration=duration)
        return replace(frame, origins=None, is_repeat=True, lag=lag) if is_repeat else frame

    def _count_threads(self) -> int:
        return count_threads(self._segmenter.device, math.prod(self._small_shape))

    def _measure(self, progress: StageProgress) -> _Survey:
        """Find the repeats, the shots and their gaps, and choose the nodes."""
        if self._survey is not None:
            return self._survey
        copies: list[int] = []

        def read_distinct() -> Iterator[np.ndarray]:
            checked = replace(self._small, read_raw=lambda: of_one_size(self._small.read_raw()))
            frames = enumerate(map(to_uint8, progress("measuring the motion", checked.read(), len(checked))))
            for idx, frame in map(next, group_copies(frames, lambda own, first: is_repeat(first[1], own[1]))):
                copies.append(idx)
                yield frame

        shots, gaps, nodes = list[range](), list[int](), list[int]()
        with worker_threads(self._count_threads()) as mapper:
            options = {"single_shot": self._flow.single_shot, "with_distances": self._frame_step > 1}
            surveyed = list(survey_shots(read_distinct(), len(self.video), mapper, **options))
        copies.append(len(self.video))
        for gap, distances in surveyed:
            shot = range(len(gaps), len(gaps) + len(distances))
            if self._flow.chooses_gap:
                log_gap(self.video, gap, range(copies[shot.start], copies[shot.stop]))
            shots += len(shot) * [shot]
            gaps += len(shot) * [gap if self._flow.chooses_gap else self._flow.frame_gap]
            chosen = choose_nodes(copies[shot.start : shot.stop], distances, self._frame_step)
            nodes += [shot[idx] for idx in chosen]
        text = "segmenting %d of %d frames at %s pixels"
        logger.info(text, len(nodes), len(self.video), size_text(self._small_shape))
        self._survey = _Survey(np.array(copies), shots, gaps, nodes)
        return self._survey

    def _build(
        self, chains: Sequence[Sequence[int]], stage: str, progress: StageProgress
    ) -> Iterator[dict[int, Key]]:
        """Oversegment and link ascending chains of nodes, and yield their keys in the store."""
        with worker_threads(self._count_threads()) as mapper:
            results = map_until_stopped(mapper, self._oversegment, self._list_jobs(chains))
            results = iter(progress(stage, results, sum(map(len, chains))))
            for chain in chains:
                keys, (previous, _, forward) = [], next(results)
                for regions, backward, onward in islice(results, len(chain) - 1):
                    if forward is not None and backward is not None:
                        step = stack_directions(forward, backward)
                        regions = link_frames(previous, regions, step, self._scale)
                    keys.append(self._store.add(previous))  # The link has set its forward flow.
                    previous, forward = regions, onward
                yield dict(zip(chain, [*keys, self._store.add(previous)], strict=True))
            next(results, None)  # This completes the progress bar.

    def _list_jobs(self, chains: Iterable[Sequence[int]]) -> Iterator[_Job]:
        assert self._survey is not None
        copies, shots, gaps, _ = self._survey
        frames, recent = self._read_distinct(copies, shots), dict[int, RawImage]()
        n_kept = 2 * max(*gaps, self._frame_step) + 1
        for chain in chains:
            for before, idx, after in zip([chain[0], *chain], chain, [*chain[1:], chain[-1]], strict=False):
                shot, gap = shots[idx], gaps[idx]
                first = max(shot.start, min(idx - gap, before))
                last = min(shot[-1], max(idx + gap, after))
                while last not in recent:
                    number, image = next(frames)
                    recent[number] = image
                    recent.pop(number - n_kept, None)
                images = [recent[each] for each in range(first, last + 1)]
                ends = max(before, first) - first, min(after, last) - first
                yield _Job(images, idx - first, ends, gap, self._keys.get(idx))

    def _read_distinct(self, copies: np.ndarray, shots: Sequence[range]) -> Iterator[tuple[int, RawImage]]:
        """Yield the distinct frames with their numbers, and with the contrast of their shot."""
        number, contrast = 0, VideoContrast()
        for idx, image in enumerate(self._small.read_raw()):
            stop_flag.raise_if_set()
            if idx == copies[number]:
                contrast = VideoContrast() if number == shots[number].start else contrast
                yield number, contrast.update(image)
                number += 1
        raise InputError(f"{self.video.name} has changed since it was opened")

    def _oversegment(self, job: _Job) -> tuple[FrameRegions, np.ndarray | None, np.ndarray | None]:
        """Return the regions of a node, and its flow to the nodes before and after it."""
        images, position, ends, gap, known = job
        settings = self._flow._replace(frame_gap=gap, single_shot=True)
        window = FrameWindow(images.__getitem__, len(images), settings, None, self.video.value_range)
        backward, forward = (None if end == position else window.flow(position, end) for end in ends)
        if known is not None:
            regions = self._store.load(known)
            return replace(regions, forward=regions.forward.copy()), backward, forward
        flow = window.read(position) if settings.is_model_input else None
        inputs = Inputs(images[position], flow=flow, value_range=self.video.value_range)
        regions = oversegment_frame(self._segmenter, self._propagator, inputs)
        return replace(regions, factor=round(self._scale * regions.factor)), backward, forward


def choose_nodes(times: Sequence[int], distances: Sequence[float], frame_step: int) -> list[int]:
    """Return the nodes of a shot, given the index of each frame and how far its content has moved."""
    nodes, distance, frame_step = [0], 0.0, min(frame_step, len(times) // _MIN_STEPS)
    for idx in range(1, len(times)):
        distance += distances[idx]
        if idx - 1 > nodes[-1] and (distance > _MAX_DISTANCE or times[idx] - times[nodes[-1]] > frame_step):
            nodes.append(idx - 1)
            distance = distances[idx]
    return sorted({*nodes, len(times) - 1})


def check_graph_size(
    segmenter: Segmenter, shape: tuple[int, int], reduce: int | None, n_frames: int, mean_step: float
) -> None:
    """Raise an InputError if the nodes of a video with frames (H, W) would not fit on the disk."""
    _, n_pixels, n_regions = plan_frame(segmenter, _divide(shape, reduce or _choose_scale(segmenter, shape)))
    n_bytes = n_frames / mean_step * (_PIXEL_BYTES * n_pixels + _REGION_BYTES * n_regions)
    advice = "select fewer frames with `first` and `last`, or downsample them more with `reduce`"
    check_disk(n_bytes, f"the graph of {n_frames} frames", advice)


def _choose_scale(segmenter: Segmenter, shape: tuple[int, int]) -> float:
    """Return by how much frames are downsampled. Times the factor of the model, it is a whole number."""
    scale = max(1, math.sqrt(math.prod(shape) / _N_PIXELS))
    factor = plan_frame(segmenter, _divide(shape, scale))[0]
    return round(scale * factor) / factor


def _divide(shape: tuple[int, int], scale: float) -> tuple[int, int]:
    return math.ceil(round(shape[0] / scale, 6)), math.ceil(round(shape[1] / scale, 6))


def _read_shown(video: Video) -> Iterator[RawImage]:
    """Yield the frames in 8 bits, because transparent pixels may hold values that must not be averaged."""
    return (RawImage(to_uint8(image_rgb), white=255, name=video.name) for image_rgb in video.read())


def _downsample(video: Video, scale: float) -> Iterator[RawImage]:
    cv2 = need("cv2", NEEDS_OPENCV)
    # Below a scale of 2, bilinear interpolation skips no pixel, and is several times faster.
    interpolation = cv2.INTER_LINEAR if scale < 2 else cv2.INTER_AREA
    for image in of_one_size(video.read_raw()):
        size = _divide(image.shape, scale)[::-1]
        yield replace(image, colors=cv2.resize(image.colors, size, interpolation=interpolation))
