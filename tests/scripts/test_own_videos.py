"""Flow models train and are evaluated on folders of frames, of which only some are annotated."""

import json
import pickle
import re
import shlex
import shutil
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import eval_optflow_composite_model as evaluation
import segment
import train_base_model
import train_optflow_composite_model as training
from demo.make_videos import draw_video
from helpers import fails_with, make_texture, write_flo
from lib.datasets.folder import FolderDataset
from lib.datasets.splits import separate
from lib.datasets.videos import add_flow
from lib.evaluation.methods import have_same_weights
from lib.optflow.estimation import estimate_flow
from lib.optflow.settings import FlowSettings, choose_flow_settings
from lib.optflow.sources import flows_of_images
from lib.segmentation.segmenter import Segmenter
from lib.training import fusion_crops
from lib.training.baselines import choose_baselines
from lib.training.conclusion import conclude
from lib.training.gain import DEFAULT_FLOW_MODEL, START, list_doubts
from ssn_superpixels import SuperpixelLayer, load_model

SHAPE = 80, 120
SHORT = ["--batchsize=1", "--crop_size=96", "--val_nspix=8", "--device=cpu"]
ONE_STEP = [*SHORT, "--train_iter=1"]
BRIEF = ["--nworkers=0", "--metrics=asa"]
ON_VIDEOS = ["--data_root=videos", "--flow"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")


def save(array, path):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(array).save(path)


@cache
def draw(seed, times, shape=SHAPE):
    return tuple(draw_video(np.random.default_rng(seed), times, shape, n_fish=2))


def write_video(name, frames, annotated, *, root="videos", numbers=None):
    for idx, (image, mask) in zip(numbers or range(len(frames)), frames, strict=True):
        save(image, f"{root}/images/{name}/{idx:05}.png")
        if idx in annotated:
            save(mask, f"{root}/masks/{name}/{idx:05}.png")


def write_videos():
    for seed, name in enumerate(["bay", "reef"]):
        write_video(name, draw(seed, (-1, 0, 1)), [1])


def write_flow_files(folder, video, n_frames, suffix=".flo"):
    """Write flow that differs between the frames."""
    Path(folder, video).mkdir(parents=True)
    for idx in range(n_frames - 1):
        flow = np.zeros((*SHAPE, 2), np.float32)
        flow[20:55, 30:75] = idx + 1, 2
        path = Path(folder, video, f"{idx:05}{suffix}")
        write_flo(path, flow) if suffix == ".flo" else np.save(path, flow)


def write_estimated_flow(video):
    """Write flow that matches the frames."""
    cv2 = pytest.importorskip("cv2")
    frames = [cv2.imread(str(file), 0) for file in sorted(Path("videos/images", video).iterdir())]
    Path("videos/flow", video).mkdir(parents=True)
    for idx in range(len(frames) - 1):
        flow = cv2.DISOpticalFlow_create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM).calc(*frames[idx : idx + 2], None)
        np.save(f"videos/flow/{video}/{idx:05}.npy", flow)


def open_videos(root="videos", **options):
    return FolderDataset(Path(root), flow_paths=(), **options)


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


def advised_options(caplog):
    return shlex.split(caplog.messages[-2].rpartition(": python ")[2])[1:]


@pytest.mark.release
@pytest.mark.slow
def test_two_masks_in_ten_frames_beat_the_initial_model(caplog):
    for idx, seed in enumerate([3, 2, 1, 0]):  # The first video is held out, and is hard for fast_flow.
        write_video(f"bay{idx}", draw(seed, tuple(np.linspace(-3, 3, 10)), (120, 160)), [3, 6])
    options = ["--train_iter=48", "--batchsize=4", "--test_interval=48", "--hold_out=4"]
    run = training.main([*ON_VIDEOS, *SHORT, *options])
    assert (len(run.data.train_set), len(run.data.scored_set)) == (6, 2)
    assert run.gains[START].mean > 0.02
    assert run.data.is_disjoint
    assert run.tasks[0].still_images == ()
    assert warnings_in(caplog) == []
    assert " flow=True " in caplog.text

    segment.main(advised_options(caplog))
    assert re.search("model: .+/best_model.pth, on RGB and optical flow", caplog.text)
    assert len(list(Path("log/overlays").iterdir())) == 10

    for mask in Path("videos/masks").glob("*/00003.png"):  # Other frames of its videos are not new to it.
        mask.unlink()
    evaluation.main([*ON_VIDEOS, "--comp_model_weights=log/best_model.pth", "--nspix=8", *BRIEF])
    assert "skipped 3 of 4 images, because they trained" in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("paths", [[], ["videos/flow"]], ids=["estimated", "files"])
