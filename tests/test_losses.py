"""Compare the losses with hand-computed values and with the reference implementation."""

import pytest
import slic_reference as reference
import torch
import torch.nn.functional as F

from lib.losses import (
    RECONSTRUCTION_LOSSES,
    compute_loss_terms,
    expected_error,
    imitation_loss,
    position_loss,
    reconstruct_labels,
    soft_iou,
)
from lib.runtime.defaults import VOID
from lib.slic import slic

each_loss = pytest.mark.parametrize("name", RECONSTRUCTION_LOSSES)


def loss_of(assignment, annotations, name, n_labels=4):
    """Return a reconstruction loss for annotations (B, A, H, W)."""
    labels, options = assignment.labels(), {"reconstruction": name, "compactness": 0}
    return compute_loss_terms(assignment, labels, annotations, n_labels, **options)["reconstruction"]


def test_one_superpixel_by_hand():
    """It holds labels 0, 0, 1 and void, and so gives shares of 2/3 and 1/3 to each pixel."""
    assignment, gt_labels = slic(torch.zeros(1, 2, 1, 4), 1), torch.tensor([[[0, VOID, 0, 1]]])
    assert expected_error(assignment, gt_labels, 2).item() == pytest.approx(1 - (2 / 3 + 2 / 3 + 1 / 3) / 3)
    ious = (4 / 3) / (2 + 2 - 4 / 3), (1 / 3) / (1 + 1 - 1 / 3)
    for n_labels in (2, 5):  # absent labels do not count
        assert soft_iou(assignment, gt_labels, n_labels).item() == pytest.approx(1 - sum(ious) / 2)


def test_position_loss_by_hand():
    # A single superpixel holds all 3x5 pixels: variance of the rows plus variance of the columns.
    assignment = slic(torch.zeros(1, 2, 3, 5), 1)
    assert position_loss(assignment, assignment.labels()).item() == pytest.approx(2 / 3 + 2)


@pytest.mark.parametrize("n_labels", [3, 90])
def test_losses_equal_dense_reference(n_labels):
    features = torch.randn(2, 4, 20, 31, dtype=torch.float64)
    gt_labels = torch.randint(n_labels, (2, 20, 31))
    assignment = slic(features, 12)
    labels = assignment.labels()
    affinity, candidates, n_cells = reference.gather_slic(features, 12)
    dense = reference.dense_affinity(affinity, candidates, n_cells)
    onehot = F.one_hot(gt_labels, n_labels).permute(0, 3, 1, 2).double()

    reconstructed = reconstruct_labels(assignment, gt_labels, n_labels)
    torch.testing.assert_close(reconstructed, reference.reconstruct(dense, onehot))
    torch.testing.assert_close(reconstructed.sum(1), torch.ones(2, 20, 31, dtype=torch.float64))
    torch.testing.assert_close(position_loss(assignment, labels), reference.position_loss(dense, labels))


def test_cross_entropies_equal_reference():
    assignment, gt_labels = slic(torch.randn(2, 3, 13, 17), 12), torch.randint(4, (2, 13, 17))
    shares = reconstruct_labels(assignment, gt_labels, 4)
    for name, expected in (
        ("cross_entropy", reference.cross_entropy(shares, gt_labels)),
        ("cross_entropy_logsoftmax", reference.cross_entropy(shares.softmax(dim=1), gt_labels)),
    ):
        torch.testing.assert_close(loss_of(assignment, gt_labels[:, None], name), expected)


@each_loss
def test_gradients_of_loss_terms(name):
    gt_labels = torch.arange(6).view(1, 2, 3).repeat_interleave(3, 1).repeat_interleave(2, 2)
    gt_labels = torch.stack([gt_labels, gt_labels.flip(2)], dim=1)
    features = torch.randn(1, 3, 6, 6, dtype=torch.float64, requires_grad=True)

    def total(features):
        assignment = slic(features, 4, n_iter=2)
        options = {"reconstruction": name, "compactness": 0.1}
        terms = compute_loss_terms(assignment, assignment.labels(), gt_labels, 6, **options)
        return terms["reconstruction"] + terms["position"]

    assert torch.autograd.gradcheck(total, (features,), fast_mode=True)


