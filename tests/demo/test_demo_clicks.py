"""The state of a visitor of the demo page and the objects that it selects, without Gradio or a browser."""

import asyncio
import gc
import subprocess
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from itertools import permutations
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st
from matplotlib import colormaps
from PIL import Image
from skimage.data import astronaut

from built_models import weights_of
from demo import objects as objects_module, segmenting
from demo.clicks import CUT_OUT, NOT_THIS, ZOOM, Click, Marks, Stroke, View, add_click
from demo.connection import follow_pages
from demo.downloads import MASK, OVERLAY
from demo.drawing import draw_objects
from demo.objects import cut_out, replay
from demo.segmenting import RecentObjects, RecentSuperpixels
from demo.settings import SecondFile, Settings
from demo.visitor import MAX_SILENCE, MAX_SILENT_PAGES, Visitor, Visitors
from lib import cli
from ssn_superpixels import Segmenter, shipped_weights

PORTRAIT = View(0, 0, 256, 256)
WHOLE = View(0, 0, 360, 540)
SETTINGS = Settings("a.png", None, "fast", 200, 1.0, None, ())


def test_a_zoomed_view_stays_in_the_photo():
    assert WHOLE.zoom_in(270, 180) == View(116, 203, 128, 135)
    assert WHOLE.zoom_in(539, 0) == View(0, 405, 128, 135)
    assert View(0, 0, 50, 90).zoom_in(10, 10) == View(0, 0, 50, 90)


@pytest.mark.slow
def test_small_objects_of_several_views_lie_on_a_large_one():
    row, col = np.indices((360, 540))
    is_plate = np.hypot(row - 180, col - 200) < 130
    is_pea = (np.hypot(row - 150, col - 250) < 9) | (np.hypot(row - 300, col - 470) < 9)
    expected = np.select([is_pea, is_plate], [0, 1], -1)
    image_rgb = np.array([(40, 170, 40), (230, 230, 220), (90, 60, 50)], np.uint8)[expected]
    clicks = (
        Click(250, 150, CUT_OUT, "peas", WHOLE.zoom_in(250, 150), SETTINGS),
        Click(470, 300, CUT_OUT, "peas", WHOLE.zoom_in(470, 300), SETTINGS),
        Click(20, 20, NOT_THIS, "peas", WHOLE, SETTINGS),  # in neither view
        Click(170, 190, CUT_OUT, "plate", WHOLE, SETTINGS),
        Click(80, 180, CUT_OUT, "plate", WHOLE.zoom_in(80, 180), SETTINGS),  # a detail
    )
    segmenter = Segmenter.from_checkpoint(weights_of("base_with_detector"))
    objects = cut_out(
        Marks("a.png", clicks), (360, 540), lambda _, view: segmenter(image_rgb[view.pixels], 200)
    )
    for number in (0, 1):
        found, truth = objects == number, expected == number
        assert np.sum(found & truth) > 0.9 * np.sum(found | truth)


def click_at(x, y):
    return partial(add_click, x=x, y=y, view=WHOLE, settings=SETTINGS)


def set_mode(mode):
    return lambda marks: marks._replace(mode=mode)


def edited(*edits):
    visitor = Visitor()
    for edit in edits:
        visitor.apply(edit, "a.png")
    return visitor.marks


def test_the_name_of_a_deleted_object_is_free():
    marks = Marks(
        clicks=tuple(Click(0, 0, CUT_OUT, name, WHOLE, SETTINGS) for name in ("dog", "cat")), name="cat"
    )
    renamed = marks.delete().rename("cat")
    assert (renamed.names, renamed.numbered_clicks) == (["cat"], marks.delete().numbered_clicks)


@pytest.mark.slow
def test_the_state_does_not_need_gradio():
    program = "import sys, demo_app; sys.exit('gradio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], cwd=cli.REPO_ROOT).returncode == 0


