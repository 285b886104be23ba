"""The models with a head on the encoder of SAM 2.1. Most tests use a tiny random encoder."""

import pickle
import sys
from types import ModuleType

import dask.array as da
import numpy as np
import pytest
import torch
from PIL import Image
from skimage.data import astronaut

import eval_base_model
import export_model
import inference_base_model
import train_head
from helpers import fails_with
from lib.apps.clicks.regions import describe_regions
from lib.checkpoints.weights import load_model, read_checkpoint
from lib.networks.head import load_encoder, run_encoder
from lib.networks.sam import SamEncoder
from lib.pipeline.encoding import head_maps
from lib.runtime.defaults import DEFAULT_ENCODER
from lib.runtime.errors import RunError
from lib.training.build_models import build_adapted_model, build_channel_composite
from ssn_superpixels import InputError, Segmenter, SuperpixelLayer, Tracker, VideoGraph, segment_in_tiles

transformers = pytest.importorskip("transformers")

IMAGE = astronaut()[30:287, 100:401]  # The sides are odd, and the image is large enough to be halved.
SMALL = IMAGE[::4, ::4]
FLOW = np.zeros((*IMAGE.shape[:2], 2), np.float32)
FLOW[80:160, 100:200] = 4


@pytest.fixture
def encoder_inputs():
    """The height and the width of each input of the encoder."""
    shapes = []
    encoder = load_encoder(DEFAULT_ENCODER, torch.device("cpu"))
    with encoder.register_forward_pre_hook(lambda _, inputs: shapes.append(tuple(inputs[0].shape[2:]))):
        yield shapes


def encode(model, image=IMAGE, **inputs):
    segmenter = model if isinstance(model, Segmenter) else Segmenter.from_checkpoint(model, reduce=2)
    return segmenter.encode(segmenter.prepare(image, **inputs), 50)


def to_segmenter(loaded):
    return Segmenter(loaded.model, loaded.scales, merging=loaded.merging)


def sample_head(name="accurate", **inputs):
    """Return three channels of the weighted embedding and the boundary map, at four pixels."""
    maps, rows, cols = encode(name, **inputs), [3, 40, 77, 128], [120, 31, 64, 150]
    return maps.features[0, -3:, rows, cols].T.numpy(), maps.contours[rows, cols]


@pytest.mark.parametrize(("name", "inputs"), [("accurate", {}), ("accurate_flow", {"flow": FLOW})])
def test_the_head_gives_the_stored_outputs_on_the_tiny_encoder(name, inputs):
    embedding, contours = sample_head(name, **inputs)
    expected = [[5.01, 10.45, 33.1], [3.35, 11.97, 5.65], [5.75, 7.74, 34.0], [5.41, 16.29, 18.38]]
    np.testing.assert_allclose(embedding, expected, atol=0.05)
    np.testing.assert_allclose(contours, [0.1819, 0.3299, 0.2299, 0.3527], atol=0.002)


@pytest.mark.integration
def test_the_head_gives_the_stored_outputs_on_the_pretrained_encoder(pretrained_encoder):
    embedding, contours = sample_head()
    expected = [[4.39, 11.83, 31.69], [4.66, 14.54, 32.25], [5.12, 12.65, 30.28], [4.64, 11.14, 40.5]]
    np.testing.assert_allclose(embedding, expected, atol=0.05)
    np.testing.assert_allclose(contours, [0.0009, 0.8345, 0.0467, 0.0405], atol=0.002)


@pytest.mark.parametrize(("suffix", "inputs"), [("", {}), ("_flow", {"flow": FLOW})])
def test_the_head_adds_an_embedding_and_replaces_only_the_boundary_map(suffix, inputs):
    fast, accurate = encode(f"fast{suffix}", **inputs), encode(f"accurate{suffix}", **inputs)
    torch.testing.assert_close(accurate.features[:, :-10], fast.features)
    np.testing.assert_array_equal(accurate.extra_contours, fast.extra_contours)


def test_checkpoints_and_copies_hold_only_the_head_in_addition():
    fast, accurate = (load_model(name).model for name in ("fast", "accurate"))
    size = len(pickle.dumps(accurate))
    segmenter = Segmenter(accurate, load_model("accurate").scales)
    segmenter(SMALL, 10)
    assert {name.split(".")[0] for name in accurate.state_dict().keys() - fast.state_dict()} == {"head"}
    assert len(pickle.dumps(accurate)) == size < len(pickle.dumps(fast)) + 3e6  # The head has 2 MB.