@pytest.mark.usefixtures("no_training")
def test_training_evaluation_and_inference_get_the_same_flow(paths, monkeypatch):
    """The video starts, repeats a frame, changes its shot, and ends."""
    first, second, third = draw(0, (-1, 0, 1))
    other_shot = [(255 - image[..., ::-1], mask) for image, mask in draw(1, (0, 1))]
    write_video("bay", [first, second, second, third, *other_shot], [0, 1, 3, 4, 5])
    write_video("reef", draw(2, (-1, 0, 1)), [1])
    for video in ("bay", "reef") if paths else ():
        write_estimated_flow(video)
    data = training.main([*ON_VIDEOS, *paths, *ONE_STEP]).data
    dataset = pickle.loads(pickle.dumps(data.scored_set))  # as for a spawned worker
    trained = [image.extra for image in dataset]
    assert len(trained) == 5
    has_directions = [[bool(flow[..., :2].any()), bool(flow[..., 2:].any())] for flow in trained]
    assert has_directions[0] == has_directions[3] == [True, False]
    assert has_directions[4] == [False, True]
    assert paths or has_directions[1] == [False, True]

    flows, prepare = [], Segmenter.prepare

    def record(segmenter, *args, **options):
        picture = prepare(segmenter, *args, **options)
        if picture.flow is not None:
            flows.append(picture.flow)
        return picture

    monkeypatch.setattr(Segmenter, "prepare", record)
    common = ["--flow", *paths, "--nspix=8"]
    for main, argv in (
        (evaluation.main, ["--data_root=videos", *BRIEF]),
        (segment.main, ["videos/images/bay", "--out=overlays"]),
        (segment.main, ["videos/images/bay", "--out=overlay.mp4"]),
    ):
        flows.clear()
        main([*argv, *common])
        assert all(any(np.array_equal(flow, each) for each in flows) for flow in trained), argv


@pytest.mark.integration
def test_a_run_without_a_gain_keeps_the_initial_model(caplog):
    write_videos()
    for mask in Path("videos/masks").glob("*/*.png"):  # Masks next to the frames are not frames.
        mask.rename(f"videos/images/{mask.parent.name}/{mask.stem}_mask.png")
    run = training.main([*ON_VIDEOS, *ONE_STEP, "--lr=1e-12", "--ema_decay=0"])
    options = advised_options(caplog)
    run.scores = [[0.0]]
    conclude(run, choose_baselines(run.model, load_model("fast_flow").model))
    best, initial = load_model("log/best_model.pth"), load_model("fast_flow")
    assert have_same_weights(best.model, initial.model)
    assert best.settings() == initial.settings()
    segment.main(options)
    assert len(list(Path("log/overlays").iterdir())) == 3


@pytest.mark.slow
@pytest.mark.usefixtures("no_training")
def test_own_videos_train_with_the_recipe_of_adapt_on_upright_crops():
    write_videos()
    adapted = train_base_model.main(["--data_root=videos", "--recipe=adapt", "--out_dir=adapted"]).recipe
    recipe = training.main(ON_VIDEOS).recipe
    for name in ("crop_size", "batch_size", "learning_rate", "warmup_share"):
        assert getattr(recipe, name) == getattr(adapted, name)
    assert (adapted.n_steps, recipe.n_steps) == (600, 900)
    assert (recipe.vertical_flips, recipe.quarter_turns) == (False, False)


@pytest.mark.slow
@pytest.mark.parametrize(("options", "is_varied"), [([], False), (["--recipe=cpu"], True)])
@pytest.mark.usefixtures("no_training")
def test_only_the_recipes_for_davis_recolor_and_enlarge_the_frames(options, is_varied, monkeypatch):
    write_videos()
    run = training.main([*ON_VIDEOS, *options])
    crops, frames = run.tasks[0].crops([run.data.train_set[0]]), []

    def record(image, *_):
        frames.append(image.image_rgb)
        return [np.zeros((1, 8, 8))] * 6, np.zeros((1, 1), int)

    monkeypatch.setattr(crops, "compute_inputs", record)
    monkeypatch.setattr(crops.scenes, "draw_rehearsal", lambda _: None)  # This test concerns the real frames.
    monkeypatch.setattr(fusion_crops, "_pad", lambda *_: None)
    for number in range(40):
        crops.make_example(number)
    colors = np.array([frame.mean(axis=(0, 1)) for frame in frames])
    assert (np.ptp(colors, axis=0).max() > 2) == is_varied
    assert (max(map(len, frames)) > 1.3 * SHAPE[0]) == is_varied


