"""A minimal model of a log: a list of batches, without files, segments or indexes."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from flyq.records.message import Message


class ModelBatch(NamedTuple):
    """A batch as the log must hold it, and its records' timestamps."""

    base: int
    epoch: int
    data: bytes
    timestamps: tuple[int, ...]
    producer: tuple[int, int, int] = (-1, -1, -1)

    @property
    def end(self) -> int:
        """The offset after the last record."""
        return self.base + len(self.timestamps)


def stamped(
    data: bytes, base: int, epoch: int, messages: Sequence[Message], producer: tuple[int, int, int] = (-1, -1, -1)
) -> ModelBatch:
    """The batch once the leader has written its two fields (L2): bytes 0-7 and 12-15, big-endian."""
    stamped_data = struct.pack(">q", base) + data[8:12] + struct.pack(">i", epoch) + data[16:]
    return ModelBatch(base, epoch, stamped_data, tuple(message.timestamp or 0 for message in messages), producer)


Producers = dict[int, tuple[int, tuple[tuple[int, int, int], ...]]]
"""Producer id -> epoch and the last batches as (first sequence, last sequence, base offset)."""


def replay_producers(initial_producers: Producers, batches: Sequence[ModelBatch]) -> Producers:
    """Return the last five batches of each producer's last contiguous sequence within an epoch (P2)."""
    runs = {pid: (epoch, list(window)) for pid, (epoch, window) in initial_producers.items()}
    for batch in batches:
        pid, epoch, first = batch.producer
        if pid < 0:
            continue
        last = (first + len(batch.timestamps) - 1) % 2**31
        before = runs.get(pid)
        if before is None or before[0] != epoch or (before[1][-1][1] + 1) % 2**31 != first:
            runs[pid] = before = (epoch, [])
        before[1].append((first, last, batch.base))
    return {pid: (epoch, tuple(run[-5:])) for pid, (epoch, run) in runs.items()}


class LogModel(NamedTuple):
    """A log's content.

    `batches` are contiguous, beginning with the one that holds `start`; an empty log ends at `start`. Data below
    `flushed` survives a power cut. `before` has the deleted batches, which still count for producer state (I13).
    `initial_producers` is the producer state given at the last reset.
    """

    batches: tuple[ModelBatch, ...] = ()
    start: int = 0
    flushed: int = 0
    high_watermark: int = 0
    before: tuple[ModelBatch, ...] = ()
    initial_producers: Producers = {}  # noqa: RUF012 - never changed

    @property
    def end(self) -> int:
        """Offset of the next record."""
        return self.batches[-1].end if self.batches else self.start

    def appended(self, new: Sequence[ModelBatch]) -> LogModel:
        """Return the model with the batches appended."""
        return self._replace(batches=(*self.batches, *new))

    def truncated(self, offset: int) -> LogModel:
        """Remove the batch that holds `offset` and all later ones.

        The rest is flushed (F5). The log start moves back only if it lies within that batch (L10).
        """
        kept = tuple(batch for batch in self.batches if batch.end <= offset)
        end = kept[-1].end if kept else self.first
        return self._replace(
            batches=kept, start=min(self.start, end), flushed=end, high_watermark=min(self.high_watermark, end)
        )

    def started(self, start: int) -> LogModel:
        """The log starts at `start` (L10); the batch that holds it stays whole."""
        if start <= self.start:
            return self
        kept = tuple(batch for batch in self.batches if batch.end > start)
        deleted = self.batches[: len(self.batches) - len(kept)]
        high_watermark = max(self.high_watermark, start)
        return self._replace(batches=kept, start=start, high_watermark=high_watermark, before=self.before + deleted)

    def producers(self) -> Producers:
        """I13: the state after all batches, also the deleted ones."""
        return replay_producers(self.initial_producers, (*self.before, *self.batches))

    def without_snapshot_state(self, since: int) -> LogModel:
        """Drop the producer state that only a snapshot preserves: that of batches before offset `since`."""
        return self._replace(initial_producers={}, before=tuple(batch for batch in self.before if batch.base >= since))

    @property
    def first(self) -> int:
        """Base offset of the first batch, which may lie below `start`."""
        return self.batches[0].base if self.batches else self.start

    def content(self, up_to: int) -> bytes:
        """All bytes below an offset."""
        return b"".join(batch.data for batch in self.batches if batch.end <= up_to)

    def covering(self, offset: int, up_to: int) -> list[ModelBatch]:
        """Batches from the one that holds `offset` on that end at or below `up_to`."""
        return [batch for batch in self.batches if batch.end > offset and batch.end <= up_to]

    def first_at_or_after(self, timestamp: int, up_to: int) -> tuple[int, int] | None:
        """(offset, timestamp) of the first record of [start, up_to) that is not older."""
        for batch in self.batches:
            for offset, found in enumerate(batch.timestamps, batch.base):
                if found >= timestamp and self.start <= offset < up_to:
                    return offset, found
        return None


def expected_validation(known: Producers, pid: int, epoch: int, first: int, count: int) -> int | str:
    """Validate one batch by P3. Return -1 to append it, the original's offset for a duplicate, or the error's name."""
    last = (first + count - 1) % 2**31
    if pid not in known:
        return -1 if first == 0 else "UnknownProducer"
    current, window = known[pid]
    if epoch < current:
        return "FencedProducer"
    if epoch > current:
        return -1 if first == 0 else "OutOfOrderSequence"
    if first == (window[-1][1] + 1) % 2**31:
        return -1
    for seen_first, seen_last, base in window:
        if (seen_first, seen_last) == (first, last):
            return base
    window_size = (window[-1][1] - window[0][0]) % 2**31 + 1
    distance = (window[-1][1] - last) % 2**31  # distance from its last sequence to the newest one
    is_in_the_past = distance + count <= 2**30
    return "DuplicateSequence" if is_in_the_past and distance >= window_size else "OutOfOrderSequence"


class Outcome(NamedTuple):
    """A state that a crash may leave: `log`, truncated at a batch end.

    That end is at least `min_end`, or `min_end_after_kill` if the page cache survived.
    """

    log: LogModel
    min_end: int
    min_end_after_kill: int
    name: str

    def admits(self, start: int, end: int, cache_survived: bool) -> bool:
        """Whether a log with these start and end offsets matches this outcome."""
        ends = {batch.end for batch in self.log.batches} | {self.log.first}
        min_end = self.min_end_after_kill if cache_survived else self.min_end
        return start == self.log.start and end in ends and max(min_end, start) <= end
