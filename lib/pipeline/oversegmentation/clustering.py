"""Second stage of the pipeline: cluster the pixels into fine superpixels, and build their adjacency graph."""

import math
from dataclasses import dataclass

import numpy as np
from torch import Tensor

from lib.pipeline.arrays import Array, as_labels, convert, namespace
from lib.pipeline.encoding.encoder import PixelMaps
from lib.pipeline.oversegmentation.rims import dissolve_rims
from lib.pipeline.plan import Plan
from lib.pipeline.regions.connectivity import OUTSIDE, find_components, label_of_regions
from lib.pipeline.regions.constraints import find_parts, split_regions
from lib.pipeline.regions.counts import enforce_connectivity, enforce_count
from lib.pipeline.regions.region_graph import Columns, RegionGraph, average_regions, build_region_graph
from lib.runtime.device import Stopwatch, network_inference, to_device
from lib.runtime.errors import InputError
from lib.soft_assignment import SoftAssignment
from model import SuperpixelModel

# A distance sums the squared differences of up to a few hundred features. Below this bound, the sum stays
# below the largest float32, 3.4e38.
_MAX_FEATURE = 1e17


@dataclass(frozen=True)
class Clustering:
    """The SLIC iteration of a `Segmenter`, with the settings for images of one size."""

    model: SuperpixelModel
    plan: Plan
    stopwatch: Stopwatch

    def cluster(self, maps: PixelMaps) -> Array:
        """Return the most likely fine superpixel of each pixel, (..., h, w); `OUTSIDE` beyond the mask."""
        with self.stopwatch.stage("clustering", on_device=True):
            labels = self.assign(maps, only_labels=True).labels()
            labels = as_labels(convert(labels if maps.small.is_batch else labels[0], maps.small.array))
            if maps.small.mask is not None:  # An edited clustering may ignore it.
                labels[~maps.small.mask] = OUTSIDE
            return labels

    @network_inference()
    def build_graph(self, maps: PixelMaps, clusters: Array) -> RegionGraph:
        """Return the adjacency graph of the connected components of the clusters."""
        with self.stopwatch.stage("regions", on_device=True):
            objects = _find_objects(maps, clusters)
            leaves = find_components(self._split_clusters(maps, clusters, objects)).leaves
            return self._describe_regions(maps, leaves, objects, self.model.sample_step)

    @network_inference()
    def dissolve_rims(self, maps: PixelMaps, graph: RegionGraph) -> RegionGraph:
        """Dissolve the rims. If tiny cells leave a single image with too few regions, some are split."""
        n_spixels = self.plan.n_spixels
        with self.stopwatch.stage("regions", on_device=True):
            graph = self._dissolve_rims(graph, maps)
            if maps.small.is_batch or not len(graph.sizes) < n_spixels <= graph.sizes.sum():
                return graph
            leaves = enforce_count(graph.leaves, n_spixels)
            return self._describe_regions(maps, leaves, _find_objects(maps, leaves), sample_step=1)

    def keep_clusters(self, maps: PixelMaps, clusters: np.ndarray) -> np.ndarray:
        """Return the label map of the clusters themselves, without region merging, as in the paper."""
        plan = self.plan
        _check_features(*map(float, maps.features.detach().aminmax()))
        with self.stopwatch.stage("merging"):
            if plan.request.connected:
                clusters = enforce_connectivity(clusters, plan.n_cells, mask=clusters != OUTSIDE)
            if plan.request.exact:
                clusters = enforce_count(clusters, plan.n_spixels)
        return clusters

    def assign(self, maps: PixelMaps, *, only_labels: bool = False) -> SoftAssignment:
        """Return the soft assignment of the pixels to the fine superpixels, as the model clusters them."""
        mask, options = maps.small.mask, self.plan.options
        n_fine, _ = self.plan.fine_grid(is_guided=maps.is_guided)
        with network_inference(maps.features.device):
            return self.model.cluster(
                maps.features,
                n_fine,
                n_iter=options.n_iter,
                mask=None if mask is None else to_device(mask[None], maps.features.device),
                # In the features, a requested superpixel spans about `pos_scale`. Here, a fine one must.
                position_weight=options.pos_scale_dist * math.isqrt(n_fine) / math.isqrt(self.plan.n_cells),
                sample_step=self.model.sample_step,
                only_labels=only_labels,
            )

    def _split_clusters(self, maps: PixelMaps, labels: Array, objects: np.ndarray | None) -> Array:
        """Split the clusters of an image along the boundaries of its mask constraints."""
        return labels if objects is None else split_regions(labels, objects)

    def _dissolve_rims(self, graph: RegionGraph, maps: PixelMaps) -> RegionGraph:
        _, cell_width = self.plan.fine_grid(is_guided=maps.is_guided)
        return dissolve_rims(graph, _like_leaves(maps.features, graph.leaves), cell_width)

    def _describe_regions(
        self, maps: PixelMaps, leaves: Array, objects: np.ndarray | None, sample_step: int
    ) -> RegionGraph:
        """Return the graph of the regions `leaves`, with the settings that region merging needs."""
        plan, features = self.plan, _like_leaves(maps.features, leaves)
        contours = maps.contours if plan.contour_weight > 0 else None
        if namespace(leaves).count_nonzero(leaves != OUTSIDE) < maps.small.n_inside:
            _check_features(math.nan, math.nan)  # Only a pixel with a NaN feature can lack a label.
        graph = build_region_graph(
            leaves,
            features,
            contours,
            sample_step=sample_step,
            extra_contours=None if contours is None else maps.extra_contours,
            merge_features=maps.merge_features,
        )
        _check_features(float(graph.means.min()), float(graph.means.max()))
        columns = Columns.from_groups(self.model.n_learned_features, maps.groups)
        graph.means[:, columns.position] *= plan.options.pos_scale_dist * plan.merge_pos_scale
        if maps.embedding is not None:
            embedding = average_regions(graph, _like_leaves(maps.embedding, leaves), sample_step)
            graph = graph._replace(embedding=maps.extra_weight * embedding)
            if maps.is_guided and self.model.inputs.is_flow:
                graph = graph._replace(embeds_motion=True, n_motion_features=self.model.n_motion_features)
        if objects is not None:
            graph = graph._replace(objects=label_of_regions(leaves, objects))
        names = "contour_weight", "thin_width", "refinement_weight", "uses_ward"
        merging = {name: getattr(plan, name) for name in names}
        return graph._replace(columns=columns, settings=plan.pipeline, **merging)


def _find_objects(maps: PixelMaps, labels: Array) -> np.ndarray | None:
    """Return the connected objects of the mask constraints of an image, if it has any."""
    return None if maps.small.within is None else find_parts(maps.small.within, labels)


def _like_leaves(features: Tensor, leaves: Array) -> Tensor:
    """Return a view of features (B, C, h, w) with the axes of a label map, (..., h, w, C)."""
    return features.movedim(1, -1).view(*leaves.shape, -1)


def _check_features(low: float, high: float) -> None:
    """Raise an InputError if features from `low` to `high` are NaN, or too large for squared distances."""
    if not (low > -_MAX_FEATURE and high < _MAX_FEATURE):
        raise InputError(
            f"features of {low:.3g} to {high:.3g} cannot be clustered; check the weights and the scales, and "
            "whether the extra channels hold NaN or infinite values"
        )
