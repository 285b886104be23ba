"""Compare the clustering with slow implementations, and check its gradients and its arguments."""

import pytest
import slic_reference as reference
import torch
import torch.nn.functional as F

import lib.slic
from helpers import SHAPES_AND_COUNTS
from lib.cell_grid import CellGrid, compute_grid_shape
from lib.runtime.defaults import DISTANCES
from lib.slic import slic


def make_features(shape, *, batch=2, channels=4, dtype=torch.float64):
    return torch.randn(batch, channels, *shape, dtype=dtype)


@pytest.mark.integration
@pytest.mark.release
@pytest.mark.parametrize("is_masked", [False, True])
def test_a_program_with_the_clustering_in_it_can_be_compiled(is_masked):
    def reconstruct(features, mask):
        return slic(features, 12, n_iter=2, mask=mask).reconstruct(features)

    compiled = torch.compile(reconstruct, backend="eager", fullgraph=True)
    for shape in ((20, 31), (24, 30)):
        features = make_features(shape).requires_grad_()
        mask = torch.rand(2, *shape) > 0.3 if is_masked else None
        expected, found = reconstruct(features, mask), compiled(features, mask)
        torch.testing.assert_close(found, expected)
        gradients = [torch.autograd.grad(each.square().sum(), features) for each in (found, expected)]
        torch.testing.assert_close(*gradients)


def test_autocast_of_the_caller_changes_no_mean():
    features = make_features((20, 31), dtype=torch.float32)
    expected = slic(features, 12).reconstruct(features)
    with torch.autocast("cpu", torch.bfloat16):
        torch.testing.assert_close(slic(features, 12).reconstruct(features), expected)


@pytest.mark.parametrize("distance", DISTANCES)
@pytest.mark.parametrize(("shape", "n_spixels"), SHAPES_AND_COUNTS)
def test_clustering_equals_reference(shape, n_spixels, distance):
    features = make_features(shape).requires_grad_()
    weights = torch.randn(2, 4, *shape, dtype=torch.float64)

    ours = slic(features, n_spixels, distance=distance)
    affinity, candidates, n_cells = reference.gather_slic(features, n_spixels, distance=distance)
    spixel_features = reference.update_centroids(features, affinity, candidates, n_cells)
    dense = reference.dense_affinity(affinity, candidates, n_cells)

    torch.testing.assert_close(ours.spixel_means(features), spixel_features)
    assert ours.labels().equal(reference.labels_of(affinity, candidates))
    torch.testing.assert_close(ours.to_sparse().to_dense(), dense)
    reconstructed = ours.reconstruct(weights)
    torch.testing.assert_close(reconstructed, reference.reconstruct(dense, weights))
    (gradient,) = torch.autograd.grad((reconstructed * weights).sum(), features)
    (expected,) = torch.autograd.grad((reference.reconstruct(dense, weights) * weights).sum(), features)
    torch.testing.assert_close(gradient, expected)


