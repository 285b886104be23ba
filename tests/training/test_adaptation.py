"""`--recipe adapt` learns a domain from RGB alone, and its result works wherever a base model does."""

import logging
import shutil

import numpy as np
import pytest
import torch
from PIL import Image

import eval_base_model
import segment
import train_base_model
import train_optflow_composite_model
from built_models import weights_of
from lib.checkpoints.weights import load_model
from lib.evaluation.methods import have_same_weights
from lib.metrics import score_label_maps
from lib.training.build_models import build_channel_composite
from scenes import make_scene, make_scenes, write_scenes
from ssn_superpixels import InputError, Segmenter, Tracker

pytestmark = pytest.mark.slow  # Most of these tests share one training run.

SHAPE = 64, 80
SHORT = "--recipe adapt --crop_size 96 --batchsize 4 --val_nspix 6 --device cpu --precision fp32"
UNSEEN = [make_scene("texture", SHAPE, seed) for seed in range(20, 26)]


def adapt(data, out_dir, options=""):
    return train_base_model.main(f"--data_root {data} --out_dir {out_dir} {SHORT} {options}".split())


def measure_asa(segmenter, **inputs):
    def score(scene):
        labels = segmenter(scene.image_rgb, 6, **inputs).labels
        return score_label_maps([labels], scene.image_rgb, scene.annotations, ["asa"])[0].pairs[0]["asa"]

    return np.mean([score(scene) for scene in UNSEEN])


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return write_scenes(tmp_path_factory.mktemp("textures"), make_scenes("texture", 12, SHAPE))


@pytest.fixture(scope="module")
def adapted(data, tmp_path_factory):
    """The checkpoint of a model that has learned to follow the stripes."""
    folder = tmp_path_factory.mktemp("adapted")
    adapt(data, folder, "--train_iter 60 --test_interval 60 --quarter_turns False")
    return folder / "best_model.pth"


def test_superpixels_learn_to_follow_a_texture_and_to_ignore_stronger_colors(adapted):
    before, after = (1 - measure_asa(Segmenter.from_checkpoint(each)) for each in ("fast", adapted))
    assert after < 0.7 * before  # The ratio is 0.26 to 0.62 over seven seeds.
    assert load_model(adapted, kind="base").model.is_adapted
    assert (adapted.parent / "pictures/before_after.png").exists()


def test_adapting_an_accurate_model_fine_tunes_only_its_head(data, tmp_path):
    run = adapt(data, tmp_path, "--init_weights accurate --train_iter 3 --test_interval 3 --batchsize 1")
    before, after = (Segmenter.from_checkpoint(each) for each in ("accurate", tmp_path / "last_model.pth"))
    initial, trained = before.model.state_dict(), after.model.state_dict()
    changed = {name for name in trained if not torch.allclose(trained[name], initial[name])}
    assert changed == {name for name in initial if name.startswith("head.")}
    (gain,) = run.gains.values()
    assert not gain.needs_significance
    assert load_model(tmp_path / "best_model.pth").model.has_adapted_head == gain.is_better

    scene = UNSEEN[0]
    plain, learned = (each(scene.image_rgb, 6, with_features=True).pixel_features for each in (before, after))
    assert (len(plain), len(learned)) == (15, 25)
    embedding = after.features(scene.image_rgb, 6)[0, 20:] / 90
    np.testing.assert_allclose(learned[15:], embedding, atol=1e-4)


def test_masks_clicks_and_tracks_work(adapted, device):
    segmenter, scene = Segmenter.from_checkpoint(adapted, device=device), UNSEEN[0]
    disk, mask = scene.annotations[0] > 0, np.indices(SHAPE)[1] > 9
    regions = segmenter(scene.image_rgb, 12, mask=mask, with_features=True)
    np.testing.assert_array_equal(regions.labels >= 0, mask)
    selected = regions.select([np.argwhere(disk).mean(axis=0).astype(int)])
    assert (selected & disk).sum() / (selected | disk).sum() > 0.6
    tracker = Tracker(segmenter, 6)
    first, second = (tracker(np.roll(scene.image_rgb, shift, axis=1)) for shift in (0, 1))
    assert len(set(first.track_ids) & set(second.track_ids)) >= 4


