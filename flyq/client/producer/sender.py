"""Sends an `Accumulator`'s ready batches to partition leaders, within the in-flight limit, and applies responses."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Sequence

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.metadata import PartitionView
from flyq.client.cluster.throttling import retry_time, write_rate
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.batch import Batch
from flyq.client.producer.compressor import Compressor, defer_compression
from flyq.client.producer.failover import Failover, InFlightProduce
from flyq.client.producer.failures.delivery_errors import report_failed_batches, warn_of_duplicates
from flyq.client.producer.failures.failed_records import FailedRecords
from flyq.client.producer.failures.registry import process_producers
from flyq.client.producer.identity import IdentitySource
from flyq.client.producer.queues import PartitionQueue
from flyq.client.producer.request_size import RequestSize
from flyq.client.producer.timeout_fence import TimeoutFence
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

_RESPONSE_GRACE_SECONDS = 1.0
"""Seconds that the client waits for a response beyond the timeout that it sends to the broker."""
_NEVER = float("inf")
_MAX_UNSENT_BYTES = 2 * MIB


class InFlightRequests:
    """Counts the requests in flight to one broker. Queues in `waiting` cannot become ready until `resume`."""

    __slots__ = ("bytes_in_flight", "in_flight", "waiting")

    def __init__(self) -> None:
        self.in_flight = self.bytes_in_flight = 0
        self.waiting: list[PartitionQueue] = []

    def wait(self, queues: Sequence[PartitionQueue]) -> None:
        """Pause these queues, because the broker has the maximum number of requests in flight."""
        pause_queues(queues)
        self.waiting.extend(queues)

    def resume(self) -> None:
        """Resume the paused queues, because a request completed or a leader changed."""
        for queue in self.waiting:
            queue.retry_at = 0.0
        self.waiting.clear()


def pause_queues(queues: Sequence[PartitionQueue]) -> None:
    """Keep queues from becoming ready until their `retry_at` is reset."""
    for queue in queues:
        queue.retry_at = float("inf")


class Sender:
    """The sending half of a producer.

    `next_send_at` is when `_send_ready` runs next. `on_done` is called after batches complete.
    """

    def __init__(
        self, cluster: Cluster, accumulator: Accumulator, settings: ProducerSettings, on_done: Callable[[], None]
    ) -> None:
        self.topics = Topics(cluster, accumulator, settings.partitioner, lambda: self.schedule_send(0.0))
        self.next_send_at = _NEVER
        self.load_check_interval = 0.0
        """While the producer is busy, adaptive batching checks the send rate at this interval, in seconds. 0 means in
        every loop iteration."""
        self.on_failure: Callable[[FlyqError, str], None] | None = None
        """Called with the error and the topic when records fail, whether or not anyone waits for their delivery."""
        self.failures = FailedRecords(process_producers() if settings.reports_failures else None)
        self._transactional_id = settings.transactional_id
        self._busy = False
        self._cluster = cluster
        self._accumulator = accumulator
        accumulator.explain = cluster.explain
        self._acks = settings.acks_number
        self._max_in_flight = settings.max_in_flight
        self._request_size = RequestSize(settings.max_request_bytes, cluster.settings.request_timeout_ms / 1000)
        self._timeout_ms = cluster.settings.request_timeout_ms
        self._on_done = on_done
        sequencer = accumulator.sequencer
        self._identity = IdentitySource(cluster, sequencer, self._on_identity) if sequencer is not None else None
        self._failover = Failover(cluster.watch, accumulator, self.report_failed, self._resume_sending)
        self._requests_by_broker: dict[int, InFlightRequests] = {}
        self._requests = self._failover.requests
        self._acks0_connections: dict[int, Connection] = {}
        self._loop = asyncio.get_running_loop()
        self._scheduled_send: asyncio.Handle | None = None
        self._timer: asyncio.Handle | None = None
        self._timer_at = _NEVER
        self._stopped = False
        if accumulator.codec:
            accumulator.queue_for_compression = Compressor(accumulator.codec, lambda: self.schedule_send(0.0)).submit
        cluster.on_replaced.add(self._cluster_replaced)

    def use_fence(self, fence: TimeoutFence) -> None:
        """Let `fence` stop records after a timeout. Call this before the first record."""
        self._accumulator.fence = fence
        fence.bind(self._fail_fenced, lambda: self.schedule_send(0.0))

    def _fail_fenced(self) -> None:
        self.report_failed(self._accumulator.fail_fenced())
        self._on_done()

    # -- scheduling ---------------------------------------------------------------------------------------

    def schedule_send(self, when: float) -> None:
        """Run `_send_ready` no later than `when`. If it is already scheduled earlier, nothing changes."""
        if when >= self.next_send_at or self._stopped:
            return
        if when <= self._loop.time():
            # Any timer is left running. Cancelling it here would mean creating a new timer after every record.
            self.next_send_at = -_NEVER
            self._scheduled_send = self._loop.call_soon(self._run_scheduled_send)
            return
        if self._timer is not None:
            self._timer.cancel()
        self.next_send_at = self._timer_at = when
        self._timer = self._loop.call_at(when, self._on_timer)

    def _run_scheduled_send(self) -> None:
        self._scheduled_send = None
        self._send_ready()

    def _on_timer(self) -> None:
        """Clear the timer and run `_send_ready`. The loop's rounding may fire the timer slightly early."""
        self._timer, self._timer_at = None, _NEVER
        self._send_ready()

    def send_if_due(self) -> None:
        """Send ready batches now, without waiting for the next loop iteration."""
        if self._accumulator.wake_at <= self._loop.time() and not self._stopped:
            self._send_ready()

    async def wait_until_read(self) -> None:
        """Wait until the brokers have read all acks=0 requests, which quota throttling can delay."""
        for connection in list(self._acks0_connections.values()):
            await connection.wait_until_read()

    def stop(self, error: FlyqError | None = None) -> None:
        """Stop sending, and fail all incomplete batches with `error` or `ClientClosed`."""
        self._stopped = True
        self._cluster.on_replaced.discard(self._cluster_replaced)
        self.topics.stop()
        self._failover.stop()
        if self._identity is not None:
            self._identity.stop()
        for handle in (self._scheduled_send, self._timer):
            if handle is not None:
                handle.cancel()
        self.next_send_at = _NEVER
        self.report_failed(self._accumulator.abandon(error))
        self._on_done()

    def _send_ready(self) -> None:
        now = self._loop.time()
        if self._scheduled_send is not None:
            self._scheduled_send.cancel()
            self._scheduled_send = None
        self.next_send_at = self._timer_at
        if self._requests:
            self._abort_timed_out(now)
            if self._failover.check_overdue(now):
                self._resume_paused_queues()
        if self._accumulator.recreated:  # topics that were deleted and created again while records were buffered
            self.report_failed(self._accumulator.reroute())
            self._on_done()
        if expired := self._accumulator.expire(now):
            self.report_failed(expired)
            self._on_done()
        if self._identity is not None and self._accumulator.lacks_identity:
            self._identity.fetch_soon()
        for broker_id, queues in self._by_leader(now).items():
            self._send(broker_id, queues, now)
        if not self._busy:
            self._observe_load(now)
        self._accumulator.wake_at = self._accumulator.next_wakeup()
        next_send_at = self._accumulator.wake_at
        for request in self._requests:
            next_send_at = min(next_send_at, request.deadline, request.suspect_at)
        self.schedule_send(next_send_at)

    def _observe_load(self, now: float) -> None:
        self._busy = self._accumulator.observe_load(now)
        if self._busy and self.load_check_interval:
            self._loop.call_later(self.load_check_interval, self._observe_load_and_send)
        elif self._busy:
            self._loop.call_soon(self._observe_load_and_send)

    def _observe_load_and_send(self) -> None:
        self._observe_load(self._loop.time())
        self.send_if_due()

    def _resume_sending(self) -> None:
        """Resume sending after new leaders were found."""
        self._resume_paused_queues()
        self._on_done()
        self._send_ready()

    def _resume_paused_queues(self) -> None:
        """Resume the queues that were paused at a broker's in-flight limit, so that their leader is looked up again.

        The requests in flight to that broker may never complete, and so might never resume these queues.
        """
        for broker_requests in self._requests_by_broker.values():
            broker_requests.resume()

    def _on_identity(self, error: FlyqError | None) -> None:
        """Resume sending with a new producer ID or epoch, or fail the batches that waited for one."""
        if self._stopped:
            return
        if error is not None:
            self.report_failed(self._accumulator.fail_waiting_for_identity(error))
            self._on_done()
        self._send_ready()

    def _cluster_replaced(self, error: FlyqError) -> None:
        """Handle the client reaching a different cluster: fail the batches of partitions with no request in flight."""
        self.report_failed(self._accumulator.drop_waiting(error))
        self._on_done()

    def _abort_timed_out(self, now: float) -> None:
        """Abort the connections that have a request past its deadline."""
        for request in [r for r in self._requests if r.deadline <= now]:
            request.connection.abort()
            # The abort is reported in the next loop iteration; ignore the request until then.
            del self._requests[request]

    # -- routing ------------------------------------------------------------------------------------------

    def _by_leader(self, now: float) -> dict[int, list[PartitionQueue]]:
        """Group the ready queues by leader, and postpone those without a leader."""
        by_leader: dict[int, list[PartitionQueue]] = {}
        for queue in self._accumulator.ready(now):
            view = self._partition_metadata(queue)
            if view is None:
                continue
            if view.leader is None:
                error = NotLeader(queue.topic.view.no_leader_message(queue.partition))
                self._accumulator.postpone(queue, error, now)
                self._failover.retry_on_new_leader(queue, None, view.leader_epoch, error)
            else:
                by_leader.setdefault(view.leader, []).append(queue)
        return by_leader

    def _partition_metadata(self, queue: PartitionQueue) -> PartitionView | None:
        """Return the metadata of the queue's partition. If it no longer exists, fail its records and return None."""
        topic = queue.topic
        view = self._cluster.cache.topics.get(topic.name)
        if view is None:
            error = self._cluster.cache.errors.get(topic.name)
            self.topics.close(topic.name)
            self._drop(queue, error or UnknownTopic(f"topic {topic.name!r} no longer exists"))
            return None
        if view is not topic.view:
            self._accumulator.update(topic, view)
        if queue.partition >= len(view.partitions):
            self._drop(queue, UnknownPartition(f"topic {topic.name} no longer has partition {queue.partition}"))
            return None
        return view.partitions[queue.partition]

    def _drop(self, queue: PartitionQueue, error: FlyqError) -> None:
        self.report_failed(self._accumulator.drop_queue(queue, error))
        self._on_done()

    # -- sending ------------------------------------------------------------------------------------------

    def _send(self, broker_id: int, queues: list[PartitionQueue], now: float) -> None:
        connection = self._cluster.ready_connection(broker_id)
        if connection is None:
            self._connect(broker_id, queues)
            return
        if throttled_until := retry_time(connection, apis.PRODUCE, now):
            self._accumulator.progress_at = now
            for queue in queues:
                queue.retry_at = throttled_until
            return
        broker_requests = self._requests_by_broker.setdefault(broker_id, InFlightRequests())
        if self._accumulator.queue_for_compression is not None and broker_requests.in_flight < self._max_in_flight:
            queues = defer_compression(queues, self._accumulator.queue_for_compression)
        rate = write_rate(connection)
        if len(queues) > 1:  # oldest first, or some partitions' backlog could keep the others' batches from being sent
            queues = sorted(queues, key=lambda queue: queue.batches[0].deadline if queue.batches else now)
        index = 0
        while index < len(queues):
            # Limit unsent data: the transport copies it into a buffer that does not count towards `buffer_memory`.
            backed_up = broker_requests.in_flight > 1 and connection.unsent > _MAX_UNSENT_BYTES
            backed_up = backed_up or (broker_requests.in_flight > 0 and self._request_size.is_reduced)
            # The broker would throttle or refuse whatever exceeds one second of a write quota.
            backed_up = backed_up or 0 < rate <= broker_requests.bytes_in_flight
            if backed_up or broker_requests.in_flight >= self._max_in_flight:
                broker_requests.wait(queues[index:])
                self._failover.on_in_flight_limit(queues[index:], broker_id)
                return
            index = self._send_one(broker_requests, connection, queues, index, now)

    def _send_one(
        self,
        broker_requests: InFlightRequests,
        connection: Connection,
        queues: list[PartitionQueue],
        index: int,
        now: float,
    ) -> int:
        """Send one request with as many of `queues[index:]` as fit. Returns the index of the first remaining queue."""
        room = min(self._request_size.limit, connection.hello.max_payload)
        if rate := write_rate(connection):
            room = min(room, rate)
        partitions: list[ProducePartition] = []
        payload: list[Buffer] = []
        included: list[PartitionQueue] = []
        epochs: list[int] = []
        topics = self._cluster.cache.topics
        while index < len(queues) and len(included) < MAX_PARTITIONS_PER_REQUEST:
            queue = queues[index]
            queue.topic.recently_used = True
            if not included and queue.batches and queue.batches[0].size > room:  # a large record gets its own request
                room = min(queue.batches[0].size, connection.hello.max_payload)
            batches = self._accumulator.take(queue, room, now)
            if not batches:
                if included or not queue.batches:
                    if queue.batches:
                        break  # this request is full; the queue's batch goes into the next request
                else:  # should not happen: the accumulator rejects records that do not fit into a request
                    self._drop(queue, ClientClosed("a batch exceeds the broker's request size limit"))
                index += 1
                continue
            size = 0
            for batch in batches:
                assert batch.sealed is not None
                payload.append(batch.sealed)
                size += len(batch.sealed)
            view = topics[queue.topic.name]
            epoch = view.partitions[queue.partition].leader_epoch
            partitions.append(ProducePartition(view.topic_id, queue.partition, size, epoch))
            included.append(queue)
            epochs.append(epoch)
            room -= size
            index += 1
        if included:
            # Without a response by `suspect_at`, the producer starts to look for new leaders.
            suspect_at = now + self._cluster.watch.suspect_seconds
            deadline = now + self._timeout_ms / 1000 + _RESPONSE_GRACE_SECONDS
            request = InFlightProduce(connection, included, epochs, now, suspect_at, deadline)
            self._start(broker_requests, request, self._message(partitions), payload)
        return index

    def _message(self, partitions: list[ProducePartition]) -> ProduceRequest:
        if self._transactional_id is None:
            return ProduceRequest(partitions, self._acks, self._timeout_ms)
        return ProduceRequest(
            partitions, self._acks, self._timeout_ms, transactional_id=self._transactional_id, add_partitions=True
        )

    def _start(
        self,
        broker_requests: InFlightRequests,
        request: InFlightProduce,
        message: ProduceRequest,
        payload: list[Buffer],
    ) -> None:
        connection, size = request.connection, sum(map(len, payload))
        on_done = functools.partial(self._on_response, broker_requests, request, size) if self._acks else None
        connection.start_call(apis.PRODUCE, message, payload, expect_reply=self._acks != 0, on_done=on_done)
        broker_requests.in_flight += 1
        broker_requests.bytes_in_flight += size
        if self._acks == 0:
            self._acks0_connections[request.broker] = connection
            drained = self._cluster.spawn(connection.drain(), "flyq-drain")
            drained.add_done_callback(functools.partial(self._on_sent, broker_requests, request, size))
            return
        self._requests[request] = None

    def _connect(self, broker_id: int, queues: list[PartitionQueue]) -> None:
        """Connect to the broker, pausing the queues until the attempt succeeds or fails."""
        pause_queues(queues)
        self._failover.on_connecting(queues, broker_id)
        task = self._cluster.open_soon(broker_id)
        task.add_done_callback(functools.partial(self._on_connect_finished, broker_id, queues))

    def _on_connect_finished(
        self, broker_id: int, queues: list[PartitionQueue], task: asyncio.Task[Connection]
    ) -> None:
        if self._stopped:
            return
        error = None if task.cancelled() else task.exception()
        now = self._loop.time()
        for queue, epoch in self._failover.on_connect_finished(queues, broker_id):
            queue.retry_at = 0.0
            if isinstance(error, FlyqError):
                self._accumulator.postpone(queue, error, now)
                self._failover.retry_on_new_leader(queue, broker_id, epoch, error)
        self._send_ready()

    # -- responses ----------------------------------------------------------------------------------------

    def _on_sent(
        self, broker_requests: InFlightRequests, request: InFlightProduce, size: int, task: asyncio.Task[None]
    ) -> None:
        """Complete a request with acks=0, once it is written to the socket or the connection is lost."""
        error = ClientClosed() if task.cancelled() else task.exception()
        for _, queue, _ in request.waiting():
            if error is None:
                self._accumulator.progress_at = self._loop.time()
                self._accumulator.succeeded(queue, -1)
            else:  # the data may have arrived, and acks=0 does not retry
                failure = ConnectionLost(f"a request sent with acks=0 failed: {error}", {"outcome": "unknown"})
                now = self._loop.time()
                self.report_failed(self._accumulator.failed(queue, failure, unknown=True, now=now, retry=False))
        self._complete_request(broker_requests, size)

    def _on_response(
        self,
        broker_requests: InFlightRequests,
        request: InFlightProduce,
        size: int,
        future: asyncio.Future[tuple[Message, memoryview]],
    ) -> None:
        self._requests.pop(request, None)
        error = ConnectionLost("the request was cancelled") if future.cancelled() else future.exception()
        if isinstance(error, ConnectionLost) and self._loop.time() >= request.deadline:  # see `_abort_timed_out`
            error = ConnectionLost(f"broker {request.broker} did not respond within {self._timeout_ms / 1000:g} s")
        learn = self._request_size.completed if error is None else self._request_size.failed
        learn(size, self._loop.time() - request.sent_at)
        if isinstance(error, ConnectionLost) and self._request_size.is_reduced and size > self._request_size.limit:
            advice = f"if the link is too slow for a request of {size} bytes, lower the producer's batch_size"
            error = ConnectionLost(f"{error.message}; {advice}", error.details)
        if error is None:
            response = future.result()[0]
            if isinstance(response, ProduceResponse) and len(response.partitions) == len(request.queues):
                self._apply_response(request, response)
            else:
                error = ConnectionLost("the produce response does not match the request")
        if error is not None:
            self._apply_failure(request, error if isinstance(error, FlyqError) else ConnectionLost(repr(error)))
        self._complete_request(broker_requests, size)

    def _apply_response(self, request: InFlightProduce, response: ProduceResponse) -> None:
        now = self._loop.time()
        for index, queue, epoch in request.waiting():
            result = response.partitions[index]
            if not result.error:
                # The write succeeded, so stop any search for a new leader.
                self._failover.on_write_succeeded(queue)
                if self._identity is None:
                    warn_of_duplicates(self._cluster.events, queue)
                self._accumulator.progress_at = now
                self._accumulator.succeeded(queue, result.base_offset, result.offsets, result.append_times)
                continue
            error = error_from_code(result.error, result.message, result.details)
            if isinstance(error, MetadataError):
                self._cluster.apply_leader_hint(queue.tp, queue.topic_id, error)
            elif isinstance(error, RecordTooLarge) and not self._stopped:
                self._cluster.refresh_soon((queue.topic.name,))  # max.message.bytes has changed
            self.report_failed(self._accumulator.failed(queue, error, unknown=may_be_written(error), now=now))
            self._failover.retry_on_new_leader(queue, request.broker, epoch, error)

    def _apply_failure(self, request: InFlightProduce, error: FlyqError) -> None:
        """Apply the failure of a whole request to each of its partitions."""
        now = self._loop.time()
        for _, queue, epoch in request.waiting():
            self.report_failed(self._accumulator.failed(queue, error, unknown=may_be_written(error), now=now))
            self._failover.retry_on_new_leader(queue, request.broker, epoch, error)

    def _complete_request(self, broker_requests: InFlightRequests, size: int) -> None:
        broker_requests.in_flight -= 1
        broker_requests.bytes_in_flight -= size
        broker_requests.resume()
        if not self._stopped:
            self._on_done()
            if not self._accumulator.is_idle:
                self._send_ready()

    def report_failed(self, failed: list[Batch]) -> None:
        for batch in failed:
            if batch.error is not None:
                self.failures.add(batch)
        self._accumulator.has_unreported_failures = False
        if self.on_failure is not None and failed and failed[0].error is not None:
            self.on_failure(failed[0].error, failed[0].topic)
        report_failed_batches(self._cluster.events, failed, in_transaction=self._transactional_id is not None)
