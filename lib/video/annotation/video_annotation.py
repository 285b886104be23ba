"""The work on the masks of a video: find its objects, correct them, and propagate the corrections."""

from collections.abc import Callable, Iterable, Iterator
from numbers import Integral
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike
from PIL import Image

from lib.files.atomic import own_folder
from lib.interactive.objects import EditedLabels, find_touched, trace_stroke
from lib.pipeline.preprocessing.image import Array, as_array
from lib.pipeline.preprocessing.points import check_points
from lib.runtime.errors import InputError, count_text
from lib.runtime.memory import check_memory
from lib.segmenter import Segmenter
from lib.video.annotation.corrections import propagate_edits
from lib.video.annotation.mask_folder import Keyframe, MaskFolder, choose_format
from lib.video.annotation.source import VideoSource
from lib.video.annotation.state import MAX_LABEL, Packed, State, pack
from lib.video.discovery.motion import check_motion_channels
from lib.video.discovery.objects import StageProgress
from lib.video.linking import N_SPIXELS
from lib.video.propagation.propagator import load_propagator
from lib.video.sources import MEMORY_ADVICE, accept_video
from lib.video.tracking import check_segmenter

Progress = Callable[[str, int, int], object]


class VideoAnnotation:
    """The masks of the objects of a video, which are found, corrected and propagated step by step.

    Objects have the labels 1 to 65,535, and the background has the label 0. An edit of a frame changes only
    that frame, until `propagate` carries it to the others. `undo` takes back any edit. The graph of the video
    is built when it is first needed, with the automatic frame gap. Each method raises an `InputError` for an
    invalid argument, and then changes nothing.

    Parameters
    ----------
    segmenter, frames, single_shot, propagation_weights
        See `VideoGraph`.

    Examples
    --------
    >>> from skimage.data import astronaut
    >>> frames = [astronaut()[:200, left : left + 240] for left in (100, 103, 106)]
    >>> annotation = VideoAnnotation(Segmenter.from_checkpoint(), frames)
    >>> annotation.click(0, (120, 120), label=1).shape
    (200, 240)
    >>> int(annotation.propagate()[2, 120, 114])
    1
    """

    _saved: frozenset[tuple[int, Packed]] = frozenset()  # the keyframes that this annotation has written

    def __init__(
        self,
        segmenter: Segmenter,
        frames: str | Path | Array | Iterable[Array | Image.Image],
        *,
        single_shot: bool = False,
        propagation_weights: str | Path | None = None,
    ) -> None:
        check_segmenter(segmenter, N_SPIXELS)
        video, propagator = accept_video(frames, None), load_propagator(propagation_weights)
        self._source = VideoSource(segmenter, video, propagator, single_shot=single_shot)
        # The state after each edit. A propagation replaces the last state, so it is undone with that edit.
        self._stack: tuple[State, ...] = (State.blank(len(video), next(video.read_raw()).shape),)

    def __len__(self) -> int:
        return len(self._state.shown)

    def __repr__(self) -> str:
        return (
            f"<VideoAnnotation: {count_text(len(self), 'frame')}, {count_text(len(self.objects), 'object')}>"
        )

    @property
    def objects(self) -> list[int]:
        """Labels of the objects, in ascending order."""
        return sorted(self._state.objects)

    @property
    def keyframes(self) -> list[int]:
        """Indices of the edited frames, in ascending order."""
        return sorted(self._state.edits)

    def labels(self, frame: int) -> np.ndarray:
        """Return the current labels of a frame, (H, W) int32.

        Parameters
        ----------
        frame : int
            Index of the frame, from 0.
        """
        return self._state.shown[self._check_frame(frame)].unpack().astype(np.int32)

    def click(self, frame: int, point: ArrayLike, label: int) -> np.ndarray:
        """Give a label to a point and to the area around it, and return the labels of the frame.

        A click on another object takes only the regions that both objects agree on.

        Parameters
        ----------
        frame : int
            Index of the frame, from 0.
        point : (int, int)
            Row and column of the click, ideally at the center of the wrong area.
        label : int
            The label that the point should have. A new label starts an object, and 0 is the background.
        """
        edited, label = self._open(frame), _check_label(label, lowest=0)
        points = check_points(point, edited.labels.shape, parameter="point").tolist()
        if len(points) != 1:
            raise InputError(f"must be one pair (row, column), got {len(points)} points", parameter="point")
        image = self._source.segment(frame, N_SPIXELS)._clicked_image()
        return self._edit(frame, edited.click(image, tuple(points[0]), label))

    def paint(self, frame: int, points: ArrayLike, label: int, *, n_spixels: int = N_SPIXELS) -> np.ndarray:
        """Give a label to all superpixels that a stroke touches, and return the labels of the frame.

        Parameters
        ----------
        frame, label
            See `click`.
        points : array_like, shape (N, 2)
            Rows and columns of the points, which are connected by straight lines.
        n_spixels : int
            Number of superpixels in the frame. A higher number gives a finer brush.
        """
        edited, label = self._open(frame), _check_label(label, lowest=0)
        path = check_points(points, edited.labels.shape, parameter="points").tolist()
        if not path:
            raise InputError("must hold at least one pair (row, column)", parameter="points")
        is_touched = find_touched(self._source.segment(frame, n_spixels).labels, trace_stroke(path))
        return self._edit(frame, edited.paint(is_touched, label))

    def add_mask(self, frame: int, mask: Array, label: int) -> np.ndarray:
        """Set the whole mask of an object in a frame, and return the labels of the frame.

        Parameters
        ----------
        frame : int
            Index of the frame, from 0.
        mask : ndarray or Tensor, shape (H, W), bool
            The pixels of the object. It takes them from any other object, and loses all its other pixels.
        label : int
            Label of a new or an existing object.
        """
        edited, label, mask = self._open(frame), _check_label(label), as_array(mask)
        if (
            mask.shape != edited.labels.shape
            or mask.dtype.kind not in "biu"
            or len(np.unique(mask[mask != 0])) > 1
        ):
            text = f"must be a binary mask {edited.labels.shape} of one object, such as labels == 1"
            raise InputError(f"{text}, got {mask.dtype} of the shape {mask.shape}", parameter="mask")
        return self._edit(frame, edited.paint(edited.labels == label, 0).paint(mask != 0, label), whole=label)

    def erase(self, frame: int, label: int) -> np.ndarray:
        """State that an object is absent from a frame, and return the labels of the frame.

        After a propagation, a clicked object ends at this frame. A found object is erased as far as it can be
        followed in both directions.

        Parameters
        ----------
        frame : int
            Index of the frame, from 0.
        label : int
            Label of the object.
        """
        edited, label = self._open(frame), self._check_object(label)
        return self._edit(frame, edited.paint(edited.labels == label, 0), whole=label)

    def remove(self, label: int) -> None:
        """Remove an object from all frames. The other objects keep their labels.

        Parameters
        ----------
        label : int
            Label of the object.
        """
        self._stack += (self._state.relabel(self._check_object(label), 0),)

    def merge(self, label: int, into: int) -> None:
        """Make an object a part of another one, in all frames.

        Parameters
        ----------
        label, into : int
            Labels of the two objects. The result has the label `into`.
        """
        label, into = self._check_object(label), self._check_object(into, "into")
        if label == into:
            raise InputError(f"must be another object than {label}", parameter="into")
        self._stack += (self._state.relabel(label, into),)

    def add_moving_objects(
        self, max_objects: int | None = None, *, progress: Progress | None = None
    ) -> list[int]:
        """Add the objects of `VideoGraph.moving_objects` to all frames, and return their labels.

        Earlier edits are propagated first. The existing objects stay, and are not added a second time.

        Parameters
        ----------
        max_objects : int, optional
            See `VideoGraph.moving_objects`.
        progress : callable, optional
            See `propagate`.
        """
        (masks, n_objects), first = self._search(max_objects, progress), self._state.highest_label + 1
        _check_label(first + n_objects - 1, lowest=0)
        self._stack += (self._state.add_found(masks, n_objects, first),)
        return list(range(first, first + n_objects))

    def undo(self) -> None:
        """Take back the last edit, if there is one, and any propagation that has used it."""
        self._stack = self._stack[:-1] or self._stack

    def propagate(self, *, progress: Progress | None = None) -> np.ndarray:
        """Carry the edits to all frames of their shots, and return the labels, (T, H, W) int32.

        An edited frame stays as it was seen, except that it can gain objects from other frames. Of a found
        object, only the added or removed part is propagated, so the rest of its masks does not change.

        Parameters
        ----------
        progress : callable, optional
            It is called with the name of a stage, the number of finished steps, and the number of all steps.
            If it raises an exception, the masks stay as they were.
        """
        shape = len(self), *self._state.shown[0].shape
        check_memory(4 * int(np.prod(shape)), "the result", MEMORY_ADVICE)
        self._update(progress)
        volume = np.empty(shape, np.int32)
        for labels, packed in zip(volume, self._state.shown, strict=True):
            labels[:] = packed.unpack()
        return volume

    def save(self, out_dir: str | Path, *, progress: Progress | None = None) -> list[Path]:
        """Propagate the edits, write the results as propagate_masks.py does, and return the mask files.

        Parameters
        ----------
        out_dir : str or Path
            The folder for `masks/`, `overlay.mp4`, `objects.csv`, and `keyframes/` with the edited frames.
            It is rejected before any work if it holds the masks of another video, the keyframes of another
            annotation, or a file that somebody has made or edited. A failed save changes nothing in it.
        progress : callable, optional
            See `propagate`.
        """
        state, video = self._state, self._source.video
        known = {(idx, mask) for idx, edit in state.edits.items() for mask in (edit.mask, state.shown[idx])}
        known |= self._saved
        folder = MaskFolder(Path(out_dir), video, is_known=lambda idx, mask: (idx, pack(mask)) in known)
        self._update(progress)
        state, packed = self._state, self._state.keyframes
        if state.found:  # Nothing reproduces these masks, so the frames are saved as they are.
            packed = {idx: (state.shown[idx], frame.is_guessed) for idx, frame in state.edits.items()}
        keyframes = (
            (idx, Keyframe(mask.unpack(), is_guessed.unpack() > 0, is_partial=mask != state.shown[idx]))
            for idx, (mask, is_guessed) in packed.items()
        )
        results = zip(video.read(), (each.unpack() for each in state.shown), strict=True)
        with own_folder(folder.folder):
            watched = _watch(progress)("writing the masks", results, len(self))
            folder.write(watched, choose_format(state.highest_label), keyframes)
        self._saved |= {(idx, mask) for idx, (mask, _) in packed.items()}
        return folder.masks

    @property
    def _state(self) -> State:
        return self._stack[-1]

    def _open(self, frame: int) -> EditedLabels:
        return self._state.open_frame(self._check_frame(frame))

    def _edit(self, frame: int, edited: EditedLabels, whole: int | None = None) -> np.ndarray:
        self._stack += (self._state.edit_frame(int(frame), edited, whole),)
        return self.labels(frame)

    def _update(self, progress: Progress | None) -> None:
        """Propagate the edits, unless that has been done."""
        if not self._state.is_propagated:
            watch = _watch(progress)
            self._stack = (
                *self._stack[:-1],
                propagate_edits(self._state, self._source.connect(watch), watch),
            )

    def _search(self, max_objects: int | None, progress: Progress | None) -> tuple[list[Packed], int]:
        """Return the masks of the moving objects that the existing ones do not cover, and their number."""
        check_motion_channels(self._source.segmenter.model.n_motion_features)
        watch = _watch(progress)
        graph = self._source.connect(watch)
        objects = graph.find_objects(max_objects, watch)
        self._update(progress)
        masks, areas = [], np.zeros((2, len(objects) + 1))
        for idx, (_, found) in enumerate(watch("adding the objects", graph.iter_objects(objects), len(self))):
            masks.append(pack(found))
            areas += [
                np.bincount(each, minlength=len(objects) + 1)
                for each in (found.ravel(), found[self.labels(idx) > 0])
            ]
        is_new = areas[1] <= areas[0] / 2
        is_new[0] = False
        numbers = is_new.cumsum() * is_new
        return [pack(numbers[each.unpack()]) for each in masks], int(is_new.sum())

    def _check_frame(self, frame: int) -> int:
        if not isinstance(frame, Integral) or not 0 <= frame < len(self):
            raise InputError(f"must be an index from 0 to {len(self) - 1}, got {frame!r}", parameter="frame")
        return int(frame)

    def _check_object(self, label: int, parameter: str = "label") -> int:
        if not isinstance(label, Integral) or label not in self._state.objects:
            raise InputError(f"must be one of the objects {self.objects}, got {label!r}", parameter=parameter)
        return int(label)


def _check_label(label: int, *, lowest: int = 1) -> int:
    if not isinstance(label, Integral) or not lowest <= label <= MAX_LABEL:
        raise InputError(f"must be an integer from {lowest} to {MAX_LABEL}, got {label!r}", parameter="label")
    return int(label)


def _watch(progress: Progress | None) -> StageProgress:
    """Return a wrapper of loops that reports each of their steps."""

    def watch(stage: str, items: Iterable, n_items: int) -> Iterator:
        for n_finished, item in enumerate(items, 1):
            if progress is not None:
                progress(stage, n_finished, n_items)
            yield item

    return watch
