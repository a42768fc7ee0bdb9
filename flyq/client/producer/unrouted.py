"""Buffers a producer's records, in order, while the metadata of their topic is fetched and its schemas are registered.

Once the metadata arrives, the records are routed: each is assigned a partition and appended to a batch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from flyq.client.cluster.cluster import Cluster
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.client.producer.batch import EMPTY_SIZE, Batch, Delivery
from flyq.client.producer.checked_record import CheckedRecord
from flyq.client.producer.queues import TopicQueues
from flyq.client.producer.sender import Sender
from flyq.client.producer.timeout_fence import WHOLE_TOPIC, fenced_error, is_timeout
from flyq.client.refusals import check_rules, is_refusal
from flyq.client.serialization import RecordSerializer
from flyq.host.concurrency.tasks import start_loop
from flyq.host.raw import wall_ms
from flyq.model.errors import BufferFull, ClientClosed, DeliveryTimeout, FlyqError, RecordTooLarge, UsageError

_MANY_RECORDS = 128
_PAUSE_SECONDS, _PAUSE_PERIOD_SECONDS = 0.25, 5.0
"""Buffering a record here costs several times as much as appending it, so a sender of many records pauses for the
lookup. All pauses of a period end together, so that slow or failing lookups take a small share of a sender's time."""
FIRST_SEND_SECONDS = 1.7
"""How long sends wait for a topic's first lookup. They then buffer their records unchecked, within two seconds."""
_OUTAGE_LOOKUP_SECONDS = 2.0


class _Records:
    """Consecutive records of one topic. Their deliveries refer to a placeholder batch until the metadata arrives."""

    __slots__ = ("placeholder", "records")

    def __init__(self, topic: str) -> None:
        self.placeholder = Batch(topic, -1, 0.0, 0.0)
        self.records: list[tuple[Delivery, CheckedRecord, int]] = []  # with the reserved bytes


_Entry: TypeAlias = "_Records | asyncio.Future[TopicQueues | FlyqError]"


