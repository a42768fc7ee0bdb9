"""Maps each key in an offset range to its latest offset, in bounded memory.

An open-addressing hash table with a 12-byte digest and a 4-byte relative offset per slot: about 21 bytes per key at
maximum load, a tenth of what a dict would need.

The digest is a salted hash. A collision would lose a record; with 10 million keys its probability is below 1e-15 per
compaction pass. Each pass uses a new secret 128-bit salt, so that clients cannot craft collisions. Digests are never
stored.

The methods that take a body or a run read keys in place. The others serve batches that must be decoded in slices.
"""

from __future__ import annotations

import operator
from collections.abc import Container, Mapping, Sequence
from typing import TypeAlias

from flyq.host.filesystem import Buffer
from flyq.host.huge_pages import zeroed_memory
from flyq.model.limits import MAX_RECORDS_PER_BATCH, MIN_COMPACTION_KEY_BYTES
from flyq.records.batch_scan import MAX_OFFSET
from flyq.records.decoding.slices import Slice, full_bytes
from flyq.records.header import BatchHeader
from flyq.records.reader import record_offsets
from flyq.storage.compaction.key_table import SALT_SIZE as SALT_SIZE
from flyq.storage.compaction.key_table import SLOT_SIZE as SLOT_SIZE
from flyq.storage.compaction.key_table import KeyTable
from flyq.storage.compaction.run_filter import FilteredRun

MAX_KEY_MAP_OFFSETS = 2**31
"""The most offsets that one map can cover, because it stores them as 32-bit relative offsets."""
assert MIN_COMPACTION_KEY_BYTES // SLOT_SIZE * 3 // 4 >= MAX_RECORDS_PER_BATCH

Latest: TypeAlias = tuple[bytearray, list[tuple[int, int]]]
"""A byte for each record, which is 1 unless the map has a later offset for its key, and the (index, offset delta) of
the tombstones among those records."""


def slots_for(budget: int, offsets: int) -> int:
    """Return the number of slots for a map of at most `budget` bytes that covers `offsets` offsets."""
    return max(8, min(budget // SLOT_SIZE, offsets * 4 // 3 + 8))


class KeyMap:
    """A key map for offsets from `base_offset` on. At most three quarters of the slots are used."""

    __slots__ = ("_table", "capacity", "size")

    def __init__(self, base_offset: int, slots: int, salt: bytes) -> None:
        self.size = slots * SLOT_SIZE
        """The size of the table in bytes."""
        self._table = KeyTable(zeroed_memory(self.size), salt, base_offset - 1)
        self.capacity = self._table.capacity

    def __len__(self) -> int:
        return self._table.used

    def has_room(self, keys: int) -> bool:
        """Return whether `keys` more keys fit, even if all of them are new."""
        return self._table.used + keys <= self.capacity

    def put(self, newest: Mapping[bytes, int]) -> None:
        """Store the offset of each key. The offsets must exceed all earlier ones, and the keys must fit."""
        for key, offset in newest.items():
            self._table.put(full_bytes(key), offset)

    def put_body(self, header: BatchHeader, body: Buffer) -> bool:
        """Like `put`, for the result of `slices.body_in_place`.

        Returns False and stores nothing if the keys may not fit, or if the body is malformed.
        """
        count, delta = header.record_count, header.last_offset_delta
        return self._table.put_body(body, header.magic, count, delta, header.base_offset)

    def put_run(self, run: Buffer, limit: int) -> tuple[int, int]:
        """Like `put_body`, for the first batches of a verified run. Return their size, which may be 0, and end offset.

        Stops at the offset `limit`, at a batch whose keys may not fit, and at one that is large, compressed, malformed
        or part of a transaction.
        """
        return self._table.put_run(run, min(limit, MAX_OFFSET))

    def filter_run(
        self, run: Buffer, limit: int, expired: int, protected: Container[int], evicted: Container[int]
    ) -> FilteredRun | None:
        """Filter the first batches of a verified run as `CompactionFilter` does. Return None if there are none."""
        filtered = FilteredRun(self._table, run, limit, expired, protected, evicted)
        return filtered if filtered.size else None

    def latest_in_body(self, header: BatchHeader, body: Buffer) -> Latest | None:
        """Look up the records in the result of `slices.body_in_place`. Return None if it is malformed."""
        return self._table.latest(body, header.magic, header.record_count, header.last_offset_delta, header.base_offset)

    def latest_in_slice(self, batch_slice: Slice) -> Latest:
        """Look up decoded records."""
        header, columns, _ = batch_slice
        keys, values = columns.keys, columns.values
        if keys is None:
            return bytearray(b"\1" * len(values)), []
        offsets = record_offsets(header, columns)
        latest = bytearray(map(operator.le, self.newest(keys), offsets))
        if None not in values:
            return latest, []
        tombstones = (i for i, value in enumerate(values) if value is None and keys[i] is not None and latest[i])
        return latest, [(i, offsets[i] - header.base_offset) for i in tombstones]

    def newest(self, keys: Sequence[bytes | None]) -> list[int]:
        """Return the latest offset of each key, or -1 for None and for keys that are not in the map."""
        newest = self._table.newest
        return [-1 if key is None else newest(full_bytes(key)) for key in keys]
