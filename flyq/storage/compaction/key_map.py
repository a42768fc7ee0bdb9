"""Maps each key in an offset range to its latest offset, in bounded memory.

An open-addressing hash table with a 12-byte digest and a 4-byte relative offset per slot: about 21 bytes per key at
maximum load, a tenth of what a dict would need.

Keys of up to 11 bytes are stored directly, longer ones as a salted 96-bit digest. A collision would lose a record; with
10 million keys its probability is below 1e-15 per compaction pass. Each pass uses a new secret 128-bit salt, so that
clients cannot craft collisions. The digest is SipHash-2-4 with the accelerator, and otherwise the slower BLAKE2s, which
the standard library has. Digests are never stored.

The methods that take a body or a run let the accelerator read keys in place. They use the same table as the others.
"""

from __future__ import annotations

import hashlib
import operator
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.host.huge_pages import zeroed_memory
from flyq.model.limits import MAX_RECORDS_PER_BATCH, MIN_COMPACTION_KEY_BYTES
from flyq.records.batch_scan import MAX_OFFSET
from flyq.records.decoding.slices import Slice, full_bytes
from flyq.records.header import BatchHeader
from flyq.records.reader import record_offsets

if accelerator.ENABLED:
    from flyq.storage.compaction import _key_map

DIGEST_SIZE = 12
SLOT_SIZE = DIGEST_SIZE + 4
SALT_SIZE = 16
MAX_KEY_MAP_OFFSETS = 2**31
"""The most offsets that one map can cover, because it stores them as 32-bit relative offsets."""
_MAX_UNHASHED_KEY = DIGEST_SIZE - 1
_LENGTH_BYTES = [bytes([length]) for length in range(DIGEST_SIZE)]
_HALF_SALT = SALT_SIZE // 2
assert MIN_COMPACTION_KEY_BYTES // SLOT_SIZE * 3 // 4 >= MAX_RECORDS_PER_BATCH

Latest: TypeAlias = tuple[bytearray, list[tuple[int, int]]]
"""A byte for each record, which is 1 unless the map has a later offset for its key, and the (index, offset delta) of
the tombstones among those records."""


class FilteredRun(NamedTuple):
    """What remains of the first `size` bytes of a run. The last four fields are as in `CompactionFilter`.

    `parts` has up to three pairs (bytes, whether they are unchanged): a leading hole, everything from the first kept
    batch to the last, and a trailing hole. Those holes are separate because they may merge with their neighbours.
    """

    size: int
    parts: list[tuple[bytes, bool]]
    records_before: int
    records_after: int
    tombstone_horizon: int
    last_tombstone: int


def _salted_blake2s(salt: bytes) -> Callable[[Buffer], bytes]:
    new_hasher = hashlib.blake2s(
        digest_size=DIGEST_SIZE, salt=salt[:_HALF_SALT], person=salt[_HALF_SALT:SALT_SIZE]
    ).copy

    def digest(key: Buffer) -> bytes:
        hasher = new_hasher()
        hasher.update(key)
        return hasher.digest()

    return digest