def test_edits_apply_in_the_order_of_the_browser():
    edits = click_at(1, 1), set_mode(NOT_THIS), click_at(2, 2), Marks.new_object, click_at(3, 3)
    expected = [(1, CUT_OUT, "object 1"), (2, NOT_THIS, "object 1"), (3, CUT_OUT, "object 2")]
    for arrivals in permutations(enumerate(edits)):
        visitor = Visitor()
        for order, edit in arrivals:
            visitor.apply(edit, "a.png", order)
        assert [(click.x, click.kind, click.name) for click in visitor.marks.clicks] == expected


def test_undo_zoom_and_another_image():
    marks = edited(click_at(1, 1), Marks.new_object, click_at(2, 2), click_at(540, 2), Marks.new_object)
    assert (marks.names, marks.name, len(marks.clicks)) == (["object 1", "object 2"], "object 3", 2)
    assert (marks.undo().names, marks.undo().name) == (["object 1"], "object 2")
    assert marks.of("b.png") == Marks("b.png")
    assert edited(set_mode(ZOOM), click_at(270, 180))[1:3] == ((), View(116, 203, 128, 135))


def test_renaming_keeps_objects_apart():
    rename = partial(Marks.rename, name=" cat ")
    marks = edited(click_at(1, 1), rename, Marks.new_object, click_at(2, 2), rename, rename)
    assert marks.names == ["cat", "cat 2"]
    assert marks.rename("") == marks
    assert marks.new_object().rename("cat 2").name == "cat 3"


def test_the_next_object_keeps_the_category():
    marks = edited(click_at(1, 1), partial(Marks.rename, name="T cell"), Marks.new_object, click_at(2, 2))
    assert marks.names == ["T cell", "T cell 2"]
    assert marks.new_object().new_object().name == "T cell 3"
    assert marks.clear().name == marks.of(None).of("b.png").name == "T cell 1"


def test_objects_can_be_deleted_and_merged(segment_portrait):
    strokes = [paint_row(y, 20, 60, CUT_OUT, name) for y, name in ((20, "a"), (130, "b"), (240, "c"))]
    marks = Marks("a.png", tuple(strokes), name="a")
    before = cut_out(marks, (256, 256), segment_portrait)
    for changed, table in ((marks.delete(), [-1, 1, 2, -1]), (marks.merge("b"), [1, 1, 2, -1])):
        assert changed.names == ["b", "c"]
        assert changed.name in changed.names
        assert changed.undo() == marks
        np.testing.assert_array_equal(cut_out(changed, (256, 256), segment_portrait), np.take(table, before))
    assert marks.merge("a") == marks.merge(None) == marks
    assert marks.new_object().delete() == marks.new_object()


def test_clear_can_be_undone():
    marks = edited(click_at(1, 1), Marks.new_object, click_at(2, 2))
    assert marks.clear().clicks == ()
    assert marks.clear().undo() == marks.clear().clear().undo() == marks
    assert click_at(3, 3)(marks.clear()).clear().undo().undo().undo() == marks
    assert marks.clear().of("b.png").undo().clicks == ()


def test_each_step_can_be_undone_and_redone():
    rename = partial(Marks.rename, name="cat")
    steps = click_at(1, 1), rename, click_at(2, 2), Marks.delete, click_at(3, 3), rename, Marks.clear
    history = [edited(*steps[:n]) for n in range(len(steps) + 1)]
    marks = history[-1]
    for expected in history[-2::-1]:
        marks = marks.step_back()
        assert marks.clicks == expected.clicks
    marks = marks.step_back()  # one too many
    for expected in history[1:]:
        marks = marks.redo()
        assert marks.clicks == expected.clicks
    for later in (click_at(4, 4), partial(Marks.rename, name="dog")):
        changed = later(history[3].step_back())
        assert changed.redo() == changed