@pytest.mark.slow
def test_a_new_network_is_compared_with_the_pretrained_flow_model():
    write_videos()
    run = training.main([*ON_VIDEOS, *ONE_STEP, "--init_weights=none"])
    assert DEFAULT_FLOW_MODEL in run.gains
    assert START not in run.gains


@pytest.mark.slow
@pytest.mark.usefixtures("no_verdict")
def test_another_base_gets_a_new_network(base_weights):
    write_videos()
    run = training.main([*ON_VIDEOS, *ONE_STEP, f"--base_model_weights={base_weights}", "--nworkers=0"])
    assert have_same_weights(run.model.colour_alone(), load_model(base_weights).model)


@pytest.mark.integration
def test_a_resumed_run_equals_an_uninterrupted_one_after_its_data_has_moved(tmp_path, caplog):
    write_videos()
    options = [*SHORT, "--train_iter=2", "--save_interval=1", "--test_interval=2"]
    expected = training.main([*ON_VIDEOS, *options]).model.state_dict()
    moved = shutil.move("videos", tmp_path / "moved")
    run = training.main(["--resume=log/checkpoint_00000001.pth", f"--data_root={moved}", "--flow"])
    torch.testing.assert_close(run.model.state_dict(), expected, rtol=0, atol=0)
    assert START in run.gains
    assert warnings_in(caplog) == []


@pytest.mark.integration
def test_a_depth_model_is_fine_tuned(capsys):
    write_videos()
    for video in ("bay", "reef"):
        depth = np.asarray(Image.open(f"videos/masks/{video}/00001.png")) * np.uint8(50)
        save(depth + np.uint8(20), f"depth/{video}/00001.png")
    options = ["--data_root=videos", *ONE_STEP, "--extra", "depth"]
    training.main([*options, "--extra_missing=0", "--out_dir=first"])
    run = training.main([*options, "--init_weights=first/last_model.pth", "--lr=1e-12"])
    initial = load_model("first/last_model.pth")
    torch.testing.assert_close([*run.model.parameters()], [*initial.model.parameters()])
    assert run.segmenter.scales == initial.scales
    assert START in run.gains

    shutil.copytree("depth", "heat")
    for argv, message in [
        (
            [*options, "heat", "--init_weights=first/last_model.pth"],
            "found 2, but first.last_model.pth takes 1",
        ),
        ([*ON_VIDEOS, "--init_weights=first/last_model.pth"], "as input, but the run trains on optical flow"),
        (
            [*options, "--init_weights=fast_flow"],
            "takes optical flow as input, but the run trains on the scalar",
        ),
    ]:
        assert re.search(message, fails_with(training.main, [*argv, "--out_dir=unused"], capsys))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            "--flow --init_weights fast_flow --base_model_weights base",
            "fast_flow_model.pth .*best_model.pth",
        ),
        ("--flow --init_weights fast", "is a base model, not a composite"),
        ("--flow --init_weights fast_flow --optflow_deepfdim 9", "--optflow_deepfdim 9 contradicts 4"),
        ("", "give --flow"),
        ("--davis_optflow_folder flo", "give --flow flo"),
        ("--flow --extra flo", "cannot be combined"),
        ("--extra flo", "flo holds optical flow.*give --flow flo instead"),
        ("--extra optflow", "optflow holds optical flow"),
        ("--extra flow_arrays", "flow_arrays holds optical flow"),
        ("--extra raft", "raft holds optical flow"),
        ("--flow flo", "flo holds only folders"),
    ],
)
def test_wrong_options_name_the_next_step(options, message, optflow_folder, capsys):
    write_videos()
    write_flow_files("flo", "bay", 3)
    write_flow_files("flow_arrays", "bay", 3, ".npy")
    for video in ("bay", "reef"):
        Path("raft", video).mkdir(parents=True)
        frames = (Image.open(f"videos/images/{video}/0000{idx}.png") for idx in (1, 2))
        np.save(f"raft/{video}/00001.npy", estimate_flow(*frames))
    assert re.search(
        message, fails_with(training.main, ["--data_root=videos", *ONE_STEP, *options.split()], capsys)
    )
    assert not Path("log").exists()


def test_frames_without_annotations_are_rejected(capsys):
    write_video("bay", draw(0, (0, 1)), [])
    assert re.search(
        "annotate about ten frames.*fast_flow", fails_with(training.main, [*ON_VIDEOS, *ONE_STEP], capsys)
    )


