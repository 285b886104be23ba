"""Rewrite the dates and times in the names of frames, so that their numbers sort in the order of time."""

import re
from collections.abc import Sequence

_HALF_OF_DAY = re.compile(r"(?<![A-Za-z])(?:am|pm|AM|PM|[ap]\.m\.?)(?![A-Za-z\d])")
_YEAR_LAST = re.compile(r"(?<!\d)([0-3]?\d)[-._]([0-3]?\d)[-._](\d{4})(?!\d)")
_DATE = r"20\d\d[-._][01]\d[-._][0-3]\d|[0-3]?\d[-._][0-3]?\d[-._]20\d\d"
_TWELVE_HOURS = re.compile(
    r"(?<!\d)(?P<date>20\d{6})?"
    r"(?!(?<=[A-SU-Za-z])\d+_\d)"  # The number in cam1_10_20_PM belongs to its word.
    r"(?P<hour>1[0-2]|0?[1-9])(?P<rest>(?:[-.:_ hm]?[0-5]\d){0,2}(?:[-.,_]\d{3,6})?[ms]?)"
    rf"[-_\s]?(?P<half>{_HALF_OF_DAY.pattern})"
    rf"|(?<!\d)(?:{_DATE})(?!\d)"  # A date is skipped, so that none of its numbers is taken for the hour.
)
# One digit after a dot may number an annotation, as in 10-20-30.0.png.
_SECONDS = re.compile(
    r"(?<!\d)(?<!\d\.)(?P<hour>\d\d?)(?P<rest>[-.:_h][0-5]\d[-.:_m][0-5]\d)(?:[.,s](?P<fraction>\d{2,6}))?(?=\D*$)"
)


def normalize_times(names: Sequence[str]) -> list[str]:
    """Return names with a 24-hour clock, with uniform fractions of a second, and with sortable dates."""
    return _sort_dates(_align_fractions(_to_24_hours(list(names))))


def _to_24_hours(names: list[str]) -> list[str]:
    """Convert times such as 1.20.00 PM, unless AM or PM also occurs without a time, as part of a title."""

    def convert(time: re.Match[str]) -> str:
        if time["half"] is None:
            return time[0]
        hour = int(time["hour"]) % 12 + 12 * (time["half"][0] in "pP")
        return f"{time['date'] or ''}{hour:02}{time['rest']}"

    converted = [_TWELVE_HOURS.sub(convert, name) if _HALF_OF_DAY.search(name) else name for name in names]
    return names if any(map(_HALF_OF_DAY.search, converted)) else converted


def _align_fractions(names: list[str]) -> list[str]:
    """Give all times a two-digit hour and a fraction if any has one. Python omits it at whole seconds."""
    if any(re.search(r"\d\.\d+s$", name) for name in names):  # as in 0.5s and 1s
        return [re.sub(r"(?<![\d.])(\d+)s$", r"\1.0s", name) for name in names]
    width = max((len(time["fraction"] or "") for time in map(_SECONDS.search, names) if time), default=0)

    def align(time: re.Match[str]) -> str:
        return f"{time['hour']:0>2}{time['rest']}.{time['fraction'] or '':0<{width}}"

    return [_SECONDS.sub(align, name) for name in names] if width else names


def _sort_dates(names: list[str]) -> list[str]:
    """Pad dates such as 3-31-2025, and put their year first if they would otherwise be out of order."""
    dates = sorted({(*map(int, date.groups()),) for date in map(_YEAR_LAST.search, names) if date})
    month, day = (1, 0) if any(date[0] > 12 for date in dates) else (0, 1)
    if len(dates) < 2 or not all(1 <= date[month] <= 12 and date[2] // 100 == 20 for date in dates):
        return names
    is_sorted = dates == sorted(dates, key=lambda date: (date[2], date[month], date[day]))
    fields = (0, 1, 2) if is_sorted else (2, month, day)
    return [
        _YEAR_LAST.sub(lambda date: "-".join(date[idx + 1].zfill(2) for idx in fields), name)
        for name in names
    ]
