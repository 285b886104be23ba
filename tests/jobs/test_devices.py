"""A GPU gives the superpixels of a CPU, and trains. `benchmarks/on_gpu.sh` runs all tests named gpu.

Where there is no GPU, a device stands for it that fails where tensors are on the wrong one; see `far_device`.
"""

import pickle
import sys

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

import inference_base_model
from built_models import weights_of
from helpers import agreement, make_quadrants
from lib.cli.inference import parse_inference_args
from lib.datasets.bsds import BSDSDataset
from lib.files.videos import open_video
from lib.jobs.frames import segment_frames
from lib.jobs.image_files import segment_images
from lib.losses import compute_loss_terms
from lib.optflow.settings import FlowSettings
from lib.pipeline.encoding.encoder import Encoder
from lib.runtime.defaults import RECONSTRUCTION_LOSSES
from lib.runtime.device import Stopwatch, to_device
from lib.runtime.errors import InputError, RunError, is_out_of_memory
from lib.slic import slic
from lib.training.recipe import CountRange, Recipe
from lib.video.frames import FrameFiles
from model import SSNModel
from scenes import ASTRONAUT
from ssn_superpixels import Segmenter, load_model, shipped_weights
from training_run import run_training


class OperationLog(TorchDispatchMode):
    """Collects the names of the operations in a block, and the dtypes of their results on a device."""

    def __init__(self, device="cpu"):
        super().__init__()
        self.names, self.dtypes, self.device_type = set(), set(), torch.device(device).type

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **(kwargs or {}))
        self.names.add(operation.overloadpacket.__name__)
        tensors = [leaf for leaf in tree_leaves(result) if isinstance(leaf, torch.Tensor)]
        self.dtypes |= {each.dtype for each in tensors if each.device.type == self.device_type}
        return result

    def assert_runs_on_mps(self):
        assert torch.float32 in self.dtypes
        assert torch.float64 not in self.dtypes
        assert not [name for name in self.names if "adaptive" in name]


def load_small(device="cpu"):
    return Segmenter.from_checkpoint(shipped_weights("base"), device=device)


@pytest.mark.parametrize(
    "options", [{}, {"connected": False}, {"mask": make_quadrants()[1] != 2}, {"with_features": True}]
)
def test_gpu_gives_the_superpixels_of_a_cpu(options, gpu):
    image_rgb, _ = make_quadrants()
    on_cpu, on_gpu = (load_small(device)(image_rgb, 40, **options) for device in ("cpu", gpu))
    # Rounding differs. Where merges cost almost the same, that changes a whole region.
    assert agreement(on_gpu.labels, on_cpu.labels) >= 0.95
    np.testing.assert_array_equal(on_gpu.labels < 0, on_cpu.labels < 0)


@pytest.mark.slow
@pytest.mark.parametrize("weights", ["none", "composite"])
@pytest.mark.usefixtures("real_loading")
def test_the_default_device_of_a_notebook_changes_nothing(weights, device):
    image_rgb, _ = make_quadrants()
    extra = None if weights == "none" else np.zeros((*image_rgb.shape[:2], 4), np.float32)
    expected = Segmenter.from_checkpoint(weights, device=device)(image_rgb, 40, extra=extra)
    with torch.device("meta"):  # has no values, so whatever is made there fails
        found = Segmenter.from_checkpoint(weights, device=device)(image_rgb, 40, extra=extra)
        devices = {tensor.device.type for tensor in found.to_graph()}
    np.testing.assert_array_equal(found.labels, expected.labels)
    assert devices == {"cpu"}


def test_gpu_waits_for_labels_and_means_only(gpu):
    if gpu.type == "cuda":
        pytest.skip("counted on the device that stands for a GPU")
    from far_device import fetched

    segmenter, image_rgb = load_small(gpu), make_quadrants()[0]
    fetched.clear()
    segmenter(image_rgb, 40)
    assert fetched.total() == 2


@pytest.mark.slow
@pytest.mark.parametrize(("model", "name"), [("fast", None), ("fast", "extra"), ("fast_flow", "flow")])
def test_the_waits_do_not_grow_with_the_batch(gpu, model, name):
    if gpu.type == "cuda":
        pytest.skip("counted on the simulated device")
    from far_device import fetched

    segmenter, waits = Segmenter.from_checkpoint(model, device=gpu), []
    for n_images in (2, 8):
        images, channels = torch.rand(n_images, 3, 33, 40).to(gpu), torch.zeros(n_images, 2, 33, 40)
        channels[:, :, 9:22, 12:25] = 3
        inputs = {name: channels.to(gpu)} if name else {}
        fetched.clear()
        assert segmenter.labels(images, 9, **inputs).device == images.device
        waits.append(fetched.total())
    assert waits[0] == waits[1] > 0


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_the_gpu_takes_a_batch_from_the_host_in_which_one_image_has_nan(gpu):
    images = torch.tensor(ASTRONAUT[:180, 150:242]).view(3, 60, 92, 3).movedim(-1, 1) / 255
    images[1, :, :5, :5] = torch.nan
    labels = Segmenter.from_checkpoint(device=gpu).labels(images, 9)
    assert labels.device == images.device
    assert torch.equal(labels < 0, images[:, 0].isnan())


