"""The adjacent frames reach the flow model on every path, in the right order, as warping errors."""

import sys

import numpy as np
import pytest
import torch
from PIL import Image

import estimate_optflow
import eval_optflow_composite_model
import segment
from demo import segmenting
from demo.clicks import View
from demo.settings import SecondFile, Settings
from helpers import agreement
from lib.checkpoints.weights import load_model
from lib.datasets.davis import DAVISDataset
from lib.datasets.folder import FolderDataset
from lib.datasets.videos import add_flow
from lib.networks.fusion import N_WARPING_DESCRIPTORS, FusionNetwork
from lib.optflow.settings import choose_flow_settings
from lib.pipeline.encoding.motion import describe_flow
from lib.pipeline.encoding.warping import warping_errors
from lib.pipeline.preprocessing.image import Neighbors, Picture
from lib.pipeline.preprocessing.stacking import stack_pictures
from lib.training import augmentation
from lib.training.build_models import build_flow_composite
from lib.training.fusion_crops import FusionCrops
from lib.training.recipe import Recipe
from scenes import ASTRONAUT, GRAVEL
from ssn_superpixels import InputError, Segmenter, Tracker, VideoGraph

SHAPE = 64, 96
ROWS, COLS = np.indices(SHAPE)
# A camouflaged disk moves down by 2 pixels per frame, while the background moves right by 4.
MASKS = [np.hypot(ROWS - 30 - 2 * time, COLS - 48) < 14 for time in range(3)]
FRAMES = PREVIOUS, FRAME, FOLLOWING = [
    np.dstack(3 * [np.where(mask, GRAVEL[ROWS + 200 - 2 * time, COLS], GRAVEL[ROWS, COLS + 20 - 4 * time])])
    for time, mask in enumerate(MASKS)
]
NEIGHBORS = PREVIOUS, FOLLOWING
FLOW = np.where(MASKS[1][..., None], np.float32([0, 2]), np.float32([4, 0]))
OTHER_SCENE = ASTRONAUT[: 4 * SHAPE[0] : 4, : 4 * SHAPE[1] : 4]


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint("fast_flow")


@pytest.fixture
def errors(monkeypatch):
    """The warping errors (9, h, w) of each frame that a fusion network gets."""
    seen, forward = [], FusionNetwork.forward

    def record(network, descriptors, *maps):
        seen.extend(descriptors[:, :N_WARPING_DESCRIPTORS].cpu().numpy())
        return forward(network, descriptors, *maps)

    monkeypatch.setattr(FusionNetwork, "forward", record)
    return seen


