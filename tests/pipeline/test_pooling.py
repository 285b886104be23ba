"""`pool` and `unpool` equal upsampling followed by a loop over the superpixels."""

import doctest

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch.utils._python_dispatch import TorchDispatchMode

from lib.pipeline.regions import pooling
from lib.runtime.errors import InputError
from ssn_superpixels import pool, unpool

N_SPIXELS = 9
reductions = pytest.mark.parametrize("reduce", ["mean", "max"])


def make_labels(shape=(20, 31)):
    """Return two label maps with masked pixels. Label 7 is a single pixel, and label 8 does not occur."""
    labels = F.interpolate(torch.randint(-1, 7, (2, 1, 5, 6)).float(), shape)[:, 0].long()
    labels[:, 9, 14] = 7
    return labels


def pool_by_loop(features, labels, reduce):
    pixels = F.interpolate(features, labels.shape[1:], mode="nearest")
    pooled = features.new_zeros(len(features), N_SPIXELS, features.shape[1])
    for idx, of_image in enumerate(labels):
        for label in of_image[of_image >= 0].unique():
            inside = pixels[idx][:, of_image == label]
            pooled[idx, label] = inside.mean(dim=1) if reduce == "mean" else inside.amax(dim=1)
    return pooled


def test_docstring_examples():
    assert doctest.testmod(pooling) == (0, 5)


@reductions
@pytest.mark.parametrize("size", [(20, 31), (3, 4), (7, 30), (1, 1)])
def test_pool_equals_loop(size, reduce, device):
    features, labels = torch.randn(2, 3, *size) - 2, make_labels()
    pooled = pool(features.to(device), labels, N_SPIXELS, reduce=reduce)
    assert pooled.device.type == device.type
    torch.testing.assert_close(pooled.cpu(), pool_by_loop(features, labels, reduce))


def test_one_image_with_labels_from_numpy():
    features, labels = torch.randn(2, 3, 5, 8), make_labels()
    pooled = pool(features[1], labels[1].numpy().astype(np.int32))
    torch.testing.assert_close(pooled, pool(features, labels)[1])
    assert pooled.shape == (8, 3)
    torch.testing.assert_close(unpool(pooled, labels[1].numpy()), unpool(pool(features, labels), labels)[1])


@reductions
def test_masked_pixels_may_be_nan(reduce):
    labels = make_labels()
    features = torch.randn(2, 1, 20, 31).masked_fill(labels[:, None] < 0, torch.nan).requires_grad_()
    pooled = pool(features, labels, reduce=reduce)
    pooled.sum().backward()
    assert pooled.isfinite().all()
    assert not features.grad[features.isnan()].any()
    assert pool(features, torch.full_like(labels, -1), 3, reduce=reduce).equal(torch.zeros(2, 3, 1))


def test_unpool_equals_indexing(device):
    values, labels = torch.randn(2, N_SPIXELS, 3), make_labels((20, 32))
    is_labeled = (labels >= 0)[:, None].float()
    expected = torch.stack([values[idx, labels[idx]].movedim(-1, 0) for idx in range(2)]) * is_labeled
    torch.testing.assert_close(unpool(values.to(device), labels).cpu(), expected)
    cells = F.avg_pool2d(expected, 4) / F.avg_pool2d(is_labeled, 4).clamp(min=1e-6)
    torch.testing.assert_close(unpool(values.to(device), labels, (5, 8)).cpu(), cells)
    assert unpool(values.argmax(dim=2, keepdim=True), labels).dtype == torch.int64


@pytest.mark.slow
@reductions
@pytest.mark.parametrize("size", [None, (3, 4)])
def test_gradients(size, reduce):
    features, labels = torch.randn(2, 2, 3, 4, dtype=torch.float64, requires_grad=True), make_labels((10, 15))
    assert torch.autograd.gradcheck(lambda x: unpool(pool(x, labels, reduce=reduce), labels, size), features)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_large_superpixels_under_autocast(dtype):
    """Their sums are beyond the range of float16, and beyond the precision of bfloat16."""
    features = torch.full((1, 1, 30, 40), 100.0, dtype=dtype, requires_grad=True)
    labels = torch.zeros(1, 120, 160, dtype=torch.int64)
    with torch.autocast("cpu", dtype=dtype):
        pixels = unpool(pool(features, labels), labels)
    pixels.backward(torch.ones_like(pixels))
    torch.testing.assert_close(pixels, torch.full((1, 1, 120, 160), 100.0, dtype=dtype))
    torch.testing.assert_close(features.grad, torch.full_like(features, 16))


