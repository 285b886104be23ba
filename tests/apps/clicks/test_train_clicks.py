"""train_clicks.py trains on generated scenes, and its result answers clicks."""

import shutil
import signal
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from PIL import Image

import train_clicks
from gradients import check_streams
from helpers import fails_with, write_davis_splits
from lib.apps.clicks.cues import Click, ClickCues
from lib.apps.clicks.network import load_click_network
from lib.apps.clicks.training import examples as click_examples
from lib.apps.clicks.training.episodes import Episode
from lib.apps.clicks.training.examples import build_click_examples
from lib.apps.clicks.training.run import train_click_network, validate
from lib.apps.scenes import propagation_clips
from lib.apps.scenes.click_scenes import SceneGenerator
from lib.checkpoints.weights import read_checkpoint
from lib.runtime.defaults import CLICK_WEIGHTS
from lib.runtime.signals import Stop, stop_flag
from lib.training.run_folder import read_log
from scenes import make_scene, make_scenes
from ssn_superpixels import InputError, Segmenter


@pytest.fixture
def argv(tmp_path, bsds_root, monkeypatch):
    """Options for tiny datasets in their official layouts. DUTS and COCO hold each image twice."""
    small = propagation_clips.ClipSettings(size=(96, 64), n_frames=6, n_crowd=(6, 12))
    monkeypatch.setattr(propagation_clips, "SETTINGS", small)
    write_davis_splits(tmp_path)
    for images, masks in (("duts/DUTS-TR-Image", "duts/DUTS-TR-Mask"), ("coco/img", "coco/gt")):
        for folder in (images, masks):
            (tmp_path / folder).mkdir(parents=True)
        for idx, scene in enumerate(2 * make_scenes("rgb", 3)):
            Image.fromarray(scene.image_rgb).save(tmp_path / images / f"{idx}.jpg")
            Image.fromarray(np.uint8(255 * scene.annotations[0])).save(tmp_path / masks / f"{idx}.png")
    for folder in (bsds_root / "BSDS500/data").glob("*/"):
        first = min(folder.glob("train/[!.]*.[jm]*"))
        shutil.copy(first, first.with_stem("124084"))  # an image of GrabCut
        for split in ("val", "test"):  # These must not be needed.
            shutil.rmtree(folder / split)
    roots = {"duts": tmp_path / "duts", "coco": tmp_path / "coco", "bsds": bsds_root, "davis": tmp_path}
    return [*(f"--{name}_root={root}" for name, root in roots.items()), f"--out_dir={tmp_path / 'log'}"]


@pytest.fixture
def splits(argv):
    """The training and the validation data that the script chooses."""
    return train_clicks.open_data(train_clicks.build_parser().parse_args(argv))


@pytest.mark.slow
def test_the_trained_network_answers_a_click(argv, capsys):
    weights = train_clicks.main([*argv, "--n_scenes=6", "--train_iter=2"])
    objects, log = read_log(weights.with_name("objects_model.jsonl")), read_log(weights.with_suffix(".jsonl"))
    assert (len(objects), len(log)) == (2, 1)
    assert objects[0].keys() == {"step", "score", "loss", "iou", "cross_entropy", "regret"}
    assert log[0].keys() == {*objects[0], "drift"}
    assert read_checkpoint(weights.with_name("objects_model.pth"))["score"] == max(
        line["score"] for line in objects
    )
    regions = Segmenter.from_checkpoint()(make_scene().image_rgb, 20)
    assert (regions.selector(weights=weights).add((48, 42)) != regions.select([(48, 42)])).any()
    assert "would be overwritten" in fails_with(train_clicks.main, argv, capsys)
    weights.unlink()  # as after an interruption
    assert "give it as --init_weights" in fails_with(train_clicks.main, argv, capsys)


@pytest.mark.parametrize("name", ["missing.pth", "fast_model.pth"])
def test_wrong_initial_weights_are_reported_before_the_scenes_are_made(argv, name, capsys, monkeypatch):
    monkeypatch.setattr(train_clicks, "build_click_examples", Mock(side_effect=AssertionError))
    options = [*argv, f"--init_weights={CLICK_WEIGHTS.with_name(name)}"]
    assert name in fails_with(train_clicks.main, options, capsys)


@pytest.mark.slow
def test_a_fine_tuned_network_starts_with_the_masks_of_its_teacher(argv):
    weights = train_clicks.main([*argv, "--n_scenes=6", "--train_iter=2", f"--init_weights={CLICK_WEIGHTS}"])
    assert not weights.with_name(train_clicks.FIRST_STAGE_NAME).exists()
    first, second = (line["drift"] for line in read_log(weights.with_suffix(".jsonl")))
    assert first == pytest.approx(0, abs=1e-5)
    assert second > 1e-5
    regions = Segmenter.from_checkpoint()(make_scene().image_rgb, 20)
    assert np.mean(regions.selector(weights=weights).add((48, 42)) == regions.select([(48, 42)])) > 0.99


@pytest.mark.slow
def test_each_loss_term_reaches_the_network(argv, monkeypatch):
    check = Mock(side_effect=check_streams)
    monkeypatch.setattr("lib.apps.clicks.training.run.train_on_streams", check)
    train_clicks.main([*argv, "--n_scenes=6", f"--init_weights={CLICK_WEIGHTS}"])
    check.assert_called_once()


def test_validation_images_and_grabcut_are_not_trained_on(splits):
    for name in ("salient", "instances", "stills"):
        train, val = (getattr(data, name).image_files for data in splits)
        assert min(len(train), len(val)) > 0
        assert not {file.read_bytes() for file in train} & {file.read_bytes() for file in val}
        assert "124084" not in {file.stem for file in train + val}


