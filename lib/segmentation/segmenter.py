"""Segment an image in memory in three stages: encode, oversegment, merge. All scripts use this class."""

import copy
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from operator import attrgetter
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor

from lib.checkpoints.weights import load_model
from lib.networks.head import load_encoder
from lib.networks.inputs import InputScales, resolve_inputs
from lib.pipeline.arrays import Array, stack
from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.merging.merge_cost import MergeCost
from lib.pipeline.plan import MergeSettings, Options, Plan, Request
from lib.pipeline.preprocessing.flow import Flow
from lib.pipeline.preprocessing.image import Focus, Picture
from lib.pipeline.preprocessing.inputs import Inputs
from lib.pipeline.preprocessing.masks import paste_values
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import ValueRange
from lib.pipeline.preprocessing.stacking import check_batch
from lib.pipeline.regions.region_graph import RegionGraph
from lib.pipeline.variants import select_stages
from lib.runtime.defaults import DEFAULT_MODEL
from lib.runtime.device import Stopwatch, to_device
from lib.runtime.errors import InputError
from lib.runtime.scalars import DefaultInt, to_builtin, to_count
from lib.runtime.settings import check_settings
from lib.runtime.workers import SentByValue
from lib.segmentation.batches import count_on_device, run_in_chunks, segment_chunks, segment_pictures
from lib.segmentation.preparation import prepare_image
from lib.segmentation.result import Superpixels
from lib.segmentation.stages import Stages
from model import SuperpixelModel

_DEFAULT_COUNT = DefaultInt(200)
_BATCH_PIXELS = 2**24  # of a batch of files or frames; the host holds about four such batches
_LABELS, _SUPERPIXELS = attrgetter("labels"), attrgetter("superpixels")  # of `Segmented`