@pytest.mark.parametrize("kind", ["depth", "flow"])
def test_extra_channels_guide_it_without_training(adapted, kind):
    scene, image_rgb = make_scene(kind), np.full((96, 128, 3), 90, np.uint8)
    inputs = {"extra": scene.extra} if kind == "depth" else {"flow": scene.extra[..., 1::-1]}
    plain, guided, ignored = (
        Segmenter.from_checkpoint(adapted, extra_weight=weight)(image_rgb, 6, **given).labels
        for weight, given in ((1, {}), (1, inputs), (0, inputs))
    )
    scores = score_label_maps([plain, guided], image_rgb, scene.annotations, ["asa"])
    assert scores[1].pairs[0]["asa"] > max(0.96, scores[0].pairs[0]["asa"])
    np.testing.assert_array_equal(ignored, plain)


def test_the_scripts_take_it_as_a_base_model(adapted, data, tmp_path):
    weights = f"--base_model_weights={adapted}"
    outputs = [f"--out={tmp_path / 'a.png'}", f"--save_labels={tmp_path / 'a.npy'}"]
    segment.main([str(data / "images/texture_0.png"), weights, "--nspix=6", *outputs])
    expected = Segmenter.from_checkpoint(adapted)(make_scene("texture", SHAPE).image_rgb, 6).labels
    np.testing.assert_array_equal(np.load(tmp_path / "a.npy"), expected)
    options = [f"--data_root={data}", weights, "--compare=fast", "--nspix=6", "--nworkers=0", "--limit=3"]
    ((ours, theirs),) = eval_base_model.main(options).values()
    assert ours["asa"] > theirs["asa"]


def test_a_composite_starts_from_its_network_and_keeps_it_for_rgb(adapted, tmp_path):
    base = load_model(adapted)
    model = build_channel_composite(base, 1).model.eval()
    inputs = 10 * torch.randn(1, 5, 40, 56), torch.rand(1, 3, 40, 56)
    expected = base.model.encode(*inputs, torch.empty(1, 0, 40, 56)).embedding
    torch.testing.assert_close(
        model.encode(*inputs, torch.randn(1, 5, 40, 56)).embedding, expected, atol=1e-4, rtol=0
    )

    data = write_scenes(tmp_path / "data", make_scenes("depth", 2))
    options = f"--data_root {data}/images --extra {data}/depth --base_model_weights {adapted} --val_nspix 6"
    train_optflow_composite_model.main(f"{options} --train_iter 1 --out_dir {tmp_path / 'log'}".split())
    composite, image_rgb = Segmenter.from_checkpoint(tmp_path / "log/best_model.pth"), UNSEEN[0].image_rgb
    assert have_same_weights(composite.model.colour_alone(), base.model)
    expected = Segmenter.from_checkpoint(adapted)(image_rgb, 6).labels
    np.testing.assert_array_equal(composite(image_rgb, 6, extra=np.ones(SHAPE)).labels, expected)


def test_a_run_continues_from_it_and_never_ends_worse(adapted, data, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    harmful = "--train_iter 2 --test_interval 2 --lr 0.1 --ema_decay 0"
    # On the two images that are held out by default, the harm would be within the noise.
    adapt(data, tmp_path, f"--init_weights {adapted} {harmful} --hold_out 2")
    assert have_same_weights(*(load_model(each).model for each in (adapted, tmp_path / "best_model.pth")))
    assert "best_model.pth, with the initial weights" in caplog.text
    assert caplog.messages[-2].startswith("next: ")


def test_gray_images_of_16_bits_with_instance_masks(tmp_path):
    expected = {}
    for scene in make_scenes("rgb", 2):
        instances = np.uint16(scene.annotations[0] * (300 + np.indices((48, 64))[0] // 24))
        gray = np.select([instances == 300, instances == 301], [2000, 4000], 100).astype(np.uint16)
        expected[scene.name] = instances
        for folder, pixels in (("images", gray), ("masks", instances)):
            (tmp_path / "gray" / folder).mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(tmp_path / "gray" / folder / f"{scene.name}.png")
    initial = weights_of("base_with_detector")
    training = adapt(tmp_path / "gray", tmp_path / "log", f"--train_iter 1 --init_weights {initial}")
    for (image,) in (training.data.train_set, training.data.scored_set):
        np.testing.assert_array_equal(image.annotations[0], expected[image.name])
        background, upper, lower = (
            image.image_rgb[expected[image.name] == idx].mean() for idx in (0, 300, 301)
        )
        assert background + 100 < upper < lower - 100
    assert training.best_score > 0.97  # One superpixel has an ASA of 0.85.


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--init_weights base", "needs a boundary detector"),
        ("--init_weights {} --recipe finetune", "adapted"),
    ],
)
def test_unsuitable_initial_checkpoints_are_rejected(adapted, data, tmp_path, options, message):
    with pytest.raises(InputError, match=message):
        adapt(data, tmp_path, options.format(shutil.copy(adapted, tmp_path / "start.pth")))
