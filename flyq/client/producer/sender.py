"""Sends an `Accumulator`'s ready batches to partition leaders, within the in-flight limit, and applies responses."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Sequence

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.metadata import PartitionView
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.batch import Batch
from flyq.client.producer.compressor import Compressor, defer_compression
from flyq.client.producer.delivery_errors import report, warn_of_duplicates
from flyq.client.producer.failover import Failover, Outstanding
from flyq.client.producer.identity import IdentitySource
from flyq.client.producer.queues import PartitionQueue
from flyq.client.producer.topics import Topics
from flyq.client.settings import ProducerSettings
from flyq.host.filesystem import Buffer
from flyq.model.errors import (
    ClientClosed,
    ConnectionLost,
    FlyqError,
    MetadataError,
    NotLeader,
    RecordTooLarge,
    UnknownPartition,
    UnknownTopic,
    error_from_code,
    may_be_written,
)
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST, MIB
from flyq.model.messages.core import Message, ProducePartition, ProduceRequest, ProduceResponse
from flyq.protocol import apis

_GRACE = 1.0
"""Seconds that the client waits for a response beyond the timeout that it sends to the broker."""
_NEVER = float("inf")
_MAX_UNSENT = 2 * MIB


class InFlightRequests:
    """Counts the requests in flight to one broker. Queues in `waiting` cannot become ready until `resume`."""

    __slots__ = ("in_flight", "waiting")

    def __init__(self) -> None:
        self.in_flight = 0
        self.waiting: list[PartitionQueue] = []

    def wait(self, queues: Sequence[PartitionQueue]) -> None:
        """Hold queues while the broker is at its in-flight limit."""
        hold(queues)
        self.waiting.extend(queues)

    def resume(self) -> None:
        """Release the held queues: a request completed or a leader changed."""
        for queue in self.waiting:
            queue.retry_at = 0.0
        self.waiting.clear()


def hold(queues: Sequence[PartitionQueue]) -> None:
    """Keep queues from becoming ready until they are released."""
    for queue in queues:
        queue.retry_at = float("inf")


class Sender:
    """The sending half of a producer. `due` is when `_pump` runs next. `on_done` is called after batches complete."""

    def __init__(
        self, cluster: Cluster, machine: Accumulator, settings: ProducerSettings, on_done: Callable[[], None]
    ) -> None:
        self.topics = Topics(cluster, machine, settings.partitioner, lambda: self.arm(0.0))
        self.due = _NEVER
        self.load_interval = 0.0
        """Seconds between observations of a busy producer; 0 means every loop iteration."""
        self._busy = False
        self._cluster = cluster
        self._machine = machine
        self._acks = settings.acks_number
        self._max_in_flight = settings.max_in_flight
        self._max_request = settings.max_request_bytes
        self._timeout_ms = cluster.settings.request_timeout_ms
        self._on_done = on_done
        sequencer = machine.sequencer
        self._identity = IdentitySource(cluster, sequencer, self._identified) if sequencer is not None else None
        self._failover = Failover(cluster.watch, machine, self._report, self._resume)
        self._requests_by_broker: dict[int, InFlightRequests] = {}
        self._requests = self._failover.requests
        self._unacknowledged: dict[int, Connection] = {}
        self._loop = asyncio.get_running_loop()
        self._soon: asyncio.Handle | None = None
        self._timer: asyncio.Handle | None = None
        self._timer_at = _NEVER
        self._stopped = False
        if machine.codec:
            machine.compress_later = Compressor(machine.codec, lambda: self.arm(0.0)).submit
        cluster.on_replaced.add(self._cluster_replaced)

    # -- when ---------------------------------------------------------------------------------------------

    def arm(self, at: float) -> None:
        """Schedule `_pump` to run no later than `at`. An earlier timer is kept, which only costs an extra pass."""
        if at >= self.due or self._stopped:
            return
        if at <= self._loop.time():  # keep the existing timer, to avoid creating a new one after every single record
            self.due = -_NEVER
            self._soon = self._loop.call_soon(self._pump_scheduled)
            return
        if self._timer is not None:
            self._timer.cancel()
        self.due = self._timer_at = at
        self._timer = self._loop.call_at(at, self._fired)

    def _pump_scheduled(self) -> None:
        self._soon = None
        self._pump()

    def _fired(self) -> None:
        """Clear the timer and run `_pump`. The loop's rounding may fire the timer slightly early."""
        self._timer, self._timer_at = None, _NEVER
        self._pump()

    def pump_if_due(self) -> None:
        """Send ready batches now, without waiting for the next loop iteration."""
        if self._machine.wake_at <= self._loop.time() and not self._stopped:
            self._pump()

    async def wait_until_read(self) -> None:
        """Wait until the brokers have read all acks=0 requests, which quota throttling can delay."""
        for connection in list(self._unacknowledged.values()):
            await connection.wait_until_read()

    def stop(self, error: FlyqError) -> None:
        """Stop sending, and fail all incomplete batches with `error`."""
        self._stopped = True
        self._cluster.on_replaced.discard(self._cluster_replaced)
        self.topics.stop()
        self._failover.stop()
        if self._identity is not None:
            self._identity.stop()
        for handle in (self._soon, self._timer):
            if handle is not None:
                handle.cancel()
        self.due = _NEVER
        self._report(self._machine.abandon(error))
        self._on_done()

    def _pump(self) -> None:
        now = self._loop.time()
        if self._soon is not None:
            self._soon.cancel()
            self._soon = None
        self.due = self._timer_at
        if self._requests:
            self._abort_late(now)
            if self._failover.suspect(now):
                self._let_go()
        if self._machine.recreated:
            self._report(self._machine.reroute())
            self._on_done()
        if late := self._machine.expire(now):
            self._report(late)
            self._on_done()
        if self._identity is not None and self._machine.lacks_identity:
            self._identity.fetch_soon()
        for broker_id, queues in self._by_leader(now).items():
            self._send(broker_id, queues, now)
        if not self._busy:
            self._observe_load(now)
        self._machine.wake_at = self._machine.next_wakeup()
        due = self._machine.wake_at
        for request in self._requests:
            due = min(due, request.deadline, request.suspect_at)
        self.arm(due)

    def _observe_load(self, now: float) -> None:
        self._busy = self._machine.observe_load(now)
        if self._busy and self.load_interval:
            self._loop.call_later(self.load_interval, self._observe_again)
        elif self._busy:
            self._loop.call_soon(self._observe_again)

    def _observe_again(self) -> None:
        self._observe_load(self._loop.time())
        self.pump_if_due()

    def _resume(self) -> None:
        """Resume sending after new leaders were found."""
        self._let_go()
        self._on_done()
        self._pump()

    def _let_go(self) -> None:
        """Release queues held behind requests that may never complete, so that their leader is looked up again."""
        for broker_requests in self._requests_by_broker.values():
            broker_requests.resume()

    def _identified(self, error: FlyqError | None) -> None:
        """Resume sending with a new producer ID or epoch, or fail the batches that waited for one."""
        if self._stopped:
            return
        if error is not None:
            self._report(self._machine.refuse(error))
            self._on_done()
        self._pump()

    def _cluster_replaced(self, error: FlyqError) -> None:
        self._report(self._machine.drop_waiting(error))
        self._on_done()

    def _abort_late(self, now: float) -> None:
        """Abort the connections that have a request past its deadline."""
        for request in [r for r in self._requests if r.deadline <= now]:
            request.connection.abort()
            # The abort is reported in the next loop iteration; ignore the request until then.
            del self._requests[request]

    # -- where --------------------------------------------------------------------------------------------

    def _by_leader(self, now: float) -> dict[int, list[PartitionQueue]]:
        """Group the ready queues by leader, and postpone those without a leader."""
        found: dict[int, list[PartitionQueue]] = {}
        for queue in self._machine.ready(now):
            view = self._leadership(queue)
            if view is None:
                continue
            if view.leader is None:
                error = NotLeader(queue.topic.view.no_leader(queue.partition))
                self._machine.postpone(queue, error, now)
                self._failover.seek(queue, None, view.leader_epoch, error)
            else:
                found.setdefault(view.leader, []).append(queue)
        return found

    def _leadership(self, queue: PartitionQueue) -> PartitionView | None:
        """Return the metadata of the queue's partition. If it no longer exists, fail its records and return None."""
        topic = queue.topic
        view = self._cluster.cache.topics.get(topic.name)
        if view is None:
            error = self._cluster.cache.errors.get(topic.name)
            self.topics.close(topic.name)
            self._drop(queue, error or UnknownTopic(f"topic {topic.name!r} no longer exists"))
            return None
        if view is not topic.view:
            self._machine.update(topic, view)
        if queue.partition >= len(view.partitions):
            self._drop(queue, UnknownPartition(f"topic {topic.name} no longer has partition {queue.partition}"))
            return None
        return view.partitions[queue.partition]

    def _drop(self, queue: PartitionQueue, error: FlyqError) -> None:
        self._report(self._machine.drop_queue(queue, error))
        self._on_done()

    # -- send ---------------------------------------------------------------------------------------------

    def _send(self, broker_id: int, queues: list[PartitionQueue], now: float) -> None:
        connection = self._cluster.ready_connection(broker_id)
        if connection is None:
            self._open(broker_id, queues)
            return
        if connection.throttled_until > now:
            for queue in queues:
                queue.retry_at = connection.throttled_until
            return
        broker_requests = self._requests_by_broker.setdefault(broker_id, InFlightRequests())
        if self._machine.compress_later is not None and broker_requests.in_flight < self._max_in_flight:
            queues = defer_compression(queues, self._machine.compress_later)
        at = 0
        while at < len(queues):
            # Limit unsent data: the transport copies it into a buffer that does not count towards `buffer_memory`.
            backed_up = broker_requests.in_flight > 1 and connection.unsent > _MAX_UNSENT
            if backed_up or broker_requests.in_flight >= self._max_in_flight:
                broker_requests.wait(queues[at:])
                self._failover.crowded(queues[at:], broker_id)
                return
            at = self._send_one(broker_requests, connection, queues, at, now)

    def _send_one(
        self,
        broker_requests: InFlightRequests,
        connection: Connection,
        queues: list[PartitionQueue],
        at: int,
        now: float,
    ) -> int:
        """Send one request with as many of `queues[at:]` as fit. Returns the index of the first remaining queue."""
        room = min(self._max_request, connection.hello.max_payload)
        partitions: list[ProducePartition] = []
        payload: list[Buffer] = []
        taken: list[PartitionQueue] = []
        epochs: list[int] = []
        topics = self._cluster.cache.topics
        while at < len(queues) and len(taken) < MAX_PARTITIONS_PER_REQUEST:
            queue = queues[at]
            queue.topic.used = True
            if not taken and queue.batches and queue.batches[0].size > room:  # a large record gets its own request
                room = min(queue.batches[0].size, connection.hello.max_payload)
            batches = self._machine.take(queue, room, now)
            if not batches:
                if taken or not queue.batches:
                    if queue.batches:
                        break  # the next request has room for it
                else:  # should not happen: `append` rejects records that do not fit into a request
                    self._drop(queue, ClientClosed("a batch exceeds the broker's request size limit"))
                at += 1
                continue
            size = 0
            for batch in batches:
                assert batch.sealed is not None
                payload.append(batch.sealed)
                size += len(batch.sealed)
            view = topics[queue.topic.name]
            epoch = view.partitions[queue.partition].leader_epoch
            partitions.append(ProducePartition(view.topic_id, queue.partition, size, epoch))
            taken.append(queue)
            epochs.append(epoch)
            room -= size
            at += 1
        if taken:
            suspect_at = now + self._cluster.watch.suspect_seconds
            deadline = now + self._timeout_ms / 1000 + _GRACE
            request = Outstanding(connection, taken, epochs, now, suspect_at, deadline)
            self._start(broker_requests, request, ProduceRequest(partitions, self._acks, self._timeout_ms), payload)
        return at

    def _start(
        self, broker_requests: InFlightRequests, request: Outstanding, message: ProduceRequest, payload: list[Buffer]
    ) -> None:
        connection = request.connection
        answer = connection.start_call(apis.PRODUCE, message, payload, expect_reply=self._acks != 0)
        broker_requests.in_flight += 1
        if self._acks == 0:
            self._unacknowledged[request.broker] = connection
            drained = self._cluster.spawn(connection.drain(), "flyq-drain")
            drained.add_done_callback(functools.partial(self._sent, broker_requests, request))
            return
        self._requests[request] = None
        answer.add_done_callback(functools.partial(self._answered, broker_requests, request))

    def _open(self, broker_id: int, queues: list[PartitionQueue]) -> None:
        """Connect to the broker, holding the queues until the attempt succeeds or fails."""
        hold(queues)
        self._failover.opening(queues, broker_id)
        task = self._cluster.open_soon(broker_id)
        task.add_done_callback(functools.partial(self._opened, broker_id, queues))

    def _opened(self, broker_id: int, queues: list[PartitionQueue], task: asyncio.Task[Connection]) -> None:
        if self._stopped:
            return
        error = None if task.cancelled() else task.exception()
        now = self._loop.time()
        for queue, epoch in self._failover.opened(queues, broker_id):
            queue.retry_at = 0.0
            if isinstance(error, FlyqError):
                self._machine.postpone(queue, error, now)
                self._failover.seek(queue, broker_id, epoch, error)
        self._pump()

    # -- responses ----------------------------------------------------------------------------------------

    def _sent(self, broker_requests: InFlightRequests, request: Outstanding, task: asyncio.Task[None]) -> None:
        """Complete a request with acks=0, once it is written to the socket or the connection is lost."""
        error = ClientClosed() if task.cancelled() else task.exception()
        for _, queue, _ in request.waiting():
            if error is None:
                self._machine.succeeded(queue, -1)
            else:  # the data may have arrived, and acks=0 does not retry
                final = ConnectionLost(f"a request sent with acks=0 failed: {error}", {"outcome": "unknown"})
                now = self._loop.time()
                self._report(self._machine.failed(queue, final, unknown=True, now=now, retry=False))
        self._after(broker_requests)

    def _answered(
        self,
        broker_requests: InFlightRequests,
        request: Outstanding,
        answer: asyncio.Future[tuple[Message, memoryview]],
    ) -> None:
        self._requests.pop(request, None)
        error = ConnectionLost("the request was cancelled") if answer.cancelled() else answer.exception()
        if error is None:
            response = answer.result()[0]
            if isinstance(response, ProduceResponse) and len(response.partitions) == len(request.queues):
                self._take_results(request, response)
            else:
                error = ConnectionLost("the produce response does not match the request")
        if error is not None:
            self._take_failure(request, error if isinstance(error, FlyqError) else ConnectionLost(repr(error)))
        self._after(broker_requests)

    def _take_results(self, request: Outstanding, response: ProduceResponse) -> None:
        now = self._loop.time()
        for at, queue, epoch in request.waiting():
            result = response.partitions[at]
            if not result.error:
                self._failover.found(queue)
                if self._identity is None:
                    warn_of_duplicates(self._cluster.events, queue)
                self._machine.succeeded(queue, result.base_offset, result.offsets, result.append_times)
                continue
            error = error_from_code(result.error, result.message, result.details)
            if isinstance(error, MetadataError):
                self._cluster.take_hint(queue.tp, queue.topic_id, error)
            elif isinstance(error, RecordTooLarge) and not self._stopped:
                self._cluster.refresh_soon((queue.topic.name,))  # max.message.bytes has changed
            self._report(self._machine.failed(queue, error, unknown=may_be_written(error), now=now))
            self._failover.seek(queue, request.broker, epoch, error)

    def _take_failure(self, request: Outstanding, error: FlyqError) -> None:
        """Apply the failure of a whole request to each of its partitions."""
        now = self._loop.time()
        for _, queue, epoch in request.waiting():
            self._report(self._machine.failed(queue, error, unknown=may_be_written(error), now=now))
            self._failover.seek(queue, request.broker, epoch, error)

    def _after(self, broker_requests: InFlightRequests) -> None:
        broker_requests.in_flight -= 1
        broker_requests.resume()
        if not self._stopped:
            self._on_done()
            if not self._machine.is_idle:
                self._pump()

    def _report(self, lost: list[Batch]) -> None:
        report(self._cluster.events, lost)