class Segmenter(SentByValue):
    """Segment images into superpixels with a trained model.

    `from_checkpoint` creates a segmenter, and takes the settings from `device` on as keywords.

    Parameters
    ----------
    model : SSNModel, CompositeSSNModel or SSNPix
        The model, which is put into evaluation mode and moved to `device`.
    scales : InputScales
        Weights of the input channels, as `load_model` returns them.
    device : torch.device or str
        Device of the networks and the clustering. On a GPU, a large batch is also merged there.
    with_bfloat16 : bool
        Run the feature networks, and any head and its encoder, in bfloat16. The clustering stays in float32.
    pos_scale_dist : float
        Weight of the position in the clustering. Higher values give more compact superpixels.
    n_iter : int, optional
        Iterations of the clustering. Default: from the checkpoint.
    fine_factor : float, optional
        Oversegment into about this many times the requested number, then merge to exactly that number. With
        1, nothing is merged, as in the paper, and the number is approximate. Default: from `merging`.
    merge_pos_scale : float, optional
        Weight of the position in the cost of a merge. Default: from `merging`.
    merge_cost : callable, optional
        Function that takes a `RegionGraph`, and returns a cost of at least 0 for each of its edges. Cheaper
        edges are merged first. Default: `merge_cost` in lib/pipeline/merging/merge_cost.py.
    merging : MergeSettings, optional
        Defaults of `fine_factor` and `merge_pos_scale` by number of superpixels, from `load_model`.
    reduce : int, optional
        Downsample by this factor, and upsample the result; 1 keeps the full resolution. Superpixels never
        become narrower than 4 to 8 pixels. Default: the resolution of the model, or less for large images.
        With a factor above that default, the settings of a half-resolution model are adapted to it. With 1,
        its boundary detector keeps the default resolution, unless a fusion network takes its features. The
        input of an encoder never becomes larger than by default.
    with_placement : bool
        After the first doubling of downsampled labels, let a small network place the boundaries to the pixel.
        It needs a boundary map. Switch it off to see the effect of a change of the features alone.
    extra_weight : float, optional
        Influence of extra channels and optical flow; 0 gives the RGB result. Default: from the checkpoint.
    extra_missing : float, optional
        Value of `extra` that marks a missing measurement, as NaN does. Default: from the checkpoint.
    stopwatch : Stopwatch, optional
        Records the time of each stage.

    Examples
    --------
    >>> from skimage.data import astronaut
    >>> segmenter = Segmenter.from_checkpoint()
    >>> superpixels = segmenter(astronaut()[:200], 100, with_features=True)
    >>> superpixels.labels.shape, superpixels.n_measured, superpixels.features.shape
    ((200, 512), 100, (100, 15))
    >>> superpixels.at(50).n_measured  # a coarser level of the same hierarchy
    50
    """

    def __init__(
        self,
        model: SuperpixelModel,
        scales: InputScales,
        *,
        device: torch.device | str = "cpu",
        with_bfloat16: bool = False,
        pos_scale_dist: float = 1.0,
        n_iter: int | None = None,
        fine_factor: float | None = None,
        merge_pos_scale: float | None = None,
        merge_cost: MergeCost | None = None,
        merging: MergeSettings | None = None,
        reduce: int | None = None,
        with_placement: bool = True,
        extra_weight: float | None = None,
        extra_missing: float | None = None,
        stopwatch: Stopwatch | None = None,
    ) -> None:
        n_iter, reduce, extra_missing = to_builtin((n_iter, reduce, extra_missing))
        fine_factor, merge_pos_scale = to_builtin((fine_factor, merge_pos_scale))
        pos_scale_dist, extra_weight, scales = to_builtin((pos_scale_dist, extra_weight, scales))
        check_settings({"n_iter": n_iter, "reduce": reduce}, {"n_iter": int | None, "reduce": int | None})
        numbers = {"fine_factor": fine_factor, "merge_pos_scale": merge_pos_scale}
        numbers |= {"pos_scale_dist": pos_scale_dist, "extra_weight": extra_weight}
        check_settings(numbers, dict.fromkeys(numbers, float | None))
        if merge_cost is not None and not callable(merge_cost):
            raise InputError(f"must be a function of a graph, got {merge_cost!r}", parameter="merge_cost")
        self.model = resolve_inputs(model.eval(), scales)
        self.to(device)
        self.scales = scales if extra_missing is None else scales._replace(extra_missing=extra_missing)
        self.with_bfloat16 = with_bfloat16
        self.pos_scale_dist = pos_scale_dist
        self.n_iter = model.n_iter if n_iter is None else n_iter
        self.fine_factor = fine_factor
        self.merge_pos_scale = merge_pos_scale
        self.merge_cost = merge_cost
        self.merging = merging or MergeSettings()
        self.reduce = reduce
        self.with_placement = with_placement
        self.extra_weight = extra_weight
        self.stopwatch = stopwatch or Stopwatch()
        self._heap_anchors: list[np.ndarray] = []
        self._has_fine_frames = True

    @classmethod
    def from_checkpoint(cls, path: Path | str = DEFAULT_MODEL, **options: Any) -> Self:
        """Load a pretrained model or a checkpoint.

        Parameters
        ----------
        path : str or Path
            Name of a pretrained model, such as "fast", "accurate" or "fast_flow", or the path of a
            checkpoint. "none" clusters color and position without a network.
        **options
            Parameters of `Segmenter` except `model`, `scales` and `merging`, such as `device`.

        Returns
        -------
        Segmenter
            A segmenter with the settings of the checkpoint, unless `options` override them.
        """
        loaded = load_model(path)
        return cls(loaded.model, loaded.scales, merging=loaded.merging, **options)

    def to(self, device: torch.device | str) -> Self:
        """Move the segmenter to a device, in place, as `torch.nn.Module.to` does.

        Parameters
        ----------
        device : torch.device or str
            The new device, such as "cuda".

        Returns
        -------
        Segmenter
            This segmenter.
        """
        device = torch.empty(0, device=device).device  # "cuda" becomes "cuda:0", as tensors have it
        if self.model.with_head:  # A missing package or download is reported before any work.
            load_encoder(self.model.encoder, device)
        self.model.to(device).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.device = device
        return self

    def __call__(
        self,
        image: Array | Image.Image | RawImage | Inputs | Picture,
        n_spixels: int = _DEFAULT_COUNT,
        *,
        spixel_size: float | None = None,
        extra: Array | None = None,
        flow: Flow | None = None,
        neighbors: Sequence[Array | Image.Image | None] | None = None,
        mask: Array | None = None,
        within: Array | None = None,
        focus: Focus | None = None,
        value_range: ValueRange | None = None,
        connected: bool = True,
        exact: bool = False,
        with_features: bool = False,
        with_soft_assignment: bool = False,
        pixel_features: Tensor | None = None,
        features_dir: Path | None = None,
    ) -> Any:
        """Segment an image into superpixels.

        Parameters
        ----------
        image : ndarray (H, W, C), Tensor (C, H, W), PIL image or Picture
            Gray or RGB, with or without alpha, as integers or floats in [0, 1]. The small overshoot of
            bicubic resizing is clipped. NaN and masked pixels get -1.
        n_spixels : int
            Number of superpixels; with a mask, the number within it. A fraction is rounded down.
        spixel_size : float, optional
            Mean width of a superpixel in pixels, instead of `n_spixels`. Each connected component of a mask
            gets superpixels for its own area, but at least one. For large images, see `segment_in_tiles`.
        extra : ndarray or Tensor, shape (H, W) or (H, W, C), optional
            Depth, thermal or other channels, in any unit and at any resolution; NaN marks missing values. A
            flow model also takes its flow here, as the four channels [fw_dy, fw_dx, bw_dy, bw_dx].
        flow : ndarray or Tensor, shape (H, W, 2) or (2, H, W), or a pair of them, optional
            Optical flow (dx, dy) in pixels, as OpenCV and RAFT return it, from this frame to the next. In a
            pair, the second array leads from this frame to the previous one. Either may be None.
        neighbors : pair of images, optional
            The previous and the following frame of a video, in the size and the formats of `image`. Either
            may be None. Unless `flow` is given, it is estimated from the whole frames, which needs OpenCV.
            `fast_flow` also compares the frames with the image, which is more accurate than flow alone.
        mask : ndarray or Tensor, shape (H, W), bool, optional
            Pixels to segment. The others get the label -1, and do not affect the result. Only the networks of
            full-resolution models, such as `base`, still take them as context.
        within : ndarray or Tensor, shape (H, W), integer, optional
            Object of each pixel. No superpixel crosses an object boundary, unless there are too few for that.
        focus : ndarray or Tensor, shape (H, W), or list of (row, column), optional
            Where superpixels should be denser: a map of weights, a mask, or points on objects.
        value_range : pair of float, or pair of array-like of shape (3,), optional
            Values that become black and white, for all channels or for each one. With it, floats may have any
            range. By default, an image of ordinary contrast keeps the range of its bit depth, and any other
            image is stretched.
        connected : bool
            If False, nothing is merged, superpixels may be disconnected, and some labels may not occur.
        exact : bool
            With a `fine_factor` of 1, merge or split superpixels by size until there are `n_spixels`.
        with_features, with_soft_assignment : bool
            Keep the learned features or the soft assignment; see `Superpixels`.
        pixel_features : Tensor, shape (1, C, H, W), optional
            Features to cluster instead of those of the networks, at the size of the image. They must begin
            with the channels that `features` returns for the same inputs, and your own channels may follow.
        features_dir : Path, optional
            Folder for a temporary file that holds the features. By default, only 4 GB or more go to a file.

        Returns
        -------
        Superpixels
            The label map and statistics of each superpixel. A batch gives a list, as in `segment_batch`.
        """
        inputs: Any = {"extra": extra, "flow": flow, "mask": mask, "within": within, "focus": focus}
        inputs["neighbors"] = neighbors
        options: Any = spixel_size, connected, exact, with_features, with_soft_assignment, features_dir
        request, stages = self._check_request(Request(n_spixels, *options)), self._select_stages()
        if isinstance(image, np.ndarray | Tensor) and image.ndim == 4:
            batch = check_batch(image, **inputs, pixel_features=pixel_features)
            return list(chain(*segment_chunks(stages, batch, request, value_range, _SUPERPIXELS)))
        picture = self.prepare(image, **inputs, value_range=value_range)
        return stages.segment(picture, request, pixel_features)

    def segment_batch(
        self, images: Array, n_spixels: int = _DEFAULT_COUNT, **options: Any
    ) -> list[Superpixels]:
        """Segment each image of a batch as if it were alone, but run the stages on many images at once.

        Images with a mask, NaN, constraints or `pixel_features` run one by one. Without region merging, or
        with a `merge_cost`, only the networks run on several images at once.

        An empty mask gives its image only the label -1. A mask with fewer pixels than `n_spixels` gets one
        superpixel per pixel. An `InputError` names the index of its image.

        Parameters
        ----------
        images : Tensor or ndarray, shape (B, 3, H, W) or (B, 1, H, W)
            A batch of images.
        n_spixels : int
            Number of superpixels in each image.
        **options
            Parameters of `__call__`. `extra` has the shape (B, C, H, W), `flow` has (B, 2, H, W), and the
            other maps have (B, H, W). `neighbors` is a pair of batches.

        Returns
        -------
        list of Superpixels
            The result for each image.
        """
        if not isinstance(images, np.ndarray | Tensor) or images.ndim != 4:
            found = getattr(images, "shape", type(images))
            raise InputError(f"a batch must be an array or a tensor, (B, 3, H, W), got {found}")
        return self(images, n_spixels, **options)

    def labels(self, images: Array, n_spixels: int = _DEFAULT_COUNT, **options: Any) -> Tensor:
        """Return the label maps of a batch as one tensor, as `pool` and `unpool` take them.

        A large batch without masks and constraints stays on the GPU of the segmenter, with its given flow.

        Parameters
        ----------
        images : Tensor or ndarray, shape (B, 3, H, W) or (B, 1, H, W)
            A batch of images, or one image without the batch axis.
        n_spixels : int
            Number of superpixels in each image.
        **options
            Arguments of `segment_batch`, such as `extra`, `flow` and `mask`.

        Returns
        -------
        Tensor, shape (B, H, W) or (H, W), int64
            Labels from 0, and -1 outside the mask, on the device of `images`.
        """
        device = images.device if isinstance(images, Tensor) else "cpu"
        if getattr(images, "ndim", 0) != 4:
            return to_device(self(images, n_spixels, **options).labels, device).long()
        settings = {name: options.pop(name) for name in options.keys() & Request._fields}
        request = self._check_request(Request(n_spixels, **settings))
        value_range, stages = options.pop("value_range", None), self._select_stages()
        chunks = segment_chunks(stages, check_batch(images, **options), request, value_range, _LABELS)
        return torch.cat([stack(labels, device) for labels in chunks]).long()

    def features(self, image: Array | Image.Image, n_spixels: int = 200, **inputs: Any) -> Tensor:
        """Return the pixel features that are clustered.

        Parameters
        ----------
        image, n_spixels
            See `__call__`. The number of superpixels sets the scale of the position.
        **inputs
            Parameters of `prepare`, such as `extra` and `flow`.

        Returns
        -------
        Tensor, shape (1, C, H, W)
            The learned features, the scaled L, a, b, row and column, and then any features of extra channels
            and of a head. At half resolution, each is repeated for 2x2 pixels. Far from a mask, they are 0.
        """
        picture, (planner, encoder, *_) = self.prepare(image, **inputs), self._select_stages()
        plan = planner(picture, Request(to_count(n_spixels)), max_factor=self.model.pipeline.downsampling)
        if not self.model.inputs.is_described:  # Otherwise, the features depend on the boundary map.
            plan = plan._replace(with_contours=False)
        ((_, described),) = encoder.describe(picture, plan)
        maps = encoder(described, plan)
        height, width = maps.picture.shape
        features = F.interpolate(maps.features, scale_factor=plan.factor)[:, :, :height, :width]
        return paste_values(features, 0, window=plan.window, shape=picture.shape)

    def prepare(
        self,
        image: Array | Image.Image | RawImage | Inputs | Picture,
        *,
        extra: Array | None = None,
        flow: Flow | None = None,
        neighbors: Sequence[Array | Image.Image | None] | None = None,
        mask: Array | None = None,
        within: Array | None = None,
        focus: Focus | None = None,
        value_range: ValueRange | None = None,
    ) -> Picture:
        """Validate and convert an image and its other inputs for `encode`.

        Parameters
        ----------
        image, extra, flow, neighbors, mask, within, focus, value_range
            See `__call__`.

        Returns
        -------
        Picture
            The converted inputs.

        Raises
        ------
        InputError
            If an input cannot be used.
        """
        maps: Any = {"extra": extra, "flow": flow, "mask": mask, "within": within, "focus": focus}
        for name, value in {**maps, "neighbors": neighbors, "value_range": value_range}.items():
            if value is not None and isinstance(image, Picture | Inputs):
                text = "cannot be added to a prepared image; pass it to `prepare` with the pixels"
                raise InputError(text, parameter=name)
        if isinstance(image, Picture):
            return image
        with self.stopwatch.stage("conversion"):
            return prepare_image(self.model, self.scales, image, neighbors, value_range, **maps)

    def encode(
        self,
        picture: Picture,
        n_spixels: int,
        *,
        connected: bool = True,
        given: Tensor | None = None,
        folder: Path | None = None,
    ) -> PixelMaps:
        """Run the networks, which is the first stage of the pipeline.

        Parameters
        ----------
        picture : Picture
            Result of `prepare`.
        n_spixels, connected
            See `__call__`.
        given, folder
            See `pixel_features` and `features_dir` of `__call__`.

        Returns
        -------
        PixelMaps
            The pixel `features` and the boundary map `contours`, both downsampled by `factor`. For a sparse
            mask, they cover only the rows and columns near it, and `merge` restores the size of the image.
        """
        request = Request(to_count(n_spixels), connected=connected, features_dir=folder, with_context=True)
        return self._select_stages().encode(picture, request, given)

    def oversegment(self, maps: PixelMaps, n_spixels: int) -> RegionGraph:
        """Cluster the pixels into fine regions, which is the second stage of the pipeline.

        Parameters
        ----------
        maps : PixelMaps
            Result of `encode`.
        n_spixels : int
            Number of superpixels after region merging, as given to `encode`.

        Returns
        -------
        RegionGraph
            The adjacency graph of the fine regions, with their label map `leaves`.
        """
        stages = self._select_stages()
        plan = stages.planner(maps.whole, Request(to_count(n_spixels)), encoded=maps.plan)
        return stages.oversegment(maps, plan)

    def merge(self, maps: PixelMaps, graph: RegionGraph, n_spixels: int) -> Superpixels:
        """Merge the fine regions and refine their boundaries, which is the last stage of the pipeline.

        Parameters
        ----------
        maps, graph
            Results of `encode` and `oversegment`.
        n_spixels : int
            Exact number of superpixels.

        Returns
        -------
        Superpixels
            The superpixels at the size of the image, with their hierarchy.
        """
        stages = self._select_stages()
        return stages.assemble(maps, *stages.merge(maps, graph, to_count(n_spixels)))

    def cluster(
        self, maps: PixelMaps, n_spixels: int, *, connected: bool = True, exact: bool = False
    ) -> Superpixels:
        """Cluster the pixels as in the paper, instead of `oversegment` and `merge`.

        Parameters
        ----------
        maps : PixelMaps
            Result of `encode` with `connected=False`, or with a `fine_factor` of 1.
        n_spixels, connected, exact
            See `__call__`.

        Returns
        -------
        Superpixels
            About `n_spixels` superpixels, without a hierarchy.
        """
        stages = self._select_stages()
        plan = stages.planner(maps.whole, Request(to_count(n_spixels), connected=False), encoded=maps.plan)
        plan = plan._replace(request=plan.request._replace(connected=connected, exact=exact))
        return stages.segment(maps._replace(plan=plan), plan.request)

    def is_merged(self, n_spixels: int) -> bool:
        """Return True if regions are merged, which makes the number of superpixels exact.

        Parameters
        ----------
        n_spixels : int
            Requested number of superpixels, on which the `fine_factor` of a checkpoint may depend.
        """
        return self._options.is_merged(to_count(n_spixels))

    @property
    def settings(self) -> dict[str, Any]:
        """Inference settings by name. `reduce`, `extra_weight` and `with_placement` appear only if set."""
        merge_pos_scale = self.merge_pos_scale
        newer = {"reduce": self.reduce, "extra_weight": self.extra_weight}
        newer["with_placement"] = None if self.with_placement else False
        return {
            "n_iter": self.n_iter,
            "color_scale": self.scales.color_scale,
            "extra_scale": self.scales.extra_scale,
            "pos_scale_dist": self.pos_scale_dist,
            "fine_factor": self.fine_factor or self.merging.fine_factor,
            "merge_pos_scale": self.merging.merge_pos_scale if merge_pos_scale is None else merge_pos_scale,
            "precision": "bf16" if self.with_bfloat16 else "fp32",
            **{name: value for name, value in newer.items() if value is not None},
        }

    def _check_request(self, request: Request) -> Request:
        """Reject arguments that contradict each other, and convert the count to a plain integer."""
        if request.spixel_size is not None and request.n_spixels is not _DEFAULT_COUNT:
            raise InputError("cannot be combined with `n_spixels`", parameter="spixel_size")
        if request.exact and not request.connected:
            raise InputError("an exact number of superpixels needs connected ones")
        if self.fine_factor not in (None, 1) and not request.connected:
            raise InputError("above 1 needs connected superpixels", parameter="fine_factor")
        return request._replace(n_spixels=to_count(request.n_spixels))

    @property
    def _options(self) -> Options:
        names = "merging", "n_iter", "pos_scale_dist", "fine_factor", "merge_pos_scale", "reduce"
        options = Options(*(getattr(self, name) for name in names))
        return options._replace(with_fine_frames=self._has_fine_frames and self._weight > 0)

    @property
    def _weight(self) -> float:
        return self.model.extra_weight if self.extra_weight is None else self.extra_weight

    def _select_stages(self) -> Stages:
        """Return the stages for one call. A program may change the model or the options between calls."""
        model = self.model
        planner, encoder, clustering = select_stages(model)
        return Stages(
            planner(model, self._options),
            encoder(model, self.scales, self.device, self.with_bfloat16, self._weight, self.stopwatch),
            partial(clustering, model, stopwatch=self.stopwatch),
            self.merge_cost,
            self.with_placement,
            self._heap_anchors,
        )


