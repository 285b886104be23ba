"""Videos in the demo page, without Gradio or a browser."""

import gc
import shlex
import shutil
import weakref
import zipfile
from contextlib import chdir
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from PIL import Image

import demo_app
import propagate_masks
from demo import videos
from demo.annotated_video import AnnotatedVideo, CancelledError
from demo.clicks import CUT_OUT, NOT_THIS, Click, Marks, View, add_click
from demo.commands import NO_COMMAND_FOR_LOADED, build_video_command
from demo.drawing import draw_objects
from demo.objects import replay
from demo.segmenting import RecentSuperpixels, segment
from demo.settings import Settings
from demo.visitor import Visitor, Visitors
from helpers import write_video
from lib.apps.clicks.objects import EditedLabels
from lib.apps.video_masks import sampling
from lib.apps.video_masks.annotation import source
from lib.apps.video_masks.annotation.source import VideoSource
from lib.files.videos import open_video
from lib.runtime.errors import InputError
from scenes import make_two_disks

av = pytest.importorskip("av")

FRAMES, TRUTH = make_two_disks(5)
WHOLE = View(0, 0, 96, 160)
SETTINGS = Settings("", None, "fast_flow", 100, 1.0, None, (), is_frame=True)


def iou(mask, other):
    return np.sum(mask & other) / np.sum(mask | other)


def open_clip(folder, device="cpu"):
    write_video(av, folder / "clip.mp4", FRAMES, shape=WHOLE[2:])
    return AnnotatedVideo(str(folder / "clip.mp4"), folder, 1, RecentSuperpixels(device, folder))


def click(video, marks, frame, label, *, is_negative=False):
    """Click at the center of one of the true objects."""
    y, x = np.argwhere(TRUTH[frame] == label).mean(axis=0).astype(int).tolist()
    settings = SETTINGS._replace(image=str(video.frames[frame]))
    return add_click(marks, x, y, WHOLE, settings, is_negative=is_negative, frame=frame)


def propagate(video, marks, report=lambda *_: None, device="cpu"):
    video.propagate(marks, "fast_flow", device, report)
    return np.stack([video.labels(marks, frame) for frame in range(len(FRAMES))])


def run_command(video, marks, folder):
    """Run the command of the page in its unpacked download, and return the masks that it computes."""
    result = video.find_result(marks)
    shutil.unpack_archive(video.archive(result, marks.names), folder)
    command = build_video_command("clip", result, {"clip": video.upload, "fast_flow": "fast_flow"})
    with chdir(folder):
        files = propagate_masks.main([*shlex.split(command)[2:], "--device=cpu"])
        return np.stack([Image.open(file) for file in files])


def correct(initial, *clicks):
    start = 0, EditedLabels(initial, initial)
    return replay(clicks, initial.shape, lambda *inputs: segment(*inputs, device="cpu"), start).labels


@pytest.fixture(scope="module")
def propagated(tmp_path_factory):
    """A video, the clicks on one disk in frame 0 and on the other in frame 4, and their masks."""
    video = open_clip(tmp_path_factory.mktemp("video"))
    marks = click(video, click(video, Marks(), 0, 1).new_object(), 4, 2)
    return video, marks, propagate(video, marks)


def test_an_object_can_start_in_any_frame(propagated):
    video, marks, masks = propagated
    assert min(iou(masks[idx] == label, TRUTH[idx] == label) for idx in range(5) for label in (1, 2)) > 0.85
    assert video.state(marks).keyframes == [0, 4]
    assert video.is_propagated(marks.rename("cat").new_object(), "fast_flow")
    assert not video.is_propagated(marks, "composite")


def test_a_correction_stays_and_reuses_the_graph(propagated, monkeypatch):
    video, marks, masks = propagated
    monkeypatch.setattr(sampling, "survey_shots", None)
    corrected = click(video, marks._replace(name="object 1"), 2, 3)
    labels = video.labels(corrected, 2)
    assert iou(labels != masks[2], TRUTH[2] == 3) > 0.85
    assert not video.is_propagated(corrected, "fast_flow")
    np.testing.assert_array_equal(propagate(video, corrected)[2], labels)
    np.testing.assert_array_equal(video.labels(corrected.undo(), 2), masks[2])
    assert video.state(corrected.clear()).keyframes == []


