"""Keep names in CSV files from being converted by a spreadsheet."""

import re

# A spreadsheet takes these names for a formula, a number, a date or a truth value.
_MONTH = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_NOT_TEXT = re.compile(rf"(?is)[=+\-@\t\r].*|(?=.*\d)([\d\s.,:/%$()e+-]|{_MONTH}|[ap]m)+|true|false")


def as_text(name: str) -> str:
    """Put an apostrophe before a name that would be converted."""
    return f"'{name}" if _NOT_TEXT.fullmatch(name) else name
