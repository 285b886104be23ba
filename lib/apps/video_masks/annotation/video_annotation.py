"""The work on the masks of a video: find its objects, correct them, and propagate the corrections."""

import logging
from collections.abc import Callable, Iterable, Iterator
from numbers import Integral
from pathlib import Path
from typing import Any, Self

import numpy as np
from numpy.typing import ArrayLike
from PIL import Image

from lib.apps.clicks.objects import EditedLabels, find_touched, trace_stroke
from lib.apps.clicks.selector import prepare_clicks
from lib.apps.video_masks.annotation.corrections import propagate_edits, search_objects
from lib.apps.video_masks.annotation.mask_folder import MaskFolder, choose_format
from lib.apps.video_masks.annotation.source import VideoSource
from lib.apps.video_masks.annotation.state import MAX_LABEL, State
from lib.apps.video_masks.annotation.storage import (
    checksum_inputs,
    identify_saved,
    identify_state,
    read_state,
    write_state,
)
from lib.apps.video_masks.annotation.video_record import RECORD, read_json
from lib.apps.video_masks.linking import N_SPIXELS
from lib.apps.video_masks.propagation.propagator import load_propagator
from lib.apps.video_masks.regions import StageProgress
from lib.apps.video_masks.sources import MEMORY_ADVICE, accept_video
from lib.files.atomic import own_folder
from lib.files.videos import Video, select_frames
from lib.optflow.settings import FrameGap
from lib.pipeline.arrays import Array, as_array
from lib.pipeline.preprocessing.points import check_points
from lib.runtime.defaults import DEFAULT_FRAME_STEP
from lib.runtime.errors import InputError, count_text
from lib.runtime.memory import check_memory
from lib.runtime.scalars import to_builtin
from lib.segmentation.segmenter import Segmenter

logger = logging.getLogger(__name__)

Progress = Callable[[str, int, int], object]


