"""Reads whole batches below the high watermark (C1) or the last stable offset (T7), forwards or backwards.

A fetch of one partition with data in memory completes synchronously. Otherwise a `WaitingFetch` reads the partitions in
turn, using a worker for disk reads. With too little data it sleeps, without polling, until a high watermark advances, a
partition fails or the time is up. Buffers are returned without copying, unless `Converter` changes their format
or `read_visible` hides transaction markers and aborted batches.

Memory is bounded in four ways. Only the first batch of a response may exceed a limit. A sleeping fetch drops its data
and reads it again for the response. When many fetches wake together, only a few read in each event loop iteration, so
that their responses are sent before the others read. While unsent responses to slow clients exhaust the response memory
budget, new responses carry no records.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from flyq.broker.groups.offsets_partition import KafkaOffsetsPartition, OffsetsPartition
from flyq.broker.services.context import LogContext, Read, ServedPartition
from flyq.broker.services.converter import RESPONSE_BYTES, ConvertedRead, Converter
from flyq.broker.services.divergence import check_position
from flyq.broker.services.empty_batches import as_control_batch, has_no_records, read_to_records
from flyq.broker.services.fetch_limits import OversizedBatches, partition_limit
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.visible_reads import Reader, read_visible_backwards
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy, CorruptBatch, CorruptLog, FlyqError
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB, MAX_FETCH_BYTES, MIB
from flyq.model.messages.core import (
    NO_EPOCH,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchResult,
    KafkaFetchPartition,
)
from flyq.model.request import Reply, ServiceRequest
from flyq.net.eager_future import EagerFuture

_API = "fetch"
_EXHAUSTED_THRESHOLD_BYTES = 64 * KIB
"""Response memory counts as exhausted when the size limit for a response is at or below this."""
_BYTES_PER_ITERATION = MIB
_WAKEUP_COST_BYTES = 8 * KIB
"""Each woken fetch adds this towards `_BYTES_PER_ITERATION`, so one event loop iteration serves at most 128 fetches."""

_MAX_DISCARDED_BYTES = 4 * MIB
"""A fetch responds once it has read and discarded this many bytes of batches that exceed their partition's limit."""

MAX_WAIT_MS = 60_000
"""The cap on `max_wait_ms`, so an idle consumer fetches at least once a minute."""
MAX_MIN_BYTES = MIB
"""The cap on `min_bytes`. A sleeping fetch drops its data, so up to this much is read twice."""
_MEMORY_WAIT_SECONDS = 0.2
"""How long a fetch waits for response memory before it responds without records."""