def at_base_resolution(segmenter: Segmenter) -> Segmenter:
    """Return a copy in which a flow model has the resolution of its base, for training and whole videos."""
    segmenter = copy.copy(segmenter)
    segmenter._has_fine_frames = False
    return segmenter


def plan_image(segmenter: Segmenter, picture: Picture, request: Request) -> Plan:
    """Return the settings that a call would use, without running a network."""
    return segmenter._select_stages().planner(picture, request)


def choose_batch_size(segmenter: Segmenter, request: Request, shape: tuple[int, ...], n_images: int) -> int:
    """Return how many of some images (H, W) `segment_on_device` takes at once; 0 if they run alone."""
    size = min(n_images, max(1, _BATCH_PIXELS // math.prod(shape)))
    with suppress(InputError):  # Each image reports this error itself.
        n_fitting = count_on_device(segmenter._select_stages(), size, shape, request)
        return min(size, n_fitting // 2)  # Two batches may run at once.
    return 0


def segment_on_device(segmenter: Segmenter, images: list[Picture], request: Request) -> Iterator[Superpixels]:
    """Yield the superpixels of plain, prepared images, which run as a batch on the GPU."""
    stages = segmenter._select_stages()
    segment = partial(segment_pictures, stages, request=request, select=_SUPERPIXELS, on_device=True)
    return chain.from_iterable(run_in_chunks(lambda chunk: segment(images[chunk]), len(images), len(images)))


def segment_encoded(
    segmenter: Segmenter, picture: Picture, request: Request
) -> tuple[Superpixels, PixelMaps]:
    """Return the result of a call, and the maps from which it was computed."""
    stages = segmenter._select_stages()
    maps = stages.encode(picture, request)
    return stages.segment(maps, request), maps


def learned_features(segmenter: Segmenter, maps: PixelMaps) -> np.ndarray:
    """Return the `pixel_features` of `Superpixels` at the resolution of an encoded image, (C, h, w)."""
    return segmenter._select_stages().encoder.learned_features(maps)
