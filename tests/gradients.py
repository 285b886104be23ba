"""Check that a loss term trains something. Its value looks plausible even if it has no gradient."""

import torch


def reaches_all_layers(loss, optimizers):
    """Return True if a loss gives a gradient to each kernel and matrix that the optimizers train."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    weights = [weight for group in groups for weight in group["params"] if weight.ndim > 1]
    if not loss.requires_grad:
        return False
    gradients = torch.autograd.grad(loss, weights, retain_graph=True, materialize_grads=True)
    return all(gradient.any() for gradient in gradients)


def check_streams(network, optimizers, streams, term_weights, *_, **__):
    """Replace `train_on_streams`, and check that each term reaches the network in one of the first steps."""
    for weight in network.parameters():  # A layer of zeros, or an exact copy of a teacher, has no gradient.
        weight.data += 0.02 * torch.randn_like(weight)
    remaining = set(term_weights)
    for stream in 10 * streams[:8]:
        terms = {name: term_weights[name] * term for name, term in next(stream).items()}
        remaining = {name for name in remaining if not reaches_all_layers(terms[name], optimizers)}
        if not remaining:
            break
    assert remaining == set()
