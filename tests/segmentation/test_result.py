"""Statistics and graphs of superpixels."""

import numpy as np
import pytest
import torch

from lib.pipeline.regions.pooling import pool
from lib.runtime.errors import InputError
from lib.segmentation.result import Superpixels
from lib.segmentation.segmenter import Segmenter

# Label 2 does not occur.
LABELS = np.array([[0, 1, 1, 1, 1], [0, 0, 1, 3, 3], [-1, 0, 3, 3, 3]], dtype=np.int32)
OCCURRING = (0, 1, 3)


def make_superpixels(**more):
    image_rgb = np.random.default_rng(0).integers(0, 256, (*LABELS.shape, 3), dtype=np.uint8)
    return Superpixels(LABELS, image_rgb, 4, **more)


def test_statistics_equal_loop():
    values = np.random.default_rng(0).normal(1e6, 3, (*LABELS.shape, 2))
    values[1, 0, 0], values[0, 2, 0], values[0, 3, 1] = np.nan, np.inf, -np.inf
    is_masked = np.zeros(values.shape, dtype=bool)
    is_masked[2, 2, 1] = True
    no_data = np.where(is_masked, np.finfo(np.float64).min, values)  # the mark of some GeoTIFF files
    masked = np.ma.masked_array(no_data, is_masked)
    superpixels = make_superpixels()
    means, deviations = superpixels.mean_of(masked), superpixels.std_of(masked)
    shares = superpixels.valid_share_of(masked)
    for label in OCCURRING:
        inside = label == LABELS
        np.testing.assert_allclose(superpixels.positions[label], np.argwhere(inside).mean(axis=0), rtol=1e-6)
        assert superpixels.sizes[label] == inside.sum()
        for channel in range(2):
            is_valid = inside & ~is_masked[..., channel] & np.isfinite(values[..., channel])
            chosen = values[is_valid, channel]
            assert means[label, channel] == pytest.approx(chosen.mean(), rel=1e-6)
            assert deviations[label, channel] == pytest.approx(chosen.std(), rel=1e-5)
            assert shares[label, channel] == pytest.approx(is_valid.sum() / inside.sum())
    assert np.isnan(means[2]).all()
    np.testing.assert_array_equal(superpixels.mean_of(values[..., 1]), superpixels.mean_of(values)[:, 1])
    assert superpixels.n_measured == 3


@pytest.mark.parametrize("name", ["mean_of", "std_of"])
def test_statistics_of_tensors_warn_about_lost_gradients(name, recwarn):
    statistic, values = getattr(make_superpixels(), name), torch.rand(2, *LABELS.shape, requires_grad=True)
    expected = statistic(values.detach().movedim(0, -1).numpy())
    with torch.no_grad():
        np.testing.assert_array_equal(statistic(values[None]), expected)
    assert not recwarn
    with pytest.warns(UserWarning, match="without gradients; use pool") as caught:
        np.testing.assert_array_equal(statistic(values), expected)
    assert [each.filename for each in caught] == [__file__]


def test_printed_in_a_line():
    superpixels = make_superpixels(pixel_features=np.zeros((15, *LABELS.shape), np.float32))
    assert repr(make_superpixels()) == "<Superpixels: 3 in 5x3 pixels>"
    assert repr(superpixels) == "<Superpixels: 3 in 5x3 pixels, 15 learned features>"
    assert repr(superpixels.to_graph()) == "<SuperpixelGraph: 4 nodes with 3 features, 6 edges>"


@pytest.mark.parametrize("shape", [(5, 3), (3, 5, 1, 1), (3, 4, 3)])
def test_values_of_wrong_shape_are_refused(shape):
    with pytest.raises(ValueError, match=r"values .*\(3, 5\)"):
        make_superpixels().mean_of(np.zeros(shape))


def test_graph_has_both_directions_with_border_lengths():
    superpixels = make_superpixels()
    np.testing.assert_array_equal(superpixels.edges, [[0, 1], [0, 3], [1, 3]])
    graph = superpixels.to_graph()
    assert graph.edges.tolist() == [[0, 0, 1, 1, 3, 3], [1, 3, 0, 3, 0, 1]]
    assert graph.border_lengths.tolist() == [3, 1, 3, 4, 1, 4]
    alone = Superpixels(np.zeros((2, 3), np.int32), np.zeros((2, 3, 3), np.uint8), 1).to_graph()
    assert (alone.edges.shape, alone.border_lengths.shape) == ((2, 0), (0,))


