"""Parse `flyq consume -o` and choose an offset within a partition's bounds."""

from __future__ import annotations

import enum
import re
from typing import NamedTuple

from flyq.model.errors import UsageError
from flyq.model.inputs.times import parse_time_ms


class From(enum.Enum):
    START = "start"
    END = "end"
    OFFSET = "offset"
    LAST = "last"
    TIME = "time"
    STORED = "stored"  # the consumer group's committed offset


class OffsetSpec(NamedTuple):
    """A start position. `value` is an offset, a record count or a time in ms; `until_ms` ends a time range."""

    kind: From
    value: int = 0
    until_ms: int | None = None


_NUMBER = re.compile(r"-?[0-9]{1,19}\Z")


def parse_offset_spec(text: str, now_ms: int) -> OffsetSpec:
    """Parse `start`, `end`, `stored`, `N`, `-N` (the last N records), `@TIME` or `@TIME:TIME`. Raises `UsageError`."""
    if text in ("start", "beginning", "earliest"):
        return OffsetSpec(From.START)
    if text in ("end", "latest"):
        return OffsetSpec(From.END)
    if text == "stored":
        return OffsetSpec(From.STORED)
    if _NUMBER.match(text):
        number = int(text)
        return OffsetSpec(From.LAST, -number) if text.startswith("-") else OffsetSpec(From.OFFSET, number)
    if text.startswith("@"):
        return _time_range(text[1:], now_ms)
    raise UsageError(f"-o takes start, end, N, -N, @TIME, @TIME:TIME or (with -g) stored, not {text!r}")


def _time_range(text: str, now_ms: int) -> OffsetSpec:
    """Parse a time or a range. Times contain colons, so split at the first colon with a valid time on both sides."""
    try:
        return OffsetSpec(From.TIME, parse_time_ms(text, now_ms))
    except UsageError as error:
        single_time_error = error
    for colon in (match.start() for match in re.finditer(":", text)):
        try:
            since, until = parse_time_ms(text[:colon], now_ms), parse_time_ms(text[colon + 1 :], now_ms)
        except UsageError:
            continue
        if until < since:
            raise UsageError(f"-o @{text}: the second time is before the first")
        return OffsetSpec(From.TIME, since, until)
    raise single_time_error


def start_offset(spec: OffsetSpec, low: int, high: int, at_time: int | None = None) -> int:
    """Return the first offset to read from a partition that holds `low` to `high` (exclusive).

    `at_time` is the first offset at or after the requested time, or None if there is none. For `From.LAST` (the last N
    records), the result assumes consecutive offsets; if the log has gaps, the caller must start earlier.
    """
    if spec.kind is From.START:
        return low
    if spec.kind is From.END:
        return high
    if spec.kind is From.LAST:
        return max(low, high - spec.value)
    if spec.kind is From.TIME:
        return high if at_time is None else at_time
    return spec.value
