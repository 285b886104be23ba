"""Read frame numbers and timestamps from file names, and sort files by them."""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path

import numpy as np

from lib.files.pairing.clocks import normalize_times
from lib.runtime.errors import InputError

_DIGITS = re.compile(r"\d+")
_DECIMAL = re.compile(r"(?<!\d)(?<!\d\.)(\d+)\.(\d+)(?!\.?\d)")  # not a part of 2024.01.05
_SECONDS_AND_NANOSECONDS = re.compile(r"(?<!\d)(1\d{9})[_-](\d+)")
_DATE_AND_TIME = re.compile(r"(?<!\d)(20\d\d)" + 5 * r"\D?(\d\d)" + r"(?:[._-]?(\d+))?")
# A date with a time, a date or a time alone, and a decimal each count as one number in `split_names`.
_MOMENT = r"20\d\d(?:\D?\d\d){5}"
_NUMBER = rf"{_MOMENT}|\d+(?:[-.:]\d\d){{2}}(?!\d)|\d+(?:\.\d+)?"
_NUMBER_WITH_FRACTION = rf"(?:{_MOMENT}|1\d{{9}})[._-]?\d+|{_NUMBER}"
# These may be a date or a clock time in several numbers; see `mark_clock`.
_HOUR, _MINUTE = r"(?:[01]\d|2[0-3])", r"[0-5]\d"
# A date without its century is recognized only before a time with seconds.
_SHORT_DATE = rf"[12]\d\D?(?:0[1-9]|1[0-2])\D?[0-3]\d(?=\D{_HOUR}(?:\D?{_MINUTE}){{2}}(?!\d))"
_DATE = rf"(?:19|20)\d\d\D?[01]\d\D?[0-3]\d|[0-3]\d\D[0-3]\d\D20\d\d|{_SHORT_DATE}"
_AT = r"(?:[\W_]{0,3}|_?T|t|[ _-]at[ _-])"  # In 20240102_t10 and 20240102_img0009, no time follows the date.
_CLOCK = re.compile(
    rf"(?<!\d)(?P<time>(?P<date>{_DATE})(?:{_AT}{_HOUR}(?:\D?{_MINUTE}){{0,2}})?|1\d{{9}}"
    rf"|(?P<units>(?:(?<=day)\d+[_-])?(?:\d+(?:y|days?|d|h|min|m)[_-]?)+\d+)"
    rf"|\d\d(?:[-_.: ]{_MINUTE}){{1,2}}|(?!00){_HOUR}(?:{_MINUTE}){{2}})"
    r"(?!\d)(?:s?[-_. ]+\(?(?:f|frame_?)?(?P<counter>\d+))?"
)
_TEXT_BEFORE_TIME = re.compile(
    rf"(?<!\d)(?P<date>{_DATE})(?P<text>\D|\D.*?\D)"
    # The numbers in cam01_ and t10 belong to their words, unlike in h10 and UTC10.
    r"(?!(?<=[a-gi-zA-Z])(?<!UTC|GMT)\d\d(?:_|$))"
    rf"(?P<time>{_HOUR}(?P<minutes>\D?{_MINUTE}){{1,2}}(?!\d)|{_HOUR}h?(?=\D*$))"
)
# Label Studio puts 8 hexadecimal digits before the name of an image, and Roboflow puts a hash behind it.
_PREFIX, _SUFFIX = re.compile(r"^[0-9a-f]{8}-(?=.)"), re.compile(r"_[A-Za-z]+\.rf\.\w+$")
ADDED_BY_TOOLS = re.compile(f"{_PREFIX.pattern}|{_SUFFIX.pattern}")

MIN_UNIX_TIME, _MAX_UNIX_TIME = 1e8, 1e11  # seconds; larger values count fractions of a second
_MIN_TICKS = 10  # Smaller integers are timestamps if frames are at least this far apart, as in 0, 33, 67.


def numbers_of(file: Path) -> tuple[str, ...]:
    """Return the numbers in the name of a file, or the name if it has none."""
    return tuple(_DIGITS.findall(file.stem)) or (file.name,)


def original_names(files: Sequence[Path]) -> list[str]:
    """Return the stems of files without what an annotation tool has added, and with `normalize_times`."""
    names = [_SUFFIX.sub("", file.stem) for file in files]
    prefixes = [name[:8] for name in names if _PREFIX.match(name)]
    # A date, a frame number or the ID of a video may look like the random prefix of a single name.
    is_random = not "".join(prefixes).isdecimal() and 3 * len(set(prefixes)) > 2 * len(prefixes)
    return normalize_times([_PREFIX.sub("", name) for name in names] if is_random else names)


