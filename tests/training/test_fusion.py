"""Training of the fusion network: its inputs, its synthetic motion, its losses and its runs."""

import pickle

import numpy as np
import pytest
import torch
from skimage.data import astronaut

import lib
import train_optflow_composite_model
from lib.datasets.base import SegmentedImage
from lib.losses import affinity_loss
from lib.training import Recipe, fusion_crops, run_training, synthetic_motion
from lib.training.fusion_crops import FusionCrops, augment_motion
from lib.training.run_folder import read_log


def make_scene(kind, shape=(96, 128), shift=0):
    """Return an image with a disk that only its flow, or each of its scalar channels, shows."""
    rows, cols = np.indices(shape)
    disk = np.hypot(rows - shape[0] / 2, cols - shape[1] / 3 - shift) < shape[0] / 4
    depth = np.where(disk, 1.0, 4 - rows / shape[0])
    channels = {"flow": disk[..., None] * [1, 4, -1, -4], "depth": depth[..., None]}
    extra = channels.get(kind, np.dstack([depth, 20 + 9 * disk])).astype(np.float32)
    image_rgb = astronaut()[: shape[0], : shape[1]].copy()
    return SegmentedImage(kind, image_rgb, [disk.astype(np.int32)], extra, 4 if kind == "flow" else 0)


def build(kind, base="fast"):
    torch.manual_seed(0)
    if kind == "flow":
        return lib.build_flow_composite(lib.load_model(base))
    return lib.build_channel_composite(lib.load_model(base), 1 if kind == "depth" else 2)


def build_crops(kind, scenes, still_images=None, **recipe):
    model, scales, *_ = build(kind)
    return FusionCrops(scenes, Recipe(**recipe), model=model, scales=scales, still_images=still_images)


@pytest.mark.parametrize(
    ("kind", "base"), [("flow", "fast"), ("depth", "fast"), ("two", "fast"), ("depth", "contour")]
)
def test_training_and_inference_give_the_network_the_same_input(kind, base):
    scene, (model, scales, *_) = make_scene(kind, (261, 303)), build(kind, base)
    seen = []
    hook = model.fusion.register_forward_pre_hook(lambda _, inputs: seen.extend(inputs))
    regions = lib.Segmenter(model, scales)(scene.image_rgb, 50, extra=scene.extra)
    hook.remove()
    crops = FusionCrops([scene], Recipe(), model=model, scales=scales)
    inputs, labels = crops.compute_inputs(scene, regions.reduced_by, 50, np.random.default_rng(0))
    assert regions.reduced_by == model.pipeline.downsampling
    assert labels.shape == seen[0].shape[2:]
    for of_training, of_inference in zip(inputs, seen, strict=True):
        np.testing.assert_allclose(of_training, of_inference[0], rtol=2e-3, atol=2e-3)


@pytest.mark.parametrize("kind", ["flow", "depth"])
def test_the_labels_of_a_crop_lie_on_its_descriptors(kind):
    options = {"crop_size": 192, "batch_size": 1, "quarter_turns": True, "vertical_flips": True}
    crops = build_crops(kind, [make_scene(kind, (256, 320))], (), **options)
    for idx in range(6):
        crop = crops[idx]
        assert crop["features"].shape == (18, 96, 96)
        assert crop["resnet_16"].shape == (256, 6, 6)
        is_marked = crop["gt_labels"] == 1 if kind == "flow" else crop["contours"][0] > 0
        strength, is_known = crop["descriptors"][4], crop["is_annotated"][0]  # the speed or the steps
        assert not is_marked.any() or strength[is_marked].mean() > 5 * strength[~is_marked & is_known].mean()


def test_memory_is_bounded_and_crops_do_not_depend_on_their_order(monkeypatch):
    monkeypatch.setattr(fusion_crops, "_WINDOW", 2)
    scenes = [make_scene("depth", (48, 64), shift) for shift in range(9)]
    crops = build_crops("depth", scenes, crop_size=96)
    fresh = pickle.loads(pickle.dumps(crops))
    indices = range(0, 4800, 240)  # All of them belong to one stream.
    *_, last = [crops[idx] for idx in indices]
    assert sum(map(len, crops.windows)) <= 2
    torch.testing.assert_close(fresh[indices[-1]], last, rtol=0, atol=0)


def test_the_crop_size_does_not_depend_on_the_order_of_the_images():
    scenes = [make_scene("depth", shape) for shape in ((60, 80), (336, 400))]
    for ordered in (scenes, scenes[::-1]):
        assert build_crops("depth", ordered, crop_size=320)[0]["gt_labels"].shape == (160, 160)


@pytest.mark.parametrize(("available", "used"), [(0, 0), (2, 2), (3, 2), (6, 4), (7, 4), (12, 8)])
def test_workers_never_share_a_stream_of_examples(available, used):
    assert build_crops("depth", [make_scene("depth")]).limit_workers(available) == used


def test_flow_examples_mix_real_frames_with_the_still_images():
    still = make_scene("flow")._replace(image_rgb=np.full((96, 128, 3), (255, 0, 0), np.uint8), extra=None)
    crops = build_crops("flow", [make_scene("flow")], [still], crop_size=96, batch_size=1)
    is_red = [crops[idx]["features"][16].min() > 15 for idx in range(16)]  # the scaled a channel
    assert 2 < sum(is_red) < 14