@pytest.mark.parametrize("distance", DISTANCES)
@pytest.mark.parametrize(("is_masked", "sample_step"), [(False, 1), (False, 2), (True, 1)])
def test_gradients(distance, is_masked, sample_step):
    features = make_features((11, 9), batch=1, channels=3).requires_grad_()
    values = torch.randn(1, 2, 11, 9, dtype=torch.float64, requires_grad=True)
    mask = torch.rand(1, 11, 9) < 0.6 if is_masked else None

    def run(features, values):
        assignment = slic(features, 6, n_iter=2, distance=distance, mask=mask, sample_step=sample_step)
        return assignment.spixel_means(values), assignment.reconstruct(values)

    assert torch.autograd.gradcheck(run, (features, values), fast_mode=True)
    assert torch.autograd.gradgradcheck(run, (features, values), fast_mode=True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Anomaly Detection")
@pytest.mark.parametrize("distance", DISTANCES)
@pytest.mark.parametrize("n_masked_rows", [None, 12, 27])
@pytest.mark.parametrize("scale", [0, 1, 1000])
def test_gradient_penalty_is_finite_under_anomaly_detection(scale, n_masked_rows, distance):
    """Pixels of a flat area equal the mean of their cell, and a mask leaves some or all cells empty."""
    features = scale * make_features((27, 36), dtype=torch.float32)
    features[:, :, -9:] = 0
    mask = None
    if n_masked_rows is not None:
        mask = (torch.arange(27) >= n_masked_rows)[:, None].expand(2, 27, 36)
        features[:, :, :n_masked_rows] = torch.nan
    features.requires_grad_()
    with torch.autograd.detect_anomaly():
        assignment = slic(features, 12, n_iter=2, distance=distance, mask=mask)
        loss = assignment.reconstruct(features).square().mean() + assignment.spixel_means(features).mean()
        (gradient,) = torch.autograd.grad(loss, features, create_graph=True)
        (second,) = torch.autograd.grad(gradient.square().sum(), features)
    assert gradient.isfinite().all()
    assert second.isfinite().all()


@pytest.mark.parametrize("missing", [torch.nan, torch.inf])
def test_values_outside_the_mask_change_nothing_inside(missing):
    features, mask = make_features((20, 31)), torch.rand(2, 20, 31) < 0.8
    mask[:, :8, :12] = False
    results = []
    for outside in (0, missing):
        values = torch.where(mask[:, None], features, outside).requires_grad_()
        assignment = slic(values, 12, mask=mask)
        # Outside the mask, this loss sends NaN gradients into the reconstruction.
        errors = (assignment.reconstruct(values) - values.detach()).square().movedim(1, -1)
        results.append((assignment.spixel_means(values), *torch.autograd.grad(errors[mask].sum(), values)))
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.parametrize(
    "shape", [(2, 4, 40, 62), (2, 4, 10, 31), (2, 4, 31, 20), (2, 20, 31, 4), (2, 20, 31)]
)
def test_values_of_another_size_are_rejected(shape):
    assignment = slic(make_features((20, 31)), 12)
    for method in (assignment.spixel_means, assignment.reconstruct):
        with pytest.raises(ValueError, match=r"features' size \(20, 31\)"):
            method(torch.zeros(shape))


@pytest.mark.parametrize("step", [1, 2, 3])
@pytest.mark.parametrize("shape", [(48, 67), (47, 66)])
def test_initial_means_are_those_of_adaptive_pooling(shape, step):
    features = make_features(shape, channels=20, dtype=torch.float32)
    grid = CellGrid(*shape, 40)
    expected = F.adaptive_avg_pool2d(features[..., ::step, ::step], grid.grid_shape).flatten(2).mT
    torch.testing.assert_close(grid.initial_means(features, None, step, n_chunk_bytes=50_000), expected)


@pytest.mark.filterwarnings("ignore:There is a performance drop")
def test_per_sample_gradients_with_function_transforms():
    def loss(image):
        return slic(image[None], 6, n_iter=2).reconstruct(image[None]).square().sum()

    features = make_features((11, 9))
    expected = torch.stack([torch.func.grad(loss)(image) for image in features])
    torch.testing.assert_close(torch.vmap(torch.func.grad(loss))(features), expected)


@pytest.mark.integration
@pytest.mark.release
def test_gpu_program_with_the_clustering_can_be_traced(gpu):
    """Tracing runs on fake tensors, which cannot be pinned."""

    def list_neighbors():
        return CellGrid(20, 31, 12, gpu).neighbor_idx

    assert (
        torch.compile(list_neighbors, backend="eager", fullgraph=True)().cpu().equal(list_neighbors().cpu())
    )


@pytest.mark.slow
@pytest.mark.parametrize("distance", DISTANCES)
@pytest.mark.parametrize(("shape", "n_spixels"), SHAPES_AND_COUNTS)
def test_masked_clustering_equals_loop(shape, n_spixels, distance):
    features = make_features(shape)
    mask = torch.rand(2, *shape) < 0.6
    mask[:, 0, 0] = True
    spoilt = torch.where(mask[:, None], features, torch.nan)  # what is outside is never read
    dense = slic(spoilt, n_spixels, n_iter=2, distance=distance, mask=mask).to_sparse().to_dense()
    for idx in range(2):
        expected = masked_by_loop(features[idx], mask[idx], n_spixels, distance=distance)
        torch.testing.assert_close(dense[idx], expected)


def masked_by_loop(features, mask, n_spixels, *, distance):
    """Return the affinity (S, H*W) of the pixels in a mask after two iterations; other pixels have zero."""
    height, width = mask.shape
    n_rows, n_cols = compute_grid_shape(height, width, n_spixels)
    pixels = [(y, x) for y in range(height) for x in range(width) if mask[y, x]]
    cell_of = {(y, x): (y * n_rows // height, x * n_cols // width) for y, x in pixels}
    means = {}
    for row, col in set(cell_of.values()):  # windows of adaptive pooling; they may overlap
        rows = slice(row * height // n_rows, -(-(row + 1) * height // n_rows))
        cols = slice(col * width // n_cols, -(-(col + 1) * width // n_cols))
        means[row, col] = features[:, rows, cols][:, mask[rows, cols]].mean(1)
    for _ in range(2):
        affinity = features.new_zeros(n_rows * n_cols, height * width)
        for (y, x), (row, col) in cell_of.items():
            near = [(row + dy, col + dx) for dy in (-1, 0, 1) for dx in (-1, 0, 1)]
            near = [cell for cell in near if cell in means]
            spixels = torch.stack([means[cell] for cell in near])
            distances = reference.measure_distances(features[:, y, x], spixels, distance)
            for cell, share in zip(near, torch.softmax(-distances, 0), strict=True):
                affinity[cell[0] * n_cols + cell[1], y * width + x] = share
        for row, col in means:
            shares = affinity[row * n_cols + col]
            means[row, col] = (features.flatten(1) * shares).sum(1) / shares.sum()
    return affinity


@pytest.mark.slow
@pytest.mark.parametrize("distance", DISTANCES)
@pytest.mark.parametrize(("is_masked", "sample_step"), [(False, 1), (False, 2), (True, 2)])
@pytest.mark.parametrize(("shape", "n_spixels"), [*SHAPES_AND_COUNTS, ((300, 451), 700)])
def test_labels_equal_assignment(shape, n_spixels, is_masked, sample_step, distance):
    """The labels of inference are those of training; the largest image is in several chunks."""
    features = make_features(shape, channels=20)
    mask = None
    if is_masked:
        mask = torch.rand(2, *shape) < 0.6
        mask[:, 0, 0] = True
    options = {"mask": mask, "distance": distance, "sample_step": sample_step, "n_iter": 3}
    lazy, eager = (slic(features, n_spixels, only_labels=each, **options) for each in (True, False))
    torch.testing.assert_close(lazy.labels(), eager.labels())
    torch.testing.assert_close(lazy.affinity, eager.affinity)


def test_labels_alone_do_not_copy_the_features_for_each_chunk(monkeypatch):
    monkeypatch.setattr(lib.slic, "_CPU_CHUNK_BYTES", 1)  # Each chunk is as small as possible.
    features, allocated = make_features((120, 160), channels=20), []
    for layout in (torch.channels_last, torch.contiguous_format):
        arranged = features.contiguous(memory_format=layout)
        with torch.profiler.profile(profile_memory=True) as profile:
            slic(arranged, 48, n_iter=2, only_labels=True).labels()
        allocated.append(sum(max(0, event.self_cpu_memory_usage) for event in profile.events()))
    assert allocated[1] < allocated[0] + 2 * features.nbytes


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_gpu_gives_what_a_cpu_gives(is_masked, gpu):
    features, weights = make_features((20, 31)), make_features((20, 31))
    mask = torch.rand(2, 20, 31) < 0.6 if is_masked else None
    results = []
    for device in (torch.device("cpu"), gpu):
        moved = features.to(device).requires_grad_()
        options = {"mask": None if mask is None else mask.to(device)}
        assignment = slic(moved, 12, **options)
        reconstructed = assignment.reconstruct(weights.to(device))
        (gradient,) = torch.autograd.grad(reconstructed.square().sum(), moved)
        labels = slic(moved, 12, only_labels=True, **options).labels()
        dense = assignment.to_sparse().to_dense()
        results.append([each.cpu() for each in (assignment.labels(), labels, reconstructed, gradient, dense)])
    torch.testing.assert_close(*results)


def test_gradient_is_finite_for_pixels_equal_to_superpixels():
    features = torch.zeros(1, 3, 8, 9, requires_grad=True)
    slic(features, 6).reconstruct(torch.randn(1, 2, 8, 9)).square().sum().backward()
    assert features.grad.isfinite().all()


def test_float32_agrees_with_float64_far_from_the_origin(device):
    features = make_features((60, 80), batch=1, channels=5).to(device)
    features[:, -1] += 1000  # rounding of a large squared coordinate must not hide small distances
    features = features.float()  # round before both calls: this test ignores the rounding of the input
    agreement = slic(features.double(), 40).labels() == slic(features, 40).labels()
    assert agreement.float().mean() > 0.99  # without subtracting the cell's mean: 0.7


@pytest.mark.parametrize("distance", DISTANCES)
def test_affinities_are_normal_numbers_that_sum_to_one(distance):
    """Sums over subnormal numbers take many times longer; without any affinity, a mean would be NaN."""
    features = 1e4 * make_features((20, 31), dtype=torch.float32)
    assignment = slic(features, 60, distance=distance)
    shares = assignment.affinity.mT[:, assignment.grid.is_pixel]
    assert shares.min() >= torch.finfo(torch.float32).tiny
    torch.testing.assert_close(shares.sum(2), torch.ones_like(shares[..., 0]))


def test_labels_do_not_wrap_around_the_border():
    # A stripe along the left border has the features of the superpixels at the right one.
    row, col = torch.meshgrid(torch.arange(40.0), torch.arange(60.0), indexing="ij")
    features = torch.stack([torch.zeros(40, 60), row / 10, (col - 30).abs() / 10])[None]
    features[:, 0, :, :5] = features[:, 0, :, 40:] = 9
    assignment = slic(features, 24)
    assert (assignment.labels()[0, :, :5] % assignment.grid.grid_shape[1] <= 1).all()


def test_means_and_reconstruction_of_pure_superpixels():
    # Four flat quadrants, far apart in feature space: the soft assignment equals the hard one.
    row, col = torch.meshgrid(torch.arange(8), torch.arange(9), indexing="ij")
    quadrant = 2 * (row >= 4) + (col >= 5)
    features = 1000.0 * torch.nn.functional.one_hot(quadrant, 4).permute(2, 0, 1)[None]
    assignment = slic(features, 5)
    assert assignment.labels()[0].equal(quadrant)
    values = torch.arange(72.0).view(1, 1, 8, 9)
    expected = torch.stack([values[0, 0][quadrant == idx].mean() for idx in range(4)])
    torch.testing.assert_close(assignment.spixel_means(values)[0, 0], expected)
    torch.testing.assert_close(assignment.reconstruct(values)[0, 0], expected[quadrant])


@pytest.mark.parametrize(
    ("height", "width", "n_spixels", "expected"),
    [(480, 854, 200, (10, 18)), (321, 481, 1000, (25, 38)), (9, 4, 9, (4, 2)), (3, 40, 5, (1, 8))],
)
def test_grid_shape(height, width, n_spixels, expected):
    assert compute_grid_shape(height, width, n_spixels) == expected


FEATURES = torch.zeros(1, 3, 20, 31)


@pytest.mark.parametrize("only_labels", [False, True])
@pytest.mark.parametrize(
    ("features", "n_spixels", "options", "message"),
    [
        (FEATURES, 0, {}, "n_spixels. 0 is below 1"),
        (FEATURES, 621, {}, "n_spixels. 621 is above the 620 pixels"),
        (FEATURES, 12, {"n_iter": 0}, "n_iter .* 0"),
        (FEATURES, 12, {"distance": "cosine"}, "distance .*'cosine'"),
        (FEATURES, 12, {"mask": torch.ones(1, 40, 62, dtype=torch.bool)}, r"masks must .* \(20, 31\)"),
        (FEATURES.long(), 12, {}, "must be floats"),
        (FEATURES[0], 12, {}, r"got torch.float32 of shape \(3, 20, 31\)"),
    ],
)
def test_bad_arguments(only_labels, features, n_spixels, options, message):
    with pytest.raises(ValueError, match=message):
        slic(features, n_spixels, only_labels=only_labels, **options)


@pytest.mark.parametrize("dtype", [torch.bool, torch.uint8, torch.int64, torch.float32])
def test_pixels_outside_a_mask_of_any_type_get_no_label(dtype):
    features, mask = torch.randn(2, 3, 20, 31), torch.rand(2, 20, 31) < 0.7
    mask[..., 18:] = False
    labels = slic(features, 12, mask=(255 * mask).to(dtype)).labels()
    assert torch.equal(labels, slic(features, 12, mask=mask, only_labels=True).labels())
    assert torch.equal(labels == -1, ~mask)