def split_names(files: Sequence[Path]) -> list[list[str]]:
    """Split the `original_names` of sorted files into texts and numbers, which alternate."""
    names = original_names(files)
    # The number behind a time is a fraction of a second, unless it counts the frames.
    is_counted = frame_interval([numbers[-1] % 10**6 for numbers in read_numbers(names) if numbers]) == 1
    return [re.split(f"({_NUMBER if is_counted else _NUMBER_WITH_FRACTION})", name) for name in names]


def mark_clock(names: Sequence[str]) -> list[str] | None:
    """Put * for a date or clock time that runs on from frame to frame; return None if there is none.

    A time that stays the same while another number counts the frames is the title of a video instead.
    """
    names = _join_date_and_time(names)
    found = [match for name in names if (match := _CLOCK.search(name))]
    if len(found) < len(names) or len({match["counter"] is None for match in found}) > 1:
        return None
    times = sorted({int(re.sub(r"\D", "", match["time"])) for match in found})
    last = sorted({int(_DIGITS.findall(match[0])[-1]) for match in found})
    first, step = found[0], frame_interval(last)
    has_seconds = len(re.sub(r"\D", "", first["time"])) in (6, 14) or first["units"] or times[0] // 10**9 == 1
    if first["counter"] is None:  # 01_19 and 02_00 are the frames of two scenes, unless the minute is full.
        is_running = bool(first["date"] or first["units"]) or last[-1] + step >= 60
        is_running &= not all(re.search(r"\D00\d\d$", match[0]) for match in found)  # 0001, 0002, ...
    else:  # The counter runs on, or restarts in each second. From 1059 to 1100, the step is 41.
        is_running = len(names) == last[-1] - last[0] + 1 == len(last)
        is_running |= bool(has_seconds) and frame_interval(times) in (1, 41)
    return [_CLOCK.sub("*", name, count=1) for name in names] if is_running else None


def is_padded_more(number: str, other: str) -> bool:
    """Return True if a number has clearly more digits than another, as 00003 has in mask_1_00003."""
    return other.isdecimal() and len(number) > len(other) + (not number.startswith("0"))


def in_order(files: Iterable[Path]) -> list[Path]:
    """Sort files by the values of the numbers in their names: 9 before 10, and 0.125 before 0.25."""
    files = sorted(files, key=str)
    parts = (re.split(r"(\d+)", name) for name in _align_decimals(original_names(files)))
    keys = [tuple(int(part) if part.isdecimal() else part for part in each) for each in parts]
    return [files[idx] for idx in sorted(range(len(files)), key=keys.__getitem__)]


def check_one_order(images: Sequence[Path], source: Path) -> None:
    """Raise `InputError` if images that are `in_order` have other positions in an alphabetical listing."""
    for image, following in pairwise(images):
        if following.name < image.name:
            raise InputError(
                f"{source} is paired by position, but {following} comes after {image.name} by number, and "
                "before it alphabetically; name each file like its image, or pad the numbers with zeros"
            )


def read_numbers(names: Sequence[str]) -> list[tuple[int, ...]]:
    """Return all numbers in each name of a sequence."""
    return [tuple(map(int, _DIGITS.findall(name))) for name in _align_decimals(names)]


def frame_numbers(numbers: Sequence[tuple[int, ...]]) -> list[int] | None:
    """Return the one number that differs between the names of a sequence, or None if there is no such number.

    `numbers` are those of `read_numbers`. For a single name, the result is its last number.
    """
    if not numbers[0] or len(set(map(len, numbers))) > 1:
        return None
    columns = [*zip(*numbers, strict=True)]
    varying = [column for column in columns if len(set(column)) > 1] or columns[-1:]
    return list(varying[0]) if len(varying) == 1 else None


def read_timestamps(names: Sequence[str]) -> np.ndarray | None:
    """Return the time in each name of a sorted sequence, or None if the names are not timestamps.

    A timestamp is a date with a time of day, a decimal number, seconds with nanoseconds, or an integer that
    grows in large steps. Dates and Unix times are converted to seconds.
    """
    names = _align_decimals(names)
    for read in (_read_dates, _read_decimals, _read_ticks):
        times = np.array(read(names))
        if len(times) == len(names) and (np.diff(times) > 0).all():
            while times[0] > _MAX_UNIX_TIME:
                times /= 1000
            return times
    return None


def counter_of(files: Sequence[Path], *, with_ticks: bool = False) -> list[int] | None:
    """Return the frame numbers of sorted files, or None if they have timestamps or no frame numbers.

    Small integers in large steps, such as 0, 10, 20, count as timestamps unless `with_ticks` is set.
    """
    names = original_names(files)
    times, numbers = read_timestamps(names), frame_numbers(read_numbers(names))
    are_ticks = times is not None and times[0] < MIN_UNIX_TIME and times.tolist() == numbers
    return numbers if times is None or (with_ticks and are_ticks) else None


