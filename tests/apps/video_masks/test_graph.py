"""The graph of a whole video gives supervoxels, and superpixels with edges in space and time."""

import pickle
import sys

import h5py
import numpy as np
import pytest
import torch
from PIL import Image
from scipy.ndimage import label
from skimage.data import astronaut
from torch.utils.data import DataLoader

import segment
from helpers import agreement, fails_with, make_texture, write_frames, write_video
from lib.files.videos import open_video
from scenes import make_clip
from ssn_superpixels import InputError, Segmenter, Tracker, VideoGraph, pool

FAST, FAST_FLOW = map(Segmenter.from_checkpoint, ("fast", "fast_flow"))
FRAMES, MASKS = make_clip(10)  # more than one block of `merge_video`
OTHER_SHOT = [astronaut()[60:124, left : left + 96] for left in (150, 152)]


@pytest.fixture(scope="module")
def graph():
    return VideoGraph(FAST, FRAMES, with_features=True)


def best_iou(labels, masks):
    chosen = (2 * np.bincount(labels.ravel(), masks.ravel()) > np.bincount(labels.ravel()))[labels]
    return (chosen & masks).sum() / (chosen | masks).sum()


def test_supervoxels_follow_an_object_through_the_video(graph):
    labels = graph.supervoxels(12)
    assert (labels.shape, labels.dtype) == (MASKS.shape, np.int32)
    assert best_iou(labels, MASKS) > 0.9
    assert len({np.median(each[mask]) for each, mask in zip(labels, MASKS, strict=True)}) == 1


@pytest.mark.parametrize("count", [1, 2, 150])
def test_the_count_is_exact_and_no_label_has_a_gap_in_time(graph, count):
    labels = graph.supervoxels(count)
    assert np.unique(labels).tolist() == list(range(count))
    assert {label((labels == each).any(axis=(1, 2)))[1] for each in range(count)} == {1}


def test_outlines_are_smoothed(monkeypatch):
    graph = VideoGraph(
        FAST, np.uint8([100 + make_texture(64, 96, seed=n) / 8 for n in range(3)]), value_range=(0, 255)
    )
    smoothed = graph.supervoxels(20)
    monkeypatch.setattr("lib.apps.video_masks.regions.settle_borders", lambda graph, *_: graph.leaves)
    assert np.count_nonzero(np.diff(smoothed)) < 0.97 * np.count_nonzero(np.diff(graph.supervoxels(20)))


VIDEOS = {
    "one frame": FRAMES[:1],
    "still scene": 3 * [FRAMES[0]],
    "black": np.zeros((2, 17, 19), np.uint8),
    "16-bit gray": 11 * FRAMES[:3, ..., 1].astype(np.uint16) + 900,
    "tensor": torch.from_numpy(FRAMES[:2]).movedim(-1, 1) / 255,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", VIDEOS)
def test_unusual_videos(name):
    graph = VideoGraph(FAST_FLOW, VIDEOS[name])
    labels = graph.supervoxels(4)
    assert (labels.shape, len(labels), len(np.unique(labels))) == (graph.shape, len(VIDEOS[name]), 4)
    assert len(graph.to_graph(3).frames) == 3 * len(graph)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "reduce"), [("fast", 2), ("fast", 3), ("base", None), ("none", None), ("composite", None)]
)
def test_odd_sizes_with_any_model(model, reduce):
    frames, masks = make_clip(2, (171, 203))
    graph = VideoGraph(Segmenter.from_checkpoint(model, reduce=reduce), frames)
    labels = graph.supervoxels(60)
    assert len(np.unique(labels)) == 60
    assert best_iou(labels, masks) > 0.9
    assert best_iou(graph.propagate({0: masks[0]}).astype(int), masks) > 0.9


