"""What two ranks do; `test_stops.py` starts this program under `torchrun`, with the options of a training."""

import pytest
import torch

import eval_base_model
import inference_base_model
import train_base_model
from lib import cli
from lib.runtime.errors import OtherRankError
from lib.runtime.ranks import data_parallel, gather, n_ranks, on_first_rank, rank, together
from ssn_superpixels import SuperpixelLayer


def fail():
    raise KeyError


def check_results_of_other_ranks():
    assert n_ranks() == 2
    assert gather(lambda: rank() * 10) == [0, 10]
    assert on_first_rank(lambda: f"from rank {rank()}") == "from rank 0"
    with pytest.raises(KeyError if rank() == 1 else OtherRankError):
        together(fail if rank() == 1 else dict)


def check_gradients_are_those_of_the_whole_batch():
    torch.manual_seed(0)
    model, batch = torch.nn.Linear(3, 1), torch.randn(4, 3)
    model(batch).square().mean().backward()
    expected = model.weight.grad.clone()
    model.zero_grad()
    shared = data_parallel(model)
    shared(batch[2 * rank() :][:2]).square().mean().backward()
    torch.testing.assert_close(model.weight.grad, expected)


def check_layers_stay_equal(**options):
    layer = torch.nn.parallel.DistributedDataParallel(SuperpixelLayer.from_checkpoint().train(), **options)
    before, optimizer = layer.module.model.state_dict(), torch.optim.SGD(layer.parameters(), lr=0.1)
    before = {name: value.clone() for name, value in before.items()}
    torch.manual_seed(rank())
    for images in torch.rand(2, 2, 3, 20, 31):  # The second step fails if a weight got no gradient.
        (layer(images, 6).assignment.reconstruct(images) - images).square().mean().backward()
        optimizer.step()
    ours, theirs = gather(lambda: dict(layer.module.model.named_parameters()))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    assert not any(value.equal(before[name]) for name, value in ours.items() if value.ndim == 4)


def check_flow_layers_stay_equal(**options):
    layer = SuperpixelLayer.from_checkpoint("fast_flow").train()
    shared = torch.nn.parallel.DistributedDataParallel(layer, **options)
    before, optimizer = (
        layer.model.fusion.output_conv.weight.clone(),
        torch.optim.SGD(layer.parameters(), lr=0.1),
    )
    torch.manual_seed(rank())
    for step, images in enumerate(torch.rand(3, 2, 3, 40, 62)):
        flow = torch.zeros(2, 2, 40, 62)
        if step == rank():  # The other rank has only still frames, and in the last step both do.
            flow[0, :, 10:25, 20:40] = 3
        (shared(images, 6, flow=flow).assignment.reconstruct(images) - images).square().mean().backward()
        optimizer.step()
    ours, theirs = gather(lambda: dict(layer.model.fusion.named_parameters()))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    assert not ours["output_conv.weight"].equal(before)


def main():
    check_flow_layers_stay_equal()
    check_flow_layers_stay_equal(static_graph=True)
    check_layers_stay_equal()
    check_layers_stay_equal(static_graph=True)
    check_results_of_other_ranks()
    check_gradients_are_those_of_the_whole_batch()
    shared = ["--base_model_weights=base.pth", "--nspix=24", "--device=cpu"]
    inference_base_model.main(["--image=BSR/BSDS500/data/images", "--out=overlays", *shared])
    eval_base_model.main(["--bsds_root=BSR", "--nworkers=0", "--out_dir=by_two", *shared])
    train_base_model.main()


if __name__ == "__main__":
    cli.run(main)