@pytest.fixture
def davis(tmp_path, monkeypatch):
    """A working directory with the clip in the layout of DAVIS; returns the folder of its frames."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "split.txt").write_text("clip")
    for kind, suffix, images in (("Annotations", "png", np.uint8(MASKS)), ("JPEGImages", "jpg", FRAMES)):
        folder = tmp_path / "DAVIS" / kind / "480p/clip"
        folder.mkdir(parents=True)
        for idx, pixels in enumerate(images):
            Image.fromarray(pixels).save(folder / f"{idx:05}.{suffix}", quality=100)
    estimate_optflow.main([f"--frames={folder}", "--out_dir=flow"])
    return folder


def count_neighbors(seen):
    """Return the number of neighbors of each frame, and fail if the flow does not lead to one of them."""
    counts = []
    for lower, higher, contrast in (each[[0, 4, 8], : SHAPE[0], : SHAPE[1]] for each in seen):
        counts.append(0 if not contrast.any() else 1 if np.array_equal(lower, higher) else 2)
        assert np.median(higher) <= np.median(contrast), "the error exceeds that of a shift by one pixel"
    return counts


def test_each_hypothesis_has_no_error_where_it_is_right(segmenter, errors):
    segmenter(FRAME, 8, flow=FLOW, neighbors=NEIGHBORS)
    is_exact = errors[0][:8] < errors[0].min() + 0.05
    by_flow, by_camera, _, _, by_flow_in_both, *_ = is_exact
    assert by_flow.mean() > 0.98
    assert by_camera[~MASKS[1]].mean() > 0.98
    assert by_camera[MASKS[1]].mean() < 0.1
    assert not by_flow_in_both[28:36, 62:65].all()  # The disk has just uncovered these pixels.


def test_all_hypotheses_follow_a_pan_in_a_frame_whose_motion_is_downsampled():
    previous, frame, following = (np.dstack(3 * [GRAVEL[:240, left : left + 428]]) for left in (8, 4, 0))
    flow = np.tile(np.float32([0, 4, 0, -4]), (240, 428, 1))
    batch = stack_pictures([Picture(frame, flow=flow, neighbors=Neighbors(previous, following))], "cpu")
    motion = describe_flow(batch.flow)
    assert motion.factor == 2
    found = warping_errors(batch, motion)[0]
    assert found[:, 4:-4, :8].max() < -0.5  # less than a gray level


def test_exchanged_neighbors_give_large_errors(segmenter, errors, monkeypatch):
    monkeypatch.setattr("lib.optflow.neighbors._find_shot_changes", lambda _: [[False], [False]])
    segmenter(FRAME, 8, flow=FLOW, neighbors=NEIGHBORS[::-1])
    with pytest.raises(AssertionError, match="exceeds"):
        count_neighbors(errors)


@pytest.mark.parametrize("flow", [None, (FLOW, -FLOW)], ids=["estimated", "given"])
def test_a_missing_frame_or_another_scene_is_not_a_neighbor(segmenter, errors, flow):
    segmenter(FRAME, 8, flow=flow, neighbors=NEIGHBORS)
    for absent in (None, OTHER_SCENE):
        segmenter(FRAME, 8, flow=flow, neighbors=(absent, FOLLOWING))
        segmenter(FRAME, 8, flow=flow, neighbors=(PREVIOUS, absent))
    segmenter(FRAME, 8, flow=FLOW)
    assert count_neighbors(errors) == [2, 1, 1, 1, 1, 0]


def test_given_flow_into_another_scene_is_ignored(segmenter):
    across = np.random.default_rng(0).normal(0, 5, FLOW.shape).astype(np.float32)
    labels = segmenter(FRAME, 8, flow=(across, -FLOW), neighbors=(PREVIOUS, OTHER_SCENE)).labels
    expected = segmenter(FRAME, 8, flow=(None, -FLOW), neighbors=(PREVIOUS, None)).labels
    np.testing.assert_array_equal(labels, expected)

    without_motion = segmenter(FRAME, 8, flow=0 * FLOW).labels
    for flow, neighbors in [(across, (None, OTHER_SCENE)), ((None, across), (OTHER_SCENE, None))]:
        labels = segmenter(FRAME, 8, flow=flow, neighbors=neighbors).labels
        np.testing.assert_array_equal(labels, without_motion)


def test_flicker_is_not_taken_for_motion(segmenter, errors):
    segmenter(FRAME, 8, flow=FLOW, neighbors=(np.uint8(0.9 * PREVIOUS), np.uint8(0.8 * FOLLOWING)))
    assert count_neighbors(errors) == [2]
    assert np.median(errors[0][4]) < -0.5  # less than a gray level


@pytest.mark.parametrize(
    "convert",
    [
        Image.fromarray,
        lambda frame: frame[..., 0],
        lambda frame: torch.from_numpy(frame / 255).movedim(-1, 0),
        lambda frame: frame // 5 + 150,
        lambda frame: np.uint16(frame) * 3 + 9000,
    ],
    ids=["PIL", "gray", "tensor", "hazy", "16 bits"],
)
def test_neighbors_take_the_formats_and_the_scaling_of_the_image(segmenter, errors, convert):
    segmenter(convert(FRAME), 8, neighbors=[*map(convert, NEIGHBORS)])
    assert count_neighbors(errors) == [2]


def test_a_bright_object_in_a_neighbor_does_not_change_its_scaling(segmenter):
    hazy, following = FRAME // 5 + 100, FRAME // 5 + 100
    following[:10, :10] = 255
    picture = segmenter.prepare(hazy, flow=0 * FLOW, neighbors=(None, following))
    assert np.ptp(picture.rgb) > 2 * np.ptp(hazy)
    np.testing.assert_array_equal(picture.neighbors.following[10:], picture.rgb[10:])


def test_a_batch_on_any_device_gives_the_labels_of_its_frames(segmenter, device):
    batch = torch.from_numpy(np.array(FRAMES)).movedim(-1, 1).to(device)
    on_device = Segmenter.from_checkpoint("fast_flow", device=device)
    labels = on_device.labels(batch[:2], 8, neighbors=([None, batch[0]], batch[1:])).cpu().numpy()
    assert agreement(labels[0], segmenter(PREVIOUS, 8, neighbors=(None, FRAME)).labels) > 0.99
    assert agreement(labels[1], segmenter(FRAME, 8, neighbors=NEIGHBORS).labels) > 0.99


def test_neighbors_do_not_count_outside_the_mask(segmenter, errors):
    mask = np.hypot(ROWS - 32, COLS - 48) < 24
    spoiled = [np.where(mask[..., None], frame, OTHER_SCENE) for frame in NEIGHBORS]
    for neighbors in (NEIGHBORS, spoiled):
        segmenter(FRAME, 4, flow=FLOW, neighbors=neighbors, mask=mask)
    assert errors[0].any()
    np.testing.assert_array_equal(*errors)


@pytest.mark.parametrize(
    ("neighbors", "message"),
    [
        ((None, FOLLOWING[:40]), "size of the image.* but the following frame is"),
        (FOLLOWING, r"pair \(previous, following\)"),
        (("00000.jpg", None), "the previous frame must be an array"),
    ],
)
def test_wrong_neighbors_are_rejected(segmenter, neighbors, message):
    with pytest.raises(InputError, match=message):
        segmenter(FRAME, 8, neighbors=neighbors)


def test_frames_without_moving_objects_give_the_rgb_result(segmenter):
    expected = Segmenter.from_checkpoint()(FRAME, 8).labels
    for regions in (
        segmenter(FRAME, 8, neighbors=(None, None)),
        segmenter(FRAME, 8, neighbors=(FRAME, FRAME)),
        segmenter(FRAME, 8, neighbors=NEIGHBORS, flow=0 * FLOW),
        segmenter(FRAME, 8, neighbors=NEIGHBORS, flow=0 * FLOW + [4, 0]),
        Segmenter.from_checkpoint("fast_flow", extra_weight=0)(FRAME, 8, neighbors=NEIGHBORS),
    ):
        np.testing.assert_array_equal(regions.labels, expected)


def test_given_flow_needs_no_opencv(segmenter, errors, monkeypatch):
    monkeypatch.setitem(sys.modules, "cv2", None)
    segmenter(FRAME, 8, flow=FLOW, neighbors=NEIGHBORS)
    assert count_neighbors(errors) == [2]
    with pytest.raises(InputError, match="needs OpenCV"):
        segmenter(FRAME, 8, neighbors=NEIGHBORS)


def test_a_model_without_warping_errors_keeps_its_inputs():
    model, scales, *_ = build_flow_composite(load_model("fast"), takes_neighbors=False)
    features = Segmenter(model, scales).features
    assert torch.equal(features(FRAME, 8, flow=FLOW, neighbors=NEIGHBORS), features(FRAME, 8, flow=FLOW))


def test_python_gives_the_labels_of_the_command(segmenter, davis):
    files = sorted(davis.iterdir())
    segment.main([str(files[1]), "--flow", "--nspix=8", "--save_labels=labels.npy", "--out=overlay.png"])
    previous, frame, following = (np.array(Image.open(file)) for file in files)
    np.testing.assert_array_equal(
        np.load("labels.npy"), segmenter(frame, 8, neighbors=(previous, following)).labels
    )


@pytest.mark.parametrize("flow", [[], ["flow"]], ids=["estimated", "stored"])
@pytest.mark.parametrize(("option", "out"), [("--video", "overlay.mp4"), ("--image", "overlays")])
def test_inference_passes_the_neighbors(davis, errors, option, out, flow):
    segment.main([option, str(davis), "--nspix=8", f"--out={out}", "--flow", *flow])
    assert sorted(count_neighbors(errors)) == [1, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("flow", [[], ["--davis_optflow_folder=flow"]], ids=["estimated", "stored"])
def test_evaluation_passes_the_neighbors(davis, errors, flow):
    eval_optflow_composite_model.main(
        ["--davis_root=.", "--davis_split=split.txt", "--nspix=8", "--nworkers=0", *flow]
    )
    assert set(count_neighbors(errors)) == {1, 2}


@pytest.mark.parametrize("is_davis", [True, False])
def test_training_augments_the_neighbors_with_the_frame(davis, monkeypatch, is_davis):
    for name in ("_MISSING_NEIGHBOR", "_WRONG_NEIGHBOR", "_COMPRESSED"):
        monkeypatch.setattr(augmentation, name, 0)
    root = davis.parents[3]
    dataset = DAVISDataset(root, "split.txt") if is_davis else FolderDataset(root / "DAVIS", flow_paths=())
    model, scales, *_ = load_model("fast_flow")
    add_flow(dataset, choose_flow_settings(model))
    recipe = Recipe(batch_size=1, quarter_turns=True)
    crops = FusionCrops(dataset.subset([1]), recipe, model=model, scales=scales, still_images=())
    assert sum(crops[idx]["descriptors"][:N_WARPING_DESCRIPTORS].any() for idx in range(6)) >= 3
    examples = [example for window in crops.windows for example in window.values()]
    errors = [np.float32(each.inputs[0][:N_WARPING_DESCRIPTORS]) for each in examples]
    assert count_neighbors(errors) == 6 * [2]


def test_the_tracker_passes_the_previous_frame(segmenter, errors):
    tracker, buffer = Tracker(segmenter, 8), FRAME.copy()
    for frame in (OTHER_SCENE, *FRAMES):
        buffer[:] = frame
        tracker(buffer)
    assert count_neighbors(errors) == [1, 1]  # The first frame of a shot gets the RGB result.


def test_a_video_graph_passes_the_neighbors_within_each_shot(segmenter, errors):
    VideoGraph(segmenter, [OTHER_SCENE, *FRAMES, OTHER_SCENE])
    assert sorted(count_neighbors(errors)) == [1, 1, 2]


@pytest.mark.parametrize("view", [None, View(8, 16, 48, 64)], ids=["whole", "zoomed"])
def test_the_demo_passes_the_neighbors(davis, errors, view):
    _, frame, following = map(str, sorted(davis.iterdir()))
    settings = Settings(frame, None, "fast_flow", 8, 1.0, None, ())
    segmenting.segment(settings._replace(is_frame=True), view, device="cpu")
    segmenting.segment(
        settings._replace(second=SecondFile(following, is_next_frame=True)), view, device="cpu"
    )
    assert count_neighbors(errors) == [2, 1]