def find_gaps(frames: Sequence[Path]) -> list[tuple[Path, Path]]:
    """Return the neighbors among sorted frames whose numbers or timestamps are not consecutive."""
    numbers, times = counter_of(frames, with_ticks=True), read_timestamps(original_names(frames))
    steps = np.diff(numbers) if numbers else [] if times is None else count_steps(times)
    return [neighbors for neighbors, step in zip(pairwise(frames), steps, strict=False) if step != 1]


def has_gaps(numbers: Sequence[int]) -> bool:
    """Return True if frame numbers are not evenly spaced."""
    return len(set(np.diff(numbers))) > 1


def count_steps(positions: Sequence[float] | np.ndarray) -> list[int]:
    """Return the distances between frame numbers or timestamps in frame intervals; more than 1 is a gap."""
    steps = np.diff(positions)
    return np.rint(steps / (frame_interval(positions) or 1)).astype(int).tolist()


def frame_interval(positions: Sequence[float] | np.ndarray) -> float:
    """Return the typical distance between frame numbers or timestamps; infinite for a single frame."""
    steps = np.sort(np.diff(positions))
    return float(steps[(len(steps) - 1) // 2]) if len(steps) else np.inf


def _join_date_and_time(names: Sequence[str]) -> Sequence[str]:
    """Move any text between a date and a time to the front. Unlike a counter, a time wraps around."""
    found = [match for name in names if (match := _TEXT_BEFORE_TIME.search(name))]
    if len(found) < len(names) or all(match["time"].startswith("00") for match in found):
        return names
    last = sorted({int(match["time"].rstrip("h")[-2:]) for match in found})
    wraps = last[-1] + frame_interval(last) >= (60 if found[0]["minutes"] else 24)
    is_evident = re.search(r"[h:]|(\d\d\D?){3}", found[0]["time"])  # It has units or seconds.
    if not wraps and not is_evident:
        return names
    return [_TEXT_BEFORE_TIME.sub(r"\g<text>\g<date>_\g<time>", name, count=1) for name in names]


def _align_decimals(names: Sequence[str]) -> Sequence[str]:
    """Pad decimal places with zeros, so that they can be compared as integers."""
    found = [decimal for name in names for decimal in _DECIMAL.findall(name)]
    fractions = [fraction for _, fraction in found if fraction != "0"]
    if len({len(fraction) for _, fraction in found}) < 2 or not fractions:
        return names
    width, is_unix_time = max(map(len, fractions)), int(found[0][0]) > MIN_UNIX_TIME
    # Floats are printed without trailing zeros, so clip1.9 and clip1.10 hold two integers. So do the seconds
    # and nanoseconds of ROS, unless the nanoseconds have leading zeros.
    is_integer = any(fraction.endswith("0") for fraction in fractions) or (is_unix_time and width == 9)
    if is_integer and not (is_unix_time and any(fraction.startswith("0") for fraction in fractions)):
        return names
    return [_DECIMAL.sub(lambda match: f"{match[1]}.{match[2]:0<{width}}", name) for name in names]


def _read_dates(names: Sequence[str]) -> list[float]:
    times = []
    with suppress(ValueError):  # The digits are not a date.
        for match in filter(None, map(_DATE_AND_TIME.search, names)):
            year, month, day, hour, minute, second = map(int, match.groups()[:6])
            moment = datetime(year, month, day, hour, minute, second, tzinfo=UTC)
            times.append(moment.timestamp() + float(f"0.{match[7] or 0}"))
    return times


def _read_decimals(names: Sequence[str]) -> list[float]:
    matches = [
        match for name in names if (match := _DECIMAL.search(name) or _SECONDS_AND_NANOSECONDS.search(name))
    ]
    scale = 10 ** max((len(match[2]) for match in matches), default=0)
    return [int(match[1]) + int(match[2]) / scale for match in matches]


def _read_ticks(names: Sequence[str]) -> list[float]:
    """Read the integer that changes most. Irregular small numbers, such as IDs of images, are not times."""
    columns = zip(*read_numbers(names), strict=False)
    ticks = np.array(max(columns, key=lambda column: (column[-1] - column[0], column[0]), default=()), float)
    if not ticks.size:
        return []
    interval = frame_interval(ticks)
    is_regular = 2 * (np.abs(np.diff(ticks) - interval) < interval / 4).sum() > len(ticks) - 1
    is_unix_time = ticks[0] > MIN_UNIX_TIME
    return ticks.tolist() if is_unix_time or (is_regular and interval >= _MIN_TICKS) else []
