"""The hash table of a `key_map.KeyMap`, which reads the keys of an uncompressed body in place.

It uses open addressing. A slot has two words: 64 bits of a key's digest, then 32 more bits and the relative offset.
"""

from __future__ import annotations

from typing import Any

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.model.limits import KIB
from flyq.records.batch_scan import BatchCursor
from flyq.records.formats.walker import ROWS, Walker
from flyq.records.header import CONTROL, HEADER_SIZE, TRANSACTIONAL

SLOT_SIZE = 16
SALT_SIZE = 16

_HEADER_SIZE, _IN_TRANSACTION = HEADER_SIZE, TRANSACTIONAL | CONTROL
_OFFSET_MASK = 2**32 - 1
_RELEASE_GIL_RECORDS = 32  # for fewer, reacquiring the GIL costs more than the work
_MAX_PLAIN_BYTES = 64 * KIB  # well within the limits of `slices.body_in_place`
_WORDS_PER_PAGE = 512


class KeyTable:
    """Maps keys to offsets above `origin`, in zeroed `memory`. For one thread.

    Attributes:
        used: The number of keys.
        capacity: The most keys: three quarters of the slots, so a search always ends at an empty one.
    """

    def __init__(self, memory: Any, salt: bytes, origin: raw.i64) -> None:
        self._view = memoryview(memory)
        if not 0 < len(self._view) < SLOT_SIZE * 2**31 or len(self._view) % SLOT_SIZE or len(salt) != SALT_SIZE:
            raise ValueError("the size of the key map's memory or salt is wrong")
        self._words, self._slots = raw.words_of(self._view), len(self._view) // SLOT_SIZE
        self._salt_object, self.origin = salt, origin
        self._salt = self._salt_object
        self._digest_view = memoryview(bytearray(SLOT_SIZE * ROWS))
        self._digests = raw.words_of(self._digest_view)
        self.used, self.capacity = 0, self._slots * 3 // 4
        self.walker = Walker()
        self.walker.reserve(ROWS, 0)
        state: raw.ThreadState = raw.release_gil(True)
        self._touch_pages()
        raw.acquire_gil(state)

    def _touch_pages(self) -> None:
        """The first access to a huge page can be slow, and must not happen with the GIL."""
        at: raw.i64 = 0
        while at < 2 * self._slots:
            self._words[at] = 0
            at += _WORDS_PER_PAGE

    def put(self, key: Buffer, offset: raw.i64) -> None:
        """Store a key's offset. Raises `ValueError` if a new key does not fit, or the offset is out of range."""
        if not self.origin < offset or offset - 1 - self.origin >= _OFFSET_MASK:
            raise ValueError(f"offset {offset} is outside the key map")
        self._hash_key(key)
        if self.used == self.capacity and not self._words[self._find(0) + 1]:
            raise ValueError(f"the key map is full ({self.used} keys)")
        self._store(0, offset - self.origin)

    def newest(self, key: Buffer) -> int:
        """Return a key's offset, or -1."""
        self._hash_key(key)
        relative: raw.i64 = self._words[self._find(0) + 1] & _OFFSET_MASK
        return self.origin + relative if relative else -1

    def put_body(self, body: Buffer, magic: raw.i64, count: raw.i64, delta: raw.i64, base_offset: raw.i64) -> bool:
        """Store the offsets of a body's keys. Return False and store nothing if it is malformed or may not fit."""
        view = memoryview(body)
        self.walker.start(raw.bytes_of(view), 0, len(view), magic, count, delta)
        return self._put_walked(self.walker, base_offset)

    def put_run(self, run: Buffer, limit: raw.i64) -> tuple[int, int]:
        """See `KeyMap.put_run`."""
        batch: BatchCursor = BatchCursor(run)
        next_offset: raw.i64 = 0
        while self.start_batch(batch, limit) and (not batch.count or self._put_walked(self.walker, batch.offset)):
            batch.at += batch.size
            next_offset = batch.next_offset
        return batch.at, next_offset

    def latest(
        self, body: Buffer, magic: raw.i64, count: raw.i64, delta: raw.i64, base_offset: raw.i64
    ) -> tuple[bytearray, list[tuple[int, int]]] | None:
        """Return a body's `key_map.Latest`, or None if it is malformed."""
        view = memoryview(body)
        walker: Walker = self.walker
        walker.start(raw.bytes_of(view), 0, len(view), magic, count, delta)
        latest: bytearray = raw.new_buffer(0 if walker.problem else count)
        flags: raw.Output = raw.output_of(latest)
        state: raw.ThreadState = raw.release_gil(count >= _RELEASE_GIL_RECORDS)
        has_tombstones: raw.Flag = self._mark_latest(walker, base_offset, flags)
        raw.acquire_gil(state)
        if walker.problem:
            return None
        return latest, _list_tombstones(walker, flags) if has_tombstones else []

    def start_batch(self, batch: BatchCursor, limit: raw.i64) -> raw.Flag:
        """Start the walker on the next batch, if it is small, uncompressed, outside transactions and below `limit`."""
        if not batch.read() or batch.codec or batch.attributes & _IN_TRANSACTION:
            return False
        if batch.size > _MAX_PLAIN_BYTES or batch.next_offset > limit:
            return False
        self.walker.start(
            batch.data, batch.at + _HEADER_SIZE, batch.at + batch.size, batch.magic, batch.count, batch.delta
        )
        return True

    def read_keys(self, walker: Walker) -> raw.i64:
        """Like `Walker.read`, but also hash the keys, and start to load their slots."""
        rows: raw.i64 = walker.read(0)
        row: raw.i64
        for row in range(rows):
            if walker.key_sizes[row] >= 0:
                raw.keyed_hash(self._digests, 2 * row, self._salt, walker.data, walker.keys[row], walker.key_sizes[row])
                raw.prefetch_word(self._words, self._first_slot(row))
        return rows

    def is_superseded(self, row: raw.i64, base_offset: raw.i64, delta: raw.i64) -> raw.Flag:
        """Whether the key that `read_keys` found in `row` has a later offset than this."""
        relative: raw.i64 = self._words[self._find(row) + 1] & _OFFSET_MASK
        return relative != 0 and self.origin + relative - delta > base_offset

    def _hash_key(self, key: Buffer) -> None:
        view = memoryview(key)
        data: raw.Bytes = raw.bytes_of(view)
        size: raw.i64 = len(view)
        state: raw.ThreadState = raw.release_gil(size > _MAX_PLAIN_BYTES)
        raw.keyed_hash(self._digests, 0, self._salt, data, 0, size)
        raw.acquire_gil(state)

    def _first_slot(self, row: raw.i64) -> raw.i64:
        """The 32 bits of a digest that are not stored choose its slot. Return the index of that slot's first word."""
        return 2 * ((self._digests[2 * row + 1] & _OFFSET_MASK) * self._slots >> 32)

    def _find(self, row: raw.i64) -> raw.i64:
        """Like `_first_slot`, for the slot of a digest, or else the empty one that it would get."""
        words: raw.Words = self._words
        first: raw.u64 = self._digests[2 * row]
        second: raw.u64 = self._digests[2 * row + 1] >> 32
        at: raw.i64 = self._first_slot(row)
        while words[at + 1] and (words[at] != first or words[at + 1] >> 32 != second):
            at += 2
            if at == 2 * self._slots:
                at = 0
        return at

    def _store(self, row: raw.i64, relative: raw.u64) -> None:
        """Relative offsets start at 1, so only an empty slot has a second word of 0."""
        at: raw.i64 = self._find(row)
        if not self._words[at + 1]:
            self.used += 1
        self._words[at], self._words[at + 1] = self._digests[2 * row], self._digests[2 * row + 1] >> 32 << 32 | relative

    def _put_walked(self, walker: Walker, base_offset: raw.i64) -> raw.Flag:
        if walker.count > self.capacity - self.used or base_offset <= self.origin:
            return False
        if base_offset - 1 - self.origin >= _OFFSET_MASK - walker.last_offset_delta:
            return False
        state: raw.ThreadState = raw.release_gil(walker.count >= _RELEASE_GIL_RECORDS)
        self._put_keys(walker, base_offset - self.origin)
        raw.acquire_gil(state)
        return not walker.problem

    def _put_keys(self, walker: Walker, base: raw.i64) -> None:
        while walker.read(0):  # a malformed body must not supersede any record
            pass
        if walker.problem:
            return
        walker.rewind()
        rows: raw.i64
        row: raw.i64
        while rows := self.read_keys(walker):
            for row in range(rows):
                if walker.key_sizes[row] >= 0:
                    self._store(row, base + walker.offsets[row])

    def _mark_latest(self, walker: Walker, base_offset: raw.i64, flags: raw.Output) -> raw.Flag:
        """Set a flag for each record that is not superseded. Return whether one of those is a tombstone."""
        has_tombstones: raw.Flag = False
        rows: raw.i64
        row: raw.i64
        while rows := self.read_keys(walker):
            for row in range(rows):
                has_key: raw.Flag = walker.key_sizes[row] >= 0
                is_latest: raw.Flag = not (has_key and self.is_superseded(row, base_offset, walker.offsets[row]))
                flags[walker.number - rows + row] = is_latest
                has_tombstones |= has_key and is_latest and walker.value_sizes[row] < 0
        return has_tombstones


def _list_tombstones(walker: Walker, flags: raw.Bytes) -> list[tuple[int, int]]:
    found = []
    rows: raw.i64
    row: raw.i64
    walker.rewind()
    while rows := walker.read(0):
        for row in range(rows):
            number: raw.i64 = walker.number - rows + row
            if walker.value_sizes[row] < 0 <= walker.key_sizes[row] and flags[number]:
                found.append((number, walker.offsets[row]))
    return found