@each_loss
def test_loss_is_mean_over_annotations(name):
    assignment, gt_labels = slic(torch.randn(2, 3, 12, 15), 9), torch.randint(4, (2, 3, 12, 15))
    each = torch.stack([loss_of(assignment, gt_labels[:, [idx]], name) for idx in range(3)])
    assert len(each.unique()) == 3
    torch.testing.assert_close(loss_of(assignment, gt_labels, name), each.mean())


@pytest.mark.slow
@each_loss
def test_void_half_does_not_change_the_loss(name, device):
    """The superpixels of the two halves are kept apart by their colours."""
    torch.manual_seed(0)
    half = torch.randn(2, 3, 12, 18, dtype=torch.float64, device=device)
    gt_labels = torch.randint(4, (2, 1, 12, 18), device=device)
    features = torch.cat([half, 1e3 + torch.randn_like(half)], dim=3).requires_grad_()
    with_void = torch.cat([gt_labels, torch.full_like(gt_labels, VOID)], dim=3)
    loss = loss_of(slic(features, 12), with_void, name)
    torch.testing.assert_close(loss, loss_of(slic(half, 6), gt_labels, name))
    (gradient,) = torch.autograd.grad(loss, features)
    assert gradient[..., :18].abs().max() > 1e-5
    assert gradient[..., 18:].abs().max() < 1e-12


@each_loss
def test_void_alone_has_neither_loss_nor_gradient(name):
    features = torch.randn(2, 3, 12, 15, requires_grad=True)
    gt_labels = torch.full((2, 2, 12, 15), VOID)
    for n_void, n_labels in ((2, 0), (1, 3)):
        gt_labels[n_void:] = torch.randint(3, (2 - n_void, 2, 12, 15))
        loss = loss_of(slic(features, 9), gt_labels, name, n_labels)
        assert (loss > 0.01) == (n_void == 1)
        (gradient,) = torch.autograd.grad(loss, features)
        assert (gradient[:n_void] == 0).all()
        assert gradient.isfinite().all()


def test_expected_error_is_mean_share_of_wrong_labels():
    """The sum over superpixels and labels equals the mean over pixels, including gradients."""
    features = torch.randn(2, 3, 13, 17, dtype=torch.float64, requires_grad=True)
    gt_labels = torch.randint(0, 5, (2, 13, 17))
    mask = torch.ones(2, 13, 17, dtype=torch.bool)
    mask[:, :4, :6] = False
    for options in ({}, {"mask": mask}):
        assignment = slic(features, 12, **options)
        ours = expected_error(assignment, gt_labels, 5)
        shares = reconstruct_labels(assignment, gt_labels, 5)
        theirs = 1 - shares.gather(1, gt_labels[:, None]).mean()
        torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-6)
        grads = [torch.autograd.grad(loss, features, retain_graph=True)[0] for loss in (ours, theirs)]
        assert grads[0].abs().max() > 1e-6
        torch.testing.assert_close(*grads, rtol=0, atol=1e-9)


def test_imitation_loss():
    """The squared error is a share of the variance of the target: 0 if equal, 1 for its mean everywhere."""
    target = torch.tensor([[[[1.0, 3.0]], [[0.0, 4.0]]]])  # variances 1 and 4, on one row of two pixels
    features = torch.tensor([[[[1.0, 2.0]], [[0.0, 4.0]]]])
    assert imitation_loss(features, target).item() == pytest.approx(0.5 / 5)  # mean of 0 and 1, over 1 + 4
    assert imitation_loss(target, target).item() == 0
    mean = target.mean(dim=3, keepdim=True).expand_as(target)
    assert imitation_loss(mean, target).item() == pytest.approx(1)


def test_constant_features_are_imitated_without_nan():
    target = torch.full((1, 2, 3, 4), 0.3)
    features = target.clone().requires_grad_()
    loss = imitation_loss(features, target)
    loss.backward()
    assert loss.item() == 0
    assert features.grad.abs().max() == 0
    assert imitation_loss(target + 1, target).isfinite()