@pytest.mark.parametrize("mode", [CUT_OUT, ZOOM])
def test_a_negative_click_and_its_undo_keep_the_mode(mode):
    marks = edited(click_at(1, 1), set_mode(mode), partial(click_at(2, 2), is_negative=True))
    assert [click.kind for click in marks.clicks] == [CUT_OUT, NOT_THIS]
    assert (marks.mode, marks.undo().mode, marks.zoom) == (mode, mode, None)


def test_the_download_format_stays_from_image_to_image():
    visitor = Visitor()
    visitor.choose_download(MASK)
    visitor.apply(lambda marks: marks, "b.png")
    assert visitor.download_kind == OVERLAY
    visitor.choose_download(OVERLAY)
    visitor.apply(click_at(1, 1), "b.png")
    assert visitor.download_kind == MASK


@pytest.mark.parametrize("view", [WHOLE, View(116, 203, 128, 135), View(0, 0, 1, 7)])
def test_positions_in_the_visualization(view):
    for pixel in ((view.left, view.top), (view.left + view.width - 1, view.top + view.height - 1)):
        assert view.from_shown(*view.to_shown(*pixel)) == pixel


@pytest.fixture(scope="module")
def segment_portrait():
    segmenter = Segmenter.from_checkpoint(weights_of("base_with_detector"))
    return cache(lambda _, view: segmenter(astronaut()[::2, ::2][view.pixels], 200))


def test_a_positive_click_after_negative_ones_removes_nothing(segment_portrait):
    points = [(196, 80, CUT_OUT), (193, 103, NOT_THIS), (209, 68, NOT_THIS), (108, 173, CUT_OUT)]
    clicks = tuple(Click(x, y, kind, "object", PORTRAIT, SETTINGS) for x, y, kind in points)
    before, after = (cut_out(Marks("a.png", clicks[:n]), (256, 256), segment_portrait) == 0 for n in (3, 4))
    assert after.sum() > before.sum() > 0
    assert not (before & ~after).any()


class Objects:
    """The objects "a" and "b" of the portrait, which have the numbers 0 and 1."""

    def __init__(self, segment):
        self.segment, self.clicks = segment, []
        self.edited = replay([], (256, 256), segment)

    def add(self, click):
        self.clicks.append(click._replace(name=str("ab".index(click.name) + 1)))
        self.edited = replay(self.clicks, (256, 256), self.segment, (len(self.clicks) - 1, self.edited))

    def labels(self):
        return self.edited.labels - 1


# `st.builds` would also draw the optional fields, such as a stroke of any length.
CLICKS = st.tuples(
    st.integers(64, 191),
    st.integers(64, 191),
    st.sampled_from([CUT_OUT, NOT_THIS]),
    st.sampled_from("ab"),
    st.sampled_from([PORTRAIT, View(64, 64, 128, 128)]),
    st.just(SETTINGS),
).map(lambda fields: Click(*fields))


@pytest.mark.slow
@settings(max_examples=20, derandomize=True, deadline=None)
@given(st.lists(CLICKS, min_size=4, max_size=10))
def test_a_click_changes_its_own_object_in_its_own_direction(segment_portrait, clicks):
    objects = Objects(segment_portrait)
    for click in clicks:
        before = objects.labels()
        objects.add(click)
        after, number = objects.labels(), "ab".index(click.name)
        assert ((after if click.kind == CUT_OUT else before)[before != after] == number).all()
        assert (after[click.y, click.x] == number) == (click.kind == CUT_OUT)


def paint_row(y, left, right, kind, name, view=PORTRAIT, level=200):
    return Click(left, y, kind, name, view, SETTINGS, stroke=Stroke(((left, y), (right, y)), level))


