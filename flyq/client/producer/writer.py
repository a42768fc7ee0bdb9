"""Writes a producer's records. They are batched by an `Accumulator` and sent to partition leaders by a `Sender`.

Sending and response handling run in callbacks: there is no task per record, batch or request.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from flyq.client.arguments import check_destination, wrong_type
from flyq.client.closing import start_closing, wait_until_closed
from flyq.client.cluster.cluster import Cluster
from flyq.client.event_loop import CooperativeYield, LoopOwner, caller_yields_soon, check_loop
from flyq.client.partitioner import KeyHash, StickyKeyHash
from flyq.client.producer import bulk
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.appender import Appender
from flyq.client.producer.batch import EMPTY_SIZE, Batch, Delivery, copy_without_traceback, wait_for
from flyq.client.producer.callers import current_caller
from flyq.client.producer.checked_record import NO_TIMESTAMP, CheckedRecord, check_record, fields_of
from flyq.client.producer.failures.delivery_errors import report_failed_records
from flyq.client.producer.failures.exit_status import watch_exit
from flyq.client.producer.failures.registry import OpenProducer, process_producers
from flyq.client.producer.final_flush import FinalFlush
from flyq.client.producer.queues import PartitionQueue, Span, TopicQueues
from flyq.client.producer.record_checks import RecordChecks
from flyq.client.producer.results import Part, RecordLocations, SendResults, batches_of, dismiss_parts
from flyq.client.producer.sender import Sender
from flyq.client.producer.sequences import Sequencer
from flyq.client.producer.unrouted import Unrouted, refusal_of
from flyq.client.records import RecordMetadata
from flyq.client.refusals import PREDICTED_ERRORS, is_refusal
from flyq.client.serialization import Prepare, Record, RecordSerializer
from flyq.client.settings import ProducerSettings
from flyq.host.clock import SystemClock
from flyq.model.errors import (
    BufferFull,
    ClientClosed,
    DeliveryTimeout,
    FlyqError,
    RecordTooLarge,
)
from flyq.records.formats.compression import codec_number

_BULK_CHUNK = 10_000
"""The number of records that `send_many` appends between checks for buffer space."""

_YIELD_INTERVAL = 0.0005
"""Seconds after which `send` yields to the event loop. The `Appender` lets it check this only once a millisecond."""

_MAX_EXPEDITED_BATCHES = 32
"""With adaptive batching, `send_many` skips the linger time if its records are in at most this many batches.
Otherwise all those batches linger, so that other calls can fill them."""


class Writer:
    """Writes serialized records, without transactions. `Producer` documents the methods that they share."""

    def __init__(
        self,
        cluster: Cluster,
        settings: ProducerSettings,
        sequencer: Sequencer | None = None,
        serializer: RecordSerializer | None = None,
    ) -> None:
        self.settings = settings
        # A topic opens only once this has prepared it, so a `Deferred` waits in `unrouted`.
        self._schemas = serializer if serializer is not None and serializer.schema_writers else None
        self._cluster = cluster
        self._wall_ms = SystemClock().wall_ms
        self.replaced_send_nowait: Callable[[], Callable[..., Delivery] | None] = lambda: None
        """Returns the mock or override of `Producer.send_nowait`, if there is one. It must see every record."""
        self.is_task_of_send: Callable[[], bool] = lambda: False
        """Whether the current task runs nothing but `Producer.send`."""
        self.accumulator = Accumulator(
            batch_size=min(settings.batch_size, settings.max_request_bytes),
            linger=None if settings.adaptive_batching else settings.linger_ms / 1000,
            buffer_memory=settings.buffer_memory,
            max_request_bytes=settings.max_record_bytes,
            delivery_timeout=settings.delivery_timeout_ms / 1000,
            backoff=cluster.backoff,
            codec=codec_number(settings.compression),
            sequencer=sequencer or (Sequencer() if settings.idempotent else None),
            expires_on_stall=settings.expires_on_stall,
            raises_failures=settings.reports_failures,
        )
        self.sender = Sender(cluster, self.accumulator, settings, self._grant_buffer_space)
        self.failures = self.sender.failures
        self.final_flush = FinalFlush(cluster, settings, self.failures, self.accumulator)
        self._loop = asyncio.get_running_loop()
        self.owner = LoopOwner()
        self._time = self._loop.time
        self._topics = self.sender.topics.open
        seconds = settings.delivery_timeout_ms / 1000
        self.unrouted = Unrouted(
            cluster, self.accumulator, self.sender, seconds, self._grant_buffer_space, self._schemas
        )
        self.checks = RecordChecks(cluster, self.accumulator, self.sender.topics, seconds, self._schemas is not None)
        self._raises_refusals = settings.reports_failures
        self._space_waiters: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._running_sends: dict[asyncio.Future[Delivery | None], None] = {}
        """The calls that may have records outside the buffer, in call order."""
        self._closing = False
        self._close_task: asyncio.Task[None] | None = None
        self._yield = CooperativeYield()
        self._yield_at = 0.0
        # Both are None once the writer is closing. That of `send` is also disabled while callers wait for space.
        self.appender: Appender | None = self._new_appender()
        self.send_appender: Appender | None = self._new_appender()
        if settings.reports_failures:
            watch_exit()
            process_producers().remove_abandoned()
            entry = OpenProducer(self._loop, self.failures, self.flush, self.is_idle, self.undelivered_count)
            process_producers().open[self] = entry

    def _new_appender(self) -> Appender:
        return Appender(self.accumulator, self._topics, self._open_batch)

    # -- one record ---------------------------------------------------------------------------------------

    def send_nowait(self, record: Record, *, checks_rules: bool = False) -> Delivery:
        # Check that the caller is in the producer's event loop, unless that was checked in this loop iteration.
        if not self.owner.verified and not self._closing:
            self.owner.check()
        now_ms = self._wall_ms()
        if self.appender is not None:
            self.appender.now_ms = now_ms
        checked = check_record(record, now_ms)
        checked.caller = current_caller()
        return self._append(checked, checks_rules)

    def _append(self, record: CheckedRecord, checks_rules: bool = False) -> Delivery:
        queues = self._topics.get(record.topic) if isinstance(record.topic, str) else None
        if queues is None:
            return self._buffer_unrouted(record, checks_rules)
        if self._schemas is not None:  # the topic may have opened while the record waited for space
            record.complete()
        if checks_rules and queues.may_refuse(record):
            self.checks.check(record, with_rules=True)
        try:
            batch = self.accumulator.append(queues, record, self._open_batch)
        except PREDICTED_ERRORS:
            self.sender.topics.recheck(record.topic)
            raise
        return Delivery(batch, len(batch.values) - 1)

    def _open_batch(self, queue: PartitionQueue) -> Batch:
        batch = self.accumulator.open_batch(queue, self._time())
        if self.accumulator.wake_at < self.sender.next_send_at:
            self.sender.schedule_send(self.accumulator.wake_at)
        return batch

    def _buffer_unrouted(self, record: CheckedRecord, checks_rules: bool) -> Delivery:
        """Buffer a record until its topic's metadata has been looked up."""
        if type(record.topic) is not str:
            check_destination(record.topic, record.partition)
        if self._closing:
            raise ClientClosed("the producer is closed")
        self.checks.check(record, with_rules=checks_rules)  # as for an open topic
        return self.unrouted.add(record)

    def send_or_defer(self, record: CheckedRecord) -> Delivery:
        """Enqueue a record for `flyq.sync`. If cached metadata rejects the record, retry it after a refresh."""
        try:
            return self._append(record)
        except PREDICTED_ERRORS:
            return self.unrouted.add(record)

    async def send(self, record: Record) -> Delivery:
        """Callers try `send_appender` first, which is faster than starting a coroutine."""
        # If this task was cancelled while its previous `send` yielded, raise that before enqueuing another record.
        if self._yield.deferred:
            await self._yield.deliver_cancellation()
        try:
            delivery = await self._enqueue(record, self._raises_refusals)
        except ClientClosed as error:
            # Nothing may retrieve a task's exception, so closing raises it too.
            if self._raises_refusals and not self.has_ended and self.is_task_of_send():
                self.sender.report_failed([Batch.failed(record[0], 1, error)])
            raise
        except PREDICTED_ERRORS as error:
            if not self._raises_refusals or self._loop is not asyncio._get_running_loop():
                raise
            return self._refuse(record[0], error)
        # Wait only now, so that no later call can overtake this one.
        if self._raises_refusals and (seconds := self._seconds_to_wait(record[0], delivery)):
            await self._yield.wait(self.unrouted.wait_for_check(record[0], delivery, seconds))
            if refusal_of(delivery) is not None:
                delivery.result()
        elif self.unrouted.should_pause(record[0]):
            await self._yield.wait(self.unrouted.pause(record[0]))
        elif self._yield_at <= self._time():
            await self._yield_to_loop()
        if self.send_appender is not None:
            self.send_appender.now_ms = self._wall_ms() if self._can_append_directly() else -1
        return delivery

    def _seconds_to_wait(self, topic: str, delivery: Delivery) -> float:
        is_unrouted = type(delivery) is Delivery and delivery._batch.partition < 0  # a mock may return anything
        if not is_unrouted or self.replaced_send_nowait() is not None or self.is_task_of_send():
            return 0.0
        return self.unrouted.seconds_to_wait(topic)

    def _refuse(self, topic: str, error: FlyqError) -> Delivery:
        """Raise a refusal, unless the send is a task by itself, whose exception nothing may retrieve."""
        if not self.is_task_of_send():
            report_failed_records(self._cluster.events, topic, -1, 1, error)
            raise error
        self.sender.report_failed([failed := Batch.failed(topic, 1, error, current_caller())])
        return Delivery(failed, 0)

    async def find_refusal(self, record: CheckedRecord, seconds: float) -> FlyqError | None:
        """Return what `send` would raise for the record, after at most `seconds` for its topic's first lookup."""
        error = None
        if seconds and not self._closing and self.sender.topics.cached(record.topic) is None:
            lookup = self.unrouted.queues(record.topic)
            await asyncio.wait([lookup], timeout=seconds)
            if lookup.done() and isinstance(found := lookup.result(), FlyqError) and is_refusal(found):
                error = copy_without_traceback(found)
        if error := error or await self.checks.find_refusal(record):
            report_failed_records(self._cluster.events, record.topic, -1, 1, error)
        return error

    def _can_append_directly(self) -> bool:
        """Whether `send` may use its appender for the rest of this millisecond."""
        if not self.owner.verified or self._space_waiters or self._yield.deferred or self._yield_at <= self._time():
            return False
        return self.replaced_send_nowait() is None

    async def _yield_to_loop(self) -> None:
        """Yield once, so that a send loop does not starve the sender and other tasks."""
        if caller_yields_soon.get()():
            self._yield_at = self._time() + _YIELD_INTERVAL
            if asyncio.get_running_loop() is self._loop:
                self.owner.verify()  # the next handlers probably send too
            return
        yield_at, verified = self._yield_at, self.owner.verified
        await self._yield.yield_once()
        if self._yield_at == yield_at:  # otherwise a concurrent `send` has already started the next interval
            self._yield_at = self._time() + _YIELD_INTERVAL
            if verified and asyncio.get_running_loop() is self._loop:
                self.owner.verify()

    async def send_and_wait(self, record: Record) -> RecordMetadata:
        delivery = None
        if self.appender and self.owner.verified and not self._space_waiters and self.replaced_send_nowait() is None:
            delivery = self.appender.send(*record)
        if delivery is None:
            delivery = await self._enqueue(record)
        self.accumulator.expedite(delivery._batch, self._time())
        self.sender.send_if_due()
        try:
            return await delivery
        except asyncio.CancelledError:
            delivery._dismiss()
            raise

    async def _enqueue(self, record: Record, checks_rules: bool = False) -> Delivery:
        """Enqueue a serialized record, waiting for buffer space or newer metadata if necessary."""
        topic, value, key, headers, partition, timestamp = record
        running = delivery = None
        refreshed = False
        try:
            if self._space_waiters:
                running = self._begin_send()
                await self.room(_space_needed(record))
            while True:
                try:
                    if (replaced := self.replaced_send_nowait()) is None:
                        delivery = self.send_nowait(record, checks_rules=checks_rules)
                    else:
                        delivery = replaced(
                            topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
                        )
                    return delivery
                except BufferFull:
                    running = running or self._begin_send()
                    await self.room(_space_needed(record))
                except PREDICTED_ERRORS as error:
                    if refreshed:
                        raise
                    refreshed = True
                    running = running or self._begin_send()
                    await self.checks.refresh(topic, error)
        finally:
            if running is not None:
                self._end_send(running, delivery)

    def _begin_send(self) -> asyncio.Future[Delivery | None]:
        """Make later flushes wait for a call, until `_end_send`."""
        running: asyncio.Future[Delivery | None] = self._loop.create_future()
        self._running_sends[running] = None
        return running

    def _end_send(self, running: asyncio.Future[Delivery | None], delivery: Delivery | None = None) -> None:
        """Leave the flushes to wait for `delivery`. An exception of the call is only its caller's."""
        del self._running_sends[running]
        if not self._loop.is_closed():  # otherwise the call's task is being garbage collected
            running.set_result(delivery)

    async def send_buffered(self, record: CheckedRecord) -> None:
        """Enqueue one of the many serialized records of an exactly-once run. Unlike `send`, this rarely yields."""
        if record.topic not in self._topics:  # buffering every record until the lookup ends would be slower
            await self._queues(record.topic)
            await asyncio.sleep(0)  # the topic enters `_topics` only after the lookup's callers have resumed
        await self._enqueue(record.fields())

    # -- many records -------------------------------------------------------------------------------------

    def append_many(self, topic: str, records: Sequence[Any], partition: int | None) -> RecordLocations:
        """Enqueue records up to the first that needs `send`, because it must wait or may be invalid.

        `records` is not empty, and holds either only `bytes` or only messages.
        """
        locations = RecordLocations([], [])
        queues = self._topics.get(topic)
        if queues is None or self._space_waiters:
            return locations
        if partition is None and (columns := self._sticky_columns(queues, records)) is not None:
            spans = bulk.extend_sticky(self.accumulator, queues, columns, self._wall_ms(), self._time())
            for batch, start, length in spans:
                locations.batches.extend([batch] * length)
                locations.indexes.extend(range(start, start + length))
            if self.accumulator.wake_at < self.sender.next_send_at:
                self.sender.schedule_send(self.accumulator.wake_at)
        elif self.appender is not None:
            self.appender.extend(queues, records, partition, self._wall_ms(), *locations)
        return locations

    def _sticky_columns(self, queues: TopicQueues, records: Sequence[Any]) -> bulk.Columns | None:
        """Return the records as columns if they are values that `bulk.extend_sticky` can append now."""
        if type(records[0]) is not bytes or type(queues.partitioner) is not StickyKeyHash:
            return None
        columns = bulk.columns_of(None, records)
        has_room = self.accumulator.has_room(bulk.buffer_space_needed(columns, queues))
        return columns if has_room and bulk.all_fit(columns, queues.record_limit) else None

    async def send_many(
        self, topic: str, records: Sequence[Any], partition: int | None, prepare: Prepare
    ) -> SendResults:
        if self._schemas is None:
            records = prepare(records)
        check_destination(topic, partition)
        if self._closing:
            raise ClientClosed("the producer is closed")
        check_loop(self._loop)
        running = self._begin_send()
        try:
            queues = self._topics.get(topic) or await self._queues(topic)
            queues.pending_calls += 1
            try:
                if self._schemas is not None:  # only now are the topic's schemas known
                    records = prepare(records)
                return await self._send_all(queues, records, partition)
            finally:
                queues.pending_calls -= 1
        finally:
            self._end_send(running)

    async def _send_all(self, queues: TopicQueues, records: Sequence[Any], partition: int | None) -> SendResults:
        if partition is not None and not 0 <= partition < queues.count:
            await self.checks.refresh(queues.name)
            queues.queue(partition)
        parts: list[Part] = []
        try:
            await self._send_chunks(queues, records, partition, parts)
        except asyncio.CancelledError:
            dismiss_parts(parts)
            raise
        return SendResults(len(records), parts)

    async def _send_chunks(
        self, queues: TopicQueues, records: Sequence[Any], partition: int | None, parts: list[Part]
    ) -> None:
        for start in range(0, len(records), _BULK_CHUNK):
            chunk = records if len(records) <= _BULK_CHUNK else records[start : start + _BULK_CHUNK]
            await self._add_chunk(queues, chunk, range(start, start + len(chunk)), partition, parts)
            if start + len(chunk) < len(records):
                self.sender.send_if_due()  # send full batches while the remaining records are appended
                await asyncio.sleep(0)
        batches = batches_of(parts)
        if self.accumulator.adaptive is None or len(batches) <= _MAX_EXPEDITED_BATCHES:
            now = self._time()
            for batch in batches:
                batch.ready_at = min(batch.ready_at, now)
            self.accumulator.wake_at = min(self.accumulator.wake_at, now)
            self.sender.send_if_due()
        await wait_all(batches)

    async def _add_chunk(
        self, queues: TopicQueues, chunk: Sequence[Any], positions: range, partition: int | None, parts: list[Part]
    ) -> None:
        """Append a chunk of records. `positions` are their indexes in the input of `send_many`.

        The outcome is added to `parts`, as pairs of such indexes and either the records' batches or an error.
        """
        accumulator = self.accumulator
        columns = bulk.as_columns(chunk)
        if columns is None or not bulk.all_fit(columns, queues.record_limit):
            await self._add_each(queues, chunk, positions, partition, parts)
            return
        room = bulk.buffer_space_needed(columns, queues)
        if room > accumulator.buffer_memory // 2 and len(chunk) > 1:
            half = len(chunk) // 2
            await self._add_chunk(queues, chunk[:half], positions[:half], partition, parts)
            await self._add_chunk(queues, chunk[half:], positions[half:], partition, parts)
            return
        if self._space_waiters or self._closing or not accumulator.has_room(room):
            try:
                await self.room(min(room, accumulator.buffer_memory))
            except ClientClosed as error:
                self.failures.add(failed := Batch.failed(queues.name, len(positions), error, current_caller()))
                parts.append((positions, [Span(failed, 0, len(positions))]))
                return
        # The topic may have been recreated with fewer partitions during the call. Each record then gets an error.
        if partition is not None and partition >= queues.count:
            await self._add_each(queues, chunk, positions, partition, parts)
            return
        if (
            self.appender is not None
            and columns.keys
            and partition is None
            and type(queues.partitioner) in (StickyKeyHash, KeyHash)
        ):
            # For keyed records, the appender is faster than splitting the columns by partition.
            locations = RecordLocations([], [])
            self.appender.extend(queues, chunk, None, self._wall_ms(), *locations)
            appended = len(locations.batches)
            parts.append((positions[:appended], locations))
            if appended < len(chunk):
                await self._add_each(queues, chunk[appended:], positions[appended:], None, parts)
            return
        if partition is None and bulk.needs_routing_by_record(queues, columns):
            await self._add_each(queues, chunk, positions, None, parts)
        else:
            self._add_columns(queues, columns, positions, partition, parts)

    def _add_columns(
        self, queues: TopicQueues, columns: bulk.Columns, positions: range, partition: int | None, parts: list[Part]
    ) -> None:
        """Append valid records for which the buffer has space."""
        accumulator, timestamp, now = self.accumulator, self._wall_ms(), self._time()
        groups = bulk.group_by_partition(queues, columns, partition)
        if groups is None:
            parts.append((positions, bulk.extend_sticky(accumulator, queues, columns, timestamp, now)))
        else:
            for number, indices in groups.items():
                subset, subset_positions = columns, positions
                if indices is not None:
                    subset = bulk.pick(columns, indices)
                    subset_positions = [positions.start + i for i in indices]  # type: ignore[assignment]
                spans = bulk.extend(accumulator, queues.queues[number], subset, timestamp, now)
                parts.append((subset_positions, spans))
                if partition is not None:
                    for span in spans:
                        # `explicit` lists the batch's index ranges of records whose partition the caller chose.
                        span.batch.explicit.extend((span.start, span.start + span.length))
        if accumulator.wake_at < self.sender.next_send_at:
            self.sender.schedule_send(accumulator.wake_at)

    async def _add_each(
        self,
        queues: TopicQueues,
        chunk: Sequence[Any],
        positions: range,
        partition: int | None,
        parts: list[Part],
    ) -> None:
        """Append records of any form one by one. An invalid record gets a failed batch of its own."""
        batches, indexes = locations = RecordLocations([], [])
        parts.append((positions, locations))
        chunk = tuple(chunk)  # the caller's list may change while this waits
        while len(batches) < len(chunk):
            if self.appender is not None and not self._space_waiters:
                self.appender.extend(queues, chunk, partition, self._wall_ms(), batches, indexes)
                if len(batches) == len(chunk):
                    break
            try:
                batch = await self._add_one(queues, chunk[len(batches)], partition)
            except FlyqError as error:
                self.failures.add(batch := Batch.failed(queues.name, 1, error, current_caller()))
            batches.append(batch)
            indexes.append(0 if batch.error else len(batch.values) - 1)

    async def _add_one(self, queues: TopicQueues, item: Any, partition: int | None) -> Batch:
        """Append a record, waiting for space, and return the batch in which it is now the last record."""
        record = check_record(fields_of(queues.name, item, partition), self._wall_ms())
        record.caller = current_caller()
        try:
            self.accumulator.check(queues.name, queues.record_limit, record)
        except RecordTooLarge:
            await self.checks.refresh(queues.name)
            self.accumulator.check(queues.name, queues.record_limit, record)
        await self.room(record.size + EMPTY_SIZE)
        batch: Batch = self.accumulator.append(queues, record, self._open_batch)
        return batch

    # -- buffer space, flush, close -----------------------------------------------------------------------

    async def room(self, size: int) -> None:
        if self._closing:
            raise ClientClosed("the producer is closed")
        check_loop(self._loop)
        try:
            size = int(min(size, self.accumulator.buffer_memory))
        except TypeError:
            raise wrong_type("size", "int", size) from None
        if not self._space_waiters and self.accumulator.has_room(size):
            return
        self.sender.send_if_due()
        entry = (size, self._loop.create_future())
        self._space_waiters.append(entry)
        if self.send_appender is not None:
            self.send_appender.disable()  # later calls must not overtake this one
        try:
            await entry[1]
        finally:
            if entry in self._space_waiters:  # the wait was cancelled before space was granted
                self._space_waiters.remove(entry)
            elif not entry[1].cancelled() and entry[1].exception() is None:
                # Release the reservation. The caller uses the space before any other task can run.
                self.accumulator.buffered -= size
            self._loop.call_soon(self._grant_buffer_space)
        if self._closing:  # the producer was closed after the space was granted
            raise ClientClosed("the producer is closed")

    def _grant_buffer_space(self) -> None:
        """Grant free buffer space to waiters in FIFO order. The space stays reserved until each waiter runs."""
        while self._space_waiters and self.accumulator.has_room(self._space_waiters[0][0]):
            size, future = self._space_waiters.popleft()
            if not future.done():
                self.accumulator.buffered += size
                future.set_result(None)

    async def flush(self, timeout_ms: float | None = None) -> None:
        if not self.has_ended:
            check_loop(self._loop)
        try:
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                running_sends = list(self._running_sends)
                lookups = self.unrouted.lookups()
                while lookups:  # a slow lookup must not delay the records of other topics
                    self._send_now()
                    _, lookups = await asyncio.wait(lookups, return_when=asyncio.FIRST_COMPLETED)
                await wait_all(self._send_now())
                for running in running_sends:
                    await self._wait_for_send(running)
                # With acks=0 there is no response, so also wait until the brokers have read the requests.
                await self.sender.wait_until_read()
        except TimeoutError:
            message = f"flush timed out with {self.accumulator.buffered} bytes undelivered after {timeout_ms} ms"
            raise DeliveryTimeout(self.explain_pending(message)) from None

    def _send_now(self) -> Iterable[Batch]:
        """End the linger time of all incomplete batches, and return them."""
        batches = self.accumulator.skip_linger(self._time())
        self.sender.send_if_due()
        return batches

    async def _wait_for_send(self, running: asyncio.Future[Delivery | None]) -> None:
        if not running.done():
            self._send_now()  # the call may need the space of lingering batches
            await asyncio.wait([running])
        delivery = running.result()
        while isinstance(delivery, Delivery) and not delivery.done:  # a mock may return anything
            self._send_now()
            await wait_for(delivery._batch)

    def explain_pending(self, message: str, delivery: Delivery | None = None) -> str:
        """Add to a timeout's message the cause and, for a `delivery`, whether it may be in the log. Thread-safe."""
        return self.accumulator.explain_pending(message, delivery)

    async def aclose(self, timeout_ms: int | None = None) -> None:
        if self.has_ended:
            return
        check_loop(self._loop)
        self.final_flush.limit(timeout_ms)
        if self._close_task is None:
            self._refuse_sends()
            self._close_task = self._cluster.own(start_closing(self._close(), "flyq-close-producer"))
        await wait_until_closed(self._close_task, cluster=self._cluster)

    def _refuse_sends(self) -> None:
        self._closing = True
        self._topics = {}
        for appender in filter(None, (self.appender, self.send_appender)):
            appender.disable()  # the `Producer` also refers to the appenders
        self.appender = self.send_appender = None
        for _, future in self._space_waiters:
            if not future.done():
                future.set_exception(ClientClosed("the producer is closed"))
        self._space_waiters.clear()

    def discard(self, error: FlyqError) -> None:
        """Close at once, and fail the undelivered records with `error`."""
        self._refuse_sends()
        self.unrouted.stop(error)
        self.sender.stop(error)

    async def _close(self) -> None:
        try:
            await self.flush(await self.final_flush.run(self.flush))
        except DeliveryTimeout:
            pass
        finally:
            self._stop()

    def _stop(self) -> None:
        self.unrouted.stop()
        self.sender.stop()
        process_producers().open.pop(self, None)
        self.failures.log_unraised()

    @property
    def is_closed(self) -> bool:
        """Whether the producer is closing or closed."""
        return self._closing

    @property
    def has_ended(self) -> bool:
        """Whether closing has finished, so that every delivery has completed."""
        return self._close_task is not None and self._close_task.done()

    @property
    def buffered_bytes(self) -> int:
        """The size in bytes of the records that await delivery."""
        return self.accumulator.buffered

    def is_idle(self) -> bool:
        """Whether no send is in progress, and every failure is reported. Another thread must read in this order."""
        return not (self._running_sends or self.accumulator.buffered or self.accumulator.has_unreported_failures)

    def undelivered_count(self) -> int:
        return self.unrouted.count + sum(batch.count or len(batch.values) for batch in self.accumulator.unfinished())

    # -- topics -------------------------------------------------------------------------------------------

    async def _queues(self, topic: str) -> TopicQueues:
        """Look up a topic. The caller resumes in call order relative to other sends to that topic."""
        self._cluster.check_open()
        found = await self.unrouted.queues(topic)
        if isinstance(found, FlyqError):
            raise found
        if self._closing:
            raise ClientClosed("the producer is closed")
        return found


async def wait_all(batches: Iterable[Batch]) -> None:
    """Wait until all these batches are done."""
    for batch in batches:
        if not batch.done:
            await wait_for(batch)


def _space_needed(record: Record) -> int:
    return check_record(record, NO_TIMESTAMP).size + EMPTY_SIZE