def slots_for(budget: int, offsets: int) -> int:
    """Return the number of slots for a map of at most `budget` bytes that covers `offsets` offsets."""
    return max(8, min(budget // SLOT_SIZE, offsets * 4 // 3 + 8))


class KeyMap:
    """A key map for offsets from `base_offset` on. At most three quarters of the slots are used."""

    __slots__ = ("_base", "_hash", "_memory", "_offsets", "_slots", "_table", "_used", "capacity")

    def __init__(self, base_offset: int, slots: int, salt: bytes) -> None:
        self._base = base_offset - 1  # relative offsets start at 1, because 0 marks an empty slot
        self._slots = slots
        self._used = 0
        self._memory = zeroed_memory(slots * SLOT_SIZE)
        self._offsets = memoryview(self._memory).cast("I")[DIGEST_SIZE // 4 :: SLOT_SIZE // 4]
        if accelerator.ENABLED:
            self._table = _key_map.KeyTable(self._memory, salt, self._base)
        self._hash = self._table.digest if accelerator.ENABLED else _salted_blake2s(salt)
        self.capacity = slots * 3 // 4

    def __len__(self) -> int:
        return self._used

    @property
    def size(self) -> int:
        """The size of the table in bytes."""
        return self._slots * SLOT_SIZE

    def has_room(self, keys: int) -> bool:
        """Return whether `keys` more keys fit, even if all of them are new."""
        return self._used + keys <= self.capacity

    def put(self, newest: Mapping[bytes, int]) -> None:
        """Store the offset of each key. The offsets must exceed all earlier ones, and the keys must fit."""
        memory, offsets, slots, base = self._memory, self._offsets, self._slots, self._base
        for (_, offset), digest in zip(newest.items(), self._digests_of(newest), strict=True):
            slot = hash(digest) % slots
            while offsets[slot] and memory[slot * SLOT_SIZE : slot * SLOT_SIZE + DIGEST_SIZE] != digest:
                slot += 1
                if slot == slots:
                    slot = 0
            if not offsets[slot]:
                if self._used >= self.capacity:
                    raise ValueError(f"the key map is full ({self._used} keys)")
                self._used += 1
                memory[slot * SLOT_SIZE : slot * SLOT_SIZE + DIGEST_SIZE] = digest
            offsets[slot] = offset - base

    def put_body(self, header: BatchHeader, body: Buffer) -> bool:
        """Like `put`, for the result of `slices.body_in_place`.

        Returns False and stores nothing if the keys may not fit, or if the batch must be decoded instead.
        """
        count = header.record_count
        if not self.has_room(count):
            return False
        added = self._table.put(body, header.magic, count, header.last_offset_delta, header.base_offset - self._base)
        if added < 0:
            return False
        self._used += added
        return True

    def put_run(self, run: Buffer, limit: int) -> tuple[int, int]:
        """Like `put_body`, for the first batches of a verified run. Return their size, which may be 0, and end offset.

        Stops at the offset `limit`, at a batch whose keys may not fit, and at one that is large, compressed, malformed
        or part of a transaction.
        """
        if not accelerator.ENABLED:
            return 0, 0
        size, next_offset, added = self._table.put_run(run, min(limit, MAX_OFFSET), self.capacity - self._used)
        self._used += added
        return size, next_offset

    def filter_run(
        self, run: Buffer, limit: int, expired: int, protected: Container[int], evicted: Container[int]
    ) -> FilteredRun | None:
        """Filter the first batches of a verified run as `CompactionFilter` does. Return None if there are none.

        Stops at the offset `limit`, at another leader epoch, at a batch that must be rewritten or keep only its header,
        and at one that is large, compressed, malformed or part of a transaction.
        """
        found = self._table.filter_run(run, limit, expired, protected, evicted) if accelerator.ENABLED else None
        return None if found is None else FilteredRun(*found)

    def latest_in_body(self, header: BatchHeader, body: Buffer) -> Latest | None:
        """Look up the records in the result of `slices.body_in_place`. Return None if it must be decoded instead."""
        base = header.base_offset - self._base
        return self._table.latest(body, header.magic, header.record_count, header.last_offset_delta, base)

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
        if not self._used:
            return [-1] * len(keys)
        memory, offsets, slots, base = self._memory, self._offsets, self._slots, self._base
        found: list[int] = []
        for digest in self._digests_of(keys):
            slot = hash(digest) % slots
            while (relative := offsets[slot]) and memory[slot * SLOT_SIZE : slot * SLOT_SIZE + DIGEST_SIZE] != digest:
                slot += 1
                if slot == slots:
                    slot = 0
            found.append(base + relative if relative else -1)
        if None in keys:
            return [-1 if key is None else offset for key, offset in zip(keys, found, strict=True)]
        return found

    def _digests_of(self, keys: Iterable[bytes | None]) -> list[bytes]:
        """Return a 12-byte digest of each key, and a placeholder for None."""
        digest, length_bytes, result = self._hash, _LENGTH_BYTES, []
        for key in keys:
            if key is None:
                result.append(b"")
            elif len(key) <= _MAX_UNHASHED_KEY:
                result.append(key.ljust(_MAX_UNHASHED_KEY, b"\0") + length_bytes[len(key)])
            else:
                result.append(digest(full_bytes(key)))
        return result