@pytest.mark.slow
@reductions
def test_features_are_not_upsampled(reduce):
    sizes = []

    class RecordSizes(TorchDispatchMode):
        def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
            result = operation(*args, **(kwargs or {}))
            sizes.append(result.numel() if isinstance(result, torch.Tensor) else 0)
            return result

    features, labels = torch.randn(2, 64, 15, 27, requires_grad=True), make_labels((120, 214))
    with RecordSizes():
        unpool(pool(features, labels, reduce=reduce), labels, (15, 27)).sum().backward()
    assert max(sizes) < 2 * features.numel()


@pytest.mark.integration
@pytest.mark.release
def test_one_compiled_graph_serves_many_sizes():
    def smooth(features, labels):
        return unpool(pool(features, labels, N_SPIXELS, reduce="max"), labels, features.shape[2:])

    compiled = torch.compile(smooth, backend="eager", fullgraph=True)
    for step in range(10):  # PyTorch raises an error at the ninth compilation.
        features, labels = torch.randn(2, 3, 4 + step, 5 + step), make_labels((20 + step, 31 + step))
        torch.testing.assert_close(compiled(features, labels), smooth(features, labels))


@pytest.mark.integration
def test_classes_are_pooled_in_one_compiled_graph():
    def smooth(classes, labels):
        majority = pool(classes, labels, N_SPIXELS, reduce="majority", ignore_index=2)
        return unpool(majority, labels, classes.shape[1:])

    classes, labels = torch.randint(4, (2, 7, 9)), make_labels((20, 31))
    compiled = torch.compile(smooth, backend="eager", fullgraph=True)
    assert compiled(classes, labels).equal(smooth(classes, labels))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda x, labels: pool(x.numpy(), labels), r"`features` must be a tensor with a channel axis"),
        (lambda x, labels: pool(x, labels.float()), r"`labels` must be integers of shape \(B, H, W\)"),
        (lambda x, labels: pool(x, labels[:, None]), r"`labels` .* of shape \(2, 1, 20, 31\)"),
        (lambda x, labels: pool(x[:1], labels), r"`labels` has the batch size 2, but `features` has"),
        (lambda x, labels: pool(x, labels, 7), "below the number of superpixels, 7, but reach 7"),
        (lambda x, labels: pool(x, labels, reduce="sum"), "`reduce` must be 'mean', 'max' or"),
        (lambda x, labels: pool(x.movedim(1, -1), labels), r"seems to be channels-last"),
        (lambda x, labels: unpool(x, labels), r"`values` must be a tensor \(B, N, C\)"),
        (lambda x, labels: unpool(torch.zeros(17, 3), labels), "17 rows, .* multiple of the batch size 2"),
        (lambda x, labels: unpool(pool(x, labels).mT, labels), "below the number of superpixels, 3"),
    ],
)
def test_invalid_arguments(call, message):
    with pytest.raises(InputError, match=message):
        call(torch.zeros(2, 3, 20, 31), make_labels())


GRID = torch.arange(224)[:, None] // 32 * 7 + torch.arange(224) // 32  # 49 square superpixels


@pytest.mark.parametrize(
    ("shape", "labels", "fix"),
    [
        ((2, 56, 56, 96), GRID, r"movedim\(-1, -3\)"),
        ((2, 56, 56, 64), GRID, r"movedim\(-1, -3\)"),
        ((2, 7, 7, 768), GRID, r"movedim\(-1, -3\)"),
        ((2, 7, 10, 96), GRID[:157], r"movedim\(-1, -3\)"),
        ((224, 224, 3), GRID, r"movedim\(-1, -3\)"),
        ((1, 196, 192), GRID, "unflatten"),
        ((2, 197, 768), GRID.expand(2, -1, -1), "unflatten"),
        ((2, 224, 224), GRID.expand(2, -1, -1), r"features\[:, None\]"),
    ],
)
def test_other_layouts_are_rejected_with_their_fix(shape, labels, fix):
    with pytest.raises(InputError, match=fix):
        pool(torch.zeros(shape), labels)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("shape", [(2, 14, 14, 14), (2, 20, 20, 28), (2, 8, 18, 26), (1, 100, 140)])