@settings(max_examples=15, derandomize=True, deadline=None)
@given(st.lists(st.tuples(CLICKS, st.sampled_from([None, 30, 200])), min_size=4, max_size=8))
def test_a_stroke_changes_exactly_the_superpixels_that_it_touches(segment_portrait, edits):
    objects = Objects(segment_portrait)
    for click, level in edits:
        (x, y, kind, name, view, *_), before = click, objects.labels()
        objects.add(paint_row(y, x, -20, kind, name, view, level) if level else click)
        after, number = objects.labels(), "ab".index(name)
        assert ((after if kind == CUT_OUT else before)[before != after] == number).all()
        if level:
            labels = segment_portrait(SETTINGS, PORTRAIT).at(level).labels
            is_touched = np.isin(labels, labels[y, view.left : x + 1])
            assert ((after[is_touched] == number) == (kind == CUT_OUT)).all()
            np.testing.assert_array_equal(after[~is_touched], before[~is_touched])


def test_later_clicks_start_from_the_result_of_a_stroke(segment_portrait):
    objects = Objects(segment_portrait)
    objects.add(Click(110, 60, CUT_OUT, "a", PORTRAIT, SETTINGS))
    objects.add(paint_row(60, 105, 115, NOT_THIS, "a"))
    objects.add(paint_row(240, 20, 60, CUT_OUT, "a"))
    for kind in (CUT_OUT, NOT_THIS):
        objects.add(Click(225, 110, kind, "a", PORTRAIT, SETTINGS))
        mask = objects.labels() == 0
        assert mask[110, 225] == (kind == CUT_OUT)
        assert mask[240, 20:61].all()
        assert not mask[60, 105:116].any()
    objects.add(Click(40, 240, NOT_THIS, "a", PORTRAIT, SETTINGS))
    assert objects.labels()[240, 40] == -1


def test_a_stroke_has_the_current_settings_and_can_be_undone():
    marks, finer = edited(click_at(1, 1)), SETTINGS._replace(n_spixels=900)
    painted = add_click(marks, 5, 5, WHOLE, finer, stroke=Stroke(((5, 5), (9, 9)), 900))
    assert painted.clicks[-1].settings == finer
    assert painted.undo() == marks


def test_silent_pages_are_kept_within_limits(tmp_path):
    visitors, sessions = Visitors(), [str(idx) for idx in range(MAX_SILENT_PAGES + 1)]
    for session in sessions:
        visitors.visit(session).apply(click_at(1, 1), "a.png")
        visitors.visit(session).folder_in(tmp_path)
    now = visitors.visit("without objects").last_seen
    visitors.expire(now + 60)
    assert len(list(visitors)) == len(sessions) + 1
    visitors.expire(now + 25 * 3600)
    assert [each for each in (*sessions, "without objects") if each in visitors] == sessions[1:]
    visitors.expire(now + MAX_SILENCE + 1)
    assert list(visitors) == list(tmp_path.iterdir()) == []


def test_a_request_that_a_closed_page_left_behind_keeps_no_files(tmp_path):
    pytest.importorskip("starlette", reason="needs requirements-demo.txt")
    visitors = Visitors()
    visitors.visit("page").folder_in(tmp_path)
    request = {"type": "http", "method": "POST", "path": "/page/closed", "query_string": b"session=page"}
    with ThreadPoolExecutor() as pool:  # The browser of other tests may run an event loop in this thread.
        pool.submit(asyncio.run, follow_pages(None, visitors)(request, None, AsyncMock())).result()
    visitors.visit("page").folder_in(tmp_path)
    assert list(visitors) == list(tmp_path.iterdir()) == []


def test_a_new_object_takes_its_pixels_from_a_touching_one():
    row, col = np.indices((120, 200))
    truth = np.select([np.hypot(row - 60, col - 60) < 35, np.hypot(row - 60, col - 112) < 28], [0, 1], -1)
    image_rgb = np.array([(220, 60, 40), (215, 65, 40), (90, 110, 90)], np.uint8)[truth]
    regions, view = (
        Segmenter.from_checkpoint(weights_of("base_with_detector"))(image_rgb, 60),
        View(0, 0, 120, 200),
    )
    clicks = [Click(x, 60, CUT_OUT, name, view, SETTINGS) for x, name in ((55, "a"), (118, "a"), (119, "b"))]
    assert (
        cut_out(Marks("a.png", clicks[:2]), truth.shape, lambda *_: regions)[truth == 1] == 0
    ).mean() > 0.9
    objects = cut_out(Marks("a.png", clicks), truth.shape, lambda *_: regions)
    assert (objects[truth == 1] == 1).mean() > 0.5
    assert (objects[truth == 0] == 0).mean() > 0.8