class FetchHandler:
    """Handles fetch requests. Returns the reply if it is available immediately, and otherwise a future of it."""

    def __init__(self, context: LogContext) -> None:
        self._context = context
        self._partitions = context.partitions
        self._metrics = context.metrics
        self.converter = Converter(lambda: context.response_size_limit())
        self.oversized = OversizedBatches()
        self.sleeping: set[WaitingFetch] = set()
        self._woken_fetches: deque[WaitingFetch] = deque()
        self._resume_handle: asyncio.Handle | None = None

    def stop(self) -> None:
        """Complete all sleeping fetches without records, at shutdown."""
        for fetch in list(self.sleeping):
            fetch.respond_empty()

    def response_memory_exhausted(self) -> bool:
        """Return whether slow clients have exhausted response memory, so that responses must carry no records."""
        return self._context.response_size_limit() <= _EXHAUSTED_THRESHOLD_BYTES

    def wake(self, fetch: WaitingFetch) -> None:
        """Schedule a sleeping fetch to read again."""
        self._woken_fetches.append(fetch)
        if self._resume_handle is None:
            self._resume_handle = asyncio.get_running_loop().call_soon(self._resume_woken_fetches)

    def _resume_woken_fetches(self) -> None:
        self._resume_handle = None
        read_bytes = 0
        while self._woken_fetches and read_bytes < _BYTES_PER_ITERATION:
            read_bytes += self._woken_fetches.popleft().read_again() + _WAKEUP_COST_BYTES
        if self._woken_fetches:
            # Yield, so that these responses reach their connections before more data is read.
            self._resume_handle = asyncio.get_running_loop().call_soon(self._resume_woken_fetches)

    def fetch(
        self, request: ServiceRequest[FetchRequest]
    ) -> Reply[FetchResponse] | asyncio.Future[Reply[FetchResponse]]:
        """Start a fetch. Partition errors are in the reply."""
        message = request.message
        max_bytes = min(message.max_bytes, MAX_FETCH_BYTES, self._context.response_size_limit())
        if message.backwards:
            return asyncio.ensure_future(fetch_backwards(self, message, max_bytes))
        if max_bytes <= _EXHAUSTED_THRESHOLD_BYTES and self.response_memory_exhausted():
            return WaitingFetch(self, message, max_bytes).start_waiting_for_memory()
        if len(message.partitions) == 1:
            return self._fetch_single_partition(message, message.partitions[0], max_bytes)
        return WaitingFetch(self, message, max_bytes).start()

    def _fetch_single_partition(
        self, message: FetchRequest, fetch_partition: FetchPartition, max_bytes: int
    ) -> Reply[FetchResponse] | asyncio.Future[Reply[FetchResponse]]:
        """Fetch one partition (the hot path), falling back to `WaitingFetch` unless enough data is in memory."""
        reader = _reader_of(message)
        try:
            partition = self.partition(fetch_partition)
            size_limit = min(max_bytes, fetch_partition.max_bytes)
            result = self.converter.read(
                partition,
                reader,
                fetch_partition.offset,
                size_limit,
                fetch_partition.leader_epoch,
                fetch_partition.last_epoch,
            )
        except FlyqError as error:
            return Reply(FetchResponse([self.error_result(fetch_partition, error)]))
        if isinstance(result, asyncio.Future):
            return WaitingFetch(self, message, max_bytes).start((partition, result))
        data = result.data
        size = len(data)
        if (message.max_wait_ms and (not size or size < message.min_bytes)) or has_no_records(data):
            return WaitingFetch(self, message, max_bytes).start((partition, result))
        success = self.success_result(fetch_partition, partition, reader, size)
        return Reply(FetchResponse([success]), (data,) if size else ())

    def success_result(
        self, fetch_partition: FetchPartition, partition: ServedPartition, reader: Reader, size: int
    ) -> FetchResult:
        """Build the result of a successful partition read, and update the metrics."""
        if size:
            self.oversized.remove(fetch_partition)
            self._metrics.topic(partition.topic).sent_bytes.value += size
        stable, watermark = partition.last_stable_offset, partition.high_watermark
        return FetchResult(
            topic_id=fetch_partition.topic_id,
            partition=fetch_partition.partition,
            size=size,
            high_watermark=stable if reader.committed else watermark,
            log_start_offset=partition.log_start_offset,
            lease=partition.lease_held,
            undecided=None if stable == watermark else (stable, watermark),
        )

    def error_result(self, fetch_partition: FetchPartition, error: FlyqError) -> FetchResult:
        """Build the result of a failed partition read, and update the metrics."""
        self._metrics.item_error(_API, error.code)
        if isinstance(error, CorruptLog | CorruptBatch):
            self._metrics.corrupt_batches.value += 1
        fields = partition_error_fields(
            self._context, PartitionId(fetch_partition.topic_id, fetch_partition.partition), error
        )
        return FetchResult(topic_id=fetch_partition.topic_id, partition=fetch_partition.partition, **fields)

    def partition(self, fetch_partition: FetchPartition) -> ServedPartition:
        """Return the partition to read. Raises the errors of `PartitionManager.get` and `check_position`."""
        partition = self._partitions.get(
            tuple.__new__(PartitionId, (fetch_partition.topic_id, fetch_partition.partition))
        )
        # Detect truncation from `last_epoch`, the leader epoch of the last record that the client read. A client that
        # has read no record sends `position_epoch` instead: a leader epoch in which its offset was valid.
        epoch = fetch_partition.last_epoch if fetch_partition.last_epoch >= 0 else fetch_partition.position_epoch
        if epoch >= 0 and (epoch < partition.leader_epoch or fetch_partition.offset > partition.log_end_offset):
            state = self._context.image().partition(partition.id)
            if state is not None:
                check_position(state, partition, fetch_partition.offset, epoch)
        if isinstance(partition, OffsetsPartition) and isinstance(fetch_partition, KafkaFetchPartition):
            return KafkaOffsetsPartition(partition)
        return partition


