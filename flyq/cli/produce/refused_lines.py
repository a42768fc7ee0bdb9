"""Lists the input lines whose records were refused."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

_MAX_RANGES = 100_000
"""Limits the memory for an endless input."""


@dataclass(slots=True, order=True)
class _Range:
    """Consecutive records, and the lines on which the first and the last start."""

    first: int
    last: int
    first_line: int
    last_line: int


class RefusedLines:
    """`count` is the number of listed records, which stops growing when the list is full."""

    def __init__(self) -> None:
        self.count = 0
        self._ranges: list[_Range] = []

    def add(self, number: int, line: int) -> None:
        if len(self._ranges) < _MAX_RANGES:
            self.count += 1
            _append(self._ranges, _Range(number, number, line, line))

    def describe(self) -> str:
        """Return the lines in order. Record numbers follow if they differ, because a line can hold a JSON array."""
        ranges: list[_Range] = []
        for each in sorted(self._ranges):
            _append(ranges, replace(each))
        lines = _format((each.first_line, each.last_line) for each in ranges)
        numbers = _format((each.first, each.last) for each in ranges)
        return f"line(s) {lines}" if lines == numbers else f"record(s) {numbers}, from line(s) {lines}"


def _append(ranges: list[_Range], new: _Range) -> None:
    if ranges and ranges[-1].last + 1 == new.first:
        ranges[-1].last, ranges[-1].last_line = new.last, new.last_line
    else:
        ranges.append(new)


def _format(ranges: Iterable[tuple[int, int]]) -> str:
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in dict.fromkeys(ranges))
