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
from flyq.client.producer.timeout_fence import WHOLE_TOPIC, fenced_error
from flyq.client.serialization import RecordSerializer
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import BufferFull, ClientClosed, FlyqError, RecordTooLarge, UsageError

_MANY_RECORDS = 128
_PAUSE_SECONDS, _PAUSE_PERIOD_SECONDS = 0.25, 5.0
"""Buffering a record here costs several times as much as appending it, so a sender of many records pauses for the
lookup. All pauses of a period end together, so that slow or failing lookups take a small share of a sender's time."""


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
        self._count = 0  # of the waiting records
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
        last.records.append((delivery, record, size))
        self._accumulator.buffered += size
        self._count += 1
        return delivery

    def should_pause(self, topic: object) -> bool:
        """Return whether a sender should await `pause` before its next record for this topic."""
        if self._count < _MANY_RECORDS or type(topic) is not str or topic not in self._tasks:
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
        try:
            queues = await self._sender.topics.look_up(topic, self._lookup_timeout)
            if self._schemas is not None and not self._schemas.is_prepared(topic):  # never for a misspelled topic
                await self._schemas.prepare(topic, self._lookup_timeout)
                queues = await self._sender.topics.look_up(topic, self._lookup_timeout)
        except FlyqError as error:
            self._finish(topic, error)
            return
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

    def _finish(self, topic: str, outcome: TopicQueues | FlyqError) -> None:
        if isinstance(outcome, FlyqError):
            self._accumulator.fence.before_failure(topic, WHOLE_TOPIC, outcome)
        del self._tasks[topic]
        for entry in self._pending.pop(topic):
            self._release(entry, outcome)

    def _release(self, entry: _Entry, outcome: TopicQueues | FlyqError) -> None:
        outcome = self._stopped or outcome
        if not isinstance(entry, _Records):
            if not entry.done():
                entry.set_result(outcome)
            return
        self._count -= len(entry.records)
        if isinstance(outcome, FlyqError):
            for *_, reserved in entry.records:
                self._accumulator.buffered -= reserved
            entry.placeholder.count = len(entry.records)
            entry.placeholder.finish(-1, outcome)
            self._sender.report_failed([entry.placeholder])
        else:
            self._append(entry, outcome)
        self._on_done()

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
                batch = self._accumulator.append(queues, record, open_batch)
                delivery._index = len(batch.values) - 1
            except APPLICATION_ERRORS as error:  # a custom partitioner may raise anything
                reason = error if isinstance(error, FlyqError) else UsageError(f"the record cannot be sent: {error!r}")
                batch = Batch.failed(queues.name, 1, reason)
                delivery._index = 0
                failed.append(batch)
            finally:
                self._accumulator.buffer_memory -= credit
                self._accumulator.buffered -= reserved
            delivery._batch = batch
        waiters, entry.placeholder.waiters = entry.placeholder.waiters, []
        for waiter in waiters:
            waiter()
        self._sender.report_failed(failed)
        self._sender.schedule_send(now)
