"""Batches a producer's records and decides when to send them. No I/O; time is an argument.

A partition has at most one request in flight, and failed batches return to the front of its queue, so retries preserve
order. Later batches fill in the meantime, so one request in flight is enough for high throughput.

The total `size` of incomplete batches stays within `buffer_memory`, except for the batch headers added when records are
rebatched because a topic was recreated, its size limit was lowered, or a broker refused other records of their batch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence

from flyq.client.cluster.metadata import TopicView
from flyq.client.partitioner import Partitioner
from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.buffer import Buffer
from flyq.client.producer.linger import AdaptiveLinger
from flyq.client.producer.queues import PartitionQueue, TopicQueues
from flyq.client.producer.rebatching import rebatch, separate_refused
from flyq.client.producer.sequences import (
    MAX_UNACKNOWLEDGED_BATCHES,
    Sequencer,
    delivery_unknown_error,
    looks_like_retry,
    resolve_uncertainty,
)
from flyq.client.producer.timeout_fence import TimeoutFence, fenced_error
from flyq.client.refusals import for_destination, is_about_destination
from flyq.client.retry import Backoff
from flyq.model.errors import (
    ClientClosed,
    CorruptBatch,
    DeliveryTimeout,
    DeliveryUnknown,
    DuplicateSequence,
    FencedProducer,
    FlyqError,
    InvalidBatch,
    OutOfOrderSequence,
    RecordTooLarge,
    RejectedByValidator,
    UnknownPartition,
    UnknownProducer,
    UsageError,
)
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_BATCH_BYTES, MAX_HEADER_PAIRS_PER_BATCH
from flyq.model.refusals import is_content_refusal, refused_records
from flyq.records.formats.compression import NONE

_NEVER = float("inf")
_STALL_CHECKS_PER_TIMEOUT = 100
_MAX_BATCH_SIZE = 11 * MAX_HEADER_PAIRS_PER_BATCH
"""A batch up to this `size` cannot have too many headers or records, because each of those adds at least 11 bytes."""
_PER_BATCH_ERRORS = (RecordTooLarge, InvalidBatch, CorruptBatch, RejectedByValidator, DuplicateSequence)
"""Errors for which one bad batch fails all of its partition's batches in a request. Each batch is then resent alone."""
_SEQUENCE_ERRORS = (OutOfOrderSequence, UnknownProducer, FencedProducer)
"""Errors meaning that the broker rejects this producer's sequence numbers. Nothing was written."""


