"""A minimal model of a compacted log: all records ever written, and which of them must be retained.

The model has no segments, compaction passes or key maps.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from flyq.records.header import BatchHeader
from flyq.records.markers import is_marker
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records
from tests.sim.log_model import Producers


class Transaction(NamedTuple):
    """A transaction's unique number, producer id, producer epoch and final outcome."""

    number: int
    producer: int
    epoch: int
    commits: bool


class WrittenBatch(NamedTuple):
    """A batch as it was appended. A marker has no records, so `offsets` gives its length."""

    base: int
    epoch: int
    records: tuple[StoredRecord, ...]
    producer: tuple[int, int, int] = (-1, -1, -1)
    transaction: Transaction | None = None
    offsets: int = 0

    @property
    def end(self) -> int:
        """The offset after the last record."""
        return self.base + (self.offsets or len(self.records))


class CompactedModel(NamedTuple):
    """All batches that were appended and not truncated.

    `start` is the log start offset. Data below `flushed` survives a power cut. `initial_producers` is the producer
    state before the first batch.
    """

    batches: tuple[WrittenBatch, ...] = ()
    first: int = 0
    start: int = 0
    flushed: int = 0
    high_watermark: int = 0
    initial_producers: Producers = {}  # noqa: RUF012 - never changed

    @property
    def end(self) -> int:
        """Offset of the next record."""
        return self.batches[-1].end if self.batches else self.first

    def truncated(self, end: int) -> CompactedModel:
        """Return the model without the batches after `end`."""
        kept = tuple(batch for batch in self.batches if batch.end <= end)
        return self._replace(
            batches=kept,
            start=min(self.start, end),
            flushed=min(self.flushed, end),
            high_watermark=min(self.high_watermark, end),
        )

    def producers(self) -> Producers:
        """Return the producer state after all batches (P2)."""
        return replay_producers(self.initial_producers, ((b.base, b.end, *b.producer) for b in self.batches))


def replay_producers(initial_producers: Producers, batches: Iterable[tuple[int, int, int, int, int]]) -> Producers:
    """Return the last five batches of each producer's last contiguous sequence (P2).

    Each batch is (base offset, end offset, producer id, epoch, first sequence).
    """
    runs = {pid: (epoch, list(window)) for pid, (epoch, window) in initial_producers.items()}
    for base, end, pid, epoch, first in batches:
        if pid < 0:
            continue
        last = (first + end - base - 1) % 2**31
        before = runs.get(pid)
        if before is None or before[0] != epoch or (before[1][-1][1] + 1) % 2**31 != first:
            runs[pid] = before = (epoch, [])
        before[1].append((first, last, base))
    return {pid: (epoch, tuple(run[-5:])) for pid, (epoch, run) in runs.items()}


class LogContents(NamedTuple):
    """The batches and records found by reading a whole log."""

    batches: tuple[tuple[BatchHeader, tuple[StoredRecord, ...]], ...]

    @property
    def records(self) -> dict[int, StoredRecord]:
        """By offset."""
        return {record.offset: record for _, records in self.batches for record in records}

    @property
    def compacted_end(self) -> int:
        """The end offset of the last batch from which records were removed."""
        headers = [header for header, _ in self.batches if not is_marker(header)]
        return max((h.next_offset for h in headers if h.record_count <= h.last_offset_delta), default=0)


def decode_batches(pieces: Iterable[tuple[BatchHeader, memoryview]]) -> LogContents:
    """Decode the batches."""
    return LogContents(tuple((header, tuple(decode_records(data, header))) for header, data in pieces))


def contiguity_problem(found: LogContents, end: int) -> str:
    """Describe a gap before `end` or a decreasing epoch (I3). Return "" if there is none."""
    offset, epoch = found.batches[0][0].base_offset if found.batches else end, -1
    for header, records in found.batches:
        if header.base_offset != offset:
            return f"I3: {header.base_offset} follows {offset}"
        if header.leader_epoch < epoch:
            return f"I3: epoch {header.leader_epoch} follows {epoch} at {offset}"
        if header.is_hole and (records or header.producer_id >= 0):
            return f"S8: the hole batch at {offset} has records or a producer"
        offset, epoch = header.next_offset, header.leader_epoch
    return "" if offset == end else f"I3: the log ends at {end}, its batches at {offset}"


