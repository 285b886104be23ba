"""The folded batch norm of a `ConvBlock` follows every change of its parameters."""

import copy

import pytest
import torch

from lib.networks.layers import ConvBlock


def load_other_weights(block):
    block.load_state_dict(ConvBlock(3, 4).state_dict())


def scale_in_place(block):
    block[1].weight.mul_(2)


def replace_statistics(block):
    block[1].running_mean = torch.ones(4)


def update_statistics(block):
    block.train()(torch.randn(2, 3, 5, 7) + 3)
    block.eval()


def step_with_a_fused_optimizer(block):
    with torch.enable_grad():
        block(torch.randn(2, 3, 5, 7)).sum().backward()
    torch.optim.AdamW(block.parameters(), lr=0.1, fused=True).step()


def write_to_data(block):
    block[0].weight.data.mul_(2)


CHANGES = [load_other_weights, scale_in_place, replace_statistics, update_statistics, ConvBlock.double]


@pytest.mark.parametrize("change", [*CHANGES, step_with_a_fused_optimizer, write_to_data])
def test_inference_uses_the_current_parameters(change):
    block, x = ConvBlock(3, 4).eval(), torch.randn(1, 3, 5, 7)
    with torch.no_grad():
        block(x)
        block = copy.deepcopy(block)
        block(x)
        change(block)
        x = x.to(block[0].weight.dtype)
        folded = block(x)
    torch.testing.assert_close(folded, block(x))  # With gradients, nothing is folded.


def test_block_can_be_created_in_inference_mode():
    with torch.inference_mode():
        assert ConvBlock(3, 4).eval()(torch.ones(1, 3, 5, 7)).shape == (1, 4, 5, 7)