@pytest.mark.slow
def test_scenes_of_every_kind_show_objects(splits):
    generator, kinds = SceneGenerator(splits[0], np.random.default_rng(0)), set()
    for scene in (generator.make_scene() for _ in range(100)):
        assert (scene.image_rgb.shape, scene.image_rgb.dtype) == ((*scene.annotations[0].shape, 3), np.uint8)
        if scene.name == "bars":
            is_bar = ~scene.image_rgb.any(axis=(0, 2))
            assert is_bar.mean() > 0.4
            assert not any(each[:, is_bar].any() for each in (*scene.neighbors, *scene.annotations))
        if scene.annotations[0].any():
            kinds.add(scene.name)
    assert kinds >= {"photo", "instance", "mosaic", "pasted", "collage", "depth", "exact flow", "bars"}
    assert kinds >= {"studio", "scenery", "segments"}


@pytest.fixture
def studio(splits, monkeypatch):
    """An example with objects on a backdrop."""
    generator = SceneGenerator(splits[0], np.random.default_rng(0))
    scenes = iter(lambda: (generator._draw_studio(), None), None)
    monkeypatch.setattr(click_examples, "_generate_scenes", lambda *_: scenes)
    return build_click_examples(splits[0], 2, "training")[0]


def test_a_backdrop_is_a_target_as_a_whole_and_never_with_an_object(studio):
    cues, rng, is_backdrop = ClickCues(studio.regions), np.random.default_rng(0), studio.labels == 0
    truths = [Episode(studio, cues, rng).truth for _ in range(80)]
    backdrops = [truth for truth in truths if truth[is_backdrop].any()]
    assert 25 < len(backdrops) < 55
    assert all(np.array_equal(truth, is_backdrop) for truth in backdrops)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("background_odds", "kind", "is_free"), [(1, "learned", True), (0, "motion", True), (0, "learned", False)]
)
def test_fine_tuning_may_change_backgrounds_and_scenes_with_flow(
    studio, tmp_path, background_odds, kind, is_free
):
    regions = studio.regions._replace(embedding=np.ones((len(studio.regions.sizes), 4)), embedding_kind=kind)
    examples, out = (
        [studio._replace(background_odds=background_odds, regions=regions)],
        tmp_path / "clicks.pth",
    )
    train_click_network(examples, examples, out, n_steps=2, seed=0, teacher=load_click_network(CLICK_WEIGHTS))
    assert (read_log(out.with_suffix(".jsonl"))[-1]["drift"] == 0) == is_free


@pytest.mark.slow
def test_fine_tuning_keeps_its_last_weights(studio, tmp_path, monkeypatch):
    monkeypatch.setattr("lib.apps.clicks.training.run.validate", Mock(side_effect=[0.9, 0.8]))
    out = tmp_path / "clicks.pth"
    train_click_network([studio], [studio], out, n_steps=2, seed=0, teacher=load_click_network(CLICK_WEIGHTS))
    assert read_checkpoint(out)["step"] == 2


def test_a_simulated_negative_click_cannot_remove_a_distant_part(studio):
    episode = Episode(studio._replace(background_odds=0), ClickCues(studio.regions), np.random.default_rng(0))
    leaves = studio.regions.leaves
    near, far = leaves == leaves[0, 0], leaves == leaves[-1, -1]
    episode.mask, episode.clicks = near | far, [Click((0, 0), False)]
    episode.answer(-torch.ones(len(studio.regions.sizes)))
    np.testing.assert_array_equal(episode.mask, far)


@pytest.mark.slow
@pytest.mark.release
def test_simulated_clicks_hit_errors_and_teach_the_network(splits, tmp_path):
    examples, rng = build_click_examples(splits[0], 3, "training"), np.random.default_rng(0)
    episodes = [Episode(each, ClickCues(each.regions), rng) for each in 10 * examples]
    assert {each.mask.any() for each in episodes} == {False, True}
    for episode in (each for each in episodes if each.iou < 1):
        episode.click()
        point, is_positive = episode.clicks[-1]
        assert episode.truth[point] == is_positive != episode.mask[point]

    def score(n_steps, seed):
        path = tmp_path / f"{n_steps}_{seed}.pth"
        train_click_network(examples, examples[-1:], path, n_steps=n_steps, seed=seed)
        return validate(load_click_network(path), 3 * examples)

    # Some seeds start to learn only after 24 steps.
    assert np.mean([score(48, seed) - score(1, seed) for seed in range(3)]) > 0.2


@pytest.mark.slow
def test_a_signal_stops_the_generation_of_scenes(splits):
    with stop_flag.set_by_signals():
        signal.raise_signal(signal.SIGTERM)
        with pytest.raises(Stop):
            build_click_examples(splits[0], 20, "training")


def test_all_masks_of_a_wrong_size_are_named_before_the_first_scene(argv, tmp_path, monkeypatch):
    wrong = [
        tmp_path / name for name in ("duts/DUTS-TR-Mask/1.png", "duts/DUTS-TR-Mask/4.png", "coco/gt/2.png")
    ]
    for file in wrong:
        Image.fromarray(np.asarray(Image.open(file))[:, :-20]).save(file)
    monkeypatch.setattr(train_clicks, "build_click_examples", Mock(side_effect=AssertionError))
    with pytest.raises(InputError) as error:
        train_clicks.main(argv)
    assert str(error.value).endswith(", ".join(map(str, wrong)))
