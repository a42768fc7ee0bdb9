"""Producer batches and delivery results. State is kept per batch: a `Delivery` is only a batch and an index."""

from __future__ import annotations

import asyncio
import copy
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import chain, repeat
from operator import sub

import msgspec

from flyq.client.arguments import wrong_type
from flyq.client.coroutines import start_returned
from flyq.client.event_loop import check_loop
from flyq.client.events import log
from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.client.producer.callers import Caller
from flyq.client.producer.columns import RecordColumns
from flyq.client.records import RecordMetadata
from flyq.model.errors import FlyqError
from flyq.records.builder import BODY_OVERHEAD, compress_batch, finish_batch
from flyq.records.formats.compression import NONE
from flyq.records.header import HEADER_SIZE, parse_header
from flyq.records.message import Headers
from flyq.records.reader import decode_columns

EMPTY_SIZE = HEADER_SIZE + BODY_OVERHEAD


class Batch(RecordColumns):
    """Records for one partition that share one delivery result. They are stored as columns until `seal` encodes them.

    `ready_at` (when the linger time ends) and `deadline` (when the delivery times out) are in monotonic seconds.
    `sealed` is the encoded batch.
    `unknown` counts the attempts with an unknown outcome, each of which may have written the batch (P5). With
    `send_alone`, the batch is sent without other batches of its partition, to find the batch that caused a rejection.
    `refusals` counts the earlier batches of these records that a broker refused because of some record's content.
    `identity` (producer ID and epoch) and `sequence` make retries idempotent (P1); `sequence` is -1 until assigned.

    If the batch was replaced by other batches, `moved` has each record's new `Delivery`.
    After a failure, `unread` has a 1 for each record whose error the application has not read.
    """

    __slots__ = (
        "__weakref__",
        "attempts",
        "base_offset",
        "compressed",
        "compressing",
        "count",
        "deadline",
        "done",
        "error",
        "identity",
        "loop",
        "moved",
        "partition",
        "ready_at",
        "refusals",
        "sealed",
        "send_alone",
        "sequence",
        "topic",
        "unknown",
        "unread",
        "waiters",
    )  # fmt: skip

    unread: bytearray

    def __init__(
        self,
        topic: str,
        partition: int,
        ready_at: float,
        deadline: float,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        RecordColumns.__init__(self, EMPTY_SIZE)
        self.loop: asyncio.AbstractEventLoop | None = loop or asyncio._get_running_loop()
        self.topic = topic
        self.partition = partition
        self.ready_at = ready_at
        self.deadline = deadline
        self.count = 0
        self.compressing = self.compressed = False
        self.sealed: bytearray | None = None
        self.moved: Sequence[Delivery] = ()
        self.attempts = 0
        self.unknown = self.refusals = 0
        self.send_alone = False
        self.identity: tuple[int, int] | None = None
        self.sequence = -1
        self.done = False
        self.error: FlyqError | None = None
        self.base_offset = -1
        self.waiters: list[Callable[[], None]] = []

    @classmethod
    def failed(cls, topic: str, count: int, error: FlyqError, caller: Caller | None = None) -> Batch:
        """Return a batch for records that have failed before they joined one."""
        batch = cls(topic, -1, 0.0, 0.0)
        batch.count = count
        batch.set_caller(caller)
        batch.finish(-1, error)
        return batch

    def _runs(self, start: int, stop: int) -> tuple[list[int], list[int]]:
        """Return the timestamps and lengths of the runs that cover the records [start, stop)."""
        first, end = bisect_right(self._run_starts, start), bisect_left(self._run_starts, stop)
        inner_starts = self._run_starts[first:end]
        return self._run_timestamps[first - 1 : end], list(map(sub, [*inner_starts, stop], [start, *inner_starts]))

    def timestamps(self, start: int, stop: int) -> Iterator[int]:
        """Return the timestamp of each record in [start, stop)."""
        return chain.from_iterable(map(repeat, *self._runs(start, stop)))

    def seal(self, codec: int, *, checksum: bool = True) -> bytearray:
        """Encode the batch on the first call, free all columns except the timestamps, and return the encoded batch.

        Compression is skipped if the result would exceed `size`. With `checksum=False`, the checksum is computed
        later, when the sequence number is assigned.
        """
        if self.sealed is None:
            self.count = count = len(self.values)
            timestamps = self._run_timestamps
            self.sealed = finish_batch(self.encode(), count, timestamps[0], max(timestamps), checksum)
            self.free_records()
        if codec != NONE and not self.compressed:
            self.set_compressed(compress_batch(self.sealed, codec))
        return self.sealed

    def set_compressed(self, data: bytearray) -> None:
        """Replace `sealed` with the compressed `data`, unless `data` exceeds `size` or the batch has been freed."""
        self.compressing, self.compressed = False, True
        if self.sealed is not None and len(data) <= self.size:
            self.sealed = data

    def records(self) -> Iterator[tuple[bytes | None, bytes | None, Headers | None, int]]:
        """Return the key, value, headers and timestamp of each record. Seals the batch."""
        sealed = self.seal(NONE)
        columns = decode_columns(sealed, parse_header(sealed))
        keys, headers = columns.keys or repeat(None), columns.headers or repeat(None)
        return zip(keys, columns.values, headers, self.timestamps(0, self.count), strict=False)

    def replace_with(self, parts: Sequence[Batch], deliveries: Sequence[Delivery]) -> None:
        """Record that the records moved to the batches `parts`. This batch is done when every part is done."""
        self.moved = deliveries
        self.sealed = None
        remaining = len(parts)

        def part_done() -> None:
            nonlocal remaining
            remaining -= 1
            if not remaining:
                self.finish(-1, None)

        for part in parts:
            part.waiters.append(part_done)

    def finish(self, base_offset: int, error: FlyqError | None) -> None:
        """Record the outcome, free the records and notify the waiters."""
        self.base_offset = base_offset
        self.error = None if error is None else copy_without_traceback(error)
        self.count = self.count or len(self.values)
        if error is not None:
            self.unread = bytearray(b"\1") * self.count
        self.done = True  # set after the results, because `flyq.sync` reads it from other threads
        self.sealed = None
        if self.values:
            self.free_records()
        self.explicit.clear()
        waiters, self.waiters = self.waiters, []
        for waiter in waiters:
            waiter()

    def failure(self, index: int) -> FlyqError | None:
        """Return the error of a record, which stays unread."""
        if self.moved:
            moved = self.moved[index]
            return moved._batch.failure(moved._index)
        return self.error

    def read_failure(self, index: int) -> FlyqError | None:
        """Return the error of a record for the application, as a copy that may be raised."""
        if self.moved:
            return self.moved[index].exception()
        if self.error is None:
            return None
        self.unread[index] = 0
        return copy_without_traceback(self.error)

    def metadata(self, index: int) -> RecordMetadata:
        """Return the metadata of a record in a completed batch, or raise its delivery error."""
        if self.moved:
            return self.moved[index].result()
        error = self.read_failure(index)
        if error is not None:
            raise error
        offset = self.base_offset + index if self.base_offset >= 0 else -1
        timestamp = self._run_timestamps[bisect_right(self._run_starts, index) - 1]
        return RecordMetadata(self.topic, self.partition, offset, timestamp)

    def results(self, start: int, count: int) -> list[RecordMetadata | FlyqError]:
        """Return the metadata or error of each of `count` records, from index `start`."""
        if self.moved:
            return [moved.exception() or moved.result() for moved in self.moved[start : start + count]]
        if self.error is not None:
            self.unread[start : start + count] = bytes(count)
            return [self.error] * count
        base = self.base_offset
        offsets = range(base + start, base + start + count) if base >= 0 else repeat(-1, count)
        timestamps = self.timestamps(start, start + count)
        return list(map(RecordMetadata, repeat(self.topic), repeat(self.partition), offsets, timestamps))


class Delivery(msgspec.Struct, gc=False, eq=False):  # `asyncio.gather` needs a hash, and the fields change
    """The pending result of a send. Await it to get the `RecordMetadata` or raise the delivery error.

    It can be awaited repeatedly and by several tasks. Cancelling a wait does not cancel the send.
    """

    _batch: Batch
    _index: int

    @property
    def done(self) -> bool:
        """Whether the delivery has succeeded or failed."""
        return self._batch.done

    def result(self) -> RecordMetadata:
        """Get the result of a completed delivery.

        Returns:
            The record's partition, offset and timestamp.

        Raises:
            FlyqError: The delivery failed.
            asyncio.InvalidStateError: The delivery has not completed.
        """
        if not self._batch.done:
            raise asyncio.InvalidStateError("the delivery is not done")
        return self._batch.metadata(self._index)

    def exception(self) -> FlyqError | None:
        """Get the error of a completed delivery.

        Returns:
            The error, or None if the delivery succeeded.

        Raises:
            asyncio.InvalidStateError: The delivery has not completed.
        """
        if not self._batch.done:
            raise asyncio.InvalidStateError("the delivery is not done")
        return self._batch.read_failure(self._index)

    def _peek(self) -> RecordMetadata | FlyqError:
        """Return the outcome of a completed delivery. A failure stays unread."""
        return self._batch.failure(self._index) or self.result()

    def _dismiss(self) -> None:
        """Count a failure as read, now or when it happens, because the sender already treats the send as failed."""
        self.add_done_callback(_read)

    def add_done_callback(self, callback: Callable[[Delivery], object]) -> None:
        """Call a function when the delivery completes, or immediately if it already has.

        Args:
            callback: Called with this delivery in the event loop. Exceptions from a deferred call are logged.
                A coroutine that it returns runs as a task.
        """
        if not callable(callback):
            raise wrong_type("callback", "a function", callback)
        if self._batch.done:
            if (result := callback(self)) is not None:
                start_returned(result, "a delivery callback")
        else:
            self._batch.waiters.append(lambda: self._invoke_callback(callback))

    _add_callback = add_done_callback  # for FlyQ's own callbacks, which `flyq.sync` treats differently

    def _invoke_callback(self, callback: Callable[[Delivery], object]) -> None:
        if not self._batch.done:
            # The record was waiting for topic metadata and has only now joined a partition's batch. Wait for that one.
            self.add_done_callback(callback)
            return
        try:
            if (result := callback(self)) is not None:
                start_returned(result, "a delivery callback")
        except APPLICATION_ERRORS:  # an exception must not interrupt the producer's work on this and other batches
            log.exception("a delivery callback failed")

    def __await__(self) -> Generator[object, None, RecordMetadata]:
        while not self._batch.done:
            yield from wait_for(self._batch).__await__()
        return self._batch.metadata(self._index)


def _read(delivery: Delivery) -> None:
    delivery.exception()


def copy_without_traceback(error: FlyqError) -> FlyqError:
    """Copy an error without its traceback.

    Raising the batch's own error would create a cycle (error, traceback, `Delivery`, batch) that is never collected,
    because the garbage collector does not track `Delivery`.
    """
    duplicate = copy.copy(error)
    duplicate.__cause__ = error.__cause__
    return duplicate


async def wait_for(batch: Batch) -> None:
    """Wait until the batch notifies its waiters. Each caller has its own future, so it can be cancelled on its own."""
    if batch.loop is not None:
        check_loop(batch.loop)
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def wake() -> None:
        if not future.done():
            future.set_result(None)

    batch.waiters.append(wake)
    try:
        await future
    finally:
        if not batch.done and wake in batch.waiters:
            batch.waiters.remove(wake)