def _reader_of(message: FetchRequest) -> Reader:
    kafka = bool(message.partitions) and type(message.partitions[0]) is KafkaFetchPartition
    return Reader(message.formats, not message.read_uncommitted, kafka)


async def fetch_backwards(handler: FetchHandler, message: FetchRequest, max_bytes: int) -> Reply[FetchResponse]:
    """Read backwards from each partition in turn, without waiting for new records.

    Once the response is full, the remaining partitions get no records. The first partition with data always gets at
    least one batch.
    """
    results: list[FetchResult] = []
    payload: list[Buffer] = []
    remaining_bytes, reader = max_bytes, _reader_of(message)
    for fetch_partition in message.partitions:
        try:
            partition = handler.partition(fetch_partition)
            if handler.response_memory_exhausted():
                raise BrokerBusy("response memory is exhausted by slow clients; retry with backoff")
            batches: list[Buffer] = []
            if remaining_bytes > 0:
                size_limit = min(remaining_bytes, fetch_partition.max_bytes)
                batches = await read_visible_backwards(
                    partition, reader, fetch_partition.offset, size_limit, fetch_partition.leader_epoch
                )
                batches = await handler.converter.backwards(
                    partition.id, batches, fetch_partition.offset, size_limit, message.formats
                )
            size = sum(map(len, batches))
            if payload and size > min(remaining_bytes, partition_limit(fetch_partition, size)):
                batches, size, remaining_bytes = [], 0, 0
            results.append(handler.success_result(fetch_partition, partition, reader, size))
        except FlyqError as error:
            results.append(handler.error_result(fetch_partition, error))
            continue
        payload += batches
        remaining_bytes -= size
    return Reply(FetchResponse(results), payload)


class _Slot:
    """One partition of a fetch: its next offset and the data read so far."""

    __slots__ = (
        "error",
        "fetch_partition",
        "has_records",
        "idle",
        "next_offset",
        "partition",
        "pieces",
        "scanned",
        "size",
    )

    def __init__(self, fetch_partition: FetchPartition) -> None:
        self.fetch_partition = fetch_partition
        self.partition: ServedPartition | None = None
        self.next_offset = fetch_partition.offset
        self.pieces: list[Buffer] = []
        self.size = 0
        self.has_records = False
        self.scanned = False
        """Whether the pending read scans past empty batches (`read_to_records`). If so, no second scan follows it."""
        self.idle = False
        """Whether the partition is unchanged since the fetch began to sleep, and so need not be read again."""
        self.error: FlyqError | None = None