@pytest.mark.parametrize(
    ("reduce", "shape"), [(1, (288, 320)), (2, (288, 320)), (3, (192, 224)), (4, (160, 160))]
)
def test_the_encoder_has_twice_the_default_or_a_lower_resolution(reduce, shape, encoder_inputs):
    result = Segmenter.from_checkpoint("accurate", reduce=reduce)(IMAGE, 20)
    assert encoder_inputs == [shape]
    assert (result.labels.shape, result.n_measured) == (IMAGE.shape[:2], 20)


@pytest.mark.parametrize("factor", [1, 2, 3, 4, 5, 8])
def test_the_input_of_the_head_is_aligned_with_the_downsampled_image(factor):
    ramps = np.dstack([*np.indices((83, 101)), np.zeros((83, 101))]).astype(np.float32)
    resized = head_maps.resize_for_head(ramps[None], factor, "cpu")[0].movedim(0, -1)
    assert resized.shape == (2 * -(-83 // factor), 2 * -(-101 // factor), 3)
    centers = (np.arange(len(resized)) + 0.5) * factor / 2 - 0.5
    np.testing.assert_allclose(resized[3:-4, 5, 0], centers[3:-4], atol=0.1)


def test_large_images_run_in_bounded_tiles_that_blend_without_a_seam(monkeypatch):
    monkeypatch.setattr(head_maps, "_MAX_TILE_SIDE", 160)
    tiles = []

    def predict(image_rgb):  # Like an embedding, the second output differs between tiles.
        tiles.append(image_rgb.shape[2:])
        red = image_rgb[:, :1, ::2, ::2]
        return red, torch.full_like(red, len(tiles) % 2)

    image = torch.rand(1, 3, 322, 1000)
    outputs = torch.cat(head_maps.predict_in_tiles(predict, image), dim=1)[0]
    assert len(tiles) == 10
    assert np.max(tiles) <= 320
    np.testing.assert_allclose(outputs[0], image[0, 0, ::2, ::2], atol=1e-6)
    assert max(outputs[1].diff(dim=axis).abs().max() for axis in (0, 1)) < 0.03


def test_the_encoder_runs_once_for_all_results_of_an_image(encoder_inputs):
    result = Segmenter.from_checkpoint("accurate")(IMAGE, 50, with_features=True, with_soft_assignment=True)
    assert result.at(10).n_measured == 10
    assert result.soft_assignment.labels().shape == (1, *IMAGE.shape[:2])
    assert len(encoder_inputs) == 1


def test_the_detector_runs_only_for_a_video_graph():
    segmenter, calls = Segmenter.from_checkpoint("accurate"), []
    segmenter.model.contours.output_conv.register_forward_hook(lambda *_: calls.append(None))
    segmenter(SMALL, 10)
    assert not calls
    frames = [np.roll(SMALL, shift, axis=1) for shift in (0, 2)]
    VideoGraph(segmenter, frames)
    assert len(calls) == 2
    for (ours, _), (theirs, _) in zip(encode("accurate").context, encode("fast").context, strict=True):
        torch.testing.assert_close(ours, theirs)


def test_a_batch_gives_the_labels_of_single_images(device):
    segmenter = Segmenter.from_checkpoint("accurate", device=device)
    images = torch.from_numpy(np.stack([SMALL, SMALL[::-1]])).movedim(-1, 1)
    singles = torch.stack([segmenter.labels(image, 12) for image in images])
    assert (segmenter.labels(images, 12) == singles).float().mean() > 0.99


def test_bfloat16_reaches_the_encoder():
    encoder, dtypes = load_encoder(DEFAULT_ENCODER, torch.device("cpu")), []
    with encoder.backbone.patch_embed.register_forward_hook(
        lambda _, __, output: dtypes.append(output.dtype)
    ):
        for with_bfloat16 in (False, True):
            Segmenter.from_checkpoint("accurate", with_bfloat16=with_bfloat16)(SMALL, 10)
    assert dtypes == [torch.float32, torch.bfloat16]


@pytest.mark.slow
def test_depth_masks_and_given_features():
    segmenter = Segmenter.from_checkpoint("accurate")
    is_near = FLOW[..., 0] > 0
    labels = segmenter(IMAGE, 50, extra=np.where(is_near, 1.0, 3.0)).labels
    is_near_label = np.bincount(labels.ravel(), is_near.ravel()) > np.bincount(labels.ravel()) / 2
    assert (is_near_label[labels] == is_near).mean() > 0.995
    masked = segmenter(IMAGE, 7, mask=is_near)
    assert masked.n_measured == 7
    np.testing.assert_array_equal(masked.labels >= 0, is_near)
    given = segmenter(IMAGE, 50, pixel_features=segmenter.features(IMAGE, 50))
    assert (given.labels == segmenter(IMAGE, 50).labels).mean() > 0.99


def test_clicks_do_not_take_the_embedding_for_an_extra_channel():
    segmenter = Segmenter.from_checkpoint("accurate")
    maps = encode(segmenter)
    assert describe_regions(segmenter.oversegment(maps, 50), maps.small.rgb).embedding_kind is None
    is_square = FLOW[..., 0] > 0
    image = np.where(is_square[..., None], (220, 40, 40), IMAGE // 8 + 100).astype(np.uint8)
    selector = segmenter(image, 50).selector()
    selector.add((120, 150))
    assert (selector.mask & is_square).sum() > 0.9 * (selector.mask | is_square).sum()


@pytest.mark.slow
def test_tiles_and_tracks():
    tiled = da.from_array(IMAGE, chunks=(257, 160, 3))
    labels = np.asarray(segment_in_tiles(tiled, 16, segmenter=Segmenter.from_checkpoint("accurate")))
    assert 250 < len(np.unique(labels)) < 330
    tracker = Tracker(Segmenter.from_checkpoint("accurate_flow"), 20)
    first, second = (tracker(np.roll(IMAGE, shift, axis=1)) for shift in (0, 1))
    assert len(np.intersect1d(first.labels, second.labels)) >= 10


@pytest.mark.slow
def test_adapted_models_and_composites_keep_the_head():
    base, depth = load_model("accurate"), FLOW[..., 0] + 1
    expected = encode(to_segmenter(base))
    adapted = build_adapted_model(base)
    torch.nn.init.zeros_(adapted.model.fusion.output_conv.weight)  # Its boundary logit is then -4.
    maps = encode(to_segmenter(adapted))
    np.testing.assert_allclose(maps.contours, expected.contours + 4 / (1 + np.exp(4)), atol=1e-5)
    for start in (base, adapted):
        composite = build_channel_composite(start, 1)
        assert not any(weight.requires_grad for weight in composite.model.head.parameters())
        assert not composite.model.train().head.training
        maps = encode(to_segmenter(composite), extra=depth)
        np.testing.assert_array_equal(maps.contours, expected.contours)
        maps = encode(to_segmenter(composite._replace(model=composite.model.colour_alone())))
        torch.testing.assert_close(maps.features[:, -10:], expected.features[:, -10:])


def test_the_layer_trains_the_head_through_slic(device, tmp_path):
    layer = SuperpixelLayer.from_checkpoint("accurate").to(device).train()
    images = torch.tensor(SMALL.copy()).movedim(-1, 0)[None].to(device) / 255
    optimizer = torch.optim.SGD(layer.parameters(), lr=1)
    (layer(images, 9).assignment.reconstruct(images) - images).square().mean().backward()
    assert [name for name, weight in layer.named_parameters() if not weight.grad.any()] == []
    assert sum(weight.numel() for weight in layer.parameters()) < 1e6  # The encoder is not among them.
    optimizer.step()

    layer.save_checkpoint(tmp_path / "tuned.pth")
    tuned, initial = (Segmenter.from_checkpoint(each) for each in (tmp_path / "tuned.pth", "accurate"))
    features = layer.eval()(images, 9).pixel_features.detach().cpu()
    errors = [(each.features(SMALL, 9) - features)[:, 20:].abs().mean() for each in (tuned, initial)]
    assert errors[0] < 0.1 * errors[1]


def test_the_layer_of_a_flow_model_keeps_the_head_frozen():
    layer = SuperpixelLayer.from_checkpoint("accurate_flow")
    images, flow = (torch.tensor(each[::4, ::4].copy()).movedim(-1, 0)[None] for each in (IMAGE, FLOW))
    trained = {name.split(".")[1] for name, weight in layer.named_parameters() if weight.requires_grad}
    assert trained == {"fusion"}
    expected = Segmenter.from_checkpoint("accurate_flow").features(SMALL, 9, flow=FLOW[::4, ::4])
    assert (layer(images, 9, flow=flow).pixel_features - expected).abs().mean() < 0.05


def test_the_default_dtype_does_not_matter():
    expected = Segmenter.from_checkpoint("accurate")(SMALL, 10).labels
    torch.set_default_dtype(torch.float64)
    try:
        np.testing.assert_array_equal(Segmenter.from_checkpoint("accurate")(SMALL, 10).labels, expected)
    finally:
        torch.set_default_dtype(torch.float32)


def test_the_export_names_fast(tmp_path, capsys):
    assert "use fast" in fails_with(
        export_model.main, ["--weights=accurate", f"--out={tmp_path}/a.pt2"], capsys
    )


def test_only_the_accurate_models_need_the_package(pretrained_encoder, monkeypatch, tmp_path, capsys):
    monkeypatch.setitem(sys.modules, "transformers", None)
    Image.fromarray(SMALL).save(tmp_path / "image.png")
    argv = [f"{tmp_path}/image.png", "--nspix=10", f"--out={tmp_path}/out.png"]
    error = fails_with(inference_base_model.main, [*argv, "--base_model_weights=accurate"], capsys)
    assert '[accurate]: pip install "transformers>=5.27"' in error
    inference_base_model.main(argv)
    assert (tmp_path / "out.png").exists()


def test_a_missing_or_damaged_download_gets_advice(pretrained_encoder, monkeypatch, tmp_path, caplog):
    constants = pytest.importorskip("huggingface_hub.constants")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(RunError, match=f"hf download facebook/sam2.1-hiera-tiny .* {SamEncoder.REVISION}"):
        Segmenter.from_checkpoint("accurate")

    file = tmp_path / "truncated.safetensors"
    file.write_text("truncated")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *_, **__: file)
    with pytest.raises(RunError, match="truncated.safetensors is damaged; delete it"):
        Segmenter.from_checkpoint("accurate")
    assert "downloading the image encoder of SAM 2.1 (156 MB)" in caplog.text


def test_an_old_or_broken_transformers_is_named(pretrained_encoder, monkeypatch):
    old = ModuleType("transformers")
    old.__version__ = "4.46.3"
    monkeypatch.setitem(sys.modules, "transformers", old)
    with pytest.raises(InputError, match="transformers 4.46.3 is too old"):
        Segmenter.from_checkpoint("accurate")

    def import_lazily(name):
        raise ModuleNotFoundError(name) from RuntimeError("operator torchvision::nms\ndoes not exist")

    old.__getattr__, old.__dir__ = import_lazily, lambda: ["Sam2HieraDetModel"]
    with pytest.raises(
        RunError, match=r"sam2.1-tiny \(RuntimeError: operator torchvision::nms does not exist"
    ):
        Segmenter.from_checkpoint("accurate")


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (PermissionError(13, "Permission denied", "hub"), "Permission denied.*set HF_HUB_CACHE"),
        (ValueError("Unknown scheme for proxy URL"), "Unknown scheme for proxy URL.*check the proxy"),
    ],
)
def test_a_failed_download_gives_its_reason(error, expected, pretrained_encoder, monkeypatch, tmp_path):
    def download(*_, **__):
        raise error

    monkeypatch.setenv("https_proxy", "socks://localhost")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    with pytest.raises(RunError, match=expected):
        Segmenter.from_checkpoint("accurate")