@pytest.mark.slow
def test_moving_objects_join_the_annotated_ones_and_can_be_undone(tmp_path):
    video = open_clip(tmp_path)
    clicked = click(video, Marks(), 0, 3).rename("square")
    marks = clicked.add_objects(video.find_objects(clicked, SETTINGS, "cpu", lambda *_: None))
    assert marks.names == ["square", "object 1", "object 2"]
    masks = propagate(video, marks)
    assert iou(masks == 1, TRUTH == 3) > 0.85
    for disk in (TRUTH == 1, TRUTH == 2):
        assert max(iou(masks == 2, disk), iou(masks == 3, disk)) > 0.85
    assert video.labels(marks.undo(), 2).max() == 1
    for changed, table in ((marks.delete(), [0, 1, 2, 0]), (marks.merge("object 1"), [0, 1, 2, 2])):
        assert not video.is_propagated(changed, "fast_flow")
        np.testing.assert_array_equal(propagate(video, changed), np.take(table, masks))
        assert video.is_propagated(changed.undo(), "fast_flow")


def test_the_search_rejects_a_model_without_motion_before_it_builds_a_graph(tmp_path, monkeypatch):
    monkeypatch.setattr(VideoSource, "connect", None)
    with pytest.raises(InputError, match="channels of motion"):
        open_clip(tmp_path).find_objects(Marks(), SETTINGS._replace(weights="fast"), "cpu", lambda *_: None)


def test_a_keyframe_keeps_its_earlier_objects(propagated):
    video, marks, masks = propagated
    labels = propagate(video, click(video, marks.new_object(), 0, 3))[0]
    np.testing.assert_array_equal(labels * (labels != 3), masks[0])
    assert iou(labels == 3, TRUTH[0] == 3) > 0.85


def test_a_negative_click_without_a_mask_is_no_annotation(propagated):
    video, marks, _ = propagated
    first = marks.undo()._replace(name="object 1")
    assert video.state(click(video, first, 3, 3, is_negative=True)).keyframes == [0]


def test_a_click_without_an_effect_creates_no_keyframe(propagated):
    video, marks, _ = propagated
    marks = click(video, marks, 2, 1, is_negative=True)  # The current object is the other disk.
    assert video.state(marks).keyframes == [0, 4]
    assert video.is_propagated(marks, "fast_flow")


def test_the_download_has_the_current_names(propagated):
    video, marks, _ = propagated
    for name, category in {"cat": "cat", "Käfer 2": "Käfer", "object 2": "object"}.items():
        with zipfile.ZipFile(video.archive(video.find_result(marks), marks.rename(name).names)) as archive:
            assert archive.read("class_names.txt").decode().splitlines() == [
                "_background_",
                "object",
                category,
            ]


def test_keyframes_show_all_objects(propagated):
    video, marks, masks = propagated
    np.testing.assert_array_equal(
        Image.open(video.find_result(marks).folder / "keyframes/00000.png"), masks[0]
    )


@pytest.mark.slow
def test_a_download_can_be_continued_with_its_names(propagated, tmp_path):
    video, marks, _ = propagated
    marks = marks.rename("Boeing 747")._replace(name="object 1").delete()
    masks, later = propagate(video, marks), open_clip(tmp_path)
    archive = video.archive(video.find_result(marks), ["", "Boeing 747"])
    before = click(later, Marks(), 1, 3)
    loaded = before.load(*later.load(archive, SETTINGS))
    assert (loaded.names, loaded.undo()) == (["Boeing 747"], before)
    np.testing.assert_array_equal(propagate(later, loaded), masks)
    assert build_video_command("clip", later.find_result(loaded), {}) == NO_COMMAND_FOR_LOADED
    added = propagate(later, click(later, loaded.new_object(), 2, 3))
    assert iou(added == 3, TRUTH == 3) > 0.85
    np.testing.assert_array_equal(added == 2, masks == 2)


def test_the_download_of_another_video_is_rejected(propagated, tmp_path):
    video, marks, _ = propagated
    write_video(av, tmp_path / "other.mp4", FRAMES[::-1], shape=WHOLE[2:])
    other = AnnotatedVideo(str(tmp_path / "other.mp4"), tmp_path, 1, None)
    with pytest.raises(InputError, match=r"^clip_masks\.zip holds the masks of another video"):
        other.load(video.archive(video.find_result(marks), marks.names), SETTINGS)
    with pytest.raises(InputError, match="not a readable download"):
        other.load(video.frames[0], SETTINGS)
    with pytest.raises(InputError, match=r"frames\.zip holds no masks"):
        other.load(Path(shutil.make_archive(tmp_path / "frames", "zip", video.frames[0].parent)), SETTINGS)


@pytest.mark.slow
def test_undo_after_clear_restores_the_masks(tmp_path):
    video = open_clip(tmp_path)
    first = click(video, Marks(), 0, 1)
    propagate(video, first)
    marks = click(video, first, 2, 3)
    masks = propagate(video, marks)
    with pytest.raises(InputError, match="Click an object"):
        propagate(video, marks.clear())
    again = click(video, marks.clear(), 0, 1)
    propagate(video, again)
    np.testing.assert_array_equal([video.labels(again.undo().undo(), idx) for idx in range(5)], masks)


