"""Which partitions a page of records covers and where it starts, and the cursor that leads to the next page. No I/O.

A cursor has an offset for each partition of its page: `0:41,1:7`. The offsets of a wide topic would not fit into a URL,
so its partitions are read `MAX_PAGE_PARTITIONS` at a time. The cursor then ends with the first partition that has not
been started, and the value of `from` for it and those after it: `0:41,...,63:7,64-:start`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from flyq.gateway.dispatcher import number, partition_of
from flyq.gateway.query import flag
from flyq.model.errors import InvalidRequest, UsageError
from flyq.model.inputs.times import parse_time_ms

MAX_PAGE_PARTITIONS = 64
_MAX_OFFSET = 2**63 - 1
_MAX_TIMESTAMP_MS = 2**53


class Selection(NamedTuple):
    """The partitions of one page."""

    partitions: list[int]
    offsets: dict[int, int]
    """The offset at which each partition continues. It is empty if the partitions begin at `start`."""
    start: str
    """`start`, `end`, an offset, or `@` and milliseconds."""
    next_partition: int | None = None
    """In a wide topic, the first partition that is left to later pages. For the last pages, the partition count."""

    @classmethod
    def of(cls, query: Mapping[str, str], topic: str, count: int, now_ms: int) -> Selection:
        """Parse `cursor`, `partition` and `from` for a topic with `count` partitions.

        Raises `InvalidRequest` or `UnknownPartition`.
        """
        if cursor := query.get("cursor", ""):
            return _continued(cursor, count, now_ms)
        selected = [partition_of(part, topic, count) for part in query.get("partition", "").split(",") if part]
        if len(selected) > MAX_PAGE_PARTITIONS:
            raise InvalidRequest(
                f"{len(selected)} partitions are too many for one page; "
                f"select at most {MAX_PAGE_PARTITIONS}, or omit `partition` to read all"
            )
        start = _start(query.get("from", "end" if flag(query, "backwards") else "start"), now_ms)
        if selected or count <= MAX_PAGE_PARTITIONS:
            return cls(list(dict.fromkeys(selected or range(count))), {}, start)
        return _from_partition(0, count, start)

    @property
    def timestamp(self) -> int | None:
        """The time whose offset must be looked up in each partition, if any."""
        return int(self.start[1:]) if self.start.startswith("@") and not self.offsets else None

    def first_offset(self, partition: int, low: int, high: int, by_time: int = -1) -> int:
        """Return the offset to read from, between `low` and `high`. `by_time` is the offset for `timestamp`, or -1."""
        if self.offsets:
            offset = self.offsets[partition]
        elif self.timestamp is not None:
            offset = high if by_time < 0 else by_time
        elif self.start in ("start", "end"):
            offset = low if self.start == "start" else high
        else:
            offset = int(self.start)
        return min(max(offset, low), high)

    def cursor(self, offsets: Mapping[int, int], *, finished: bool) -> str:
        """Return the cursor of the next page. `finished` says that all of `offsets` have reached their ends."""
        parts = [f"{partition}:{offset}" for partition, offset in offsets.items()]
        if self.next_partition is None:
            return ",".join(parts)
        rest = f"{self.next_partition}-:{self.start}"
        return rest if finished else ",".join([*parts, rest])


def _from_partition(first: int, count: int, start: str) -> Selection:
    end = min(first + MAX_PAGE_PARTITIONS, count)
    return Selection(list(range(first, end)), {}, start, end)


def _continued(cursor: str, count: int, now_ms: int) -> Selection:
    parts = cursor.split(",")
    first, is_wide, start = parts[-1].partition("-:")
    offsets = _offsets(parts[:-1] if is_wide else parts, count)
    if not is_wide:
        return Selection([*offsets], offsets, "")
    next_partition, start = number(first, "cursor", 0, count), _start(start, now_ms)
    if offsets:
        return Selection([*offsets], offsets, start, next_partition)
    if next_partition == count:
        # A program that polls with its last cursor would otherwise miss new records without noticing.
        raise InvalidRequest(
            f"this cursor is at the end of a topic with more than {MAX_PAGE_PARTITIONS} partitions; "
            f"to follow new records, select up to {MAX_PAGE_PARTITIONS} at a time with `partition=0,1`"
        )
    return _from_partition(next_partition, count, start)


def _offsets(parts: list[str], count: int) -> dict[int, int]:
    if len(parts) > MAX_PAGE_PARTITIONS:
        raise InvalidRequest(
            f"the cursor has {len(parts)} partitions, but a page can have at most {MAX_PAGE_PARTITIONS}"
        )
    offsets: dict[int, int] = {}
    for part in parts:
        partition, _, offset = part.partition(":")
        offsets[number(partition, "cursor", 0, count - 1)] = number(offset, "cursor", 0, _MAX_OFFSET)
    return offsets


def _start(text: str, now_ms: int) -> str:
    """Validate `from`. A time becomes milliseconds, so that a relative time is the same for all partitions."""
    if text.startswith("@"):
        return f"@{_time(text[1:], now_ms)}"
    if text in ("start", "end"):
        return text
    if not text.isdigit():
        raise InvalidRequest("`from` must be start, end, an offset or @TIME")
    return str(number(text, "from", 0, _MAX_OFFSET))


def _time(text: str, now_ms: int) -> int:
    """Parse the time in `from=@...`. A bare number is always milliseconds, so that any record timestamp works."""
    if text.isdigit():
        return number(text, "from=@", 0, _MAX_TIMESTAMP_MS)
    try:
        return parse_time_ms(text, now_ms)
    except UsageError as error:
        raise InvalidRequest(f"from=@: {error.message}") from None