@pytest.mark.parametrize(
    "message",
    [
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_HOST_ALLOCATION_FAILED",
        "GET was unable to find an engine to execute this computation",
        "Unable to find a valid cuDNN algorithm to run convolution",
    ],
)
def test_a_batch_is_halved_if_cudnn_lacks_memory(message, monkeypatch):
    segmenter, images, convolve = Segmenter.from_checkpoint(), torch.rand(2, 3, 33, 40), F.conv2d

    def fail_for_batches(maps, *arguments, **options):
        if len(maps) > 1:
            raise RuntimeError(message)
        return convolve(maps, *arguments, **options)

    monkeypatch.setattr(F, "conv2d", fail_for_batches)
    assert segmenter.labels(images, 9).amax(dim=(1, 2)).tolist() == [8, 8]
    # The commands show the text of an error that may have another cause.
    assert is_out_of_memory(RuntimeError(message)) == ("ALLOCATION" in message)


def test_a_pinned_input_may_be_overwritten_while_the_gpu_is_busy(gpu, monkeypatch):
    queued, move = [], torch.Tensor.to

    def move_later(tensor, device, non_blocking=False):
        moved = move(tensor, device)
        if non_blocking:
            queued.append((moved, tensor))
        return moved

    values = torch.ones(3)
    monkeypatch.setattr(torch.Tensor, "is_pinned", lambda tensor: True)
    monkeypatch.setattr(torch.Tensor, "pin_memory", lambda tensor: tensor)
    monkeypatch.setattr(torch.Tensor, "to", move_later)
    on_gpu = to_device(values, gpu)
    values.zero_()
    for target, source in queued:
        target.copy_(source)
    assert on_gpu.tolist() == [1, 1, 1]


def test_gpu_takes_the_branches_of_cuda(gpu):
    if gpu.type == "cuda":
        pytest.skip("counted on the simulated device")
    from far_device import calls

    segmenter = Segmenter.from_checkpoint(shipped_weights("base"), device=gpu, stopwatch=Stopwatch(gpu))
    calls.clear()
    segmenter(make_quadrants()[0], 40)
    assert calls["pin_memory"] > 0
    assert calls["synchronize"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["base_with_detector", "gated_flow"])
def test_gpu_uses_extra_channels_like_a_cpu(name, gpu):
    image_rgb, labels = make_quadrants()
    inputs = {"flow": np.dstack([labels == 1, labels == 2]) * 5.0, "extra": labels + 1.0}
    on_cpu, on_gpu = (
        Segmenter.from_checkpoint(weights_of(name), device=device)(image_rgb, 13, **inputs)
        for device in ("cpu", gpu)
    )
    assert agreement(on_gpu.labels, on_cpu.labels) >= 0.95


@pytest.mark.slow
@pytest.mark.parametrize("name", ["base_with_detector", "composite_with_detector", "gated_flow", "fast_flow"])
def test_inference_needs_nothing_that_mps_lacks(name, gpu, monkeypatch, any_size):
    if gpu.type == "cuda":
        pytest.skip("needs the simulated device")
    monkeypatch.delattr(type(torch.get_device_module(gpu)), "get_device_name")  # It now resembles MPS.
    image_rgb, labels = make_quadrants()
    flow = np.dstack([labels == 1, labels == 2]) * 5.0  # float64, the default of NumPy
    with OperationLog(gpu) as log:
        segmenter = Segmenter.from_checkpoint(weights_of(name), device=gpu)
        segmenter.labels(torch.rand(2, 3, 60, 92).to(gpu), 13, flow=np.stack([flow, flow]))
        segmenter(image_rgb / 255, 13, flow=flow, mask=labels != 2, with_soft_assignment=True)
        segmenter(image_rgb, 13, flow=flow, extra=labels + 1.0, within=labels, with_features=True)
    log.assert_runs_on_mps()


@pytest.mark.parametrize("reconstruction", RECONSTRUCTION_LOSSES)
def test_losses_run_on_mps_and_with_deterministic_algorithms(reconstruction):
    features, gt_labels = torch.randn(1, 4, 20, 31, requires_grad=True), torch.randint(-1, 3, (1, 1, 20, 31))
    with OperationLog() as log:
        assignment = slic(features, 12)
        options = {"reconstruction": reconstruction, "compactness": 1e-5}
        sum(compute_loss_terms(assignment, assignment.labels(), gt_labels, 3, **options).values()).backward()
    log.assert_runs_on_mps()
    # On CUDA, `torch.use_deterministic_algorithms` rejects these too.
    assert not [
        name for name in log.names if name.startswith(("nll_loss", "grid_sampler", "cumsum", "histc"))
    ]