def test_no_edge_crosses_a_cut():
    graph = VideoGraph(FAST, [*FRAMES[:2], *OTHER_SHOT])
    assert graph.shots == [range(2), range(2, 4)]
    assert [np.unique(each).tolist() for each in graph.supervoxels(2)] == [[0], [0], [1], [1]]
    nodes = graph.to_graph(5)
    assert torch.equal(*(nodes.frames[nodes.edges] // 2))
    for count in (1, 10**6):
        with pytest.raises(InputError, match=r"2 shots can have between 2 and \d+ supervoxels"):
            graph.supervoxels(count)


@pytest.mark.slow
def test_compressed_repeats_keep_their_labels(tmp_path):
    clip = write_video(pytest.importorskip("av"), tmp_path / "clip.mp4", FRAMES[:3].repeat(2, axis=0))
    graph = VideoGraph(FAST_FLOW, clip)
    frames = list(open_video(clip).read())
    assert not np.array_equal(frames[::2], frames[1::2])
    tracked = np.stack([each.labels for each in map(Tracker(FAST_FLOW, 9), frames)])
    for labels in (graph.supervoxels(9), graph.to_graph(9).labels.numpy(), tracked):
        np.testing.assert_array_equal(labels[::2], labels[1::2])
        assert (labels[0] != labels[2]).any()


@pytest.mark.slow
def test_flow_may_vanish_in_some_frames():
    flow = MASKS[:4, ..., None] * np.float32([3, 0])
    flow[:2] = 0
    graph = VideoGraph(FAST_FLOW, FRAMES[:5], flow=flow, with_features=True)
    assert len({frame.graph.means.shape[1] for frame in graph._linked.frames}) == 2
    assert best_iou(graph.supervoxels(12), MASKS[:5]) > 0.9
    assert graph.to_graph(5, "learned").node_features.shape == (25, 19)
    assert np.mean(graph.propagate({0: MASKS[0]}) == MASKS[:5]) > 0.98


@pytest.mark.slow
def test_all_layouts_of_given_flow_are_equal():
    forward, backward = (MASKS[:3, ..., None] * np.float32([dx, 0]) for dx in (3, -3))
    layouts = (forward, backward), (forward[:2], backward[1:]), zip(forward, backward, strict=True)
    first, *others = (VideoGraph(FAST, FRAMES[:3], flow=each).to_graph(8) for each in layouts)
    assert all(torch.equal(each.overlaps, first.overlaps) for each in others)
    assert first.flow.amax(dim=0).tolist() == pytest.approx([3, 0], abs=0.1)


def test_depth_reveals_a_camouflaged_object():
    frames, segmenter = 3 * [make_texture(64, 96).astype(np.uint8)], Segmenter.from_checkpoint(reduce=2)
    labels = VideoGraph(segmenter, frames, extra=[*(5.0 - 3 * MASKS[:2]), None]).supervoxels(8)
    assert (
        best_iou(labels[:2], MASKS[:2])
        > 0.85
        > best_iou(VideoGraph(segmenter, frames).supervoxels(8), MASKS[:3])
    )


def test_nodes_describe_their_label_maps(graph):
    nodes = graph.to_graph(10)
    images = torch.from_numpy(FRAMES).movedim(-1, 1).float().requires_grad_()
    pooled = graph.to_graph(10, pool(images, nodes.labels)).node_features
    assert pooled.requires_grad
    torch.testing.assert_close(pooled, nodes.node_features, atol=0.01, rtol=0)
    pairs = list(map(tuple, nodes.edges.T.tolist()))
    assert pairs == sorted({pair[::-1] for pair in pairs})
    assert torch.equal(nodes.frames[nodes.edges].diff(dim=0)[0].abs(), nodes.is_temporal.long())
    assert torch.equal(nodes.overlaps > 0, nodes.is_temporal)
    assert torch.equal(nodes.border_lengths > 0, ~nodes.is_temporal)
    disk = tuple(10 * idx + int(nodes.labels[idx][MASKS[idx]].median()) for idx in (3, 4))
    assert nodes.overlaps[pairs.index(disk)] == pytest.approx(MASKS[0].sum(), rel=0.2)


@pytest.mark.slow
def test_graphs_can_be_batched_in_pyg(graph, data_module):
    data = graph.to_pyg(4, "learned")
    batch = data_module.Batch.from_data_list([data, data])
    assert (batch.x.shape, batch.flow.shape, int(batch.frame.max())) == ((80, 15), (80, 2), 9)
    assert torch.equal(batch.edge_attr.argmax(dim=1), batch.edge_type)


@pytest.mark.slow
def test_the_command_and_an_iterator_give_the_same_labels(graph, tmp_path):
    pytest.importorskip("av")
    write_frames(tmp_path / "clip", FRAMES)
    outputs = f"--out={tmp_path}/a.mp4", f"--save_labels={tmp_path}/clip.h5"
    summary = segment.main([str(tmp_path / "clip"), "--supervoxels=30", "--device=cpu", *outputs])
    buffer = np.empty_like(FRAMES[0])
    expected = VideoGraph(FAST, (np.add(frame, 0, out=buffer) for frame in FRAMES)).supervoxels(30)
    np.testing.assert_array_equal(expected, graph.supervoxels(30))
    with h5py.File(tmp_path / "clip.h5") as file:
        assert agreement(file["labels"][:], expected) > 0.99
        assert len(file["tracks"]) == summary.n_tracks == 30
        assert file["tracks"]["first_frame"].tolist() == [
            np.nonzero(file["labels"][:] == n)[0][0] for n in range(30)
        ]


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["a.mp4", "--temporal"], "cannot be combined"),
        (["a.jpg"], "needs --video"),
        (["a.mp4", "b.mp4"], "only one video"),
    ],
)
def test_wrong_options(argv, message, capsys):
    assert message in fails_with(segment.main, [*argv, "--supervoxels=5"], capsys)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"frames": []}, "no frame"),
        ({"frames": FRAMES[0]}, "iterable of images"),
        ({"frames": [FRAMES[0], FRAMES[0, :50]]}, "frame 1 is 96x50"),
        ({"flow": np.zeros((3, 64, 96, 2))}, "9 or 10 entries"),
        ({"extra": MASKS[:3]}, "each of 10 frames"),
    ],
)
def test_wrong_arguments(arguments, message):
    with pytest.raises(InputError, match=message):
        VideoGraph(FAST, **{"frames": FRAMES, **arguments})