class VideoAnnotation:
    """The masks of the objects of a video, which are found, corrected and propagated step by step.

    Objects have the labels 1 to 65,535, and the background has the label 0. An edit of a frame changes only
    that frame, until `propagate` carries it to the others. An object that takes pixels from another one only
    hides them, and returns them when it loses them. `undo` takes back any edit. The graph of the video is
    built when it is first needed. Each method raises an `InputError` for an invalid argument, and then
    changes nothing.

    Parameters
    ----------
    segmenter, frames, frame_gap, single_shot, propagation_weights
        See `VideoGraph`.
    reduce : int, optional
        Downsample the frames by this factor for the networks. The masks have the full size. 1 keeps tiny
        objects. Default: large frames are downsampled to about 480p.
    frame_step : int
        Segment at least one of this many frames, all edited frames, and more where the motion is fast. The
        masks of the others are warped along the optical flow. 1 segments every frame.
    first, last : int, optional
        Use only this range of the frames, counted from 0. The methods count from `first`, whereas the saved
        files keep the numbers of their frames. Default: all frames.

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

    def __init__(
        self,
        segmenter: Segmenter,
        frames: str | Path | Array | Iterable[Array | Image.Image] | Video,
        *,
        frame_gap: FrameGap | None = None,
        single_shot: bool = False,
        propagation_weights: str | Path | None = None,
        reduce: int | None = None,
        frame_step: int = DEFAULT_FRAME_STEP,
        first: int = 0,
        last: int | None = None,
    ) -> None:
        self._whole = frames if isinstance(frames, Video) else accept_video(frames, None)
        video = select_frames(self._whole, first, last)
        options: dict[str, Any] = {
            "frame_gap": frame_gap,
            "single_shot": single_shot,
            "reduce": reduce,
            "frame_step": frame_step,
        }
        self._source = VideoSource(segmenter, video, load_propagator(propagation_weights), **options)
        self._options = {
            name: to_builtin(each) for name, each in dict(options, first=first, last=last).items()
        }
        self._saved: frozenset[str | None] = frozenset()  # the work that was loaded or saved
        self._loaded: frozenset[int] = frozenset()  # the checksums of the files that `load` has taken in
        # The state after each edit. A propagation replaces the last state, so it is undone with that edit.
        self._stack: tuple[State, ...] = (State((len(video), *next(video.read_raw()).shape)),)

    @classmethod
    def load(
        cls,
        segmenter: Segmenter,
        frames: str | Path | Array | Iterable[Array | Image.Image],
        folder: str | Path,
        **options: Any,
    ) -> Self:
        """Continue the work in a folder. This builds no graph, and `undo` stops at the loaded masks.

        A mask or a keyframe that another program has changed counts as an edit. Its objects keep their labels
        even if the file was converted to RGB.

        Parameters
        ----------
        segmenter, frames
            See `VideoGraph`. The frames must be those of the saved video.
        folder : str or Path
            The result of `save` or of propagate_masks.py. The objects of that script count as found ones.
        **options
            The keywords of the constructor. They default to the saved ones, except for `propagation_weights`.
        """
        folder = Path(folder)
        saved = read_json(folder / RECORD).get("options", {}) if (folder / RECORD).exists() else {}
        annotation = cls(segmenter, frames, **saved | options)
        # These come first, so that a file that changes in the meantime does not count as taken in.
        annotation._saved = frozenset([identify_saved(folder)])
        annotation._loaded = checksum_inputs(folder, annotation._source.video)
        annotation._stack = (read_state(folder, annotation._source.video, annotation._whole),)
        return annotation

    def __len__(self) -> int:
        return self._state.shape[0]

    def __repr__(self) -> str:
        return (
            f"<VideoAnnotation: {count_text(len(self), 'frame')}, {count_text(len(self.objects), 'object')}>"
        )

    @property
    def objects(self) -> list[int]:
        """Labels of the objects that have pixels, in ascending order."""
        return sorted(self._state.shown_objects)

    @property
    def keyframes(self) -> list[int]:
        """Indices of the edited frames, in ascending order."""
        return self._state.keyframes

    def labels(self, frame: int) -> np.ndarray:
        """Return the current labels of a frame, (H, W) int32.

        Parameters
        ----------
        frame : int
            Index of the frame, from 0.
        """
        return self._state.labels(self._check_frame(frame))

    def click(self, frame: int, point: ArrayLike, label: int) -> np.ndarray:
        """Give a label to a point and to the area around it, and return the labels of the frame.

        A click on another object takes only the regions that both objects agree on. A label that is new in
        the frame takes at least the clicked superpixel from a found or propagated object, and no background.
        A click inside its own object changes no pixel, but its superpixel stays a part of the object.

        Parameters
        ----------
        frame : int
            Index of the frame, from 0.
        point : (int, int)
            Row and column of the click, ideally at the center of the wrong area.
        label : int
            The label that the point should have. A new label starts an object, and 0 removes the area from
            its object.
        """
        edited, label = self._open(frame), _check_label(label, lowest=0)
        points = check_points(point, edited.labels.shape, parameter="point").tolist()
        if len(points) != 1:
            raise InputError(f"must be one pair (row, column), got {len(points)} points", parameter="point")
        spixels, pixel = self._source.segment(frame, N_SPIXELS), tuple(points[0])
        image, is_touched = prepare_clicks(spixels.hierarchy), spixels.labels == spixels.labels[pixel]
        if edited.splits(pixel, label):
            clicked = edited.split(image, pixel, label, spixels.labels)
        else:
            clicked = edited.click(image, pixel, label)
        is_own = edited.labels == label
        return self._edit(frame, clicked, label, is_touched & is_own & is_own[pixel])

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
        return self._edit(frame, edited.paint(is_touched, label), label, is_touched)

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
        frame, label, mask = self._check_frame(frame), _check_label(label), as_array(mask)
        shape = self._state.shape[1:]
        if mask.shape != shape or mask.dtype.kind not in "biu" or len(np.unique(mask[mask != 0])) > 1:
            text = f"must be a binary mask {shape} of one object, such as labels == 1"
            raise InputError(f"{text}, got {mask.dtype} of the shape {mask.shape}", parameter="mask")
        self._stack += (self._state.set_mask(frame, label, mask != 0),)
        return self.labels(frame)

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
        return self.add_mask(frame, np.zeros(self._state.shape[1:], bool), self._check_object(label))

    def remove(self, label: int) -> None:
        """Remove an object from all frames. The other objects keep their labels.

        Parameters
        ----------
        label : int
            Label of the object.
        """
        self._stack += (self._state.remove(self._check_object(label)),)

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
        self._stack += (self._state.merge(label, into),)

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
        self._update(progress)
        tracks = search_objects(self._state, self._source, max_objects, watch_progress(progress))
        found = dict(enumerate(tracks, self._state.highest_label + 1))
        _check_label(max(found, default=1))
        for label, masks in found.items():
            shown = self._source.video.first_number + np.flatnonzero([mask.area for mask in masks])
            logger.info("object %d: frames %05d to %05d", label, shown[0], shown[-1])
        self._stack += (self._state.add_found(found),)
        return list(found)

    def undo(self) -> None:
        """Take back the last edit, if there is one, and any propagation that has used it."""
        self._stack = self._stack[:-1] or self._stack

    def propagate(self, *, progress: Progress | None = None) -> np.ndarray:
        """Carry the edits to all frames of their shots, and return the labels, (T, H, W) int32.

        Each edited object is propagated on its own, and the pixels that an edit has named stay as they are.
        Of a found object, only the added or removed part is propagated, so the rest of its masks does not
        change. The result of masks, erasures, merges and removals does not depend on earlier calls.

        Parameters
        ----------
        progress : callable, optional
            It is called with the name of a stage, the number of finished steps, and the number of all steps.
            If it raises an exception, the masks stay as they were.
        """
        shape = self._state.shape
        check_memory(4 * int(np.prod(shape)), "the result", MEMORY_ADVICE)
        self._update(progress)
        volume = np.empty(shape, np.int32)
        for idx in range(len(self)):
            volume[idx] = self.labels(idx)
        return volume

    def save(
        self, out_dir: str | Path, *, overwrite: bool = False, progress: Progress | None = None
    ) -> list[Path]:
        """Propagate the edits, write the results as propagate_masks.py does, and return the mask files.

        Parameters
        ----------
        out_dir : str or Path
            The folder for `masks/`, `overlay.mp4`, `objects.csv`, `keyframes/` and the files for `load`. It
            may hold an earlier state of this annotation, but neither other work nor a file that was edited
            after `load`.
        overwrite : bool
            Replace the files in the folder even if they hold other work. The video is never replaced.
        progress : callable, optional
            See `propagate`.
        """
        with own_folder(Path(out_dir)):  # No other process saves between the check and the last file.
            work = identify_saved(Path(out_dir))
            continues = work is not None and (work in self._saved or work in map(identify_state, self._stack))
            folder = MaskFolder(
                Path(out_dir),
                self._source.video,
                whole=self._whole,
                continues=continues,
                known=self._loaded,
                overwrite=overwrite,
            )
            self._update(progress)
            stored = choose_format(self._state.highest_label)
            write_state(self._state, folder, stored, self._options, watch_progress(progress))
        self._saved |= {identify_state(self._state)}
        return folder.masks

    @property
    def _state(self) -> State:
        return self._stack[-1]

    def _open(self, frame: int) -> EditedLabels:
        return self._state.open_frame(self._check_frame(frame))

    def _edit(self, frame: int, edited: EditedLabels, label: int, is_confirmed: np.ndarray) -> np.ndarray:
        self._stack += (self._state.edit_frame(int(frame), edited).confirm(int(frame), label, is_confirmed),)
        return self.labels(frame)

    def _update(self, progress: Progress | None) -> None:
        state = propagate_edits(self._state, self._source, watch_progress(progress))
        self._stack = (*self._stack[:-1], state)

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


def watch_progress(progress: Progress | None) -> StageProgress:
    """Return a wrapper of loops that reports each of their steps."""

    def watch(stage: str, items: Iterable, n_items: int) -> Iterator:
        for n_finished, item in enumerate(items, 1):
            if progress is not None:
                progress(stage, n_finished, n_items)
            yield item

    return watch
