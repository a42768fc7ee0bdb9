"""Producer failover: reports failed leaders to `LeaderWatch` and redirects records to the new leaders.

A request in flight to the old leader is then abandoned with an unknown outcome: its leader epoch is stale, and it could
hang for as long as that broker is paused or partitioned.
"""

from __future__ import annotations

from asyncio import get_running_loop
from collections.abc import Callable, Iterator, Sequence

from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leader_watch import LeaderWatch, NewLeaderBackoff, is_leadership_error
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.batch import Batch
from flyq.client.producer.queues import PartitionQueue
from flyq.model.errors import ConnectionLost, FlyqError

_NEVER = float("inf")


class InFlightProduce:
    """A produce request in flight.

    An entry of `queues` is None once the request is abandoned for that partition. If there is no response by
    `suspect_at`, the broker is suspected of having failed.
    """

    __slots__ = ("broker", "connection", "deadline", "epochs", "queues", "sent_at", "suspect_at")

    def __init__(
        self,
        connection: Connection,
        queues: Sequence[PartitionQueue],
        epochs: list[int],
        now: float,
        suspect_at: float,
        deadline: float,
    ) -> None:
        self.connection = connection
        self.broker = connection.hello.broker_id
        self.queues: list[PartitionQueue | None] = list(queues)
        self.epochs = epochs
        self.sent_at = now
        self.suspect_at = suspect_at
        self.deadline = deadline

    def waiting(self) -> Iterator[tuple[int, PartitionQueue, int]]:
        """Yield (index, queue, leader epoch) for each partition that still awaits the response."""
        for index, queue in enumerate(self.queues):
            if queue is not None:
                yield index, queue, self.epochs[index]


class Failover:
    """Handles one producer's leader failures.

    `report_failed_batches` receives permanent failures. `resume_sending` is called when new leaders are found.
    """

    def __init__(
        self,
        watch: LeaderWatch,
        accumulator: Accumulator,
        report_failed_batches: Callable[[list[Batch]], None],
        resume_sending: Callable[[], None],
    ) -> None:
        self.requests: dict[InFlightProduce, None] = {}
        self._watch = watch
        self._accumulator = accumulator
        self._report_failed_batches = report_failed_batches
        self._resume_sending = resume_sending
        self._loop = get_running_loop()
        self._awaiting_leader: dict[PartitionQueue, int] = {}
        """Queues whose leader failed, with that leader's epoch."""
        self._awaiting_connection: dict[PartitionQueue, tuple[int, int]] = {}
        """Queues that wait for a connection to their leader, with that leader's broker ID and epoch."""
        self._new_leader_backoff = NewLeaderBackoff()
        self._stopped = False

    def stop(self) -> None:
        self._stopped = True

    def check_overdue(self, now: float) -> bool:
        """Look for new leaders for overdue requests (past `suspect_at`). Returns whether any request was overdue."""
        overdue = [request for request in self.requests if request.suspect_at <= now]
        for request in overdue:
            request.suspect_at = _NEVER
            for _, queue, epoch in request.waiting():
                self._watch.report_failed_leader(queue.tp, request.broker, epoch, self._leader_found)
            self._abandon_if_leader_changed(request, now)
        return bool(overdue)

    def on_in_flight_limit(self, queues: Sequence[PartitionQueue], broker: int) -> None:
        """Note that queues wait because of the broker's in-flight limit.

        If the broker is already suspected of having failed, look for new leaders for these queues too. The search
        starts after `suspect_seconds`, unless a write from the queue succeeds first.
        """
        # `check_overdue` sets `suspect_at` to `_NEVER` once a request is overdue.
        if any(request.broker == broker and request.suspect_at == _NEVER for request in self.requests):
            for queue in queues:
                epoch = queue.topic.view.partitions[queue.partition].leader_epoch
                self._watch.report_failed_leader(
                    queue.tp, broker, epoch, self._leader_found, after=self._watch.suspect_seconds
                )

    def retry_on_new_leader(self, queue: PartitionQueue, broker: int | None, epoch: int, error: FlyqError) -> None:
        """Handle a queue postponed by an error from the leader of `epoch`: retry as soon as a newer leader is known."""
        delay = self._new_leader_backoff.delay(queue, error, epoch)
        if delay is not None:
            queue.retry_at = min(queue.retry_at, self._loop.time() + delay)
            return
        if not is_leadership_error(error) or self._stopped:
            return
        if self._watch.has_newer_leader(queue.tp, epoch):
            queue.retry_at = 0.0
        else:
            self._awaiting_leader[queue] = epoch
            self._watch.report_failed_leader(queue.tp, broker, epoch, self._leader_found)

    def on_write_succeeded(self, queue: PartitionQueue) -> None:
        """Stop looking for a new leader for the queue, because a write succeeded."""
        if self._awaiting_leader or self._watch.lost_leaders or self._new_leader_backoff.attempts:
            self._new_leader_backoff.attempts.pop(queue, None)
            self._awaiting_leader.pop(queue, None)
            self._watch.stop_watching(queue.tp, self._leader_found)

    def on_connecting(self, queues: Sequence[PartitionQueue], broker: int) -> None:
        """Note that queues wait for a connection. If connecting takes too long, look for new leaders."""
        for queue in queues:
            epoch = queue.topic.view.partitions[queue.partition].leader_epoch
            self._awaiting_connection[queue] = (broker, epoch)
            self._watch.report_failed_leader(
                queue.tp, broker, epoch, self._leader_found, after=self._watch.suspect_seconds
            )

    def on_connect_finished(self, queues: Sequence[PartitionQueue], broker: int) -> list[tuple[PartitionQueue, int]]:
        """Finish a connection attempt. Return the queues that were still waiting for it, each with its leader epoch."""
        found: list[tuple[PartitionQueue, int]] = []
        for queue in queues:
            awaited_broker, epoch = self._awaiting_connection.get(queue, (-1, -1))
            if awaited_broker == broker:  # otherwise the queue has moved to another leader
                del self._awaiting_connection[queue]
                self._watch.stop_watching(queue.tp, self._leader_found)
                found.append((queue, epoch))
        return found

    def _leader_found(self) -> None:
        """Resume the queues for which the metadata now has a newer leader."""
        if self._stopped:
            return
        for queue, (_, epoch) in list(self._awaiting_connection.items()):
            if self._watch.has_newer_leader(queue.tp, epoch):
                del self._awaiting_connection[queue]
                queue.retry_at = 0.0
        for queue, epoch in list(self._awaiting_leader.items()):
            if self._watch.has_newer_leader(queue.tp, epoch):
                del self._awaiting_leader[queue]
                queue.retry_at = 0.0
        now = self._loop.time()
        for request in [r for r in self.requests if now - r.sent_at >= self._watch.suspect_seconds]:
            self._abandon_if_leader_changed(request, now)
        self._resume_sending()

    def _abandon_if_leader_changed(self, request: InFlightProduce, now: float) -> None:
        """Abandon the request for partitions that have a newer leader, and retry their batches there."""
        moved = [
            (index, queue) for index, queue, epoch in request.waiting() if self._watch.has_newer_leader(queue.tp, epoch)
        ]
        if not moved:
            return
        error = ConnectionLost(
            f"broker {request.broker} has not responded for {now - request.sent_at:.1f} s and is no longer the leader"
        )
        for index, queue in moved:
            request.queues[index] = None
            self._report_failed_batches(self._accumulator.failed(queue, error, unknown=True, now=now))
            queue.retry_at = 0.0
        if request.connection.last_received < request.sent_at:
            request.connection.abort()  # the connection is unresponsive and would only delay other requests
