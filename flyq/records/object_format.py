"""The format of an object in the remote store: blocks of batches as stored (U3), and then their index. No I/O.

The index lists the aborted batches of each block, so a block can be filtered without any other state. See
docs/reference/file-formats.md for the bytes.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_right
from collections.abc import Callable
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import Buffer
from flyq.model.limits import MAX_BATCH_BYTES, MIB
from flyq.model.remote_log import Epochs, Unmarked
from flyq.records.batch_scan import scan_run
from flyq.records.header import CONTROL, HEADER_SIZE, TRANSACTIONAL, BatchHeader, parse_header
from flyq.records.isolation.visibility import IsAborted
from flyq.records.verified_runs import list_headers

BLOCK_BYTES = MIB
"""The most bytes of batches in a block, unless it has only one. A fetch of the default size then reads it whole."""
VERSION = 1
_MAGIC = b"FQRO"
_ENTRY = struct.Struct(">qqIIIH")
"""A block: next offset, largest timestamp, bytes of batches, aborted ranges, checksum, and the union of attributes."""
_TRAILER = struct.Struct(">qIH4s")
"""The first offset, number of blocks, version and magic. The checksum of the index follows."""
_CRC_SIZE = 4
_RANGE = struct.Struct(">qq")
_TAIL_BYTES = 4096
_SCAN_BATCHES = 2048
"""The batches per call of compiled code, which keeps the GIL."""


class DamagedObject(Exception):
    """The bytes are not those that were uploaded."""


class UnknownVersion(Exception):
    """The object is intact, but a later release wrote it."""


class BlockEntry(NamedTuple):
    """A block of the offsets [base_offset, next_offset), which has `size` bytes at `position` of its object.

    Attributes:
        attributes: The union of its batches' attribute bits.
        aborted: The first and the next offset of each range of aborted batches, in order.
    """

    base_offset: int
    next_offset: int
    position: int
    size: int
    crc: int
    max_timestamp: int
    attributes: int
    aborted: array[int]

    @property
    def has_transactions(self) -> bool:
        """Whether a batch is a marker, or part of a transaction."""
        return bool(self.attributes & (TRANSACTIONAL | CONTROL))

    def is_aborted(self, header: BatchHeader) -> bool:
        """Like `Log.is_aborted`, for a batch of this block."""
        return bisect_right(self.aborted, header.base_offset) % 2 == 1


class EncodedObject(NamedTuple):
    """An object of the offsets up to `next_offset`: `size` bytes of batches, and `index_size` of index.

    Attributes:
        max_timestamp: The largest timestamp of its batches, but at least -1.
        epochs: Each leader epoch of its batches, with the first offset that it has in this object.
        transactional: Whether a batch is a marker, or part of a transaction.
        unmarked: The transactions in this or an earlier object whose markers follow `next_offset`.
    """

    data: Buffer
    next_offset: int
    size: int
    index_size: int
    max_timestamp: int
    epochs: Epochs
    transactional: bool
    unmarked: Unmarked


class ObjectWriter:
    """Builds one object in memory, from consecutive reads. It can run in a worker thread.

    `unmarked` is that of the previous object.

    Attributes:
        next_offset: The offset after the last batch, or -1 if there is none.
    """

    def __init__(self, block_bytes: int = BLOCK_BYTES, unmarked: Unmarked = ()) -> None:
        self._block_bytes = block_bytes
        self._unmarked = {transaction[0]: transaction for transaction in unmarked}
        self._data = bytearray()
        self._entries = bytearray()
        self._ranges = bytearray()
        self._epochs: list[tuple[int, int]] = []
        self._base_offset = self.next_offset = self._max_timestamp = -1
        self._attributes = 0
        self._begin_block()

    @property
    def size(self) -> int:
        """The bytes of the batches so far."""
        return len(self._data)

    def _begin_block(self) -> None:
        self._block_position = len(self._data)
        self._block_timestamp, self._block_attributes = -1, 0
        self._aborted: list[list[int]] = []

    def add(self, data: Buffer, is_aborted: IsAborted) -> None:
        """Append verified batches that were read below the last stable offset.

        `is_aborted` is called only for transactional batches, and may be None if there are none. Its errors propagate.
        Raises `ValueError` if the batches do not continue the earlier ones.
        """
        view = memoryview(data)
        while view:
            first = parse_header(view)
            if not self._data:
                self._base_offset = self.next_offset = first.base_offset
            used = len(self._data) - self._block_position
            fitting = view[: max(self._block_bytes - used, 0)]
            run = scan_run(fitting, self.next_offset, epoch=first.leader_epoch, max_batches=_SCAN_BATCHES)
            if not run.size and used:
                self._end_block()
                continue
            if not run.size and not (run := scan_run(view, self.next_offset, max_batches=1)).size:
                raise ValueError(f"no whole batch starts at offset {self.next_offset}")
            if run.attributes & TRANSACTIONAL:
                self._note_transactions(view[: run.size], is_aborted)
            if not self._epochs or self._epochs[-1][0] != first.leader_epoch:
                self._epochs.append((first.leader_epoch, first.base_offset))
            self._data += view[: run.size]
            self._block_timestamp = max(self._block_timestamp, run.max_timestamp)
            self._block_attributes |= run.attributes & 0xFFFF
            self.next_offset, view = run.next_offset, view[run.size :]

    def _note_transactions(self, run: Buffer, is_aborted: IsAborted) -> None:
        if is_aborted is None:
            raise ValueError(f"the outcome of the transactions from offset {self.next_offset} on is unknown")
        for _, header in list_headers(run):
            if header.attributes & CONTROL:
                self._unmarked.pop(header.producer_id, None)
            elif header.attributes & TRANSACTIONAL:
                aborted = is_aborted(header)
                self._unmarked[header.producer_id] = header.producer_id, header.producer_epoch, not aborted
                if aborted and self._aborted and self._aborted[-1][1] == header.base_offset:
                    self._aborted[-1][1] = header.next_offset
                elif aborted:
                    self._aborted.append([header.base_offset, header.next_offset])

    def _end_block(self) -> None:
        size = len(self._data) - self._block_position
        self._ranges += b"".join(_RANGE.pack(*bounds) for bounds in self._aborted)
        with memoryview(self._data) as view:
            crc = crc32c(view[self._block_position :])
        self._entries += _ENTRY.pack(
            self.next_offset, self._block_timestamp, size, len(self._aborted), crc, self._block_attributes
        )
        self._max_timestamp = max(self._max_timestamp, self._block_timestamp)
        self._attributes |= self._block_attributes
        self._begin_block()

    def finish(self) -> EncodedObject:
        """Return the object. Raises `ValueError` if it has no batch."""
        if not self.size:
            raise ValueError("an object needs at least one batch")
        if len(self._data) > self._block_position:
            self._end_block()
        size, blocks = len(self._data), len(self._entries) // _ENTRY.size
        index = self._entries + self._ranges + _TRAILER.pack(self._base_offset, blocks, VERSION, _MAGIC)
        index += crc32c(index).to_bytes(_CRC_SIZE, "big")
        self._data += index
        transactions = bool(self._attributes & (TRANSACTIONAL | CONTROL)), tuple(self._unmarked.values())
        return EncodedObject(
            self._data, self.next_offset, size, len(index), self._max_timestamp, tuple(self._epochs), *transactions
        )


def parse_index(data: Buffer, batch_bytes: int) -> list[BlockEntry]:
    """Return the blocks of an object, given the index that follows them. Raises `DamagedObject` or `UnknownVersion`."""
    view = memoryview(data)
    trailer_at = len(view) - _TRAILER.size - _CRC_SIZE
    if trailer_at < 0 or crc32c(view[:-_CRC_SIZE]) != int.from_bytes(view[-_CRC_SIZE:], "big"):
        raise DamagedObject("its index has a wrong checksum")
    offset, count, version, magic = _TRAILER.unpack_from(view, trailer_at)
    if magic == _MAGIC and version > VERSION:
        raise UnknownVersion(f"it has format {version}; upgrade this broker")
    ranges_at = count * _ENTRY.size
    if (magic, version) != (_MAGIC, VERSION) or offset < 0 or not 0 < ranges_at <= trailer_at:
        raise DamagedObject("its index is invalid")
    blocks, position = [], 0
    for next_offset, timestamp, size, ranges, crc, attributes in _ENTRY.iter_unpack(view[:ranges_at]):
        ranges_end = ranges_at + ranges * _RANGE.size
        if next_offset <= offset or not HEADER_SIZE <= size <= MAX_BATCH_BYTES or ranges_end > trailer_at:
            raise DamagedObject(f"its index has an invalid block at offset {offset}")
        aborted = array("q", bytes(view[ranges_at:ranges_end]))
        if sys.byteorder == "little":
            aborted.byteswap()
        blocks.append(BlockEntry(offset, next_offset, position, size, crc, timestamp, attributes, aborted))
        offset, position, ranges_at = next_offset, position + size, ranges_end
    if position != batch_bytes or ranges_at != trailer_at:
        raise DamagedObject("its index does not match its size")
    return blocks


def read_index(read: Callable[[int, int], Buffer], size: int) -> bytes:
    """Return the index of an object of `size` bytes, without its row. `read` takes a length and a position.

    The trailer lacks the number of aborted ranges, so this finds the number that the entries agree with. The caller
    must pass the result to `parse_index`. Raises `DamagedObject` or `UnknownVersion`.
    """
    tail = bytes(read(min(size, _TAIL_BYTES), max(size - _TAIL_BYTES, 0)))
    if len(tail) < _TRAILER.size + _CRC_SIZE or len(tail) != min(size, _TAIL_BYTES):
        raise DamagedObject("it is incomplete")
    offset, count, version, magic = _TRAILER.unpack(tail[-_TRAILER.size - _CRC_SIZE : -_CRC_SIZE])
    if magic != _MAGIC or not count:
        raise DamagedObject("it does not end with an index")
    if version > VERSION:
        raise UnknownVersion(f"it has format {version}")
    shortest = count * _ENTRY.size + _TRAILER.size + _CRC_SIZE
    for ranges, length in enumerate(range(shortest, size, _RANGE.size)):
        if length > len(tail):
            wanted = min(size, 16 * length)
            if len(tail := bytes(read(wanted, size - wanted))) != wanted:
                break
        start = len(tail) - length
        next_offset, _, first_size, first_ranges, _, _ = _ENTRY.unpack_from(tail, start)
        if next_offset > offset and HEADER_SIZE <= first_size <= size - length and first_ranges <= ranges:
            entries = list(_ENTRY.iter_unpack(tail[start : start + count * _ENTRY.size]))
            if (sum(it[2] for it in entries), sum(it[3] for it in entries)) == (size - length, ranges):
                return tail[start:]
    raise DamagedObject("its index does not match its size")


def check_block(data: Buffer, entry: BlockEntry) -> None:
    """Raise `DamagedObject` unless `data` is the block. Its checksum also covers offsets and leader epochs."""
    if len(data) != entry.size or crc32c(data) != entry.crc:
        raise DamagedObject(f"the block at position {entry.position} has a wrong checksum")
    run = scan_run(data, entry.base_offset)
    if (run.size, run.next_offset, run.attributes & 0xFFFF) != (entry.size, entry.next_offset, entry.attributes):
        raise DamagedObject(f"the block at position {entry.position} does not match the index")
