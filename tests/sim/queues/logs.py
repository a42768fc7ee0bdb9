"""A model of a partition's log, as the leader of each epoch has it."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING

from flyq.groups.share.inputs import Span

if TYPE_CHECKING:
    from tests.sim.queues.world import World


@dataclass(eq=False, slots=True)
class Record:
    """`kind` decides what its handler does. A "hole" is a marker or an aborted record."""

    partition: int
    offset: int
    epoch: int
    kind: str
    time_ms: int
    is_removed: bool = False
    """Retention or compaction has removed it from at least one replica."""

    def __repr__(self) -> str:
        return f"{self.kind} job {self.partition}:{self.offset} of epoch {self.epoch}"


@dataclass(slots=True)
class Log:
    """Until `caught_up_at`, the high watermark is `first_watermark`, which can be below the last leader's (C2)."""

    records: list[Record] = field(default_factory=list)
    start: int = 0
    compacted: set[Record] = field(default_factory=set)
    first_watermark: int = 0
    caught_up_at: float = 0.0
    replaced_at: float = inf

    def end(self, now: float) -> int:
        return len(self.records) if now >= self.caught_up_at else self.first_watermark

    def has(self, record: Record) -> bool:
        return record.offset < len(self.records) and self.records[record.offset] is record

    def is_hole(self, offset: int) -> bool:
        return self.records[offset].kind == "hole" or self.records[offset] in self.compacted


class View:
    """Implements `LogView`. Unless it `is_complete`, some reads fail and few records fit in the response."""

    error = None

    def __init__(self, world: World, log: Log) -> None:
        self._world, self._log = world, log
        self.start, self.end = log.start, log.end(world.now)
        self.is_complete = not world.chance(0.15)
        self._room = self.end if self.is_complete else world.rng.randrange(4)
        self.taken: list[int] = []

    def find(self, offset: int) -> Span | None:
        log, delay_ms = self._log, self._world.draw.delay_ms
        if not self.is_complete and self._world.rng.random() < 0.4:
            return None
        time_ms, first = log.records[offset].time_ms, offset

        def in_batch(position: int) -> bool:
            return position < self.end and log.records[position].time_ms == time_ms

        while in_batch(first) and log.is_hole(first):
            first += 1
        end = first
        while in_batch(end) and not log.is_hole(end):
            end += 1
        return Span(first, end, time_ms + delay_ms if delay_ms else 0)

    def take(self, first: int, end: int) -> int:
        end = min(end, first + self._room - len(self.taken))
        self.taken += range(first, end)
        return end
