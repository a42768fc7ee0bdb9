"""A minimal model of a compacted log: all records ever written, and which of them must be retained.

The model has no segments, compaction passes or key maps.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from flyq.records.header import BatchHeader
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records
from tests.sim.log_model import Producers


class WrittenBatch(NamedTuple):
    """A batch as it was appended."""

    base: int
    epoch: int
    records: tuple[StoredRecord, ...]
    producer: tuple[int, int, int] = (-1, -1, -1)

    @property
    def end(self) -> int:
        """Offset behind the last record."""
        return self.base + len(self.records)


class CompactedModel(NamedTuple):
    """All batches that were ever appended and not cut again, from the first of this log on. Readers begin at `start`;
    what lies below `flushed` survives a power cut; `told`: producers known before the first batch."""

    batches: tuple[WrittenBatch, ...] = ()
    first: int = 0
    start: int = 0
    flushed: int = 0
    high_watermark: int = 0
    told: Producers = {}  # noqa: RUF012 - never changed

    @property
    def end(self) -> int:
        """Offset of the next record."""
        return self.batches[-1].end if self.batches else self.first

    def cut(self, end: int) -> CompactedModel:
        """Without the batches behind `end`."""
        kept = tuple(batch for batch in self.batches if batch.end <= end)
        return self._replace(
            batches=kept,
            start=min(self.start, end),
            flushed=min(self.flushed, end),
            high_watermark=min(self.high_watermark, end),
        )

    def producers(self) -> Producers:
        """P2 over everything."""
        return folded(self.told, ((b.base, b.end, *b.producer) for b in self.batches))


def folded(told: Producers, batches: Iterable[tuple[int, int, int, int, int]]) -> Producers:
    """P2 over (base, end, producer id, epoch, first sequence): the last five batches of each's last unbroken run."""
    runs = {pid: (epoch, list(window)) for pid, (epoch, window) in told.items()}
    for base, end, pid, epoch, first in batches:
        if pid < 0:
            continue
        last = (first + end - base - 1) % 2**31
        before = runs.get(pid)
        if before is None or before[0] != epoch or (before[1][-1][1] + 1) % 2**31 != first:
            runs[pid] = before = (epoch, [])
        before[1].append((first, last, base))
    return {pid: (epoch, tuple(run[-5:])) for pid, (epoch, run) in runs.items()}


class Seen(NamedTuple):
    """A log as a walk over its batches shows it."""

    batches: tuple[tuple[BatchHeader, tuple[StoredRecord, ...]], ...]

    @property
    def records(self) -> dict[int, StoredRecord]:
        """By offset."""
        return {record.offset: record for _, records in self.batches for record in records}

    @property
    def compacted_end(self) -> int:
        """Behind the last batch that has lost records."""
        return max((h.next_offset for h, _ in self.batches if h.record_count <= h.last_offset_delta), default=0)


def seen(pieces: Iterable[tuple[BatchHeader, memoryview]]) -> Seen:
    """What the batches hold."""
    return Seen(tuple((header, tuple(decode_records(data, header))) for header, data in pieces))


def is_dense(found: Seen, end: int) -> str:
    """Batches cover the log up to `end` without a gap, and epochs never fall (I3)."""
    offset, epoch = found.batches[0][0].base_offset if found.batches else end, -1
    for header, records in found.batches:
        if header.base_offset != offset:
            return f"I3: {header.base_offset} follows {offset}"
        if header.leader_epoch < epoch:
            return f"I3: epoch {header.leader_epoch} follows {epoch} at {offset}"
        if header.is_hole and (records or header.producer_id >= 0):
            return f"S8: the hole at {offset} is none"
        offset, epoch = header.next_offset, header.leader_epoch
    return "" if offset == end else f"I3: the log ends at {end}, its batches at {offset}"


def why_not(
    model: CompactedModel, found: Seen, compacted_to: int, horizon: int, may_be_gone: Mapping[int, bool]
) -> str:
    """Why `found` is no compaction of `model`, "" = it is one. `compacted_to`: behind it nothing may be gone.
    `may_be_gone`: tombstones by offset whose time is over."""
    here = found.records
    written = {r.offset: r for batch in model.batches for r in batch.records}
    for offset, record in here.items():
        if written.get(offset) != record:
            return f"I14: offset {offset} is {record}, written was {written.get(offset)}"
    epochs = {batch.base: batch.epoch for batch in model.batches}
    boundaries = {batch.end for batch in model.batches} | {model.first}
    for header, _ in found.batches:
        if header.next_offset not in boundaries:
            return f"S8: a batch ends at {header.next_offset}, none that was written does"
        if epochs.get(header.base_offset) != header.leader_epoch:
            return f"S8: the batch at {header.base_offset} has epoch {header.leader_epoch}"
    first = found.batches[0][0].base_offset if found.batches else model.end
    newest: dict[bytes, int] = {}
    for offset, record in written.items():
        if record.key is not None:
            newest[record.key] = offset
    gone = [offset for offset in written if first <= offset and offset not in here]
    for offset in gone:
        record = written[offset]
        if offset >= compacted_to:
            return f"S8: {record} is gone, compacted was up to {compacted_to}"
        if record.key is None:
            return f"S8: {record} has no key and is gone"
        if newest[record.key] == offset:
            if record.value is not None:
                return f"S8: {record} is the newest of its key and is gone"
            if not may_be_gone.get(offset):
                return f"S8: the tombstone {record} is gone before its time"
            if offset >= horizon:
                return f"S8: the tombstone {record} is gone, the horizon is {horizon}"
            older = [o for o, r in here.items() if r.key == record.key and o < offset]
            if older:
                return f"S8: the tombstone {record} is gone, the record at {older} is not"
        elif not [o for o, r in written.items() if r.key == record.key and o > offset]:
            return f"S8: {record} is gone and nothing supersedes it"
    return ""


def left_over(found: Seen, below: int) -> str:
    """After a whole pass up to `below`: a key that stands twice there, "" = none does."""
    known: dict[bytes, int] = {}
    for offset, record in found.records.items():
        if offset >= below or record.key is None:
            continue
        if record.key in known:
            return f"S8: key {record.key!r} stands at {known[record.key]} and {offset}, both below {below}"
        known[record.key] = offset
    return ""


def remembered(model: CompactedModel, found: Seen, facts: Producers) -> str:
    """P2: without any snapshot, the batches that are left tell the same of the last batches of every producer that the
    log knows; "" = they do."""
    rows: Sequence[tuple[int, int, int, int, int]] = [
        (h.base_offset, h.next_offset, h.producer_id, h.producer_epoch, h.base_sequence) for h, _ in found.batches
    ]
    told = folded({}, rows)
    first = found.batches[0][0].base_offset if found.batches else model.end
    for pid, (epoch, window) in facts.items():
        wanted = tuple(entry for entry in window if entry[2] >= first)
        if wanted and (told.get(pid, (epoch, ()))[0], told.get(pid, (0, ()))[1][-len(wanted) :]) != (epoch, wanted):
            return f"P2: producer {pid} is {(epoch, wanted)}, the batches say {told.get(pid)}"
    return ""