def test_node_features_equal_loop():
    features = np.random.default_rng(1).random((5, *LABELS.shape), dtype=np.float32)
    superpixels = make_superpixels(pixel_features=features, n_base_features=5)
    benchmark, learned, colors = (
        superpixels.to_graph(name).node_features for name in ("pascalvoc_sp", "learned", "colors")
    )
    for label in OCCURRING:
        inside = label == LABELS
        values = superpixels.image_rgb[inside] / 255
        parts = [values.mean(0), values.std(0), values.max(0), values.min(0), np.argwhere(inside).mean(0)]
        np.testing.assert_allclose(benchmark[label], np.concatenate(parts), rtol=1e-6, atol=1e-7)
        np.testing.assert_allclose(colors[label], 255 * values.mean(0), rtol=1e-6)
        np.testing.assert_allclose(learned[label], features[:, inside].mean(axis=1), rtol=1e-6)
    assert benchmark[2].isnan().all()


@pytest.mark.parametrize(
    ("node_features", "message"),
    [
        ("colours", r"`node_features` must be one of colors, .*'colours'"),
        ("learned", "with_features=True"),
        (torch.zeros(8, 4), r"one row per superpixel, \(4, F\), got \(8, 4\)"),
    ],
)
def test_node_features_that_do_not_exist(node_features, message):
    with pytest.raises(InputError, match=message):
        make_superpixels().to_graph(node_features)


def test_graph_keeps_the_device_and_the_gradients_of_pooled_features(device):
    features = torch.rand(1, 2, *LABELS.shape).to(device).requires_grad_()
    graph = make_superpixels().to_graph(pool(features, LABELS))
    assert {tensor.device.type for tensor in graph} == {device.type}
    graph.node_features[0, 1].backward()
    np.testing.assert_allclose(features.grad[0].cpu(), [0 * LABELS, (LABELS == 0) / 4])


@pytest.mark.slow  # the import
def test_pyg_data(data_module):
    data, graph = make_superpixels().to_pyg(), make_superpixels().to_graph()
    assert isinstance(data, data_module.Data)
    assert data.is_undirected()
    torch.testing.assert_close(data.x, graph.node_features, equal_nan=True)
    assert data.edge_attr[:, 0].tolist() == graph.border_lengths.tolist()
    own = torch.rand(4, 2, requires_grad=True)
    assert make_superpixels().to_pyg(own).x is own
    assert make_superpixels().to_pyg(own.detach().numpy()).x.equal(own)


@pytest.mark.slow
def test_edges_of_pascalvoc_sp(data_module):
    labels = np.array([[0, 1], [2, 3]], np.int32).repeat(10, axis=0).repeat(12, axis=1)
    image_rgb = np.array([[0, 200], [40, 240]], np.uint8)[labels // 2, labels % 2, None].repeat(3, axis=2)
    data = Superpixels(labels, image_rgb, 4).to_pyg("pascalvoc_sp")
    assert data.edge_index.T.tolist() == [[0, 1], [0, 2], [1, 0], [1, 3], [2, 0], [2, 3], [3, 1], [3, 2]]
    (across, n_rows), (along, n_columns) = data.edge_attr[:2].tolist()
    assert across == pytest.approx(200 / 255 / np.sqrt(2), rel=0.1)
    assert along < across / 3
    assert (n_rows, n_columns) == (19, 23)  # both sides of 10 and 12 pixels, without one at the corner
    alone = Superpixels(np.zeros((2, 3), np.int32), np.zeros((2, 3, 3), np.uint8), 1).to_pyg("pascalvoc_sp")
    assert (alone.edge_index.shape, alone.edge_attr.shape) == ((2, 0), (0, 2))
    masked = make_superpixels()
    assert masked.to_pyg("pascalvoc_sp").edge_attr.shape == (len(masked.to_graph().border_lengths), 2)


def test_a_level_may_be_finer_than_the_fine_regions_but_not_than_the_pixels():
    image_rgb = np.random.default_rng(0).integers(0, 256, (12, 17, 3), dtype=np.uint8)
    regions = Segmenter.from_checkpoint("none")(image_rgb, 4)
    assert regions.n_clustered < 190
    assert regions.at(190).n_measured == 190
    with pytest.raises(InputError, match="204 labelled pixels"):
        regions.at(205)


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16, np.uint64])
def test_unsigned_labels_give_the_same_graph(dtype):
    labels, image_rgb = np.arange(256, dtype=np.int32).reshape(8, 32), np.ones((8, 32, 3), np.uint8)
    found, expected = (
        Superpixels(each, image_rgb, 256).to_graph() for each in (labels.astype(dtype), labels)
    )
    torch.testing.assert_close(found, expected)
