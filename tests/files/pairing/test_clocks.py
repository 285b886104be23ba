"""A time that follows a date counts the frames of one video, but a counter makes the date a title."""

from datetime import datetime, timedelta
from pathlib import Path

import pytest
from PIL import Image

from helpers import make_quadrants
from lib.datasets.folder import FolderDataset
from lib.files.pairing.sequences import find_videos


@pytest.mark.parametrize("text", ["d_", "_um_", " local time ", "_UTC", "_cam01_"])
@pytest.mark.parametrize("clock", ["%Hh%Mm", "%H-%M", "%H%M", "%H.%M.%S"])
def test_any_text_may_stand_between_the_date_and_the_time(text, clock):
    times = [datetime(2025, 3, 14, 22, 8) + timedelta(minutes=10 * idx, seconds=idx % 2) for idx in range(30)]
    wells = [[Path(f"{well}_{time:%Yy%mm%d{text}{clock}}.png") for time in times] for well in ("A1", "A2")]
    assert [video.frames for video in find_videos(wells[0] + wells[1])] == wells


@pytest.mark.parametrize("name", ["2024010{}_frame{:06}", "2024010{}_t{:02}", "20240102_cam0{}_{:02}"])
@pytest.mark.parametrize("n_frames", [24, 60])
def test_a_counter_is_not_a_time(name, n_frames):
    videos = [[Path(f"{name.format(number, idx)}.png") for idx in range(n_frames)] for number in (2, 3)]
    assert [video.frames for video in find_videos(videos[0] + videos[1])] == videos


def test_an_hour_may_follow_its_time_zone():
    frames = [Path(f"2025031{day}_UTC{hour:02}.png") for day in (4, 5) for hour in range(24)]
    assert [video.frames for video in find_videos(frames)] == [frames]


@pytest.mark.parametrize(
    "name", ["{}_{:02}d{:02}h00m", "{}_day{}_{:02}h00m", "{}_25031{}_{:02}1500", "{}_2025y03m1{}d_{:02}h30m"]
)
def test_a_time_lapse_passes_midnight(name):
    hours = range(0, 72, 6)
    wells = [[Path(name.format(well, *divmod(hour, 24)) + ".png") for hour in hours] for well in ("A1", "A2")]
    assert [video.frames for video in find_videos(wells[0] + wells[1])] == wells


def is_one_video(names):
    frames = [Path(f"{name}.png") for name in names]
    return [video.frames for video in find_videos(frames[::-1])] == [frames]


@pytest.mark.parametrize(
    "name",
    [
        "plant {t:%Y-%m-%d} at {t:%I.%M.%S} {half}",
        "Screenshot {t:%Y-%m-%d} at {hour}.{t:%M.%S}\u202f{half}",
        "{t:%Y%m%d%I%M%S}{half}",
        "{t:%m-%d-%Y_%I-%M-%S}_{half}_cam2",
        "{t.month}-{t.day}-{t.year} {hour}-{t:%M-%S} {half}",
        "cam1_{t:%d.%m.%Y_%I_%M}_{half}",
    ],
)
@pytest.mark.parametrize("start", [(2025, 3, 14, 6), (2025, 3, 31, 10), (2024, 12, 31, 10)])
def test_a_twelve_hour_clock_passes_noon_and_midnight(name, start):
    times = [datetime(*start) + timedelta(minutes=30 * idx) for idx in range(36)]
    assert is_one_video(
        name.format(t=t, hour=t.hour % 12 or 12, half=("AM", "PM")[t.hour // 12]) for t in times
    )


@pytest.mark.parametrize("name", ["2025-03-10_{}_{:04}", "plot3_{}_{:04}"])
def test_am_and_pm_may_be_titles(name):
    videos = [[Path(f"{name.format(half, idx)}.png") for idx in range(1, 14)] for half in ("am", "pm")]
    assert [video.frames for video in find_videos(videos[0] + videos[1])] == videos


def test_frame_numbers_are_not_years():
    videos = [[Path(f"clip_1_0{take}_{idx}.png") for idx in range(1990, 2010)] for take in (2, 3)]
    assert [video.frames for video in find_videos(videos[0] + videos[1])] == videos


@pytest.mark.parametrize("rate", [2, 5, 25])
def test_frames_may_be_named_with_fractions_of_a_second(rate):
    seconds = [58 + idx / rate for idx in range(60)]
    times = [datetime(2025, 3, 14) + timedelta(seconds=each) for each in seconds]
    assert is_one_video(f"frame0-{each // 60:02.0f}-{each % 60:05.2f}" for each in seconds)
    assert is_one_video(f"frame{timedelta(seconds=each)}".replace(":", "-") for each in seconds)
    assert is_one_video(f"t{each:g}s" for each in seconds)
    for clock in ("%H-%M-%S,%f", "%Hh%Mm%Ss%f"):
        assert is_one_video(time.strftime(clock)[:-3] for time in times)


def test_microseconds_do_not_number_an_annotation(tmp_path):
    names = [f"{timedelta(seconds=idx / 2)}".replace(":", "-") for idx in range(4)]
    for folder, pixels in zip(("images", "masks"), make_quadrants(), strict=True):
        (tmp_path / folder).mkdir()
        for name in names:
            Image.fromarray(pixels.astype("uint8")).save(tmp_path / folder / f"{name}.png")
    rows = FolderDataset(tmp_path, flow_paths=[]).rows.values()
    assert [(row.image.stem, *(label.file.stem for label in row.labels)) for row in rows] == [
        (name, name) for name in names
    ]
    assert len({row.video for row in rows}) == 1
