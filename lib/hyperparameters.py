"""The defaults of what a checkpoint stores. The other constants are in the module of their step."""

from typing import NamedTuple, Self

# Scales of the published weights; checkpoints that store none imply them.
DEFAULT_COLOR_SCALE = 0.26
DEFAULT_POS_SCALE = 10.0
DEFAULT_OPTFLOW_SCALE = 15.0
START_POS_SCALE = 5.0  # of a model that is trained from random weights

N_MID_CHANNELS = 64  # hidden channels of the feature network, as in the paper
DEFAULT_N_LEARNED_FEATURES = 15
DEFAULT_N_EXTRA_FEATURES = 10
DEFAULT_N_ITER = 5  # iterations of the clustering
# Largest width of fine superpixels, in pixels, while extra channels guide them. Wider ones leak across the
# boundaries that RGB hardly shows, and narrower ones take more time.
DEFAULT_FINE_WIDTH = 12.0
MIN_SIZE_SHARE = 0.06  # of the mean requested superpixel size; smaller components are merged
_MAX_FINE_PIXELS = 640 * 360  # Such a frame takes no longer than a frame of 720p, which is halved.


class PipelineSettings(NamedTuple):
    """The resolution at which a model works, its postprocessing, and the weights of extra channels.

    A model holds these settings as its attribute `pipeline`. Lengths are in pixels of the downsampled image.
    The defaults apply to models that work at full resolution. The default model has other values, which
    `load_model("fast").model.pipeline` shows. Settings that depend on the number of superpixels are in
    `MergeSettings`.

    Attributes
    ----------
    downsampling : {1, 2}
        All stages run on an image that is smaller by this factor, and only the boundary pixels are placed at
        full resolution. Large images are downsampled further.
    min_pixels : int
        Images with fewer pixels are not downsampled.
    max_fine_pixels : int
        A flow model does not downsample frames of at most this many pixels, because motion places boundaries
        to the pixel. Like `frame_scale`, this does not apply to training, tracking and video graphs.
    frame_scale : {1, 2}
        A flow model works at this multiple of the resolution that results from the settings above, but never
        above that of the frame. The encoder of a head keeps its input.
    min_spixel_width : float
        An image is not downsampled so far that the requested superpixels become narrower than this. The
        boundary detector is skipped for narrower superpixels, because the features place them better.
    fine_width : float or None
        Before region merging, the image is oversegmented into superpixels of at most this width. Large images
        get wider ones. With None, only `fine_factor` sets their number.
    dissolves_only_lines : bool
        At full resolution, dissolve only the fragments without a block of 2x2 pixels. If False, the width of
        a dissolved fragment grows with the width of the superpixels, up to about 6 pixels.
    min_dissolved_width : float
        At full resolution, no fragment is dissolved if the requested superpixels are narrower than this.
    thin_width : float
        At full resolution, the cost of merging a region that is narrower than this falls with its width.
    n_refinement_rounds : int
        Rounds of boundary refinement. Each round moves a boundary by at most one pixel.
    max_extra_boundary : float
        The boundary map of the extra channels is clipped at this value; the RGB boundary map is at most 1.
        Higher values favor the objects that the channels show, but line them with thin superpixels. A
        fusion model limits the value to 1.
    step_weight, step_edge_weight : float
        Weights of the steps of scalar channels, as a pixel feature and in the boundary map.
    normal_weight : float
        Weight of the surface normals of scalar channels in the cost of a merge.
    motion_weight, motion_edge_weight : float
        Weights of the speed relative to the background, as a pixel feature and in the boundary map.
    """

    # The settings for RGB were chosen on BSDS500 val.
    downsampling: int = 1
    min_pixels: int = 0
    min_spixel_width: float = 8.0
    fine_width: float | None = None
    dissolves_only_lines: bool = False
    min_dissolved_width: float = 0.0
    thin_width: float = 5.0
    n_refinement_rounds: int = 36

    # The settings for extra channels were chosen on the training images of OSD and NYUv2, and on DAVIS train
    # and val. The results on CamVid and on the thermal images also influenced the choice.
    max_extra_boundary: float = 3.0
    step_weight: float = 28.0
    step_edge_weight: float = 0.7
    normal_weight: float = 45.0
    motion_weight: float = 28.0
    motion_edge_weight: float = 2.0

    # These settings were chosen on the development titles of J-HMDB, on SBI2015 and on DAVIS 2016.
    max_fine_pixels: int = 0
    frame_scale: int = 1

    def without_fine_frames(self) -> Self:
        """Return the settings with which a flow model has the resolution of its base."""
        return self._replace(max_fine_pixels=0, frame_scale=1)

    def with_fine_frames(self, *, with_head: bool) -> Self:
        """Return the settings of a new flow model.

        Parameters
        ----------
        with_head : bool
            True if the model has a head. It then works at the resolution of the encoder.
        """
        if self.downsampling == 1:
            return self
        return self._replace(max_fine_pixels=_MAX_FINE_PIXELS, frame_scale=2 if with_head else 1)

    @property
    def variant(self) -> str:
        """The method that the model runs: "half_resolution", or "full_resolution" as in the paper."""
        return "half_resolution" if self.downsampling > 1 else "full_resolution"


# The settings of the pretrained model `fast`, and of new models that work at half resolution.
HALF_RESOLUTION = PipelineSettings(
    downsampling=2,
    min_pixels=2**16,
    min_spixel_width=4.0,
    fine_width=6.0,
    n_refinement_rounds=18,
)