@pytest.mark.slow
def test_an_evaluation_runs_the_encoder_once_per_image(bsds_root, encoder_inputs):
    argv = [f"--bsds_root={bsds_root}", "--base_model_weights=accurate", "--nworkers=0"]
    eval_base_model.main([*argv, "--nspix", "8", "12", "20"])
    assert len(encoder_inputs) == len(list(bsds_root.rglob("test/*.jpg")))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fast", "fast_flow"])
def test_the_script_trains_only_the_head(name, bsds_root, tmp_path, monkeypatch):
    monkeypatch.setattr(train_head, "RECIPE", train_head.RECIPE | {"crop_size": 64, "batch_size": 2})
    argv = [f"--bsds_root={bsds_root}", f"--weights={name}", "--init_weights=accurate", "--nworkers=0"]
    trained, copied = (
        read_checkpoint(train_head.main([*argv, f"--train_iter={n}", f"--out_dir={tmp_path}/{n}"]))["weights"]
        for n in (2, 0)
    )
    pretrained = load_model(name.replace("fast", "accurate")).model.state_dict()
    assert all(torch.equal(value, copied[key].to(value.dtype)) for key, value in pretrained.items())
    changed = {key for key, value in trained.items() if not torch.equal(value, copied[key])}
    assert changed == {key for key in trained if key.startswith("head.")}


@pytest.mark.integration
def test_the_shortened_encoder_gives_the_stages_of_sam_2(pretrained_encoder):
    whole = transformers.Sam2Model.from_pretrained(SamEncoder.REPO, revision=SamEncoder.REVISION)
    image = torch.rand(1, 3, 96, 128)
    mean, std = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[..., None, None]
    with torch.no_grad():
        expected = whole.vision_encoder.backbone((image - mean) / std).intermediate_hidden_states
    found = [stage.movedim(1, -1) for stage in run_encoder(DEFAULT_ENCODER, image)]
    torch.testing.assert_close(found, list(expected[:3]), atol=1e-3, rtol=1e-3)