class WaitingFetch:
    """A fetch that may wait or span several partitions. It is reading (`_reading`), sleeping (`_watches`) or done."""

    def __init__(self, handler: FetchHandler, message: FetchRequest, max_bytes: int) -> None:
        self._handler = handler
        self._slots = [_Slot(fetch_partition) for fetch_partition in message.partitions]
        self._reader = _reader_of(message)
        self._converted_bytes = 0
        self._max_bytes = max_bytes
        self._min_bytes = min(message.min_bytes, max_bytes, MAX_MIN_BYTES)
        self._loop = asyncio.get_running_loop()
        self._reply: EagerFuture[Reply[FetchResponse]] = EagerFuture(loop=self._loop)
        self._total_bytes = self._discarded_bytes = 0
        # Reading starts at this slot. Earlier slots are skipped so that an oversized batch can come first in the
        # response, which is the only place where a batch may exceed the size limits.
        self._first_slot = 0
        self._original_max_bytes = max_bytes  # `_add_result` may lower `_max_bytes` to respond early
        self._data_dropped = False  # data was released before sleeping and must be read again
        self._final = False  # the next response is sent without sleeping or reading again
        self._failed = False
        self._wait_expired = False  # `max_wait_ms` has elapsed
        self._reading = False
        self._watches: list[Callable[[], None]] = []
        self._woken = False
        self._waiting_for_memory = False
        self._timer: asyncio.TimerHandle | None = None
        wait = min(message.max_wait_ms, MAX_WAIT_MS)
        if wait:
            self._timer = self._loop.call_later(wait / 1000, self._on_timeout)
        else:
            self._wait_expired = True

    def start(
        self, first: tuple[ServedPartition, Read | asyncio.Future[Any]] | None = None
    ) -> Reply[FetchResponse] | asyncio.Future[Reply[FetchResponse]]:
        """Read, and return the reply or a future of it.

        For a fetch of one partition, `first` may hold that partition and a read that the caller has already started.
        """
        if first is not None:
            self._slots[0].partition, result = first
            self._reading = True
            if not self._add_or_defer(0, result):
                self._read_from(1)
        else:
            self._find_partitions()
            self._first_slot = self._handler.oversized.pop_oldest(slot.fetch_partition for slot in self._slots)
            self._read_from(self._first_slot)
        if not self._reply.done():
            self._handler.sleeping.add(self)
            self._reply.add_done_callback(self._clean_up)  # also runs if the caller cancels
            return self._reply
        self._clean_up(self._reply)
        return self._reply.result()

    def start_waiting_for_memory(self) -> Reply[FetchResponse] | asyncio.Future[Reply[FetchResponse]]:
        """Wait briefly for response memory, and respond without records if it is still exhausted."""
        self._find_partitions()
        if self._failed or self._wait_expired:
            self.respond_empty()
            return self._reply.result()
        assert self._timer is not None
        self._waiting_for_memory = True
        self._timer.cancel()
        self._timer = self._loop.call_later(_MEMORY_WAIT_SECONDS, self._on_timeout)
        self._handler.sleeping.add(self)
        self._reply.add_done_callback(self._clean_up)
        return self._reply

    def _find_partitions(self) -> None:
        for slot in self._slots:
            try:
                slot.partition = self._handler.partition(slot.fetch_partition)
            except FlyqError as error:
                self._fail(slot, error)

    # -- reading ------------------------------------------------------------------------------------------

    def _read_from(self, start: int) -> None:
        """Read slots in order until the response is full. `_on_read_done` continues after an asynchronous read."""
        self._reading = True
        for index in range(start, len(self._slots)):
            if self._total_bytes and (
                self._total_bytes >= self._max_bytes or self._discarded_bytes >= _MAX_DISCARDED_BYTES
            ):
                break
            slot = self._slots[index]
            if slot.idle:
                continue
            if (
                self._total_bytes
                and not slot.size
                and self._handler.oversized.size(slot.fetch_partition) > slot.fetch_partition.max_bytes
            ):
                # The next batch is known to be too large, so it is not read. Counting one byte as discarded makes the
                # fetch respond instead of sleeping.
                self._discarded_bytes += 1
                continue
            try:
                result = self._read(slot)
            except FlyqError as error:
                self._fail(slot, error)
                continue
            if result is not None and self._add_or_defer(index, result):
                return
        if self._first_slot and not self._total_bytes:  # the oversized batch no longer exists
            self._first_slot = 0
            self._read_from(0)
            return
        self._reading = False
        self._respond_or_sleep()

    def _add_or_defer(self, index: int, result: Read | asyncio.Future[Any]) -> bool:
        """Add a read's result to slot `index`. Return True if the read is pending; `_on_read_done` then continues."""
        slot = self._slots[index]
        if isinstance(result, asyncio.Future):
            result.add_done_callback(partial(self._on_read_done, index))
            return True
        assert slot.partition is not None
        if not slot.has_records and has_no_records(result.data):
            if result.next_offset < self._reader.end(slot.partition) and not slot.scanned:
                slot.scanned = True
                extended = read_to_records(
                    result, partial(self._read_at, slot), self._remaining_bytes(slot), self._reader
                )
                return self._add_or_defer(index, self._loop.create_task(extended))
            if self._reader.kafka and result.next_offset >= self._reader.end(slot.partition):
                result = as_control_batch(result)
        elif len(result.data):
            slot.has_records = True
        slot.scanned = False
        self._add_result(slot, result)
        return False

    def _read(self, slot: _Slot) -> Read | asyncio.Future[Any] | None:
        partition = slot.partition
        size_limit = self._remaining_bytes(slot)
        if partition is None or slot.error is not None or (size_limit <= 0 and slot.size):
            return None
        epoch = slot.fetch_partition.last_epoch if not slot.size else NO_EPOCH
        return self._read_at(slot, slot.next_offset, max(size_limit, 0), epoch)

    def _read_at(self, slot: _Slot, offset: int, size: int, epoch: int = NO_EPOCH) -> Read | asyncio.Future[Any]:
        assert slot.partition is not None
        return self._handler.converter.read(
            slot.partition, self._reader, offset, size, slot.fetch_partition.leader_epoch, epoch
        )

    def _remaining_bytes(self, slot: _Slot) -> int:
        return min(slot.fetch_partition.max_bytes - slot.size, self._max_bytes - self._total_bytes)

    def _on_read_done(self, index: int, future: asyncio.Future[Any]) -> None:
        if self._reply.done():
            _retrieve_exception(future)
            return
        error = None if future.cancelled() else future.exception()
        if error is not None and not isinstance(error, FlyqError):
            self._reply.fail(error)
            return
        if error is not None:
            self._fail(self._slots[index], error)
        elif not future.cancelled() and self._add_or_defer(index, future.result()):
            return
        self._resume_reading(index + 1)

    def _resume_reading(self, start: int) -> None:
        """Continue reading from a callback. An unexpected exception fails the reply, or the client would hang."""
        try:
            self._read_from(start)
        except Exception as error:
            if self._reply.done():
                raise
            self._reply.fail(error)

    def _add_result(self, slot: _Slot, result: Read) -> None:
        size = len(result.data)
        if size and self._total_bytes and not self._fits(slot, size):
            self._discard(slot, size)
        elif size:
            slot.pieces.append(result.data)
            slot.size += size
            slot.next_offset = result.next_offset
            self._total_bytes += size
            if isinstance(result, ConvertedRead):
                self._converted_bytes += result.plain_size
                # Respond early, so that this data does not stay in memory during further conversions.
                if self._converted_bytes >= RESPONSE_BYTES or self._handler.converter.is_busy:
                    self._max_bytes = max(self._min_bytes, min(self._max_bytes, self._total_bytes))

    def _fits(self, slot: _Slot, size: int) -> bool:
        return (
            slot.size + size <= partition_limit(slot.fetch_partition, size)
            and self._total_bytes + size <= self._max_bytes
        )

    def _discard(self, slot: _Slot, size: int) -> None:
        self._discarded_bytes += size if self._total_bytes + size <= self._max_bytes else _MAX_DISCARDED_BYTES
        if not slot.size and size > min(partition_limit(slot.fetch_partition, size), self._original_max_bytes):
            self._handler.oversized.add(slot.fetch_partition, size)

    def _fail(self, slot: _Slot, error: FlyqError) -> None:
        slot.error = error
        self._failed = True

    # -- sleeping -----------------------------------------------------------------------------------------

    def _respond_or_sleep(self) -> None:
        ready = (
            self._final
            or self._failed
            or self._wait_expired
            or (
                self._total_bytes and (self._total_bytes >= self._min_bytes or any(map(self._is_skipping, self._slots)))
            )
        )
        ready = ready or self._discarded_bytes > 0 or self._first_slot > 0  # data was left out, so do not wait for more
        # Partitions that have reached their size limit are not watched: they would wake the fetch at once, in vain.
        if ready or not (watched := [slot for slot in self._slots if not slot.size or self._remaining_bytes(slot) > 0]):
            self._respond()
            return
        # Old watches are cancelled here or in `_clean_up`, not when the fetch wakes, which would delay the response.
        self._cancel_watches()
        for slot in watched:
            assert slot.partition is not None  # otherwise `_failed` would be set
            slot.idle = True
            wake = partial(self._on_partition_changed, slot)
            self._watches.append(slot.partition.when_readable(slot.next_offset, wake, self._reader.committed))
        for slot in self._slots:
            if slot.pieces:
                slot.pieces = []
                self._data_dropped = True

    def _is_skipping(self, slot: _Slot) -> bool:
        """Whether the slot may be short of `min_bytes` only because aborted batches were hidden.

        The fetch must not wait in that case, or the client would skip only one read's aborted batches per
        `max_wait_ms`.
        """
        partition = slot.partition
        return (
            partition is not None
            and slot.size > 0
            and partition.log.has_transactions
            and slot.next_offset < self._reader.end(partition)
        )

    def _on_partition_changed(self, slot: _Slot) -> None:
        slot.idle = False
        self._wake()

    def _wake(self) -> None:
        """Schedule a read. Further wakeups (new records, a closed partition, a timeout) are merged until it runs."""
        if not self._woken and not self._reply.done():
            self._woken = True
            self._handler.wake(self)

    def read_again(self) -> int:
        """Resume a woken fetch, and return the number of bytes read."""
        self._woken = False
        if self._reading or self._reply.done():
            return 0
        if self._handler.response_memory_exhausted():
            self.respond_empty()
            return 0
        before = self._total_bytes
        self._resume_reading(0)
        return self._total_bytes - before if self._total_bytes >= before else self._total_bytes

    def _on_timeout(self) -> None:
        self._wait_expired = True
        if self._total_bytes or self._waiting_for_memory:
            self._wake()
        elif not self._reading and not self._reply.done():
            self._respond()

    def respond_empty(self) -> None:
        """Respond now without records, discarding any data read so far."""
        self._final = True
        self._reset_reads()
        if not self._reply.done():
            self._respond()

    # -- the response -------------------------------------------------------------------------------------

    def _respond(self) -> None:
        if self._data_dropped and not self._final:
            self._reread_all()
            return
        # Queue the skipped partitions that have records, so that a later fetch starts with one of them.
        for slot in self._slots[: self._first_slot]:
            if slot.partition is not None and self._reader.end(slot.partition) > slot.fetch_partition.offset:
                self._handler.oversized.add(slot.fetch_partition)
        results, payload = [], []
        for slot in self._slots:
            if slot.error is not None and not slot.size:
                results.append(self._handler.error_result(slot.fetch_partition, slot.error))
                continue
            assert slot.partition is not None
            # Data read before an error is valid. The next fetch reports the error.
            results.append(self._handler.success_result(slot.fetch_partition, slot.partition, self._reader, slot.size))
            payload.extend(slot.pieces)
        self._reply.settle(Reply(FetchResponse(results), payload))

    def _reread_all(self) -> None:
        """Read all the data again for the response, because a sleeping fetch keeps only the byte counts."""
        self._final = True
        self._cancel_watches()
        self._reset_reads()
        self._read_from(0)

    def _reset_reads(self) -> None:
        self._total_bytes = self._converted_bytes = self._discarded_bytes = 0
        for slot in self._slots:
            slot.size, slot.next_offset, slot.pieces, slot.idle = 0, slot.fetch_partition.offset, [], False
            slot.has_records = slot.scanned = False

    def _cancel_watches(self) -> None:
        for cancel_watch in self._watches:
            cancel_watch()
        self._watches.clear()

    def _clean_up(self, _: asyncio.Future[Reply[FetchResponse]]) -> None:
        self._cancel_watches()
        self._handler.sleeping.discard(self)
        if self._timer is not None:
            self._timer.cancel()


def _retrieve_exception(future: asyncio.Future[Any]) -> None:
    """Retrieve the exception of an abandoned read, so that asyncio does not log it."""
    future.add_done_callback(lambda done: done.cancelled() or done.exception())