@pytest.mark.slow
def test_gpu_reads_a_folder_in_threads(gpu, tmp_path):
    for idx in range(5):
        Image.fromarray(make_quadrants(48 if idx == 3 else 60, seed=idx)[0]).save(tmp_path / f"{idx}.png")
    argv = [str(tmp_path), "--nspix=40", f"--out={tmp_path / 'o'}", f"--save_labels={tmp_path / 'l'}"]
    options = parse_inference_args(inference_base_model.build_parser(), argv)
    assert segment_images(load_small(gpu), options).n_done == 5
    for idx in range(5):
        alone = load_small()(np.asarray(Image.open(tmp_path / f"{idx}.png")), 40).labels
        assert agreement(np.load(tmp_path / "l" / f"{idx}.npy"), alone) >= 0.95


@pytest.fixture
def batch_sizes(monkeypatch, tmp_path, any_size):
    """The number of images in each run of the networks on tensors. `tmp_path` gets seven frames."""
    for idx in range(7):
        Image.fromarray(ASTRONAUT[9 * idx :, 150:][:60, :92]).save(tmp_path / f"{idx}.png")
    sizes, encode = [], Encoder.__call__

    def record(encoder, images, *arguments):
        if isinstance(images.small.array, torch.Tensor):
            sizes.append(len(images.small.array))
        return encode(encoder, images, *arguments)

    monkeypatch.setattr(Encoder, "__call__", record)
    return sizes


def damage(file):
    file.write_bytes(file.read_bytes()[:2000])


@pytest.mark.slow
def test_a_damaged_file_in_a_batch_on_the_gpu_costs_only_its_own_result(gpu, tmp_path, batch_sizes, caplog):
    damage(tmp_path / "1.png")
    Image.fromarray(ASTRONAUT[:50, :70]).save(tmp_path / "3.png")
    argv = [str(tmp_path), "--nspix=12", f"--out={tmp_path / 'o'}", f"--save_labels={tmp_path / 'l'}"]
    options = parse_inference_args(inference_base_model.build_parser(), [*argv, "--batchsize=3"])
    with pytest.raises(RunError, match="1 of the images failed"):
        segment_images(Segmenter.from_checkpoint(device=gpu), options)
    assert sorted(batch_sizes) == [2, 3]
    assert "1.png is not a readable image" in caplog.text
    for idx in (0, 2, 3, 4, 5, 6):
        alone = Segmenter.from_checkpoint()(Image.open(tmp_path / f"{idx}.png"), 12).labels
        assert agreement(np.load(tmp_path / "l" / f"{idx}.npy"), alone) >= 0.95


@pytest.mark.slow
def test_the_gpu_segments_a_video_in_batches_up_to_a_damaged_frame(gpu, tmp_path, batch_sizes):
    def segment(device, found):
        segmenter, video = Segmenter.from_checkpoint(device=device), open_video(tmp_path)
        frames = segment_frames(
            segmenter, video, FrameFiles(), FlowSettings("fast"), [4, 12], temporal=False, max_threads=4
        )
        with pytest.raises(InputError, match="6.png"):
            found.extend(frames)
        return [level.superpixels.labels for frame in found for level in frame.levels]

    damage(tmp_path / "6.png")
    on_gpu, on_cpu = segment(gpu, []), segment("cpu", [])
    assert len(on_gpu) >= 2 * 5
    assert min(map(agreement, on_gpu, on_cpu, strict=True)) >= 0.95
    assert max(batch_sizes) == 4


@pytest.mark.slow
@pytest.mark.parametrize("data_on_device", [True, False])
def test_gpu_trains(data_on_device, gpu, bsds_root, tmp_path):
    teacher = load_model(shipped_weights("base"))
    training = run_training(
        SSNModel(n_iter=3, n_mid_channels=8),
        teacher.scales,
        Recipe(n_steps=3, batch_size=2, crop_size=48, n_spixels=CountRange(12, 12), precision="bf16"),
        train_set=BSDSDataset(bsds_root, "train"),
        validation_sets={"val": BSDSDataset(bsds_root, "val").subset([0])},
        score="val_asa",
        device=torch.device(gpu),
        teacher=teacher.model,
        out_dir=tmp_path / "log",
        val_n_spixels=12,
        n_workers=0,
        data_on_device=data_on_device,
    )
    assert training.step == 3
    assert load_model(tmp_path / "log/best_model.pth").model.n_learned_features == 15


@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
def test_a_pickled_tensor_needs_its_gpu_which_a_forked_worker_cannot_use(gpu):
    pickled = pickle.dumps(torch.ones(2, device=gpu))
    assert pickle.loads(pickled).device.type == gpu.type
    loader = DataLoader(
        [pickled], None, collate_fn=pickle.loads, num_workers=1, multiprocessing_context="fork"
    )
    batches = iter(loader)
    with pytest.raises(RuntimeError, match="forked subprocess"):
        next(batches)
    assert not list(batches)  # This ends the worker.