class Accumulator(Buffer):
    """Buffers records in batches and tracks each batch until it completes.

    `wake_at` is when the `Sender`, which sends the batches, must next call `ready` and `expire`. The accumulator only
    moves that time earlier; the `Sender` resets it to `next_wakeup()` after sending.

    With `expires_on_stall`, a batch outlives its deadline unless delivery has stalled. The `Sender` sets `progress_at`
    when a broker acknowledges records, or delays them because of a quota. Refusing invalid records is progress too.
    It also clears `has_unreported_failures`, which tells other threads that an empty buffer does not prove success.
    """

    __slots__ = (
        "_active", "_backoff", "_batch_size", "_delivery_timeout", "_expire_at", "_expires_on_stall", "_finished_bytes",
        "_linger", "_loop", "_raises_failures", "adaptive", "codec", "explain", "fence", "has_unreported_failures",
        "progress_at", "queue_for_compression", "recreated", "sequencer", "wake_at",
    )  # fmt: skip

    def __init__(
        self,
        *,
        batch_size: int,
        linger: float | None,
        buffer_memory: int,
        max_request_bytes: int,
        delivery_timeout: float,
        backoff: Backoff,
        codec: int = NONE,
        sequencer: Sequencer | None = None,
        expires_on_stall: bool = False,
        raises_failures: bool = False,
    ) -> None:
        super().__init__(buffer_memory, max_request_bytes)
        self.sequencer = sequencer
        self.wake_at = _NEVER
        self._batch_size = int(min(batch_size, _MAX_BATCH_SIZE))
        self._linger = linger or 0.0
        self.adaptive = AdaptiveLinger(buffer_memory, delivery_timeout) if linger is None else None
        self._finished_bytes = 0
        self._expire_at = _NEVER  # when `expire` must next look at the batches
        self._delivery_timeout = delivery_timeout
        self._expires_on_stall = expires_on_stall
        self._raises_failures = raises_failures
        self.has_unreported_failures = False
        self.progress_at = -_NEVER
        self._backoff = backoff
        self.codec = codec
        # If this callback is set, it is called with each full batch.
        self.queue_for_compression: Callable[[Batch], None] | None = None
        # Adds the cause to a timeout's message. The `Sender` replaces it with one that knows the connections.
        self.explain: Callable[[str, FlyqError | None], str] = _with_last_error
        self.fence = TimeoutFence()
        self._loop = asyncio._get_running_loop()
        self._active: dict[PartitionQueue, None] = {}  # queues with batches waiting or in flight
        self.recreated: dict[TopicQueues, None] = {}  # recreated topics whose records `reroute` must move

    # -- appending ----------------------------------------------------------------------------------------

    def topic(self, view: TopicView, partitioner: Partitioner) -> TopicQueues:
        return TopicQueues(view, partitioner, self._batch_size, self.max_batch_bytes)

    def update(self, topic: TopicQueues, view: TopicView) -> None:
        topic.update(view, self._batch_size, self.max_batch_bytes)
        if topic.old_queues:
            self.recreated[topic] = None

    def open_batch(self, queue: PartitionQueue, now: float) -> Batch:
        """Close the queue's open batch, which is full, and start another."""
        full = queue.open
        if full is not None:
            full.seal(NONE, checksum=self.sequencer is None)
            if self.queue_for_compression is not None:
                self.queue_for_compression(full)
            full.ready_at = now
            queue.close_batch()
        ready_at = now + self._linger if self.adaptive is None else self.adaptive.ready_at(now, len(self._active))
        batch = Batch(queue.topic.name, queue.partition, ready_at, now + self._delivery_timeout, self._loop)
        # While a request is in flight, its response wakes the `Sender`. The batch must expire even if none arrives.
        send_at = _NEVER if queue.in_flight else max(now if full is not None else batch.ready_at, queue.retry_at)
        self.wake_at = min(self.wake_at, send_at, batch.deadline)
        if batch.deadline < self._expire_at or not self._active:
            self._expire_at = batch.deadline
        self.buffered += batch.size
        queue.batches.append(batch)
        queue.open = batch
        self._active[queue] = None
        if self.fence.fenced and self._is_fenced(queue):
            self.fence.enforce_soon()
        return batch

    # -- sending ------------------------------------------------------------------------------------------

    def observe_load(self, now: float) -> bool:
        """Update adaptive batching. Returns whether the producer is busy; if so, call this again soon."""
        records, self.appended = self.appended, 0
        if self.adaptive is None:
            return False
        if self.adaptive.observe(records, self._finished_bytes + self.buffered):
            self.skip_linger(now)
        return self.adaptive.busy

    def expedite(self, batch: Batch, now: float) -> None:
        """End a batch's adaptive linger time, because a caller is waiting for its result."""
        if self.adaptive is not None and batch.ready_at > now:
            batch.ready_at = self.wake_at = now

    def ready(self, now: float) -> list[PartitionQueue]:
        return [
            queue
            for queue in self._active
            if not queue.in_flight and queue.batches and queue.batches[0].ready_at <= now
            if queue.retry_at <= now and self._can_send(queue)
        ]

    def _can_send(self, queue: PartitionQueue) -> bool:
        if queue.topic.old_queues or queue.batches[0].compressing or (self.fence.fenced and self._is_fenced(queue)):
            return False
        return self.sequencer is None or not self.sequencer.blocked(queue)

    def _is_fenced(self, queue: PartitionQueue) -> bool:
        return self.fence.covers(queue.topic.name, queue.partition)

    def next_wakeup(self) -> float:
        """Return when `ready` or `expire` may next have work, or infinity if no batch is pending."""
        wakeup = self._expire_at if self._active else _NEVER
        for queue in self._active:
            if not queue.in_flight and queue.batches:
                ready_at = queue.batches[0].ready_at
                if ready_at < wakeup and queue.retry_at < wakeup and self._can_send(queue):
                    wakeup = max(ready_at, queue.retry_at)
        return wakeup

    def take(self, queue: PartitionQueue, room: int, now: float) -> list[Batch]:
        """Seal and remove up to `room` bytes of batches from a ready queue, for one request.

        Returns an empty list if the first batch does not fit. The batches are in flight until `succeeded` or `failed`.
        """
        batches: list[Batch] = []
        uncompressed_room = MAX_BATCH_BYTES  # a broker may store the batches uncompressed
        # A broker recognizes only this many of an idempotent producer's latest batches as duplicates.
        max_batches = MAX_UNACKNOWLEDGED_BATCHES if self.sequencer is not None else len(queue.batches)
        while (
            queue.batches
            and len(batches) < max_batches
            and not (batches and (batches[0].send_alone or queue.batches[0].send_alone))
        ):
            batch = queue.batches[0]
            if batch.ready_at > now or (batches and self.queue_for_compression is not None and not batch.compressed):
                break
            uncompressed_room -= batch.size
            if batches and uncompressed_room < 0:
                break
            size = len(batch.seal(self.codec, checksum=self.sequencer is None))
            if batch is queue.open:
                queue.close_batch()
            if size > room:
                break
            room -= size
            batches.append(queue.batches.popleft())
        queue.in_flight = batches
        if self.sequencer is not None:
            self.sequencer.number(queue, batches)
        for batch in batches:
            batch.attempts += 1
        self._deactivate_if_empty(queue)
        return batches

    def postpone(self, queue: PartitionQueue, error: FlyqError, now: float) -> None:
        """Back off a queue that cannot be sent now, for example because it has no leader or connection."""
        queue.last_error = error
        queue.failed_at = now
        if queue.failing_since is None:
            queue.failing_since = now
        queue.attempts += 1
        queue.retry_at = now + self._backoff.delay(queue.attempts)

    # -- outcomes -----------------------------------------------------------------------------------------

    def succeeded(
        self, queue: PartitionQueue, base_offset: int, offsets: Sequence[int] = (), append_times: Sequence[int] = ()
    ) -> None:
        """Complete the queue's batches in flight, which the broker has acknowledged.

        `base_offset` is -1 if the offsets are unknown, as with acks=0. `offsets` has each batch's base offset if the
        batches are not contiguous in the log, and `append_times` each batch's timestamp if the broker assigned them.
        """
        batches, queue.in_flight = queue.in_flight, []
        queue.attempts = 0
        queue.retry_at = 0.0
        queue.last_error = queue.failing_since = None
        if queue.uncertain_counts:
            resolve_uncertainty(queue)
        for index, batch in enumerate(batches):
            if len(offsets) == len(batches):
                base_offset = offsets[index]
            # A batch is already done if it expired while in flight.
            if not batch.done:
                if len(append_times) == len(batches) and append_times[index] >= 0:
                    batch.replace_timestamps(append_times[index])
                self._finish(batch, base_offset, None)
            if base_offset >= 0:
                base_offset += batch.count
        self._deactivate_if_empty(queue)

    def failed(
        self, queue: PartitionQueue, error: FlyqError, *, unknown: bool, now: float, retry: bool = True
    ) -> list[Batch]:
        """Handle the failure of the queue's request in flight, and return the batches that failed permanently.

        The other batches return to the front of the queue. `unknown` means that the broker may have written the
        records; `Batch.unknown` counts such attempts. With `retry=False`, retriable errors are permanent too.
        """
        is_alone = len(queue.in_flight) == 1
        if isinstance(error, DuplicateSequence) and is_alone and not queue.uncertain_counts:
            self.succeeded(queue, -1)
            return []
        if unknown and queue.uncertain_counts:
            queue.uncertain_counts |= {batch.count for batch in queue.in_flight}
        batches = [batch for batch in queue.in_flight if not batch.done]
        dropped = [batch for batch in queue.in_flight if batch.done]  # expired while in flight
        for batch in dropped:
            # `expire` added this attempt to the count of unknown outcomes. Undo that if the outcome is now known.
            batch.unknown -= not unknown
        queue.in_flight = []
        failed: list[Batch] = []
        sequence_error = None
        # A transaction aborts whole, so its valid records are not sent again.
        is_transaction = self.sequencer is not None and not self.sequencer.can_restart
        is_refusal = is_content_refusal(error) and not (unknown or is_transaction)
        is_sequence_error = isinstance(error, _SEQUENCE_ERRORS) or (
            isinstance(error, DuplicateSequence) and bool(queue.uncertain_counts)
        )
        if self.sequencer is not None and not is_transaction and is_sequence_error:
            sequence_error = error
            self.postpone(queue, error, now)
            queue.batches.extendleft(reversed(batches))
        elif retry and error.retriable:
            self.postpone(queue, error, now)
            for batch in batches:
                batch.unknown += unknown
            queue.batches.extendleft(reversed(batches))
        elif not is_alone and (is_refusal or isinstance(error, _PER_BATCH_ERRORS)):
            for batch in batches:
                batch.send_alone = True
            queue.batches.extendleft(reversed(batches))
        elif batches and is_refusal:
            failed = self._fail_refused_records(queue, batches[0], error, now)
            dropped += batches
        elif len(batches) == 1 and (limit := _split_limit(batches[0], error)):
            # Split the oversized batch. It counts as dropped, so that its parts reuse its sequence numbers.
            dropped += batches
            queue.batches.extendleft(reversed(self._rebatch(batches[0], limit)))
        else:
            queue.attempts = 0
            for batch in batches:
                # Counting an unknown outcome keeps the batch's sequence numbers from being reused.
                batch.unknown += unknown
                self._finish(batch, -1, _with_unknown_outcome(error) if batch.unknown else error)
            failed = batches
        failed += self._repair_sequences(queue, [*dropped, *failed], sequence_error)
        self._deactivate_if_empty(queue)
        return failed

    def _fail_refused_records(self, queue: PartitionQueue, batch: Batch, error: FlyqError, now: float) -> list[Batch]:
        """Fail the records that the broker has named, and return their batches. The others return to the queue."""
        self.progress_at = now
        queue.attempts = 0
        queue.last_error = queue.failing_since = None
        failing = self._separate_refused(queue, batch, refused_records(error, batch.topic, batch.count))
        if self.sequencer is not None and batch.unknown:
            self.sequencer.reuse_uncertain_numbers(queue, batch)
        for reason, part in failing.items():
            self._finish(part, -1, _with_unknown_outcome(reason) if part.unknown else reason)
        return list(failing.values())

    def _separate_refused(
        self, queue: PartitionQueue, batch: Batch, refused: Mapping[int, FlyqError]
    ) -> dict[FlyqError, Batch]:
        parts, failing = separate_refused(batch, refused)
        self.buffered += sum(part.size for part in (*parts, *failing.values())) - batch.size
        queue.batches.extendleft(reversed(parts))
        return failing

    def _rebatch(self, batch: Batch, limit: int, topic: TopicQueues | None = None) -> list[Batch]:
        parts = rebatch(batch, limit, topic)
        self.buffered += sum(part.size for part in parts) - batch.size
        return parts

    def reroute(self) -> list[Batch]:
        """Move the records of each recreated topic from its old queues to its new ones, once no request is in flight.

        Returns the batches that failed.
        """
        failed: list[tuple[Batch, FlyqError]] = []
        for topic in list(self.recreated):
            if not any(queue.in_flight for queue in topic.old_queues):
                del self.recreated[topic]
                failed += self._reroute(topic)
        for batch, error in failed:
            self._finish(batch, -1, error)
        return [batch for batch, _ in failed]

    def _reroute(self, topic: TopicQueues) -> Iterator[tuple[Batch, FlyqError]]:
        batches = sorted((batch for queue in topic.old_queues for batch in queue.batches), key=lambda b: b.deadline)
        for queue in topic.old_queues:
            queue.batches.clear()
            self._deactivate_if_empty(queue)
        topic.old_queues = []
        parts: list[Batch] = []
        for batch in batches:
            # Do not resend a batch that may have been written: consumers may have read it from the deleted topic.
            if batch.unknown:
                message = f"topic {topic.name} was recreated; the records may have been written to the deleted topic"
                yield batch, DeliveryUnknown(message, {"outcome": "unknown", "attempts": batch.attempts})
                continue
            try:
                parts += self._rebatch(batch, topic.batch_limit, topic)
            except APPLICATION_ERRORS as error:  # a custom partitioner may raise anything
                yield batch, UsageError(f"the records cannot be routed to the recreated topic {topic.name}: {error!r}")
        for part in reversed(parts):
            if part.partition < topic.count:
                queue = topic.queues[part.partition]
                queue.batches.appendleft(part)
                self._active[queue] = None
            else:
                yield part, UnknownPartition(f"topic {topic.name} was recreated without partition {part.partition}")

    def _repair_sequences(
        self, queue: PartitionQueue, dropped: Sequence[Batch], sequence_error: FlyqError | None = None
    ) -> list[Batch]:
        """Repair the queue's sequence numbers, and return the batches that had to fail as a result.

        A repair is needed if the `dropped` batches left a gap in the numbers, or if the broker rejected the numbers
        with `sequence_error`.
        """
        if self.sequencer is None:
            return []
        failed = (
            self.sequencer.restart_sequence(queue, sequence_error)
            if sequence_error
            else self.sequencer.close_gap(queue, dropped)
        )
        if queue.uncertain_counts:
            # Smaller parts of a batch can take a sequence number at which the whole would look like a retry (P7).
            while looks_like_retry(queue) and queue.batches[0].count > 1:
                self._separate_refused(queue, queue.batches.popleft(), {})
            failed += self.sequencer.restart_if_unresolvable(queue)
        for batch in failed:
            self._finish(batch, -1, delivery_unknown_error(batch, sequence_error))
        return failed

    def expire(self, now: float) -> list[Batch]:
        """Fail and return the batches whose delivery timeout has passed.

        A request in flight is not cancelled, and its partition sends nothing more until that request completes.
        """
        expired: list[Batch] = []
        if now < self._expire_at:
            return expired
        due = [queue for queue in self._active if not self._expires_on_stall or self._is_stalled(queue, now)]
        if due and not self.outlasts_outage(self._explain("the producer makes no progress", due)):
            for queue in due:
                expired += self._give_up(queue, now, self._timeout_error)
        self._expire_at = min((batch.deadline for batch in self.unfinished()), default=_NEVER)
        if self._expires_on_stall and self._expire_at <= now:
            self._expire_at = now + self._delivery_timeout / _STALL_CHECKS_PER_TIMEOUT
        return expired

    def outlasts_outage(self, cause: str) -> bool:
        """Whether records keep waiting after the default delivery timeout."""
        return self._expires_on_stall and self.fence.is_awaited(cause)

    def fail_fenced(self) -> list[Batch]:
        """Fail and return the batches of the partitions that `fence` covers.

        A batch in flight shares its request with the one that timed out, so the broker stores both or neither.
        """
        fenced = [queue for queue in self._active if self._is_fenced(queue)]
        return [batch for queue in fenced for batch in self._give_up(queue, _NEVER, _fenced_error)]

    def _give_up(
        self, queue: PartitionQueue, deadline: float, error_of: Callable[[PartitionQueue, Batch], FlyqError]
    ) -> list[Batch]:
        """Fail and return the queue's batches that are due by `deadline`, and those that must fail as a result."""
        in_flight = [batch for batch in queue.in_flight if not batch.done and batch.deadline <= deadline]
        for batch in in_flight:
            batch.unknown += 1
        dropped: list[Batch] = []
        while queue.batches and queue.batches[0].deadline <= deadline:
            dropped.append(queue.batches.popleft())
            if dropped[-1] is queue.open:
                queue.close_batch()
        for batch in (*in_flight, *dropped):  # only now, because a delivery callback may add batches
            self._finish(batch, -1, error_of(queue, batch))
        failed = [*in_flight, *dropped, *self._repair_sequences(queue, dropped)]
        if not queue.batches and not queue.in_flight and queue.retry_at < _NEVER:
            queue.attempts = 0  # the next record must not inherit the backoff of the expired ones
            queue.retry_at = 0.0
        self._deactivate_if_empty(queue)
        return failed

    def _is_stalled(self, queue: PartitionQueue, now: float) -> bool:
        """Whether the producer has made no progress, or the queue's attempts have failed, for the delivery timeout."""
        failing_seconds = 0.0 if queue.failing_since is None else queue.failed_at - queue.failing_since
        return max(now - self.progress_at, failing_seconds) >= self._delivery_timeout

    def abandon(self, error: FlyqError | None = None) -> list[Batch]:
        """Fail all incomplete batches, because the producer is closing. The default error gives each one's outcome."""
        failed: list[Batch] = []
        for queue in list(self._active):
            for batch in [*(batch for batch in queue.in_flight if not batch.done), *queue.batches]:
                self._finish(batch, -1, error or self._closed_error(queue, batch))
                failed.append(batch)
        for queue in self._active:
            queue.batches.clear()
            queue.in_flight = []
            queue.close_batch()
        self._active.clear()
        return failed

    def drop_queue(self, queue: PartitionQueue, error: FlyqError) -> list[Batch]:
        """Fail the queue's waiting batches, for example because the topic or partition no longer exists."""
        failed = list(queue.batches)
        queue.batches.clear()
        queue.close_batch()
        for batch in failed:
            self._finish(batch, -1, _with_unknown_outcome(error) if batch.unknown else error)
        self._repair_sequences(queue, failed)
        self._deactivate_if_empty(queue)
        return failed

    def drop_waiting(self, error: FlyqError) -> list[Batch]:
        """Fail the batches of every partition that has no request in flight."""
        waiting = [queue for queue in self._active if not queue.in_flight]
        return [batch for queue in waiting for batch in self.drop_queue(queue, error)]

    def fail_waiting_for_identity(self, error: FlyqError) -> list[Batch]:
        """Fail the batches that wait for a producer ID or epoch, because the producer cannot obtain one."""
        waiting = [queue for queue in self._active if self.sequencer is not None and self.sequencer.blocked(queue)]
        return [batch for queue in waiting for batch in self.drop_queue(queue, error)]

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to send, wait for or reroute."""
        return not self._active and not self.recreated

    @property
    def lacks_identity(self) -> bool:
        """Whether any batch waits for a new producer ID or epoch."""
        sequencer = self.sequencer
        return sequencer is not None and sequencer.needs_identity and any(map(sequencer.blocked, self._active))

    def skip_linger(self, now: float) -> list[Batch]:
        """Make all waiting batches ready, as for a flush, and return the incomplete batches."""
        for queue in self._active:
            for batch in queue.batches:
                batch.ready_at = min(batch.ready_at, now)
        self.wake_at = now
        return list(self.unfinished())

    def unfinished(self) -> Iterator[Batch]:
        """Yield the incomplete batches, oldest first within a partition."""
        for queue in self._active:
            yield from (batch for batch in queue.in_flight if not batch.done)
            yield from queue.batches

    def failing_partitions(self) -> dict[TopicPartition, str]:
        """Return the reason for each partition with incomplete batches that has no leader or is being retried."""
        reasons = {}
        for queue in self._active:
            view = queue.topic.view
            if queue.last_error is not None:
                reasons[queue.tp] = f"{queue.tp}: {queue.last_error.message}"
            elif queue.topic_id == view.topic_id and view.partitions[queue.partition].leader is None:
                reasons[queue.tp] = view.no_leader_message(queue.partition)
        return reasons

    def explain_pending(self, message: str, delivery: Delivery | None = None) -> str:
        """Add to a timeout's message the cause and, for a `delivery`, whether it may be in the log. Thread-safe."""
        queues = list(self._active.copy())
        if delivery is not None:
            while delivery._batch.moved:
                delivery = delivery._batch.moved[delivery._index]
            batch = delivery._batch
            queues = [queue for queue in queues if queue.tp == (batch.topic, batch.partition)]
            # `failed` and `succeeded` clear `in_flight` first, so in another thread only a batch that is back in its
            # queue is known to be unwritten.
            is_unwritten = not batch.attempts or (any(batch in q.batches.copy() for q in queues) and not batch.unknown)
            outcome = "has not been written, but may still be delivered" if is_unwritten else "may be in the log"
            message += f"; it {outcome}"
        return self._explain(message, queues)

    def _explain(self, message: str, queues: Sequence[PartitionQueue]) -> str:
        error = next(filter(None, (queue.last_error for queue in queues)), None)
        if error is None and (silent := next((queue for queue in queues if queue.in_flight), None)):
            message += f"; the leader of {silent.tp} has not responded"
        return self.explain(message, error)

    def _closed_error(self, queue: PartitionQueue, batch: Batch) -> ClientClosed:
        unknown = batch.unknown or batch in queue.in_flight
        outcome = "may or may not be in the log" if unknown else "were not written"
        return ClientClosed(
            self._explain(f"the producer closed before the acknowledgement; the records {outcome}", [queue])
        )

    def _timeout_error(self, queue: PartitionQueue, batch: Batch) -> DeliveryTimeout:
        outcome = "the outcome is unknown: they may have been written" if batch.unknown else "they were not written"
        count = batch.count or len(batch.values)
        message = (
            f"{count} records for {batch.topic}-{batch.partition} were not acknowledged within "
            f"{self._delivery_timeout * 1000:.0f} ms after {batch.attempts} attempts; {outcome}"
        )
        return DeliveryTimeout(
            self._explain(message, [queue]),
            {"outcome": "unknown" if batch.unknown else "not written", "attempts": batch.attempts},
        )

    def before_failure(self, topic: str, partition: int, error: FlyqError, affects_topic: bool) -> FlyqError:
        """Note that records are about to fail, and return their error."""
        self.fence.before_failure(topic, partition, error)
        return for_destination(error, topic) if affects_topic and self._raises_failures else error

    def _finish(self, batch: Batch, base_offset: int, error: FlyqError | None) -> None:
        if error is not None:
            self.has_unreported_failures = True
            error = self.before_failure(batch.topic, batch.partition, error, is_about_destination(error))
        self.buffered -= batch.size
        self._finished_bytes += batch.size
        batch.finish(base_offset, error)

    def _deactivate_if_empty(self, queue: PartitionQueue) -> None:
        if not queue.batches and not queue.in_flight:
            self._active.pop(queue, None)
            queue.failing_since = None


def _with_last_error(message: str, error: FlyqError | None) -> str:
    return message if error is None else f"{message}; last error: {error.message}"


def _fenced_error(queue: PartitionQueue, batch: Batch) -> FlyqError:
    return fenced_error(queue.topic.name, queue.partition, attempts=batch.attempts, is_unknown=batch.unknown > 0)


def _split_limit(batch: Batch, error: FlyqError) -> int:
    """Return the size to split a rejected batch into, or 0 if splitting cannot help or could duplicate records."""
    limit = error.details.get("limit")
    if isinstance(error, RecordTooLarge) and type(limit) is int and batch.count > 1 and not batch.unknown:
        return min(limit, batch.size - 1)
    return 0


def _with_unknown_outcome(error: FlyqError) -> FlyqError:
    """Mark an error's outcome as unknown, because an attempt may have written the records (P5)."""
    if error.details.get("outcome") == "unknown":
        return error
    return type(error)(
        f"{error.message}; the outcome is unknown: an earlier attempt may have written the records",
        error.details | {"outcome": "unknown"},
    )
