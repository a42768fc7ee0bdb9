"""Reads partitions up to fixed stop offsets.

A partition is finished when its position reaches its stop offset. The last record's offset cannot show that, because
transaction markers and compaction leave offsets without records. Neither can an empty poll, which an outage causes too.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from flyq.client.cluster.leaders import list_offsets, raise_first_error
from flyq.client.events import log
from flyq.client.records import ConsumerRecord
from flyq.model.errors import FlyqError, RequestTimedOut
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import AT_LATEST

if TYPE_CHECKING:
    from flyq.client.consumer.consumer import Consumer

Warn = Callable[[str], object]
_Offsets = dict[TopicPartition, int]

_POLL_MS = 100
"""Polls are short, because one does not return when a position passes offsets without records."""
_MAX_POLL_TURNS = 32
"""Bounds the memory of a poll's result. The prefetch buffer does not, because it holds compressed batches."""
_RECHECK_SECONDS = 0.1
_SILENT_RECHECKS = 30


class TimeRange(NamedTuple):
    """The timestamps from `since` (inclusive) to `until` (exclusive), in milliseconds. None is no bound."""

    since: int | None = None
    until: int | None = None

    def select(self, records: list[ConsumerRecord]) -> list[ConsumerRecord]:
        if self == ALL_TIMES:
            return records
        since, until = -inf if self.since is None else self.since, inf if self.until is None else self.until
        return [record for record in records if since <= record.timestamp < until]


ALL_TIMES = TimeRange()


class BoundedRead:
    """Polls a consumer for the records from `starts` to `stops` (exclusive) whose timestamps are in `times`.

    The consumer must have no group, and be assigned exactly the partitions of `stops`. After `max_idle_ms` without
    progress, the read fails if a leader is unavailable. By default, it waits.
    """

    def __init__(
        self,
        consumer: Consumer,
        starts: Mapping[TopicPartition, int],
        stops: Mapping[TopicPartition, int],
        times: TimeRange = ALL_TIMES,
        *,
        warn: Warn = log.warning,
        max_idle_ms: float = inf,
    ) -> None:
        self._consumer, self._times, self._warn = consumer, times, warn
        self._idle_ms = 0
        """The time without progress. Only polls count, so that a slow application does not look like an outage."""
        self._max_idle_ms = max_idle_ms
        consumer._min_timestamp, consumer._max_poll_turns = times.since, _MAX_POLL_TURNS
        self._ends: _Offsets = {}
        """Where each partition's read ends, also after a subclass has begun another."""
        self._begin(starts, stops)

    def _begin(self, starts: Mapping[TopicPartition, int], stops: Mapping[TopicPartition, int]) -> None:
        self._starts, self._stops = starts, dict(stops)
        self.positions = {tp: starts[tp] for tp, stop in stops.items() if starts[tp] < stop}
        """The positions of the unfinished partitions."""
        self._ends |= {tp: max(starts[tp], stop) for tp, stop in stops.items()}
        self._fetch_from(self.positions)

    def _fetch_from(self, positions: _Offsets) -> None:
        consumer = self._consumer
        consumer.pause()  # so that one fetch follows all the seeks
        for tp, start in positions.items():
            if consumer._state(tp).position != start:  # a seek would discard prefetched batches
                consumer.seek(tp, start)
        if positions:
            consumer.resume(*positions)

    def follow_on(self) -> dict[TopicPartition, int]:
        """After the read, let the consumer continue with the records beyond it. Return its positions."""
        self._fetch_from(self._ends)
        return self._ends

    @property
    def is_done(self) -> bool:
        return not self.positions

    async def poll(self, max_records: int | None = None) -> list[ConsumerRecord]:
        """Return the next records, if any. Raises like `Consumer.getmany`, and if a leader stays unavailable."""
        try:
            found = await self._consumer.getmany(timeout_ms=_POLL_MS, max_records=max_records)
        except FlyqError:
            unfinished = len(self.positions)
            await self._advance({})
            if len(self.positions) == unfinished:
                raise
            return []  # the error may lie past a stop offset; if it does not, the next poll raises it again
        self._idle_ms = 0 if await self._advance(found) else self._idle_ms + _POLL_MS
        if self._idle_ms > self._max_idle_ms:
            await self._check_leaders()
            self._idle_ms = 0
        wanted: list[ConsumerRecord] = []
        for tp, records in found.items():
            stop = self._stops[tp]
            wanted += records if records[-1].offset < stop else [r for r in records if r.offset < stop]
        return self._times.select(wanted)

    async def _advance(self, found: Mapping[TopicPartition, Sequence[ConsumerRecord]]) -> bool:
        """Update the positions after a poll, and pause the finished partitions. Return whether any has moved."""
        tps = found or self.positions
        moved = {tp: now for tp in tps if (now := await self._consumer.position(tp)) != self.positions[tp]}
        for tp, position in moved.items():
            if position - self.positions[tp] > len(found.get(tp, ())):
                self._on_gap(tp)
            self.positions[tp] = position
            if position >= self._stops[tp]:
                del self.positions[tp]
                self._consumer.pause(tp)
        return bool(moved)

    def _on_gap(self, tp: TopicPartition) -> None:
        """Subclass hook: the position has passed offsets without records."""

    async def _check_leaders(self) -> None:
        """Raise unless the leaders still have the records. A quota can delay a fetch for longer than any timeout."""
        for tp, end in (await self._consumer.end_offsets(list(self.positions))).items():
            if end < self._stops[tp]:
                raise RequestTimedOut(f"{tp} cannot be read to offset {self._stops[tp]}: its log now ends at {end}")
        tp, position = next(iter(self.positions.items()))
        self._warn(f"still reading {tp} at offset {position}; a quota or a slow link may be the cause")