def test_superpixels_are_drawn_above_the_tint_of_an_object():
    image_rgb, spixels = np.zeros_like(FRAMES[0]), np.indices(WHOLE[2:])[1] // 40
    marks = Marks(clicks=(Click(0, 0, CUT_OUT, "cat", WHOLE, SETTINGS),))
    outside, inside = (
        draw_objects(image_rgb, np.full_like(spixels, label), marks, WHOLE, spixels) for label in (-1, 0)
    )
    assert np.any(outside)
    assert np.all(np.asarray(inside) >= np.asarray(outside))


@pytest.mark.slow
def test_a_day_of_silence_frees_the_graph_and_keeps_the_masks(tmp_path, monkeypatch):
    """The last two clicks are made while the propagation runs."""
    visitors, seen = Visitors(), []
    visitor = visitors.visit("page")
    video = visitor.video = open_clip(tmp_path)
    first = click(video, Marks(), 0, 1)
    marks = click(video, click(video, first, 2, 3), 2, 2)
    propagate(video, first, lambda *_: seen.append(video.labels(marks, 2)))
    visitors.expire(visitor.last_seen + 25 * 3600)
    monkeypatch.setattr("demo.objects.apply_last_click", None)
    monkeypatch.setattr(sampling, "survey_shots", Mock(wraps=sampling.survey_shots))
    assert iou(video.labels(marks.undo(), 2) == 1, TRUTH[2] == 3) > 0.85
    np.testing.assert_array_equal(propagate(video, marks)[2], seen[0])
    assert sampling.survey_shots.called


@pytest.mark.slow
def test_an_erased_object_stays_away_and_the_command_agrees(propagated, tmp_path):
    video, marks, _ = propagated
    marks = click(video, marks._replace(name="object 1"), 2, 1, is_negative=True)
    masks = propagate(video, marks)
    assert [(mask == 1).any() for mask in masks[[0, 2, 3, 4]]] == [True, False, False, False]
    assert min(iou(masks[idx] == 2, TRUTH[idx] == 2) for idx in range(5)) > 0.85
    np.testing.assert_array_equal(run_command(video, marks, tmp_path / "unpacked"), masks)
    packed = shutil.make_archive(tmp_path / "again", "zip", tmp_path / "unpacked")  # with the new results
    assert video.load(Path(packed), SETTINGS)[1] == marks.names


@pytest.mark.slow
def test_the_command_computes_found_and_edited_objects(tmp_path):
    video = open_clip(tmp_path)
    marks = Marks().add_objects(video.find_objects(Marks(), SETTINGS, "cpu", lambda *_: None))
    masks = propagate(video, marks)
    np.testing.assert_array_equal(run_command(video, marks, tmp_path / "found"), masks)
    marks = click(video, click(video, marks, 3, 3).new_object(), 1, 1).merge("object 1")
    masks = propagate(video, marks)
    np.testing.assert_array_equal(run_command(video, marks, tmp_path / "edited"), masks)


@pytest.mark.parametrize("is_negative", [False, True])
def test_a_click_that_changes_nothing_outlasts_an_opposite_one(propagated, is_negative):
    video, marks, masks = propagated
    thing, marks = 3 if is_negative else 1, marks._replace(name="object 1")
    marks = click(video, marks, 4, thing, is_negative=is_negative)
    np.testing.assert_array_equal(video.labels(marks, 4), masks[4])
    after = propagate(video, click(video, marks, 3, thing, is_negative=not is_negative))
    assert after[4, marks.clicks[-1].y, marks.clicks[-1].x] == (not is_negative)


def test_an_object_without_pixels_leaves_the_list(propagated):
    video, marks, _ = propagated
    erased, visitor = click(video, marks, 4, 2, is_negative=True), Visitor()
    propagate(video, erased)
    for each, names in ((erased, ["object 1"]), (marks, ["object 1", "object 2"])):
        visitor.note_objects(each, video.state(each).shown_objects)
        assert visitor.list_objects(each) == names


@pytest.mark.slow
def test_an_erased_object_leaves_no_keyframe_in_the_download(propagated, tmp_path):
    video, marks, _ = propagated
    erased = click(video, marks, 4, 2, is_negative=True)
    masks = propagate(video, erased)
    assert [file.name for file in video.find_result(erased).folder.glob("keyframes/*.png")] == ["00000.png"]
    np.testing.assert_array_equal(run_command(video, erased, tmp_path), masks)


def test_a_negative_click_removes_only_the_wrong_part_of_a_mask(propagated):
    video, *_ = propagated
    y, x = np.argwhere(TRUTH[2] == 2).mean(axis=0).astype(int).tolist()
    negative = Click(x, y, NOT_THIS, "1", WHOLE, SETTINGS._replace(image=str(video.frames[2])))
    mask = correct(np.uint8(TRUTH[2] > 0), negative) == 1
    assert mask[TRUTH[2] == 1].all()
    assert mask[TRUTH[2] == 2].mean() < 0.1


