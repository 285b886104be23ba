"""The generators of the sample videos and of the figures in the documentation."""

import numpy as np
import pytest
from PIL import Image

from benchmarks.benchmark_methods import format_table
from demo import make_clip
from docs import make_diagram, make_flow_diagram, make_pictures
from lib.files.images import read_image
from lib.files.videos import open_video
from lib.segmentation.segmenter import Segmenter


@pytest.mark.slow
def test_sample_videos_are_those_of_the_generator():
    pytest.importorskip("av")
    video = open_video(make_clip.DEMO_DIR / "horse.mp4")
    assert len(video) / video.frame_rate == pytest.approx(2)
    clip = [read_image(file) for file in sorted(make_clip.DEMO_DIR.glob("clip/*.jpg"))]
    for stored, drawn in ((video.read(), make_clip.draw_video()), (clip, make_clip.draw_clip())):
        for frame, (expected, horse) in zip(stored, drawn, strict=True):
            assert np.abs(frame.astype(np.int16) - expected).mean() < 3.5
            assert frame[horse].mean() == pytest.approx(frame[~horse].mean(), abs=5)


def test_the_sample_mask_is_that_of_the_first_frame():
    (file,) = (make_clip.DEMO_DIR / "horse_masks").iterdir()
    assert file.stem == "00000"
    np.testing.assert_array_equal(read_image(file)[..., 0] > 0, next(make_clip.draw_video())[1])


def test_the_pages_give_the_settings_of_the_video_figures():
    assert make_pictures.TRACKING_OPTIONS in (make_pictures.DOCS_DIR / "videos.md").read_text("utf-8")
    sources = (make_pictures.DOCS_DIR.parent / "benchmarks/README.md").read_text("utf-8")
    assert f"`{make_pictures.MEDIAN_VIDEO}`" in sources
    assert f"`--supervoxels {make_pictures.N_SUPERVOXELS}`" in sources


def test_the_animation_is_small_and_loops():
    path = make_pictures.DOCS_DIR / "video.webp"
    assert path.stat().st_size <= make_pictures.MAX_ANIMATION_BYTES
    with Image.open(path) as animation:
        assert animation.is_animated
        assert animation.info["loop"] == 0


def test_errors_are_red_and_the_object_is_blue():
    height, width = make_pictures.PANEL_SHAPE
    rows, cols = np.indices((height, width))
    mask = np.ma.masked_where(rows > 200, (cols > 50) & (cols < 250))
    panel = make_pictures.draw_errors(np.zeros((height, width, 3), np.uint8), cols // 200, mask)
    leaked, correct, missed, background = panel[100, [25, 100, 225, 300]]
    assert [leaked.argmax(), correct.argmax(), missed.argmax()] == [0, 2, 0]
    assert not background.any()
    assert not panel[230, [25, 100, 225]].any()  # There is no ground truth in this row.


def test_plot_shows_the_table_of_the_benchmark(tmp_path, monkeypatch):
    table = format_table(
        {"fast": "`fast`", "slic": "SLIC", "seeds": "SEEDS"},
        counts={"fast": 200, "slic": 195, "seeds": 150},
        asa={"fast": 0.96, "slic": 0.93, "seeds": 0.92},
        seconds={"fast": [0.1], "slic": [0.2], "seeds": [0.04]},
    )
    page = f"| another |\n| --- |\n| table |\n\n## Accuracy and time\n\nText.\n\n{table}\n"
    (tmp_path / "results.md").write_text(page)
    figures = []
    monkeypatch.setattr(make_pictures, "DOCS_DIR", tmp_path)
    monkeypatch.setattr(make_pictures, "save_figure", lambda figure, path: figures.append(figure))
    make_pictures.make_accuracy_time()
    (axes,) = figures[0].axes
    assert axes.get_xscale() == "log"
    points = {"fast (ours)": (0.5, 0.96), "SLIC": (1, 0.93), "SEEDS (150 superpixels)": (0.2, 0.92)}
    assert {text.get_text(): text.xy for text in axes.texts} == points
    assert [text.get_weight() for text in axes.texts] == ["bold", "normal", "normal"]


def test_the_diagram_shows_every_intermediate_result():
    panels = make_diagram.compute_panels()
    (axes,) = make_diagram.draw_diagram(panels).axes
    assert len(axes.images) == 6
    assert min(panel.std() for panel in panels.values()) > 20


@pytest.mark.slow
def test_the_flow_diagram_shows_every_intermediate_result():
    pytest.importorskip("cv2")
    segmenter = Segmenter.from_checkpoint("fast_flow")
    panels = make_flow_diagram.compute_panels(segmenter)
    (axes,) = make_flow_diagram.draw_diagram(segmenter.model, panels).axes
    assert len(axes.images) == len(panels) == 9
    assert min(panel.std(axis=(0, 1)).max() for panel in panels.values()) > 20