async def read_to_end(
    consumer: Consumer,
    tps: Sequence[TopicPartition],
    times: TimeRange = ALL_TIMES,
    *,
    warn: Warn = log.warning,
    new_read: Callable[..., BoundedRead] = BoundedRead,
) -> BoundedRead:
    """Assign `tps`, and start to read them up to their current end offsets. The read fails in an outage."""
    await consumer.assign(tps)
    stops = await current_ends(consumer, tps, warn)
    if times.since is None:
        starts = await consumer.beginning_offsets(tps)
    else:
        found = await consumer._offsets_for_times(dict.fromkeys(tps, times.since))
        starts = {tp: stops[tp] if first is None else first.offset for tp, first in found.items()}
    # Timestamps need not be ordered, so `until` gives no stop offset.
    return new_read(
        consumer, starts, stops, times, warn=warn, max_idle_ms=consumer._cluster.settings.request_timeout_ms
    )


async def current_ends(consumer: Consumer, tps: Sequence[TopicPartition], warn: Warn) -> _Offsets:
    """Return end offsets that cover every stored record. Waits for the open transactions that hide such records.

    The brokers abort a transaction at its timeout, which limits the wait.
    """
    wanted: _Offsets = {}
    for attempt in itertools.count():
        # The high watermarks come first, so that a write between the two requests does not look like a transaction.
        stored = await list_offsets(consumer._cluster, dict.fromkeys(tps, AT_LATEST), read_uncommitted=True)
        raise_first_error(stored)
        for tp, high in stored.items():
            if not isinstance(high, FlyqError):  # a later one is lower only if the log was truncated or replaced
                wanted[tp] = min(high.offset, wanted.get(tp, high.offset))
        ends = await consumer.end_offsets(tps)
        held = [tp for tp in tps if ends[tp] < wanted[tp]]
        if not held:
            break
        if attempt == _SILENT_RECHECKS:
            warn(f"waiting for the end of the transaction that is open in {held[0]} at offset {ends[held[0]]}")
        await asyncio.sleep(_RECHECK_SECONDS)
    return ends
