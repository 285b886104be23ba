"""`batch_graph` gives the region adjacency graph of any labels, in the order of `pool`."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st
from skimage.graph import RAG

from scenes import ASTRONAUT
from ssn_superpixels import InputError, Segmenter, batch_graph, pool


@pytest.mark.parametrize("on_gpu", [False, True], ids=["cpu", "gpu"])
def test_the_graph_equals_that_of_scikit_image(gpu, on_gpu):
    @settings(derandomize=True, max_examples=25, deadline=None, database=None)
    @given(st.tuples(st.integers(1, 3), st.integers(1, 9), st.integers(1, 9)), st.integers(1, 30))
    def check(shape, count):
        labels = np.random.default_rng([*shape, count]).integers(-2, count, shape)
        graph = batch_graph(torch.from_numpy(labels).to(gpu if on_gpu else "cpu"), count)
        assert {each.device.type for each in graph} == {gpu.type if on_gpu else "cpu"}
        expected = [
            (idx * count + source, idx * count + target)
            for idx, image in enumerate(labels)
            for source, target in RAG(image, connectivity=1).to_directed().edges
            if min(source, target) >= 0
        ]
        assert list(zip(*graph.edge_index.tolist(), strict=True)) == sorted(expected)
        assert graph.batch.tolist() == np.arange(len(labels)).repeat(count).tolist()
        assert graph.sizes.tolist() == [(image == label).sum() for image in labels for label in range(count)]
        rows_and_columns = torch.tensor(np.indices(shape[1:])).float().expand(len(labels), -1, -1, -1)
        torch.testing.assert_close(graph.pos.cpu(), pool(rows_and_columns, labels, count).flatten(0, 1))

    check()


def test_a_boundary_counts_the_pixel_sides_of_all_its_parts():
    graph = batch_graph(np.uint8([[0, 2, 2, 0], [0, 0, 3, 0]]))
    assert graph.edge_index.tolist() == [[0, 0, 2, 2, 3, 3], [2, 3, 0, 3, 0, 2]]
    assert graph.edge_attr.tolist() == [[3], [2], [3], [1], [2], [1]]


def test_a_batch_of_one_equals_to_graph():
    regions = Segmenter.from_checkpoint()(ASTRONAUT[:40, 200:260], 9)
    graph, expected = batch_graph(regions.labels), regions.to_graph()
    found = graph.pos, graph.edge_index, graph.edge_attr[:, 0]
    torch.testing.assert_close(found, (expected.positions, expected.edges, expected.border_lengths))


@pytest.mark.parametrize(("count", "n_nodes"), [(None, 0), (3, 6)])
def test_void_images_have_no_edges(device, count, n_nodes):
    graph = batch_graph(torch.full((2, 4, 5), -1, device=device), count)
    assert [tuple(each.shape) for each in graph] == [(2, 0), (0, 1), (n_nodes, 2), (n_nodes,), (n_nodes,)]


def test_a_label_beyond_the_count_is_rejected():
    with pytest.raises(InputError, match="must be below the number of superpixels, 2"):
        batch_graph(torch.tensor([[[0, 2]], [[0, 1]]]), 2)


@pytest.mark.slow
def test_pytorch_geometric_takes_the_graph(data_module):
    data = data_module.Data(x=torch.ones(4, 5), **batch_graph(torch.tensor([[[0, 1]], [[1, 0]]]))._asdict())
    assert (data.validate(), data.num_nodes, data.num_edges, data.is_undirected()) == (True, 4, 4, True)