def test_a_new_object_does_not_take_a_whole_object_that_moves_with_it():
    row, col = np.indices((120, 200))
    truth = np.select([np.hypot(row - 60, col - 70) < 35, np.hypot(row - 60, col - 122) < 28], [0, 1], -1)
    image_rgb = np.array([(150, 80, 50), (150, 80, 50), (90, 110, 90)], np.uint8)[truth]
    flow = (truth >= 0)[..., None] * np.float32([4, 0])
    regions, view = Segmenter.from_checkpoint("fast_flow")(image_rgb, 60, flow=flow), View(0, 0, 120, 200)
    clicks = tuple(Click(x, 60, CUT_OUT, name, view, SETTINGS) for x, name in ((62, "a"), (128, "b")))
    objects = cut_out(Marks("a.png", clicks), truth.shape, lambda *_: regions)
    for number in (0, 1):
        assert (objects[truth == number] == number).mean() > 0.8


def test_each_object_has_its_own_translucent_color():
    objects = np.arange(-1, 11, dtype=np.int32).repeat(45)[None].repeat(360, axis=0)
    marks = Marks("a.png", tuple(Click(0, 0, CUT_OUT, str(number), WHOLE, SETTINGS) for number in range(11)))
    on_black, on_gray = (
        np.asarray(draw_objects(np.full((360, 540, 3), value, np.uint8), objects, marks, WHOLE))[300, 40::83]
        for value in (0, 100)
    )
    assert len(np.unique(on_gray, axis=0)) == 12
    assert (on_gray[0] == 100).all()
    assert (on_gray > on_black).all()


def draw_name(name):
    objects = np.pad(np.zeros((160, 340), np.int32), 100, constant_values=-1)
    marks = Marks("a.png", (Click(270, 180, CUT_OUT, name, WHOLE, SETTINGS),), name=name)
    return draw_objects(np.zeros((360, 540, 3), np.uint8), objects, marks, WHOLE).tobytes()


def test_only_the_current_object_shows_its_name():
    objects = np.full((360, 540), -1, np.int32)
    objects[200:220, 100:120], objects[200:220, 400:420] = 0, 1
    marks = edited(click_at(110, 210), Marks.new_object, click_at(410, 210))
    shown = np.asarray(draw_objects(np.zeros((360, 540, 3), np.uint8), objects, marks, WHOLE))
    left, right = np.hsplit(shown[:360], 2)  # These rows lie above both objects.
    assert (left.any(), right.any()) == (False, True)


@pytest.mark.parametrize(
    ("rows", "below_tag"),
    [
        (slice(0, 30), {-1}),
        (slice(150, 200), {-1}),
        (slice(0, 90), {1}),
        (slice(360), {1}),
        (slice(0, 360, 2), set()),
    ],
)
def test_the_name_covers_only_the_background_or_its_own_large_object(rows, below_tag):
    objects, image_rgb = np.full((360, 540), -1, np.int32), np.zeros((360, 540, 3), np.uint8)
    objects[100:150], objects[rows] = 0, 1
    marks = edited(click_at(1, 1), Marks.new_object, click_at(2, 2))
    named, plain = (
        np.asarray(draw_objects(image_rgb, objects, each, WHOLE)) for each in (marks, marks.new_object())
    )
    is_tag = (named != plain).any(axis=2)
    shown = np.asarray(Image.fromarray(objects).resize(is_tag.shape[::-1], Image.Resampling.NEAREST))
    assert set(shown[is_tag]) == below_tag