@pytest.mark.parametrize("root", ["videos", "videos/my bay.mp4"])
@pytest.mark.parametrize("main", [training.main, evaluation.main])
def test_video_files_get_a_command_that_extracts_their_frames(root, main, capsys):
    save(draw(0, (0,))[0][1], "videos/my bay/00010.png")
    Path("videos/my bay.mp4").touch()
    error = fails_with(main, [f"--data_root={root}", "--flow"], capsys)
    assert "python extract_frames.py 'videos/my bay.mp4'" in error


def make_still_scene(n_frames, step):
    """Return frames with a still background, in which a square moves by `step` pixels."""
    frames = []
    for idx in range(n_frames):
        image, mask = make_texture(*SHAPE).astype(np.uint8), np.zeros(SHAPE, np.uint8)
        box = np.s_[20:50, step * idx : step * idx + 30]
        image[box], mask[box] = make_texture(30, 30, seed=1), 1
        frames.append((np.dstack(3 * [image]), mask))
    return frames


def test_a_frame_without_any_neighbor_is_rejected(capsys):
    write_video("bay", make_still_scene(1, 0), [0])
    assert "keep the frames before and after" in fails_with(training.main, [*ON_VIDEOS, *ONE_STEP], capsys)


@pytest.mark.parametrize(("numbers", "n_warnings"), [([0, 1, 2], 0), ([0, 5, 10], 1), ([0, 30, 60], 1)])
def test_fully_annotated_videos_are_accepted_and_gaps_are_reported(numbers, n_warnings, caplog):
    write_video("bay", make_still_scene(3, 2), numbers, numbers=numbers)
    dataset = open_videos()
    add_flow(dataset, FlowSettings("medium"))
    assert np.median(dataset[1].extra[20:50, 2:32], axis=(0, 1)) == pytest.approx([0, 2, 0, -2], abs=0.3)
    assert len(warnings_in(caplog)) == n_warnings


def test_frames_that_an_export_lists_without_objects_are_not_annotated():
    write_video("bay", draw(0, (0, 1, 2)), [])
    images = [{"id": idx, "file_name": f"bay/{idx:05}.png", "height": 80, "width": 120} for idx in range(3)]
    square = {"id": 1, "image_id": 1, "category_id": 1, "segmentation": [[9, 9, 50, 9, 50, 50, 9, 50]]}
    coco = {"images": images, "annotations": [square], "categories": [{"id": 1, "name": "fish"}]}
    Path("videos/instances.json").write_text(json.dumps(coco))
    assert open_videos().image_names == ["images/bay/00001"]


@pytest.mark.parametrize("first_number", [0, 50])
@pytest.mark.parametrize(("name", "n_trained"), [("bay", 1), ("cove", 2)])
def test_the_name_of_a_video_in_val_keeps_it_out_of_training(name, n_trained, first_number):
    write_video("bay", draw(0, (-3, -2, -1)), [1], root="videos/train")
    write_video("reef", draw(1, (-3, -2, -1)), [1], root="videos/train")
    numbers = range(first_number, first_number + 3)
    write_video(name, draw(0, (0, 1, 2)), numbers[1:2], root="videos/val", numbers=numbers)
    train_set, val_set, is_disjoint = separate(open_videos("videos/train"), open_videos("videos/val"))
    assert (len(train_set), len(val_set), is_disjoint) == (n_trained, 1, True)


@pytest.mark.slow
def test_the_only_video_gives_an_optimistic_verdict(caplog, monkeypatch):
    def list_doubts_of_a_gain(gain, *args, **options):  # One step gains nothing, which cannot be optimistic.
        return list_doubts(gain._replace(mean=0.1), *args, **options)

    monkeypatch.setattr("lib.training.conclusion.list_doubts", list_doubts_of_a_gain)
    write_video("bay", draw(0, range(5)), [0, 4])
    training.main([*ON_VIDEOS, *ONE_STEP])
    assert "optimistic" in caplog.messages[-3]
    (table,) = Path().rglob("pairs.csv")
    rows = [line.split(",") for line in table.read_text().splitlines()[1:]]
    assert [row[:2] for row in rows if row[3]] == [["val", "bay"], ["train", "bay"]]