class Unrouted:
    """One producer's records that wait for metadata.

    `lookup_timeout` is the timeout of a topic lookup. `on_done` is called when buffer space may have been freed.
    """

    def __init__(
        self,
        cluster: Cluster,
        accumulator: Accumulator,
        sender: Sender,
        lookup_timeout: float,
        on_done: Callable[[], None],
        schemas: RecordSerializer | None = None,
    ) -> None:
        self._schemas = schemas
        self._cluster = cluster
        self._accumulator = accumulator
        self._sender = sender
        self._lookup_timeout = lookup_timeout
        self._on_done = on_done
        self._loop = asyncio.get_running_loop()
        self._pending: dict[str, list[_Entry]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._stopped: FlyqError | None = None
        self._wait_until: dict[str, float] = {}
        self._awaited: set[Delivery] = set()
        """The deliveries whose senders wait to raise a refusal."""
        self.count = 0  # of the waiting records
        self._period_began_at = float("-inf")

    def add(self, record: CheckedRecord) -> Delivery:
        """Buffer a record. Raises `RecordTooLarge`, `BufferFull` or `ClientClosed`."""
        self._cluster.check_open()
        topic, size = record.topic, record.size + EMPTY_SIZE
        if size > self._accumulator.buffer_memory:
            raise RecordTooLarge(f"a record of {size} bytes is larger than buffer_memory")
        if not self._accumulator.has_room(size):
            raise BufferFull("the buffer is full while waiting for topic metadata; await room() or use send()")
        entries = self._entries(topic)
        last = entries[-1] if entries else None
        if not isinstance(last, _Records):
            last = _Records(topic)
            entries.append(last)
        queues = self._sender.topics.cached(topic)
        if queues is not None and len(last.records) >= queues.count:
            # `size` includes the overhead of a whole batch (`EMPTY_SIZE`), but the earlier records have already
            # reserved that once for each of the `queues.count` partitions. Further batches are at least half full on
            # average, so reserve only this record's share of the overhead of a half-full batch.
            size -= max(0, EMPTY_SIZE - 1 - 2 * size * EMPTY_SIZE // queues.batch_limit)
        delivery = Delivery(last.placeholder, len(last.records))
        last.placeholder.callers[len(last.records)] = record.caller
        last.records.append((delivery, record, size))
        self._accumulator.buffered += size
        self.count += 1
        return delivery

    def should_pause(self, topic: object) -> bool:
        """Return whether a sender should await `pause` before its next record for this topic."""
        if self.count < _MANY_RECORDS or type(topic) is not str or topic not in self._tasks:
            return False
        now = self._loop.time()
        if now - self._period_began_at >= _PAUSE_PERIOD_SECONDS:
            self._period_began_at = now
        return now - self._period_began_at < _PAUSE_SECONDS

    async def pause(self, topic: str) -> None:
        """Wait briefly for the topic's lookup, if `should_pause`."""
        if self.should_pause(topic):
            seconds = self._period_began_at + _PAUSE_SECONDS - self._loop.time()
            await asyncio.wait([self._tasks[topic]], timeout=seconds)

    def seconds_to_wait(self, topic: str) -> float:
        """Return for how long a send should wait for what it needs to check a record. Thread-safe."""
        if self._sender.topics.cached(topic) and (self._schemas is None or self._schemas.is_prepared(topic)):
            return 0.0
        now = self._loop.time()
        return max(0.0, self._wait_until.setdefault(topic, now + FIRST_SEND_SECONDS) - now)

    async def wait_for_check(self, topic: str, delivery: Delivery, seconds: float) -> None:
        """Wait for the lookup of a record that was just added. If that refuses it, the caller must raise the error."""
        self._awaited.add(delivery)
        try:
            await asyncio.wait([self._tasks[topic]], timeout=seconds)
        finally:
            self._awaited.discard(delivery)

    def queues(self, topic: str) -> asyncio.Future[TopicQueues | FlyqError]:
        """Look up a topic, and return a future for its queues or for the lookup's error.

        A task that awaits the future resumes after the records added before this call are routed, and before the
        records added after it.
        """
        future: asyncio.Future[TopicQueues | FlyqError] = self._loop.create_future()
        self._entries(topic).append(future)
        return future

    def lookups(self) -> set[asyncio.Future[TopicQueues | FlyqError]]:
        """Return a future per topic that is done when the records added so far are routed or have failed."""
        return {self.queues(topic) for topic in self._pending}

    def stop(self, error: FlyqError | None = None) -> None:
        """Fail all waiting records, because the producer is closing."""
        self._stopped = error or ClientClosed(
            self._cluster.explain("the producer closed before the topic's metadata arrived; nothing was written")
        )
        for topic, task in list(self._tasks.items()):
            task.cancel()
            self._finish(topic, self._stopped)

    def _entries(self, topic: str) -> list[_Entry]:
        if topic not in self._pending:
            # Make the producer pass the topic's later records to this class too, so that they stay in order.
            self._sender.topics.close(topic)
            self._pending[topic] = []
            route = self._refuse if self._accumulator.fence.covers(topic, WHOLE_TOPIC) else self._route
            self._tasks[topic] = self._cluster.own(
                start_loop("flyq-route", route, topic, on_failure=lambda error: self._finish(topic, error))
            )
        return self._pending[topic]

    async def _refuse(self, topic: str) -> None:
        self._finish(topic, fenced_error(topic, WHOLE_TOPIC))

    async def _route(self, topic: str) -> None:
        timeout = self._lookup_timeout
        while isinstance(queues := await self._look_up(topic, timeout), FlyqError):
            if not (is_timeout(queues) and self._accumulator.outlasts_outage(queues.message)):
                self._finish(topic, queues)
                return
            timeout = _OUTAGE_LOOKUP_SECONDS
            await asyncio.sleep(timeout / 2)
        queues.pending_calls += 1
        # A task that awaits the lookup resumes in the next loop iteration. Defer the buffered records to that iteration
        # too, so that all records are appended in call order.
        while not all(isinstance(entry, _Records) for entry in self._pending[topic]):
            entries, self._pending[topic] = self._pending[topic], []
            for entry in entries:
                if isinstance(entry, _Records):
                    self._loop.call_soon(self._release, entry, queues)
                else:
                    self._release(entry, queues)
            await asyncio.sleep(0)
        queues.pending_calls -= 1
        self._sender.topics.activate(queues)
        self._finish(topic, queues)

    async def _look_up(self, topic: str, timeout: float) -> TopicQueues | FlyqError:
        try:
            queues = await self._sender.topics.look_up(topic, timeout)
            if self._schemas is not None and not self._schemas.is_prepared(topic):  # never for a misspelled topic
                await self._schemas.prepare(topic, timeout)
                queues = await self._sender.topics.look_up(topic, timeout)
        except FlyqError as error:
            return error
        return queues

    def _finish(self, topic: str, outcome: TopicQueues | FlyqError) -> None:
        is_outage = False
        if isinstance(outcome, FlyqError):
            is_outage = outcome.retriable or isinstance(outcome, DeliveryTimeout | ClientClosed)
            outcome = self._accumulator.before_failure(topic, WHOLE_TOPIC, outcome, not is_outage)
        if not is_outage:  # otherwise each further lookup would block a send again
            self._wait_until.pop(topic, None)
        del self._tasks[topic]
        for entry in self._pending.pop(topic):
            self._release(entry, outcome)

    def _release(self, entry: _Entry, outcome: TopicQueues | FlyqError) -> None:
        outcome = self._stopped or outcome
        if not isinstance(entry, _Records):
            if not entry.done():
                entry.set_result(outcome)
            return
        self.count -= len(entry.records)
        self._accumulator.has_unreported_failures = True
        if isinstance(outcome, FlyqError):
            for *_, reserved in entry.records:
                self._accumulator.buffered -= reserved
            entry.placeholder.count = len(entry.records)
            entry.placeholder.finish(-1, outcome)
            self._report(entry, [entry.placeholder])
        else:
            self._append(entry, outcome)
        self._on_done()

    def _report(self, entry: _Records, failed: list[Batch]) -> None:
        for delivery, *_ in entry.records if failed else ():
            if delivery in self._awaited and refusal_of(delivery) is not None:
                delivery.exception()  # its sender raises it, so no flush or commit must see it
        self._sender.report_failed(failed)

    def _append(self, entry: _Records, queues: TopicQueues) -> None:
        now = self._loop.time()
        failed: list[Batch] = []
        # These records were already accepted, so they must not fail with `BufferFull` if they need more batch headers
        # than were reserved. Raise the limit meanwhile. The byte count must stay accurate: sending threads read it.
        credit = self._accumulator.buffered + EMPTY_SIZE * len(entry.records)
        open_batch = partial(self._accumulator.open_batch, now=now)
        for delivery, record, reserved in entry.records:
            self._accumulator.buffer_memory += credit
            try:
                if self._schemas is not None:
                    record.complete()
                if delivery in self._awaited:
                    check_rules(queues.view, record.key, record.timestamp, wall_ms())
                batch = self._accumulator.append(queues, record, open_batch)
                delivery._index = len(batch.values) - 1
            except APPLICATION_ERRORS as error:  # a custom partitioner may raise anything
                reason = error if isinstance(error, FlyqError) else UsageError(f"the record cannot be sent: {error!r}")
                batch = Batch.failed(queues.name, 1, reason, record.caller)
                delivery._index = 0
                failed.append(batch)
            finally:
                self._accumulator.buffer_memory -= credit
                self._accumulator.buffered -= reserved
            delivery._batch = batch
        waiters, entry.placeholder.waiters = entry.placeholder.waiters, []
        for waiter in waiters:
            waiter()
        self._report(entry, failed)
        self._sender.schedule_send(now)


def refusal_of(delivery: Delivery) -> FlyqError | None:
    """Return the error of a record that was refused before it joined a batch. It stays unread."""
    error = delivery._batch.error
    return error if error is not None and delivery._batch.partition < 0 and is_refusal(error) else None
