"""Reads a request that is too large to hold in memory, as its bytes arrive. No I/O.

Closing the connection instead would make the client resend the request, and all those behind it, until they time out.

A Produce request becomes one or more parts, each of which is a complete Produce request. A batch that no topic can
accept is reduced to its header, from which the handler refuses it. Of any other request, only the header is kept.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TypeAlias, TypeVar

from flyq.kafka.wire import INT16, INT32, MAX_STRING, pack_length
from flyq.model.errors import FrameTooLarge, MalformedFrame
from flyq.model.limits import MAX_KAFKA_PARTITIONS, MAX_TOPIC_NAME
from flyq.records.header import HEADER_SIZE, PREFIX_SIZE

T = TypeVar("T")
_Step: TypeAlias = Generator[int, memoryview, T]
"""Yields how many bytes it wants, and is sent at least one and at most that many."""

_KEY_VERSION_CORRELATION_BYTES = 8
_ACKS_TIMEOUT_BYTES = 6
_FIELD_BYTES = 32
"""Room in a part for the fields that end it, and for the counts, which are inserted once they are known."""
_FIRST_RESERVATION = 1024
"""Enough for the usual request that has only one batch to refuse."""


class OversizedRequest:
    """One request of `size` bytes.

    Attributes:
        left: The bytes that have not arrived yet.
        wanted: The bytes that the current field still lacks. Feeding no more keeps `held` within `reservation`.
        reservation: The memory to reserve before more is fed.
    """

    def __init__(self, size: int, is_produce: bool, flexible: bool, max_batch: int, max_part: int) -> None:
        self.left = size
        self.reservation = _FIRST_RESERVATION
        self._flexible = flexible
        self._no_tags = b"\0" * flexible
        self._max_batch, self._max_part = max_batch, max_part
        self._part = bytearray()
        self._finished: list[bytearray] = []
        self._items = 0
        self._topics_at = self._topics = 0  # where the part's topics start, and how many are complete
        self._topic_at: int | None = None  # where the current topic's name starts
        self._partitions_at = self._partitions = 0
        self._steps = self._request(is_produce)
        self.wanted = next(self._steps)

    @property
    def held(self) -> int:
        """The bytes of the unfinished part."""
        return len(self._part)

    def feed(self, data: memoryview) -> list[bytearray]:
        """Process at most `left` bytes, and return the completed parts. Raises `MalformedFrame` or `FrameTooLarge`."""
        while data:
            piece, data = data[: self.wanted], data[self.wanted :]
            self.left -= len(piece)
            self.wanted = self._steps.send(piece)
        finished, self._finished = self._finished, []
        return finished

    def close(self) -> None:
        """Free the memory now. The generator refers to this object, so that would otherwise need a collection."""
        self._steps.close()

    # -- the request's structure --------------------------------------------------------------------------

    def _request(self, is_produce: bool) -> _Step[None]:
        yield from self._copy(_KEY_VERSION_CORRELATION_BYTES)
        yield from self._copy_string(MAX_STRING, compact=False)  # the client id
        yield from self._drop_tags()
        if is_produce:
            yield from self._produce()
        yield from self._skip(self.left)
        self._finished.append(self._part)
        self._part = bytearray()
        yield 0

    def _produce(self) -> _Step[None]:
        yield from self._copy_string(MAX_STRING, self._flexible)  # the transactional id
        yield from self._copy(_ACKS_TIMEOUT_BYTES)
        self._topics_at = len(self._part)
        for _ in range(self._count((yield from self._length(self._flexible)))):
            self._make_room(MAX_TOPIC_NAME + _FIELD_BYTES)
            start = len(self._part)
            yield from self._copy_string(MAX_TOPIC_NAME, self._flexible)
            self._topic_at, self._partitions_at = start, len(self._part)
            for _ in range(self._count((yield from self._length(self._flexible)))):
                yield from self._partition()
            yield from self._skip_tags()
            self._end_topic()
        self._end_part()

    def _partition(self) -> _Step[None]:
        index = yield from self._read(INT32.size)
        size = max((yield from self._length(self._flexible)), 0)
        kept = size if size <= self._max_batch else HEADER_SIZE
        self._make_room(kept + _FIELD_BYTES)
        self._part += index + pack_length(kept, self._flexible)
        yield from self._copy(kept)
        if kept < size:
            # The header's length field tells the handler the size, so it must not be left to the client.
            self._check_remaining(size - kept)
            INT32.pack_into(self._part, len(self._part) - kept + PREFIX_SIZE - INT32.size, size - PREFIX_SIZE)
            yield from self._skip(size - kept)
        yield from self._drop_tags()
        self._partitions += 1

    def _count(self, count: int) -> int:
        """Check the length of an array. The limit bounds the work for the request, and the size of its response."""
        if count < 0:
            raise MalformedFrame("a required field is null")
        self._items += count
        if self._items > MAX_KAFKA_PARTITIONS:
            raise FrameTooLarge(f"a request can name at most {MAX_KAFKA_PARTITIONS} topics and partitions")
        return count

    # -- parts --------------------------------------------------------------------------------------------

    def _make_room(self, size: int) -> None:
        """If the part cannot take `size` more bytes, finish it, and continue the current topic in a new part."""
        if len(self._part) + size + _FIELD_BYTES <= self._max_part or not (self._topics or self._partitions):
            return
        following = self._part[: self._topics_at]
        is_in_topic = self._topic_at is not None
        if is_in_topic:
            following += self._part[self._topic_at : self._partitions_at]
            self._end_topic()
        self._end_part()
        self._finished.append(self._part)
        self._part, self.reservation = following, len(following) + _FIRST_RESERVATION
        if is_in_topic:
            self._topic_at, self._partitions_at = self._topics_at, len(following)

    def _end_topic(self) -> None:
        self._part[self._partitions_at : self._partitions_at] = pack_length(self._partitions, self._flexible)
        self._part += self._no_tags
        self._topic_at, self._partitions = None, 0
        self._topics += 1

    def _end_part(self) -> None:
        self._part[self._topics_at : self._topics_at] = pack_length(self._topics, self._flexible)
        self._part += self._no_tags
        self._topics = 0

    def _largest_part(self, more: int) -> int:
        # The margin covers fields that are read but not yet written, so `_copy` never needs to reserve more.
        return min(len(self._part) + more + 2 * _FIELD_BYTES, self._max_part)

    # -- fields -------------------------------------------------------------------------------------------

    def _copy_string(self, limit: int, compact: bool) -> _Step[None]:
        size = (yield from self._varint()) - 1 if compact else INT16.unpack((yield from self._read(INT16.size)))[0]
        if size > limit:
            raise MalformedFrame(f"this string can have at most {limit} bytes, not {size}")
        self._part += pack_length(size, True) if compact else INT16.pack(size)
        yield from self._copy(max(size, 0))

    def _drop_tags(self) -> _Step[None]:
        yield from self._skip_tags()
        self._part += self._no_tags

    def _skip_tags(self) -> _Step[None]:
        for _ in range(self._count((yield from self._varint())) if self._flexible else 0):
            yield from self._varint()
            yield from self._skip((yield from self._varint()))

    def _length(self, compact: bool) -> _Step[int]:
        size: int = (yield from self._varint()) - 1 if compact else INT32.unpack((yield from self._read(INT32.size)))[0]
        return size

    def _varint(self) -> _Step[int]:
        value = 0
        for shift in range(0, 35, 7):
            (byte,) = yield from self._read(1)
            value |= (byte & 127) << shift
            if byte < 128:
                return value
        raise MalformedFrame("a varint is longer than 5 bytes")

    def _read(self, size: int) -> _Step[bytearray]:
        field = bytearray()
        yield from self._receive(size, field)
        return field

    def _copy(self, size: int) -> _Step[None]:
        if len(self._part) + size + _FIELD_BYTES > self.reservation:
            # Reserve the whole part at once. Requests that each held some memory could wait for each other forever.
            self.reservation = self._largest_part(self.left)
        yield from self._receive(size, self._part)

    def _skip(self, size: int) -> _Step[None]:
        self._check_remaining(size)
        self.reservation = min(self.reservation, self._largest_part(self.left - size))
        yield from self._receive(size, None)

    def _receive(self, size: int, target: bytearray | None) -> _Step[None]:
        self._check_remaining(size)
        while size:
            piece = yield size
            size -= len(piece)
            if target is not None:
                target += piece

    def _check_remaining(self, size: int) -> None:
        if size > self.left:
            raise MalformedFrame("the request is truncated")
