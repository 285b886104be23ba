"""The graph of a whole video: the fine regions of all frames, connected in space and along the flow."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from PIL import Image

from lib.apps.video_masks.linking import N_SPIXELS, LinkedVideo, default_flow
from lib.apps.video_masks.nodes import SpaceTimeGraph, check_node_features, connect_superpixels
from lib.apps.video_masks.propagation.propagator import load_propagator
from lib.apps.video_masks.regions import find_shots, no_progress
from lib.apps.video_masks.sources import MEMORY_ADVICE, accept_channels, accept_video
from lib.optflow.settings import FrameGap
from lib.pipeline.arrays import Array
from lib.pipeline.preprocessing.flow import Flow
from lib.pipeline.preprocessing.scaling import ValueRange
from lib.runtime.errors import InputError, count_text, size_text
from lib.runtime.memory import check_memory
from lib.runtime.scalars import to_count
from lib.segmentation.segmenter import Segmenter
from lib.video.tracking import check_segmenter

if TYPE_CHECKING:
    from torch_geometric.data import Data


class VideoGraph:
    """The fine regions of all frames of a video, connected in space and along the optical flow.

    The model runs once, when the graph is built. No edge crosses a shot change, and a repeated frame has the
    regions of the frame before it. The graph can be pickled for other processes, but not for storage.

    The graph differs from that of propagate_masks.py and `VideoAnnotation`. It segments every frame at its
    full resolution and keeps all of them in memory, so it has no `reduce` or `frame_step`, and its memory
    grows with the length of the video. The command downsamples large frames, segments only some of them, and
    keeps its graph on disk. Their masks can therefore differ. Use `VideoAnnotation` for a long video.

    Parameters
    ----------
    segmenter : Segmenter
        Oversegments each frame, with any model. Its `fine_factor` must be above 1, which is the default.
    frames : str, Path, ndarray, Tensor or iterable of images
        A video file, a folder of frames, an array (T, H, W), (T, H, W, C) or (T, C, H, W), or images of one
        size. Each result reads the frames again, so do not change them. Those of an iterator are copied.
    flow : str, Path, ndarray, Tensor or sequence, optional
        Optical flow (dx, dy) in pixels, or a path as for `--flow`. Entry t leads from frame t to frame t + 1.
        To reveal occlusions, give a tuple (forward, backward), or such a pair in each entry. The first of
        T - 1 backward flows starts at frame 1, and the first of T is ignored. Default: both directions are
        estimated, which needs OpenCV.
    extra : str, Path, ndarray, Tensor or sequence, optional
        Depth or other channels of each frame, as for `Segmenter`, or a path as for `--extra`. An entry of
        None stands for a frame without them.
    value_range : pair of float, optional
        See `Segmenter.__call__`. By default, a frame shares its range with the recent frames of its shot.
    with_features : bool
        Keep the mean learned features of each region, for `to_graph`.
    single_shot : bool
        Declare that the video has no shot change, so that fast motion is not taken for one.
    propagation_weights : str or Path, optional
        A checkpoint from train_propagation.py, for `propagate` and `moving_objects`. Default: the pretrained
        network.
    frame_gap : int or "auto", optional
        A flow model compares each frame with those this many frames away, which reveals slow objects. "auto"
        chooses the gap of each shot from its measured speed. Default: the gap that the checkpoint stores,
        and otherwise "auto". Given `flow` has the gap 1. Edges always connect adjacent frames.

    Raises
    ------
    InputError
        If an input cannot be used, or if the graph would not fit into memory.

    Examples
    --------
    >>> from skimage.data import astronaut
    >>> frames = [astronaut()[:120, left : left + 160] for left in (100, 103, 106)]
    >>> graph = VideoGraph(Segmenter.from_checkpoint(), frames)
    >>> labels = graph.supervoxels(20)
    >>> labels.shape, int(labels.max())
    ((3, 120, 160), 19)
    """

    def __init__(
        self,
        segmenter: Segmenter,
        frames: str | Path | Array | Iterable[Array | Image.Image],
        *,
        flow: str | Path | Array | Iterable[Flow | None] | None = None,
        extra: str | Path | Array | Iterable[Array | None] | None = None,
        value_range: ValueRange | None = None,
        with_features: bool = False,
        single_shot: bool = False,
        propagation_weights: str | Path | None = None,
        frame_gap: FrameGap | None = None,
    ) -> None:
        check_segmenter(segmenter, N_SPIXELS)
        if frame_gap is None and flow is not None:
            frame_gap = 1
        video, settings = accept_video(frames, value_range), default_flow(segmenter, frame_gap)
        files = accept_channels(frames, video, settings, flow, extra)
        self._linked = LinkedVideo(
            segmenter,
            video,
            files,
            settings,
            propagator=load_propagator(propagation_weights),
            single_shot=single_shot,
            with_features=with_features,
            progress=None,
        )

    def __len__(self) -> int:
        return len(self._linked.frames)

    def __repr__(self) -> str:
        frames = f"{count_text(len(self), 'frame')} of {size_text(self.shape[1:])} pixels"
        return f"<VideoGraph: {frames}, {count_text(len(self.shots), 'shot')}>"

    @property
    def shape(self) -> tuple[int, int, int]:
        """Number of frames, height and width of the video."""
        return self._linked.shape

    @property
    def shots(self) -> list[range]:
        """Indices of the frames of each shot."""
        return find_shots(self._linked.frames)

    def supervoxels(self, n_supervoxels: int) -> np.ndarray:
        """Segment the video into supervoxels. Further calls reuse the merges of the first one.

        Parameters
        ----------
        n_supervoxels : int
            Exact number of labels in the whole video.

        Returns
        -------
        ndarray, shape (T, H, W), int32
            Labels from 0, in the order of their first frames. A supervoxel is connected in the graph, but may
            have several pieces in one frame.

        Raises
        ------
        InputError
            If there are fewer supervoxels than shots, or too many. The message gives the range.
        """
        return self._stack(self._linked.iter_supervoxels(n_supervoxels))

    def propagate(
        self, masks: Mapping[int, Array], *, ignore_label: int | None = None, partial: bool | None = None
    ) -> np.ndarray:
        """Propagate the masks of some frames forward and backward to all frames.

        A small network carries the labels along the graph, on the CPU. A warning is logged for an object that
        is lost at once, for one that ends abruptly at a mask, and for a shot without a mask. Such a shot gets
        `ignore_label`, or else the background 0.

        Parameters
        ----------
        masks : mapping of int to ndarray or Tensor
            The mask (H, W) of each annotated frame, by its index from 0. It holds booleans or any integers.
            An object must have the same label in all masks.
        ignore_label : int, optional
            Label of the pixels without an annotation, which are predicted like those of the other frames.
        partial : bool, optional
            If True, a mask speaks only for the objects that it shows. The other objects are carried through
            its background, so an object can be added in any frame. A blank mask is ignored with a warning.
            If False, an object ends at a mask that lacks it. By default, each mask must show all visible
            objects, or none.

        Returns
        -------
        ndarray, shape (T, H, W)
            Masks with the given labels, in their dtype if that holds `ignore_label`. Annotated pixels are
            unchanged, except for the background of partial masks.

        Raises
        ------
        InputError
            If a mask has the wrong size or dtype, if its frame does not exist, or if nothing is annotated.
            Without `partial`, also if a mask lacks some objects that are still visible.
        """
        ending = () if partial is None or partial else masks  # the frames at which objects may end
        return self._stack(
            self._linked.iter_masks(masks, ignore_label, partial=bool(partial), corrected=ending)
        )

    def moving_objects(self, max_objects: int | None = None) -> np.ndarray:
        """Find the objects that move relative to the background, without any annotation.

        An object keeps its label while it rests, and may enter or leave. Each shot has its own objects. If
        nothing moves, all labels are 0, and a warning is logged. The search runs on the CPU.

        Parameters
        ----------
        max_objects : int, optional
            Keep at most this many objects in each shot, namely the most certain ones. Default: all of them.

        Returns
        -------
        ndarray, shape (T, H, W), int32
            The background is 0. The objects of all shots are numbered from 1, the most certain one first.

        Raises
        ------
        InputError
            If the embedding of the model has no channels of motion. `fast_flow` has them, and so do the
            models that are fine-tuned from it.
        """
        objects = self._linked.find_objects(max_objects, no_progress)
        return self._stack(self._linked.iter_objects(objects))

    def to_graph(self, n_spixels: int, node_features: str | Array = "colors") -> SpaceTimeGraph:
        """Return the superpixels of all frames as the nodes of one graph, with spatial and temporal edges.

        Parameters
        ----------
        n_spixels : int
            Exact number of superpixels in each frame, S.
        node_features : {"colors", "learned", "pascalvoc_sp"}, or Tensor or ndarray
            As in `Superpixels.to_graph`. Given features have the shape (T S, F), or (T, S, F) as from `pool`.

        Returns
        -------
        SpaceTimeGraph
            The graph is on the device of `node_features` if that is a tensor, and on the CPU otherwise.

        Raises
        ------
        InputError
            If a frame has fewer regions than `n_spixels`, or if the features are invalid or were not kept.
        """
        n_spixels, n_most = to_count(n_spixels), min(map(len, self._linked.frames))
        if not 1 <= n_spixels <= n_most:
            text = f"must be between 1 and {n_most}, got {n_spixels}; a higher `fine_factor` allows more"
            raise InputError(text, parameter="n_spixels")
        if not isinstance(node_features, str):
            values = check_node_features(node_features, len(self), n_spixels)
            return SpaceTimeGraph(values, *(each.to(values.device) for each in self.to_graph(n_spixels)[1:]))
        if node_features == "learned" and self._linked.frames[0].learned is None:
            raise InputError("learned features were not kept; build the VideoGraph with with_features=True")
        pictures, cost = self._linked.read_pictures(), self._linked.merge_cost
        return connect_superpixels(self._linked.frames, pictures, self.shape, n_spixels, node_features, cost)

    def to_pyg(self, n_spixels: int, node_features: str | Array = "colors") -> "Data":
        """Return the result of `to_graph` for PyTorch Geometric.

        Nodes have `x`, `pos`, `frame` and `flow`. Edges have `edge_index`, an `edge_type` of 0 in space and 1
        in time, and `edge_attr` (2E, 2) with the length of the boundary and the overlap.

        Parameters
        ----------
        n_spixels, node_features
            See `to_graph`.
        """
        return self.to_graph(n_spixels, node_features).to_pyg()

    def _stack(self, results: Iterable[tuple[np.ndarray, np.ndarray]]) -> np.ndarray:
        """Collect the label maps of pairs (image, labels) without a second copy."""
        for idx, (_, labels) in enumerate(results):
            if idx == 0:
                check_memory(len(self) * labels.nbytes, "the result", MEMORY_ADVICE)
                volume = np.empty(self.shape, labels.dtype)
            volume[idx] = labels
        return volume
