"""Turn the regions of all frames of a video into masks, frame by frame."""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice

import numpy as np
import torch

from lib.apps.video_masks.discovery.motion import check_motion_channels
from lib.apps.video_masks.discovery.objects import find_moving_objects
from lib.apps.video_masks.discovery.proposals import Proposal
from lib.apps.video_masks.discovery.ratings import MovingObject
from lib.apps.video_masks.discovery.tracks import Track, follow_proposal, list_nodes, spread_track
from lib.apps.video_masks.filling import Masked, fill_masks
from lib.apps.video_masks.propagation.masks import check_masks, propagate_shots
from lib.apps.video_masks.propagation.propagator import Propagator
from lib.apps.video_masks.regions import FrameRegions, StageProgress, find_shots
from lib.apps.video_masks.storage import LazyFrames
from lib.datasets.channels import ChannelFiles
from lib.files.videos import Video
from lib.pipeline.arrays import Array, as_array
from lib.pipeline.preprocessing.image import Picture
from lib.pipeline.preprocessing.resampling import fit_extra
from lib.runtime.errors import InputError
from lib.runtime.scalars import to_count
from lib.runtime.threads import count_threads, worker_threads
from lib.segmentation.segmenter import Segmenter
from lib.video.frames import FrameFiles, read_frames


class MaskGraph:
    """The linked regions of the `frames` of a video, whose context `propagator` has projected."""

    def __init__(
        self,
        segmenter: Segmenter,
        video: Video,
        frames: Sequence[FrameRegions],
        frame_shape: tuple[int, int],
        propagator: Propagator,
        extras: Sequence[ChannelFiles | None] = (),
    ) -> None:
        self.frames, self._frame_shape, self._propagator = frames, frame_shape, propagator
        self._video, self._files = video, FrameFiles(extras=extras)
        # The segmenter is not kept, because a pickled graph would then need its device.
        self._extra_missing = segmenter.scales.extra_missing
        self._n_motion_features = segmenter.model.n_motion_features
        self._extra_weight = 1.0 if segmenter.extra_weight is None else segmenter.extra_weight

    @property
    def shape(self) -> tuple[int, int, int]:
        """Number of frames, height and width of the video."""
        return len(self.frames), *self._frame_shape

    def iter_masks(
        self,
        masks: Mapping[int, Array],
        ignore_label: int | None,
        *,
        partial: bool = False,
        corrected: Collection[int] = (),
        guessed: Mapping[int, np.ndarray] | None = None,
        names_labels: bool = True,
    ) -> Iterator[Masked]:
        """Yield each frame (H, W, 3) with its mask of `VideoGraph.propagate`; see also `propagate_shots`."""
        results = propagate_shots(
            self._propagator,
            self.frames,
            self.read_pictures,
            check_masks(masks, self.shape, ignore_label),
            ignore_label,
            partial=partial,
            corrected=corrected,
            guessed=guessed or {},
            first_number=self._video.first_number,
            names_labels=names_labels,
        )
        return self._fill(results, self.frames)

    def find_objects(self, max_objects: int | None, progress: StageProgress) -> list[MovingObject]:
        """Return the objects of `VideoGraph.moving_objects`, the most certain one first."""
        check_motion_channels(
            self._n_motion_features or max(each.graph.n_motion_features for each in self.frames)
        )
        if not self._extra_weight:
            raise InputError("must be above 0 to find moving objects", parameter="extra_weight")
        if max_objects is not None and (max_objects := to_count(max_objects, "max_objects")) < 1:
            raise InputError(f"must be at least 1, or None, got {max_objects}", parameter="max_objects")
        # The thresholds of the search hold for the embedding as the model returns it.
        frames = LazyFrames(partial(FrameRegions.scale_embedding, factor=1 / self._extra_weight), self.frames)
        with worker_threads(self._count_threads()) as mapper:
            return find_moving_objects(self._propagator, frames, max_objects, progress, mapper)

    def iter_objects(self, objects: Sequence[MovingObject]) -> Iterator[Masked]:
        """Yield each frame (H, W, 3) with a label map, in which the objects are numbered from 1."""
        return self.iter_tracks([each.track for each in objects], range(len(self.frames)))

    def iter_tracks(self, tracks: Sequence[Track], indices: range) -> Iterator[Masked]:
        """Yield some frames with the label maps of tracks. The first and the last frame have no `lag`."""

        def paint() -> Iterator[Masked]:
            for idx, picture in zip(indices, islice(self.read_pictures(), indices.start, None), strict=False):
                if not (frame := self.frames[idx]).is_repeat or idx == indices.start:
                    labels = np.zeros(len(frame), np.int32)
                    for label, track in enumerate(tracks, 1):
                        labels[track.get(idx, [])] = label
                    mask = frame.upsample(labels.take(frame.graph.leaves), picture)
                yield picture.original_rgb, mask

        return self._fill(paint(), self.frames[indices.start : indices.stop])

    def follow_change(self, idx: int, changed: np.ndarray, context: np.ndarray | None) -> Track:
        """Follow some regions (R,) of a frame through its shot, apart from those of their object."""
        shot = next(each for each in find_shots(self.frames) if idx in each)
        nodes = list_nodes(self.frames, shot)
        seed = Proposal(int(np.searchsorted(nodes, idx, "right")) - 1, changed, quality=1)
        track = follow_proposal(self._propagator, LazyFrames(self.frames.__getitem__, nodes), seed, context)
        return spread_track(track, nodes, shot)

    def read_pictures(self) -> Iterator[Picture]:
        """Read the frames again, with the scaling and the extra channels that the networks had."""
        frames = read_frames(self._video, self._video.read_raw(), self._files, None)
        for regions in self.frames:
            frame = next(frames, None)
            if frame is None or frame.inputs.image.shape != self._frame_shape:
                raise InputError(f"{self._video.name} has changed since its graph was built")
            if not regions.is_repeat or regions.lag:
                inputs = replace(frame.inputs, image=replace(frame.inputs.image, contrast=regions.contrast))
                picture = inputs.to_picture()
                if regions.steps is not None:
                    extra = fit_extra(as_array(inputs.extra), picture.shape, missing=self._extra_missing)
                    # Only a gray map in three equal channels has fewer steps than channels.
                    picture = replace(picture, extra=extra[..., : regions.steps.shape[2]])
            yield picture

    def _fill(self, results: Iterable[Masked], frames: Sequence[FrameRegions]) -> Iterator[Masked]:
        with worker_threads(self._count_threads()) as mapper:
            yield from fill_masks(results, frames, mapper)

    def _count_threads(self) -> int:
        return count_threads(torch.device("cpu"), math.prod(self._frame_shape))