@pytest.mark.slow
def test_memory_is_bounded(monkeypatch):
    frames, _ = make_clip(2, (480, 854))
    assert len(pickle.dumps(VideoGraph(FAST, frames)._linked.frames)) < 2 * 2e6
    monkeypatch.setattr("distributed.system.memory_limit", lambda: 2e9)
    with pytest.raises(InputError, match="shorter clip.*--temporal"):
        VideoGraph(FAST, 1000 * list(frames))


def test_a_large_video_is_rejected_before_its_speed_is_measured(monkeypatch):
    monkeypatch.setattr("distributed.system.memory_limit", lambda: 2e9)
    monkeypatch.setattr("lib.optflow.speed.measure_speeds", None)
    with pytest.raises(InputError, match="shorter clip"):
        VideoGraph(FAST_FLOW, 1000 * list(make_clip(2, (480, 854))[0]))


@pytest.mark.slow
@pytest.mark.parametrize(("stored", "expected"), [(None, "auto"), (2, 2)])
def test_the_default_gap_is_the_stored_or_the_automatic_one(stored, expected):
    segmenter = Segmenter(FAST_FLOW.model, FAST_FLOW.scales._replace(frame_gap=stored))
    frames = FRAMES[:5].copy()
    for idx, frame in enumerate(frames):  # A patch moves by one pixel per frame.
        frame[:] = FRAMES[0]
        frame[20:44, 30 + idx : 54 + idx] = astronaut()[100:124, 200:224]
    default, explicit, adjacent = (
        VideoGraph(segmenter, frames, **options).supervoxels(40)
        for options in ({}, {"frame_gap": expected}, {"frame_gap": 1})
    )
    np.testing.assert_array_equal(default, explicit)
    assert (default != adjacent).any()
    VideoGraph(segmenter, frames[:2], flow=np.zeros((1, *frames.shape[1:3], 2), np.float32))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["array", "iterator", "clip.mp4", "clip.tif", "clip.gif"])