def test_names_are_not_drawn_as_boxes():
    """Letters that a font lacks would all look the same."""
    names = "Käfer", "Kåfer", "кот", "кит", "λύκος", "λόφος"
    assert len(set(map(draw_name, names))) == len(names)
    assert draw_name("Ka\u0308fer") == draw_name("Käfer")
    assert draw_name("\U0010fffe") == draw_name("#1")  # No font has this character.


@pytest.fixture
def portrait_settings(tmp_path):
    Image.fromarray(astronaut()[::2, ::2]).save(tmp_path / "a.png")
    return Settings(str(tmp_path / "a.png"), None, str(shipped_weights("base")), 50, 1.0, None, ())


def test_the_cache_keeps_only_its_limit_and_no_image_behind_a_view(portrait_settings, tmp_path, monkeypatch):
    monkeypatch.setattr(segmenting, "KEPT_PIXELS", 2 * 40 * 60)
    segment = RecentSuperpixels("cpu", tmp_path)
    kept = [weakref.ref(segment(portrait_settings, View(0, left, 40, 60))[0]) for left in range(5)]
    gc.collect()
    assert [reference() is not None for reference in kept] == [False, False, True, True, True]
    assert segment(portrait_settings, View(0, 4, 40, 60))[0] is kept[-1]()
    memory = kept[-1]().image_rgb
    while memory.base is not None:
        memory = memory.base
    assert memory.nbytes == 40 * 60 * 3


@pytest.mark.slow
def test_each_result_keeps_its_warnings(portrait_settings, tmp_path):
    """The library logs a warning only once, and a cached result logs nothing."""
    depth = colormaps["viridis"](np.indices((256, 256)).mean(axis=0) / 255, bytes=True)[..., :3]
    Image.fromarray(depth).save(tmp_path / "depth.png")
    segment = RecentSuperpixels("cpu", tmp_path)
    colored = portrait_settings._replace(second=SecondFile(str(tmp_path / "depth.png"), False))
    for each in (colored, colored._replace(n_spixels=20), colored):
        assert "false colors" in segment(each)[1][0]
    assert segment(portrait_settings)[1] == []


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"n_spixels": 10}, {"weights": "fast"}])
def test_new_settings_apply_to_later_objects(change, portrait_settings, tmp_path):
    find_objects = partial(RecentObjects(RecentSuperpixels("cpu", tmp_path)), shape=(256, 256))

    def select(first_settings, later_settings):
        marks = add_click(Marks("a.png"), 110, 60, PORTRAIT, first_settings)
        marks = add_click(marks, 110, 25, PORTRAIT, later_settings)
        assert marks.clicks[-1].settings == first_settings
        return find_objects(add_click(marks.new_object(), 200, 200, PORTRAIT, later_settings))

    unchanged = select(portrait_settings, portrait_settings)
    changed = select(portrait_settings, portrait_settings._replace(**change))
    np.testing.assert_array_equal(changed == 0, unchanged == 0)
    assert not np.array_equal(changed == 1, unchanged == 1)


def test_a_new_click_does_not_repeat_the_earlier_ones(portrait_settings, tmp_path, monkeypatch):
    monkeypatch.setattr(objects_module, "apply_last_click", Mock(wraps=objects_module.apply_last_click))
    find_objects = RecentObjects(RecentSuperpixels("cpu", tmp_path))
    clicks = tuple(
        Click(x, y, CUT_OUT, "a", PORTRAIT, portrait_settings) for x, y in ((110, 60), (80, 170), (200, 200))
    )
    maps = [find_objects(Marks("a.png", clicks[:n]), (256, 256)) for n in (1, 2, 3)]
    assert objects_module.apply_last_click.call_count == 3
    assert not np.array_equal(maps[1], maps[2])
    np.testing.assert_array_equal(find_objects(Marks("a.png", clicks[:2]), (256, 256)), maps[1])
