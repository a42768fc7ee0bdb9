"""A broker's log of one `__consumer_offsets` partition: a list of real batches, whose tail can be lost."""

from __future__ import annotations

from functools import lru_cache

from flyq.groups.offset_records import decode_offset_record
from flyq.groups.offsets_log import Step, batch_of, next_step, rebuilt_batches
from flyq.metadata.image.group_image import OffsetEntry, OffsetsPartition
from flyq.metadata.image.records import GroupsChanged
from flyq.records.header import check_batch, parse_header
from flyq.records.reader import decode_records

Key = tuple[bytes, int, int]

# The oracle reads every log again and again, and all brokers hold the same batches.
_offset_record = lru_cache(20_000)(decode_offset_record)


@lru_cache(20_000)
def _decoded(epoch: int, data: bytes) -> list[tuple[int, tuple[int, bytes | None, bytes | None]]]:
    return [(r.offset, (epoch, r.key, r.value)) for r in decode_records(data, check_batch(data, 0, len(data)))]


class OffsetsLog:
    """Each item of `batches` is (base offset, next offset, leader epoch, bytes)."""

    def __init__(self) -> None:
        self.batches: list[tuple[int, int, int, bytes]] = []
        self.flushed = 0
        self.rebuilds = 0
        self.behind = False
        """Whether the log ends before the snapshot that its broker started from. The next batch rebuilds it."""

    @property
    def end(self) -> int:
        return self.batches[-1][1] if self.batches else 0

    def append(self, record: GroupsChanged, state: OffsetsPartition) -> None:
        """O5; `state` is the partition after the command."""
        step = next_step(record, self.end)
        self.behind = False
        if step is Step.APPEND:
            self._put(batch_of(record))
        elif step is Step.REBUILD:
            self.rebuild(state)

    def rebuild(self, state: OffsetsPartition) -> None:
        self.rebuilds += 1
        self.behind = False
        self.batches.clear()
        for batch in rebuilt_batches(state):
            self._put(batch)
        assert self.end == state.next_offset
        self.flushed = len(self.batches)

    def _put(self, batch: bytearray) -> None:
        header = parse_header(batch)
        assert header.base_offset == self.end, "offsets are not contiguous"
        assert not self.batches or header.leader_epoch >= self.batches[-1][2], "a leader epoch decreases"
        self.batches.append((header.base_offset, header.last_offset + 1, header.leader_epoch, bytes(batch)))

    def power_cut(self, kept: int) -> None:
        """Keep the first `kept` batches, and at least all flushed ones."""
        del self.batches[max(kept, self.flushed) :]

    def records(self) -> dict[int, tuple[int, bytes | None, bytes | None]]:
        """Log offset -> (leader epoch, key, value)."""
        return {offset: record for _, _, epoch, data in self.batches for offset, record in _decoded(epoch, data)}

    def fold(self) -> dict[Key, OffsetEntry]:
        """Return the latest entry of each key."""
        latest: dict[Key, OffsetEntry] = {}
        for offset, (_, key, value) in self.records().items():
            found = _offset_record(key, value, offset)
            name = (found.group, found.topic_id, found.partition)
            if found.entry is None:
                latest.pop(name, None)
            else:
                latest[name] = found.entry
        return latest