@pytest.mark.slow
def test_clicks_and_propagation_run_on_a_gpu(propagated, gpu, tmp_path):
    video = open_clip(tmp_path, gpu)
    marks = click(video, click(video, Marks(), 0, 1).new_object(), 4, 2)
    assert np.mean(propagate(video, marks, device=gpu) == propagated[2]) > 0.99


@pytest.mark.slow
def test_a_zoomed_correction_changes_only_its_view(propagated):
    video, _, _ = propagated
    settings, initial = SETTINGS._replace(image=str(video.frames[0])), np.uint8(TRUTH[0] > 0)
    zoomed = Click(130, 20, NOT_THIS, "1", View(0, 96, 48, 64), settings)
    np.testing.assert_array_equal(correct(initial, zoomed) == 1, np.isin(TRUTH[0], [1, 2]))
    later = Click(30, 30, NOT_THIS, "1", WHOLE, settings), Click(130, 68, CUT_OUT, "2", WHOLE, settings)
    labels = correct(initial, zoomed, *later)
    assert iou(labels == 2, TRUTH[0] == 2) > 0.9
    assert not labels[:48].any()


@pytest.mark.slow
@pytest.mark.parametrize("frame", [0, 29])
def test_a_click_uses_the_flow_of_its_frame(frame, tmp_path):
    """The horse has the texture of its background, so only the flow shows it."""
    video = AnnotatedVideo("demo/horse.mp4", tmp_path, 1, RecentSuperpixels("cpu", tmp_path))
    settings = SETTINGS._replace(image=str(video.frames[frame]), n_spixels=200)
    marks = add_click(Marks(), 340, 200, View(0, 0, *video.shape), settings, frame=frame)
    area = np.mean(np.asarray(Image.open("demo/horse_masks/00000.png")) > 0)
    assert video.labels(marks, frame).mean() == pytest.approx(area, rel=0.1)


@pytest.mark.slow
def test_closing_a_video_cancels_and_frees_everything(tmp_path, monkeypatch):
    graphs, build = [], source.FrameSampler

    def build_and_watch(*inputs, **options):
        graph = build(*inputs, **options)
        graphs.append(weakref.ref(graph))
        return graph

    def close_while_propagating(stage, n_finished, n_frames):
        if (stage, n_finished, n_frames) == ("Propagating", 2, 5):
            visitor.close_video()

    monkeypatch.setattr(source, "FrameSampler", build_and_watch)
    visitor = Visitor()
    visitor.video = open_clip(tmp_path)
    with pytest.raises(CancelledError):
        propagate(visitor.video, click(visitor.video, Marks(), 0, 1), close_while_propagating)
    gc.collect()
    assert [graph() for graph in graphs] == [None]
    assert [file.name for file in tmp_path.iterdir()] == ["clip.mp4"]


@pytest.mark.parametrize(
    ("n_frames", "max_megapixels", "message", "is_decoded"),
    [
        (5, 1, "clip.mp4 is longer than the limit of 4 frames", True),
        (12, 1, "clip.mp4 is longer than the limit of 4 frames", False),
        (3, 0.005, "clip.mp4 has frames of 96x64 pixels, but the page takes at most 0.005 mega", False),
        (1, 1, "clip.mp4 has only one frame", True),
    ],
)
def test_limits_are_checked_first(n_frames, max_megapixels, message, is_decoded, tmp_path, monkeypatch):
    monkeypatch.setattr(videos, "MAX_FRAMES", 4)
    monkeypatch.setattr(videos, "open_video", Mock(wraps=open_video))
    write_video(av, tmp_path / "clip.mp4", n_frames * [100])
    with pytest.raises(InputError, match=message):
        videos.open_within_limits(tmp_path / "clip.mp4", max_megapixels)
    assert videos.open_video.called == is_decoded


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--video clpi.mp4", "no video file clpi.mp4; did you mean clip.mp4"),
        ("--video .", "no video file"),
        ("--video clip.mp4", "clip.mp4 is not a video that can be decoded"),
        ("--video empty.mp4", "empty.mp4 is empty"),
        ("--video clip.mp4 --out a.png", "cannot be combined"),
        ("--image clip.mp4 --out a.png", "python demo_app.py --video clip.mp4"),
    ],
)
def test_an_unusable_video_is_reported_before_the_server_starts(options, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("clip.mp4").write_text("This is not a video.")
    Path("empty.mp4").touch()
    with pytest.raises(InputError, match=message):
        demo_app.main(options.split())