def test_a_graph_can_be_pickled(source, tmp_path):
    frames = {"array": FRAMES[:2], "iterator": iter(FRAMES[:2])}.get(source, tmp_path / source)
    if source == "clip.mp4":
        write_video(pytest.importorskip("av"), frames, list(FRAMES[:2]))
    elif source.startswith("clip"):
        Image.fromarray(FRAMES[0]).save(frames, save_all=True, append_images=[Image.fromarray(FRAMES[1])])
    graph = VideoGraph(FAST, frames)
    copied = pickle.loads(pickle.dumps(graph))
    np.testing.assert_array_equal(copied.propagate({0: MASKS[0]}), graph.propagate({0: MASKS[0]}))
    np.testing.assert_array_equal(copied.supervoxels(5), graph.supervoxels(5))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
def test_a_pickled_graph_needs_neither_its_model_nor_its_gpu(gpu):
    frames = torch.from_numpy(FRAMES[:2]).to(gpu)
    graph = VideoGraph(Segmenter.from_checkpoint(device=gpu), frames, extra=frames[..., 0].float())
    pickled = pickle.dumps(graph)
    assert b"SSNModel" not in pickled
    options = {"num_workers": 1, "timeout": 60, "multiprocessing_context": "fork"}
    (found,) = DataLoader(
        [pickled], None, collate_fn=lambda each: propagate_in_worker(pickle.loads(each)), **options
    )
    assert np.mean(found == propagate_in_worker(graph)) > 0.999


def propagate_in_worker(graph):
    return graph.propagate({0: MASKS[0]})


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
def test_a_forked_worker_uses_the_graph_of_a_video_file(tmp_path):
    write_video(pytest.importorskip("av"), tmp_path / "clip.mp4", list(FRAMES[:2]))
    graph = VideoGraph(FAST, tmp_path / "clip.mp4")
    options = {"num_workers": 1, "timeout": 60, "multiprocessing_context": "fork"}
    (found,) = DataLoader([graph], None, collate_fn=propagate_in_worker, **options)
    assert np.mean(found == propagate_in_worker(graph)) > 0.999


def test_a_graph_is_built_under_autocast():
    with torch.autocast("cpu", torch.bfloat16):
        graph = VideoGraph(FAST_FLOW, FRAMES[:1])  # A single frame runs in this thread.
    np.testing.assert_array_equal(graph.supervoxels(5), VideoGraph(FAST_FLOW, FRAMES[:1]).supervoxels(5))


def test_supervoxels_cross_a_shot_change_in_a_single_shot(tmp_path, caplog):
    pytest.importorskip("av")
    write_frames(tmp_path / "clip", [FRAMES[0], OTHER_SHOT[0]])
    argv = [str(tmp_path / "clip"), f"--out={tmp_path}/a.mp4", "--device=cpu"]
    assert segment.main([*argv, "--supervoxels=1", "--single_shot"]).mean_life == 2
    assert "--single_shot" not in caplog.text
    assert segment.main([*argv, "--supervoxels=2"]).cuts == [1]
    assert "--single_shot" in caplog.text


def test_a_tracked_frame_has_learned_features():
    tracker = Tracker(FAST, [5, 10])
    tracker(FRAMES[0])
    for frame in FRAMES[:2]:
        levels = tracker(frame, with_features=True).levels
        assert [each.superpixels.features.shape for each in levels] == [(5, 15), (10, 15)]


@pytest.mark.slow
def test_gpu_gives_the_graph_of_a_cpu(gpu):
    graph = VideoGraph(Segmenter.from_checkpoint("fast_flow", device=gpu), FRAMES[:2], with_features=True)
    assert agreement(graph.supervoxels(8), VideoGraph(FAST_FLOW, FRAMES[:2]).supervoxels(8)) > 0.9
    assert np.mean(graph.propagate({0: torch.from_numpy(MASKS[0]).to(gpu)}) == MASKS[:2]) > 0.98
    values = torch.ones(6, 1).to(gpu)
    assert {each.device for each in graph.to_graph(3, values)} == {values.device}