def test_maps_of_resized_images_and_unpadded_convolutions_are_accepted(shape):
    assert pool(torch.zeros(shape), GRID[:160]).shape[-2:] == (35, shape[-3])


@pytest.mark.parametrize("stride", [1, 2])
def test_majority_equals_a_loop(stride):
    generator = torch.Generator().manual_seed(0)
    labels = torch.randint(-1, 6, (2, 8, 12), generator=generator)
    classes = torch.tensor([-1, 3, 255])[
        torch.randint(3, (2, 8 // stride, 12 // stride), generator=generator)
    ]
    pixels = classes.repeat_interleave(stride, 1).repeat_interleave(stride, 2)
    expected = [[int(pixels[b][labels[b] == s].mode().values) for s in range(6)] + [-100] for b in range(2)]
    assert pool(classes, labels, 7, reduce="majority").tolist() == expected
    assert pool(classes[1], labels[1], 7, reduce="majority").tolist() == expected[1]


def test_the_majority_counts_pixels_and_not_runs():
    classes = torch.tensor([[1, 2, 2, 2, 2, 1], [1, 2, 2, 2, 2, 1]])
    assert pool(classes, torch.zeros_like(classes), reduce="majority").tolist() == [2]


@pytest.mark.parametrize("batch", [1, 3])
def test_predicted_classes_are_unpooled(batch):
    labels, classes = GRID.expand(batch, -1, -1), torch.arange(batch * 49).view(batch, 49) % 5
    assert torch.equal(unpool(classes, labels), classes[:, GRID])
    assert torch.equal(unpool(classes[0], GRID), classes[0, GRID])
    assert torch.equal(unpool(classes, labels, (7, 7)), classes.view(batch, 7, 7))
    assert unpool(torch.tensor([4, 9]), torch.tensor([[0, 0, 1]]), (1, 1)).tolist() == [[4]]


@pytest.mark.parametrize("batch", [1, 2])
@pytest.mark.parametrize("size", [None, (5, 8)])
def test_the_nodes_of_a_batch_graph_are_unpooled(batch, size):
    logits, labels = torch.randn(batch, N_SPIXELS, 3), make_labels()[:batch]
    for values in (logits, logits.argmax(dim=2)):
        assert torch.equal(unpool(values.flatten(0, 1), labels, size), unpool(values, labels, size))


@pytest.mark.parametrize("dtype", [torch.uint8, torch.uint16, torch.uint32, torch.uint64])
def test_unsigned_labels_and_classes(dtype):
    labels, classes = GRID.to(dtype), (GRID % 5).to(dtype)
    majority = pool(classes[::2, ::2], labels, reduce="majority")
    assert torch.equal(unpool(majority, labels.numpy()), GRID % 5)


def test_the_cells_of_a_uniform_area_vote_together(monkeypatch):
    n_votes, vote = [], pooling._vote

    def count_votes(classes, *arguments, **options):
        n_votes.append(len(classes))
        return vote(classes, *arguments, **options)

    monkeypatch.setattr(pooling, "_vote", count_votes)
    pool(torch.zeros(28, 28, dtype=torch.long), GRID, reduce="majority")
    assert n_votes == [49 * 4]  # A superpixel has four rows of cells.


def test_numpy_integers_do_not_overflow():
    nodes = pool(torch.ones(8, 2, 7, 7), GRID, np.uint8(49))
    assert nodes.shape == (8, 49, 2)
    assert unpool(nodes, GRID, (np.uint8(28), np.uint8(28))).shape == (8, 2, 28, 28)
    with pytest.raises(InputError, match=r"`size` must be a pair \(height, width\), got 25"):
        unpool(nodes, GRID, 25)
