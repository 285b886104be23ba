"""A time that follows a date counts the frames of one video, but a counter makes the date a title."""

from datetime import datetime, timedelta
from pathlib import Path

import pytest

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