@pytest.mark.integration
def test_the_flow_of_davis_is_estimated(davis_root):
    both = davis_root / "both.txt"
    splits = [f"--davis_train_split={both}", f"--davis_val_split={both}"]
    run = training.main([f"--davis_root={davis_root}", *splits, "--recipe=cpu", *ONE_STEP])
    assert START not in run.gains
    assert run.tasks[0].still_images is None
    frame = run.data.train_set.image_files[0]
    (flow,) = flows_of_images([frame], choose_flow_settings(run.model))
    np.testing.assert_array_equal(run.data.train_set[0].extra, flow.read((60, 92)).channels)
    results = evaluation.main([f"--davis_root={davis_root}", f"--davis_split={both}", "--nspix=8", *BRIEF])
    assert [row["images"] for row in results["DAVIS both.txt"]] == [4, 4, 4]


@pytest.mark.release
@pytest.mark.slow
def test_training_and_evaluation_take_a_gap_and_keep_it_when_resumed(caplog, capsys):
    for seed, name in enumerate(["bay", "reef"]):
        write_video(name, draw(seed, (-1, -0.5, 0, 0.5, 1)), [2])
    training.main([*ON_VIDEOS, *ONE_STEP, "--frame_gap=2"])
    dataset = training.main(["--resume=auto", "--train_iter=2"]).data.train_set
    outer = [Image.open(dataset.image_files[0].with_stem(name)) for name in ("00000", "00004")]
    np.testing.assert_array_equal(dataset[0].neighbors, outer)
    assert "--frame_gap 2" in shlex.join(advised_options(caplog))

    argv = [*ON_VIDEOS, *BRIEF, "--nspix=8"]
    runs = [], ["--out_dir=scores", "--frame_gap=2"], ["--out_dir=scores", "--resume"]
    near, far, resumed = (evaluation.main([*argv, *each])["videos"][-1]["asa"] for each in runs)
    assert near != far == resumed
    assert "--frame_gap 2" in Path("scores/summary.md").read_text("utf-8")
    capsys.readouterr()
    assert "another run" in fails_with(evaluation.main, [*argv, *runs[2], "--frame_gap=1"], capsys)
    assert "contradicts 2" in fails_with(training.main, ["--resume=auto", "--frame_gap=1"], capsys)


@pytest.mark.parametrize("script", [training, evaluation])
@pytest.mark.parametrize(
    "data", ["--data_root=. --flow=.", "--data_root=. --extra=.", "--davis_root=. --davis_optflow_folder=."]
)
def test_a_gap_needs_estimated_flow(script, data, capsys):
    assert "needs estimated optical flow" in fails_with(script.main, [*data.split(), "--frame_gap=4"], capsys)


@pytest.mark.slow
def test_the_gap_of_a_checkpoint_applies_unless_the_option_sets_one(caplog, capsys):
    for seed, name in enumerate(["bay", "reef"]):
        write_video(name, draw(seed, (-1, -0.5, 0, 0.5, 1)), [2])
        write_flow_files("flow", name, 5)
    frame = training.main([*ON_VIDEOS, *ONE_STEP, "--frame_gap=2"]).data.train_set.image_files[0]
    evaluated = shlex.split(caplog.messages[-1])[3:] + BRIEF
    SuperpixelLayer.from_checkpoint("log/best_model.pth").save_checkpoint("copy.safetensors")
    segmented = [str(frame), "--flow", "--comp_model_weights=copy.safetensors", "--save_labels=labels.npy"]
    labels, scores = [], []
    for option in ([], ["--frame_gap=2"], ["--frame_gap=1"]):
        segment.main([*segmented, "--nspix=8", *option])
        labels.append(np.load("labels.npy").tolist())
        scores.append(evaluation.main([*evaluated, *option])["videos"][-1]["asa"])
    assert labels[0] == labels[1] != labels[2]
    assert scores[0] == scores[1] != scores[2]

    for script, argv in (
        (segment, [*segmented, "--flow=flow/reef"]),
        (evaluation, [*evaluated, "--flow=flow"]),
        (evaluation, [*ON_VIDEOS, *BRIEF, "--compare=log/best_model.pth"]),
    ):
        assert "trained with --frame_gap 2" in fails_with(script.main, argv, capsys)
    training.main([*ON_VIDEOS, *ONE_STEP, "--init_weights=log/best_model.pth", "--out_dir=tuned"])
    assert load_model("tuned/last_model.pth").scales.frame_gap == 2


@pytest.mark.parametrize(
    ("options", "chooses_gap"),
    [("--supervoxels 5", True), ("--supervoxels 5 --frame_gap 1", False), ("--temporal", False)],
)
def test_supervoxels_choose_their_gap_by_default(options, chooses_gap, monkeypatch):
    write_videos()
    monkeypatch.setattr("lib.jobs.video_files.segment_video", lambda *inputs: inputs[3])
    assert segment.main(f"videos/images/bay --flow {options}".split()).chooses_gap == chooses_gap
