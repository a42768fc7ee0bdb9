"""Merges the matches of an index lookup: by offset within a partition, and by timestamp across partitions. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from flyq.model.messages.lookup import SEARCH_COMPLETE

FROM_THE_END = 2**63 - 1
"""Where a search for the newest records starts."""


class Match(NamedTuple):
    """A record and the size of its JSON. `record` is None if there was no room for it, so it must be fetched again."""

    offset: int
    timestamp: int
    record: dict[str, Any] | None
    size: int


class Doubt(NamedTuple):
    """The records that a leader has not decoded: their number, and the offset and error of the first."""

    records: int | None
    offset: int | None
    reason: str


class Search:
    """The search for one value in one partition. `start` and `limit` are for its next request."""

    def __init__(self, partition: int, value: bytes, start: int, limit: int) -> None:
        self.partition, self.value, self.start, self.limit = partition, value, start, limit
        self.matches: deque[Match] = deque()
        self.doubt: Doubt | None = None
        """That of the last response, until the merge has passed it."""
        self.is_next = False
        """Whether its next match is known to be the next of the merge."""
        self.is_alone = False
        """Whether it needs a request of its own, because its leader has changed."""

    @property
    def needs_request(self) -> bool:
        return not self.matches and self.start != SEARCH_COMPLETE


class LookupMerge:
    """The searches of one page. Of equal timestamps, that of the earlier partition comes first."""

    def __init__(self, starts: Mapping[int, int], values: Sequence[bytes], limit: int, *, newest_first: bool) -> None:
        self._newest_first, self._sign = newest_first, -1 if newest_first else 1
        share = min(limit, limit // max(len(starts), 1) + 1)
        self._searches = {
            partition: [Search(partition, value, start, share) for value in values]
            for partition, start in starts.items()
        }
        self.held_bytes = 0

    @property
    def searches(self) -> list[Search]:
        return [search for searches in self._searches.values() for search in searches]

    def start_at(self, offset: int) -> int:
        """Return the start of a search that begins with this offset. It is exclusive for the newest first."""
        return offset + self._newest_first

    def put(self, search: Search, matches: Sequence[Match], start: int) -> None:
        search.matches.extend(matches)
        search.start = start
        self.held_bytes += sum(match.size for match in matches)

    def drop(self, partition: int) -> None:
        """Leave out a partition that has failed."""
        for search in self._searches.pop(partition, ()):
            self.held_bytes -= sum(match.size for match in search.matches)

    def take(self) -> tuple[int, Match] | None:
        """Remove the next match, and return it with its partition. Call it only if no search needs a request."""
        firsts = (
            min((it for it in searches if it.matches), key=lambda it: self._sign * it.matches[0].offset, default=None)
            for searches in self._searches.values()
        )
        first = min(filter(None, firsts), key=lambda it: self._sign * it.matches[0].timestamp, default=None)
        if first is None:
            return None
        match = first.matches.popleft()
        self.held_bytes -= match.size
        if match.record is None:
            first.start, first.is_next = self.start_at(match.offset), True
            return first.partition, match
        for other in self._searches[first.partition]:  # a record can have several of the values
            if other.matches and other.matches[0].offset == match.offset:
                self.held_bytes -= other.matches.popleft().size
        return first.partition, match

    def positions(self) -> dict[int, int]:
        """Return where each unfinished partition continues."""
        found = {}
        for partition, searches in self._searches.items():
            starts = [self.start_at(it.matches[0].offset) if it.matches else it.start for it in searches]
            if starts := [start for start in starts if start != SEARCH_COMPLETE]:
                found[partition] = max(starts) if self._newest_first else min(starts)
        return found

    def has_passed(self, start: int, offset: int) -> bool:
        """Return whether a search that continues at `start` omits this offset."""
        return offset >= start if self._newest_first else offset < start