def compaction_problem(
    model: CompactedModel, found: LogContents, compacted_to: int, horizon: int, expired_tombstones: Mapping[int, bool]
) -> str:
    """Explain why `found` is not a valid compaction of `model`, or return "" if it is.

    No record at or above `compacted_to` may be missing. `expired_tombstones` says, by offset, whether a tombstone's
    retention has ended.
    """
    retained = found.records
    written = {r.offset: r for batch in model.batches for r in batch.records}
    for offset, record in retained.items():
        if written.get(offset) != record:
            return f"I14: offset {offset} is {record}, expected {written.get(offset)}"
    epochs = {batch.base: batch.epoch for batch in model.batches}
    boundaries = {batch.end for batch in model.batches} | {model.first}
    for header, _ in found.batches:
        if header.next_offset not in boundaries:
            return f"S8: a batch ends at {header.next_offset}, where no written batch ends"
        if epochs.get(header.base_offset) != header.leader_epoch:
            return f"S8: the batch at {header.base_offset} has epoch {header.leader_epoch}"
    first = found.batches[0][0].base_offset if found.batches else model.end
    newest: dict[bytes, int] = {}
    for offset, record in written.items():
        if record.key is not None:
            newest[record.key] = offset
    removed = [offset for offset in written if first <= offset and offset not in retained]
    for offset in removed:
        record = written[offset]
        if offset >= compacted_to:
            return f"S8: {record} is gone, but compaction only reached {compacted_to}"
        if record.key is None:
            return f"S8: {record} has no key and is gone"
        if newest[record.key] == offset:
            if record.value is not None:
                return f"S8: {record} is the newest of its key and is gone"
            if not expired_tombstones.get(offset):
                return f"S8: the tombstone {record} is gone before its retention ended"
            if offset >= horizon:
                return f"S8: the tombstone {record} is gone, the horizon is {horizon}"
            older = [o for o, r in retained.items() if r.key == record.key and o < offset]
            if older:
                return f"S8: the tombstone {record} is gone, the record at {older} is not"
        elif not [o for o, r in written.items() if r.key == record.key and o > offset]:
            return f"S8: {record} is gone and nothing supersedes it"
    return ""


def duplicate_key_problem(found: LogContents, below: int) -> str:
    """Describe a key that occurs twice below `below` after a complete pass. Return "" if there is none."""
    known: dict[bytes, int] = {}
    for offset, record in found.records.items():
        if offset >= below or record.key is None:
            continue
        if record.key in known:
            return f"S8: key {record.key!r} occurs at {known[record.key]} and {offset}, both below {below}"
        known[record.key] = offset
    return ""


def producer_recovery_problem(model: CompactedModel, found: LogContents, producer_state: Producers) -> str:
    """Describe a producer whose last batches cannot be recovered without a snapshot (P2).

    Return "" if there is none.
    """
    rows: Sequence[tuple[int, int, int, int, int]] = [
        (h.base_offset, h.next_offset, h.producer_id, h.producer_epoch, h.base_sequence)
        for h, _ in found.batches
        if not is_marker(h)
    ]
    replayed = replay_producers({}, rows)
    first = found.batches[0][0].base_offset if found.batches else model.end
    for pid, (epoch, window) in producer_state.items():
        expected = tuple(entry for entry in window if entry[2] >= first)
        if expected and (replayed.get(pid, (epoch, ()))[0], replayed.get(pid, (0, ()))[1][-len(expected) :]) != (
            epoch,
            expected,
        ):
            return f"P2: producer {pid} is {(epoch, expected)}, the batches give {replayed.get(pid)}"
    return ""