def test_synthetic_flow_separates_the_moved_object():
    scene, contrasts, asymmetries = make_scene("flow", (160, 200)), [], []
    for seed in range(5):
        moved = synthetic_motion.move_objects(
            scene.image_rgb, scene.annotations[0], np.random.default_rng(seed)
        )
        np.testing.assert_array_equal(moved.image_rgb, scene.image_rgb)
        np.testing.assert_array_equal(moved.annotations[0], scene.annotations[0])
        inside, outside = (np.median(moved.extra[moved.annotations[0] == label], axis=0) for label in (1, 0))
        contrasts.append(np.linalg.norm(inside - outside))
        asymmetries.append(np.abs(inside[:2] + inside[2:]).max() / np.abs(inside).max())
    assert np.median(contrasts) > 1
    # Under fast motion, the estimate may fail, as it does in real videos.
    assert np.median(asymmetries) < 0.3


def test_recoloring_keeps_the_order_of_the_gray_levels():
    ramp = np.uint8(np.dstack([np.arange(256), np.zeros(256), np.full(256, 255)]))
    results = [fusion_crops._recolor(ramp, np.random.default_rng(seed))[0].T.astype(int) for seed in range(8)]
    assert all((np.diff(channels) >= 0).all() for channels in results)
    assert len({np.ptp(channels, axis=1).argmax() for channels in results}) > 1


@pytest.mark.parametrize(("kind", "is_recolored"), [("flow", True), ("depth", False)])
def test_only_frames_with_flow_are_recolored(kind, is_recolored, monkeypatch):
    monkeypatch.setattr(fusion_crops, "_RECOLORED", 1)
    monkeypatch.setattr(fusion_crops, "_recolor", lambda image_rgb, rng: np.zeros_like(image_rgb))
    lightness = build_crops(kind, [make_scene(kind)], (), crop_size=96)[0]["features"][-3]
    assert (lightness.max() == 0) == is_recolored


def test_augmented_vectors_keep_their_lengths():
    vectors = torch.randn(2, 2, 5, 7)
    descriptors = torch.cat([vectors.flatten(0, 1), vectors.norm(dim=1)])
    for seed in range(8):
        augmented = augment_motion(descriptors, np.random.default_rng(seed))
        assert not torch.allclose(augmented, descriptors, atol=0.1)
        torch.testing.assert_close(augmented[:4].unflatten(0, (2, 2)).norm(dim=1), augmented[4:])


def test_the_affinity_loss_wants_segments_one_apart_and_ignores_void():
    labels = torch.from_numpy(make_scene("depth").annotations[0]).long()[None]
    embedding = labels[:, None].float()

    def loss(values, truth=labels):
        return affinity_loss(values, truth, np.random.default_rng(0)).item()

    assert loss(embedding + 7) == pytest.approx(0, abs=1e-3)
    assert loss(0 * embedding) > 2 * loss(embedding / 2) > 0.2
    assert loss(embedding + torch.randn_like(embedding)) > 1
    assert loss(torch.randn_like(embedding), torch.full_like(labels, -1)) == 0


def train_on_two_channels(n_steps, device, **options):
    scenes = [make_scene("two", (48, 64), shift) for shift in (0, 9)]
    recipe = Recipe(n_steps=n_steps, batch_size=2, crop_size=96, learning_rate=0.01, precision="fp32")
    options |= {"train_set": scenes, "validation_sets": {}, "score": "", "device": device, "n_workers": 0}
    run_training(*build("two")[:2], recipe, **options)


@pytest.mark.slow
def test_both_losses_fall(tmp_path):
    train_on_two_channels(12, torch.device("cpu"), out_dir=tmp_path, log_interval=4)
    first, _, last = (line for line in read_log(tmp_path / "log.jsonl") if "loss" in line)
    assert last["affinity"] < 0.8 * first["affinity"]
    assert last["boundaries"] < first["boundaries"]


@pytest.mark.slow
def test_only_the_fusion_network_learns_and_a_run_resumes_exactly(tmp_path, device):
    train_on_two_channels(2, device, out_dir=tmp_path / "a", save_interval=1)
    train_on_two_channels(2, device, out_dir=tmp_path / "b", resume=tmp_path / "a/checkpoint_00000001.pth")
    whole, resumed = (lib.load_model(tmp_path / run / "last_model.pth").model.state_dict() for run in "ab")
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    initial = build("two").model.state_dict()
    changed = {name.split(".")[0] for name, value in whole.items() if not value.equal(initial[name])}
    assert changed == {"fusion"}


@pytest.fixture
def flow_options(davis_root, optflow_folder, tmp_path):
    both = davis_root / "both.txt"
    data = f"--davis2017_root={davis_root} --davis_optflow_folder={optflow_folder}"
    splits = f"--davis_train_split={both} --davis_val_split={both}"
    short = "--recipe=cpu --train_iter=2 --batchsize=2 --crop_size=96 --val_nspix=8 --device=cpu"
    return f"{data} {splits} {short} --out_dir={tmp_path / 'log'}".split()


@pytest.mark.slow
def test_the_script_trains_a_model_like_fast_flow(flow_options, bsds_root, tmp_path):
    training = train_optflow_composite_model.main([*flow_options, f"--bsds_root={bsds_root}"])
    assert len(training.still_images) == 7  # train and val, but not test
    assert (
        lib.load_model(tmp_path / "log/best_model.pth").model.config()
        == lib.load_model("fast_flow").model.config()
    )
