"""Sends the fetch requests that `FetchState` plans and applies their responses.

Responses are handled in callbacks, so the next fetch is in flight while the application processes records.
Leaders that fail or are slow are reported to `LeaderWatch` (`cluster.watch`), which polls other brokers for a new
leader. Once a new leader is known, overdue fetches to the old one are abandoned.
A follower that fails or is slow is never reported: its partitions return to their leaders (C7).
A seek or reset increments a partition's `generation`; responses to fetches of an earlier generation are ignored.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection, is_receiving
from flyq.client.cluster.leader_watch import NewLeaderBackoff, is_leadership_error
from flyq.client.cluster.metadata import PartitionView
from flyq.client.cluster.throttling import retry_time
from flyq.client.consumer.fetch_state import RESET_POLICIES, FetchEntry, FetchPlan, FetchState, PartitionState
from flyq.client.consumer.position_resolver import PositionResolver
from flyq.client.consumer.redirects import Redirects
from flyq.client.consumer.response_size import INITIAL_BYTES, ResponseSize
from flyq.client.settings import ConsumerSettings
from flyq.model.errors import (
    ConnectionLost,
    FetchSessionNotFound,
    FlyqError,
    InvalidFetchSessionEpoch,
    LeaseExpired,
    LogTruncated,
    MetadataError,
    NotLeader,
    OffsetOutOfRange,
    UnknownTopicId,
    error_from_code,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import FetchPartition, FetchRequest, FetchResponse, FetchResult, Message
from flyq.protocol import apis

_NEVER = float("inf")
_NO_DATA = memoryview(b"")
_FAILURE_LOG_INTERVAL = 1.0
_YIELD_SECONDS = 0.02
_SMALL_RESPONSE = 16 * 1024
"""After a response of up to this many bytes, the next fetch is sent only once a waiting application has received the
records, which lowers latency."""


@dataclass(slots=True, eq=False)
class _Fetch:
    broker: int
    connection: Connection
    plan: FetchPlan
    sent_at: float
    suspect_at: float  # when the fetch becomes overdue, and its leader is reported as failed
    deadline: float
    abandoned: bool = False

    @property
    def was_overdue(self) -> bool:
        return self.suspect_at == _NEVER

    def epochs(self) -> Iterator[tuple[PartitionState, int]]:
        """Yield each partition for which the response is still wanted, with the leader epoch in the request."""
        for entry, requested in self.plan.requested():
            if entry.generation == entry.state.generation:
                yield entry.state, requested.leader_epoch


class Fetcher:
    def __init__(self, cluster: Cluster, settings: ConsumerSettings) -> None:
        self.state = FetchState(settings, cluster.backoff)
        self._cluster = cluster
        self._reset_policy = RESET_POLICIES[settings.auto_offset_reset]
        self._watch = cluster.watch
        self._request_seconds = cluster.settings.request_timeout_ms / 1000
        self.response_size = ResponseSize(self._request_seconds / 4)
        self.yields_to: Callable[[], bool] | None = None
        """If set, slow fetches are sent only once the buffer is empty and this function returns False."""
        self._loop = asyncio.get_running_loop()
        self._fetches: dict[_Fetch, None] = {}
        self._timer: asyncio.Handle | None = None
        self._timer_at = _NEVER  # uvloop's timer handles do not expose their deadline
        self._waiters: list[asyncio.Future[None]] = []
        self._awaiting_leader: dict[PartitionState, int] = {}
        """Maps each partition waiting for a new leader to the epoch of the leader that failed or is not connected."""
        self._awaiting_connection: dict[PartitionState, int] = {}
        """Maps each partition waiting for a connection to the id of the broker that is being connected to."""
        self._redirects = Redirects(cluster.settings.rack)
        self._new_leader_backoff = NewLeaderBackoff()
        self._failure_logged_at = -_FAILURE_LOG_INTERVAL
        self._closed = False
        self._send_due = False
        self._cache_version = cluster.cache.version
        self.resolver = PositionResolver(cluster, self.state, self._reset_policy, self._changed_by_resolver)
        self.resolver.resumes_at_oldest = not settings.has_explicit_offset_reset
        self._replacement_reported = False
        cluster.on_replaced.add(self._cluster_replaced)

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics that are consumed in full, including partitions that are added later."""
        return self.resolver.topics

    @topics.setter
    def topics(self, topics: tuple[str, ...]) -> None:
        self.resolver.topics = topics

    def _changed_by_resolver(self) -> None:
        self.send_fetches()
        self._wake()

    def _cluster_replaced(self, error: FlyqError) -> None:
        """Report, once, that the brokers now belong to a different cluster.

        The earlier `fetch_failed` event reported only a lost connection, not this cause.
        """
        state = next(iter(self.state.partitions.values()), None)
        if state is not None and not self._replacement_reported:
            self._replacement_reported = True
            self._cluster.events.emit(
                "fetch_failed", error.message, quiet=True, error=type(error).__name__, **state.event_fields()
            )

    def stop(self) -> None:
        self._closed = True
        self._cluster.on_replaced.discard(self._cluster_replaced)
        self.resolver.stop()
        if self._timer is not None:
            self._timer.cancel()
        for session in list(self.state.sessions):
            self.state.end_session(session)
            if (connection := self._cluster.ready_connection(session.broker)) is not None:
                closing = FetchRequest([], 0, session_id=session.id)
                connection.start_call(apis.FETCH, closing).add_done_callback(_ignore_outcome)
        self._wake()

    # -- waiting ------------------------------------------------------------------------------------------

    async def wait(self, deadline: float | None) -> bool:
        """Wait for a response or a state change. Return False if the deadline passes first."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._waiters.append(future)
        try:
            if deadline is None:
                await future
            else:
                async with asyncio.timeout_at(deadline):
                    await future
        except TimeoutError:
            return False
        finally:
            if future in self._waiters:
                self._waiters.remove(future)
        return True

    def _wake(self) -> None:
        waiters, self._waiters = self._waiters, []
        for future in waiters:
            if not future.done():
                future.set_result(None)

    def changed(self) -> None:
        """Start the lookups and fetches needed after a seek, pause, resume or assignment, and wake the waiters."""
        if any(state.reset is not None for state in self.state.partitions.values()):
            self.resolver.wake()
        self.send_fetches()
        self._wake()

    # -- fetching -----------------------------------------------------------------------------------------

    def _send_if_due(self) -> None:
        if self._send_due:
            self.send_fetches()

    def send_fetches(self) -> None:
        self._send_due = False
        if self._closed:
            return
        now = self._loop.time()
        for fetch in [f for f in self._fetches if f.deadline <= now]:
            self._on_deadline(fetch, now)
        self._check_overdue(now)
        if self._cache_version != self._cluster.cache.version:
            self._cache_version = self._cluster.cache.version
            self.state.leaders_changed()
        if self._must_yield():
            self._set_timer(now, now + _YIELD_SECONDS)
            return
        self._send_full_fetches(now)
        self._set_timer(now, self._send_incremental_fetches(now))

    def _on_deadline(self, fetch: _Fetch, now: float) -> None:
        # A broker returns at least one batch, so the retry of a small fetch would take just as long.
        if fetch.plan.request.max_bytes <= INITIAL_BYTES and is_receiving(fetch.connection):
            fetch.deadline = fetch.connection.last_received + self._request_seconds
        if fetch.deadline <= now:
            del self._fetches[fetch]
            self.response_size.timed_out()
            fetch.connection.abort()  # its pending requests fail with ConnectionLost

    def _must_yield(self) -> bool:
        if self.yields_to is None or not self.response_size.is_slow:
            return False
        has_buffered = any(state.buffered and not state.paused for state in self.state.partitions.values())
        return has_buffered or self.yields_to()

    def _send_full_fetches(self, now: float) -> None:
        leaderless: list[PartitionState] = []
        for broker, plan in self.state.plan_fetches(now, self._leader, leaderless).items():
            connection = self._cluster.ready_connection(broker)
            if connection is None:
                self._connect(broker, plan.entries)
            elif throttled_until := retry_time(connection, apis.FETCH, now):
                for entry in plan.entries:
                    entry.state.retry_at = throttled_until
            else:
                self.state.started(broker, plan)
                self._start(broker, connection, plan, now)
        for state in leaderless:
            self._postpone_leaderless(state, now)

    def _send_incremental_fetches(self, now: float) -> float:
        """Send the sessions' requests. Return when to try again for those that could not be sent."""
        retry_at = _NEVER
        for session in self.state.due_sessions():
            connection = self._cluster.ready_connection(session.broker)
            if connection is None:
                self.state.end_session(session)  # the full fetch that replaces it connects again
                retry_at = now
            elif throttled_until := retry_time(connection, apis.FETCH, now):
                retry_at = min(retry_at, throttled_until)
            else:
                plan = self.state.start_incremental(session, len(self._cluster.cache.brokers) > 1)
                self._start(session.broker, connection, plan, now)
        return retry_at

    def _postpone_leaderless(self, state: PartitionState, now: float) -> None:
        topic = self._cluster.cache.topics.get(state.tp.topic)
        view = self._leader(state.tp)
        reason = topic.no_leader_message(state.tp.partition) if topic is not None else f"{state.tp} has no leader"
        self._postpone(state, NotLeader(reason), now, None, view.leader_epoch if view is not None else -1)

    # -- followers ----------------------------------------------------------------------------------------

    def _on_redirect(self, state: PartitionState, leader: int, follower: PartitionView) -> None:
        now = self._loop.time()
        if any(fetch.broker == follower.leader and fetch.was_overdue for fetch in self._fetches):
            self._redirects.fall_back(leader, now)
        elif self._redirects.rack_for(leader, now):
            self.state.redirect(state, follower)

    def _leave_follower(self, broker: int, now: float) -> None:
        """Return all partitions that wait for a slow follower to their leaders."""
        for fetch in self._fetches:
            if fetch.broker == broker:
                self.state.withdraw_redirected(broker, fetch.plan)
        for state in self.state.partitions.values():
            if state.is_redirected_to(broker):
                self._return_to_leader(state, now)

    def _return_to_leader(self, state: PartitionState, now: float) -> None:
        """End a redirect after a failure. The leader of a newer epoch may redirect again at once."""
        view, follower = self._leader(state.tp), state.follower
        if view and follower and view.leader is not None and view.leader_epoch == follower.leader_epoch:
            self._redirects.fall_back(view.leader, now)
        self._awaiting_connection.pop(state, None)
        state.retry_at = 0.0
        self.state.redirect(state, None)

    # -- leader failures ----------------------------------------------------------------------------------

    def _check_overdue(self, now: float) -> None:
        """Report the leaders of overdue fetches to `LeaderWatch`, which queries other brokers for their successors."""
        for fetch in [f for f in self._fetches if f.suspect_at <= now]:
            fetch.suspect_at = _NEVER
            self._leave_follower(fetch.broker, now)
            for state, epoch in fetch.epochs():
                self._watch.report_failed_leader(state.tp, fetch.broker, epoch, self._leader_found)
            self._abandon_if_leader_changed(fetch)
        if self._redirects.connecting:
            for broker in self._redirects.pop_overdue(now):
                self._leave_follower(broker, now)

    def _retry_on_new_leader(self, state: PartitionState, broker: int | None, epoch: int, error: FlyqError) -> None:
        """After a leadership error, retry the partition as soon as a newer leader is known."""
        if not is_leadership_error(error) or self._closed:
            return
        if self._watch.has_newer_leader(state.tp, epoch):
            state.retry_at = 0.0
        else:
            self._awaiting_leader[state] = epoch
            self._watch.report_failed_leader(state.tp, broker, epoch, self._leader_found)

    def _leader_found(self) -> None:
        """Resume the partitions for which the metadata now names a newer leader."""
        if self._closed:
            return
        for state, epoch in list(self._awaiting_leader.items()):
            if self._watch.has_newer_leader(state.tp, epoch):
                del self._awaiting_leader[state]
                self._awaiting_connection.pop(state, None)
                state.retry_at = 0.0
        now = self._loop.time()
        for fetch in [f for f in self._fetches if f.was_overdue or f.suspect_at <= now]:
            self._abandon_if_leader_changed(fetch)
        self.resolver.wake()
        self.send_fetches()

    def _abandon_if_leader_changed(self, fetch: _Fetch) -> None:
        """Abandon the fetch if any of its partitions has a newer leader. A late response is ignored."""
        if not any(self._watch.has_newer_leader(state.tp, epoch) for state, epoch in fetch.epochs()):
            return
        del self._fetches[fetch]
        fetch.abandoned = True
        self.state.finished(fetch.broker, fetch.plan)
        self._end_session(fetch)
        if fetch.connection.last_received < fetch.sent_at:
            fetch.connection.abort()  # an unresponsive connection would only stall other requests

    def _end_session(self, fetch: _Fetch) -> None:
        if fetch.plan.session is not None:
            self.state.end_session(fetch.plan.session)

    def _leader(self, tp: TopicPartition) -> PartitionView | None:
        return self._cluster.cache.leader(tp.topic, tp.partition)

    def _set_timer(self, now: float, retry_at: float) -> None:
        """Set the timer for the next retry or deadline.

        An existing timer that is due earlier is kept. Firing early only causes one extra `send_fetches`, whereas
        cancelled timers would pile up in the event loop.
        """
        deadline = min((min(fetch.deadline, fetch.suspect_at) for fetch in self._fetches), default=_NEVER)
        when = min(self.state.next_retry(now), deadline, retry_at, *self._redirects.connecting.values())
        if self._timer is not None:
            if now < self._timer_at <= when and not self._timer.cancelled():
                return
            self._timer.cancel()
            self._timer = None
        if when < _NEVER:
            self._timer, self._timer_at = self._loop.call_at(when, self._on_timer), when

    def _on_timer(self) -> None:
        # Clear the timer first: the event loop may fire it slightly early, and `_set_timer` would then take it for
        # a timer that is still pending.
        self._timer = None
        self.send_fetches()

    def _start(self, broker: int, connection: Connection, plan: FetchPlan, now: float) -> None:
        due_at = now + plan.request.max_wait_ms / 1000
        fetch = _Fetch(
            broker, connection, plan, now, due_at + self._watch.suspect_seconds, due_at + self._request_seconds
        )
        self._fetches[fetch] = None
        if self._redirects.rack:
            plan.request.rack = self._redirects.rack_for(broker, now)
        plan.request.max_bytes = min(plan.request.max_bytes, max(self.response_size.limit, plan.request.min_bytes))
        future = connection.start_call(apis.FETCH, plan.request)
        future.add_done_callback(functools.partial(self._on_response, fetch))

    def _connect(self, broker: int, entries: list[FetchEntry]) -> None:
        """Connect to the broker. These partitions are not fetched until the attempt ends or they get a new leader.

        The broker is reported to `LeaderWatch` with a delay, so polling for a new leader starts if connecting is slow.
        """
        for entry in entries:
            state = entry.state
            state.retry_at = _NEVER
            self._awaiting_connection[state] = broker
            if state.is_redirected_to(broker):
                self._redirects.connecting.setdefault(broker, self._loop.time() + self._watch.suspect_seconds)
                continue
            view = self._leader(state.tp)
            self._awaiting_leader[state] = epoch = view.leader_epoch if view is not None else -1
            self._watch.report_failed_leader(
                state.tp, broker, epoch, self._leader_found, after=self._watch.suspect_seconds
            )
        self._cluster.open_soon(broker).add_done_callback(functools.partial(self._on_connect_finished, broker, entries))

    def _on_connect_finished(self, broker: int, entries: list[FetchEntry], task: asyncio.Task[Connection]) -> None:
        if self._closed:
            return
        error = None if task.cancelled() else task.exception()
        now = self._loop.time()
        self._redirects.connecting.pop(broker, None)
        for state, _ in entries:
            if self._awaiting_connection.get(state) != broker:
                continue  # the partition has a new leader
            del self._awaiting_connection[state]
            epoch = self._awaiting_leader.pop(state, -1)
            # After a seek, the partition may be waiting for this same attempt with a newer generation.
            if state.retry_at != _NEVER:
                continue
            state.retry_at = 0.0
            if error is not None and state.is_redirected_to(broker):
                self._return_to_leader(state, now)
                self.resolver.refresh(state.tp.topic)  # the follower's address may be new
            elif isinstance(error, FlyqError):
                self._postpone(state, error, now, broker, epoch)
            else:
                self._watch.stop_watching(state.tp, self._leader_found)
        self.send_fetches()

    def _on_response(self, fetch: _Fetch, future: asyncio.Future[tuple[Message, memoryview]]) -> None:
        if fetch.abandoned:
            _ignore_outcome(future)
            return
        self._fetches.pop(fetch, None)
        self.state.finished(fetch.broker, fetch.plan)
        if self._closed:
            _ignore_outcome(future)
            return
        error = ConnectionLost("the request was cancelled") if future.cancelled() else future.exception()
        if error is None:
            response, payload = future.result()
            if isinstance(response, FetchResponse) and self._matches_request(fetch.plan, response, payload):
                self._apply_response(fetch, response, payload)
                if payload:
                    self._measure(fetch, len(payload))
                if self._waiters and 0 < len(payload) <= _SMALL_RESPONSE:
                    self._wake()
                    self._send_due = True
                    self._loop.call_soon(self._send_if_due)
                    return
            else:
                error = ConnectionLost("the fetch response does not match the request")
        if error is not None:
            self._fail(fetch, error if isinstance(error, FlyqError) else ConnectionLost(repr(error)))
        self.send_fetches()
        self._wake()

    def _measure(self, fetch: _Fetch, size: int) -> None:
        request, now = fetch.plan.request, self._loop.time()
        may_have_waited = fetch.plan.session is not None or size < request.max_bytes // 16 or request.min_bytes > 1
        seconds = max(0.0, now - fetch.sent_at - may_have_waited * request.max_wait_ms / 1000)
        self.response_size.received(size, seconds)

    @staticmethod
    def _matches_request(plan: FetchPlan, response: FetchResponse, payload: memoryview) -> bool:
        sizes = [result.size for result in response.partitions if result.size > 0]
        is_complete = plan.session is not None or len(response.partitions) == len(plan.entries)
        return is_complete and sum(sizes) == len(payload)

    def _apply_response(self, fetch: _Fetch, response: FetchResponse, payload: memoryview) -> None:
        position, now, plan = 0, self._loop.time(), fetch.plan
        if payload:
            self.state.begin_response(len(payload))
        # Match each result only after applying the previous one, so that a repeated partition no longer matches.
        matches = plan.requested() if plan.session is None else (self.state.match(plan, r) for r in response.partitions)
        for result, match in zip(response.partitions, matches, strict=True):
            data = payload[position : position + result.size] if result.size > 0 else _NO_DATA
            position += len(data)
            if match is None:
                continue
            if result.error:
                self._on_partition_error(match[0], result, now, fetch.broker, match[1].leader_epoch)
            else:
                self._on_result(fetch.broker, *match, result, data, len(payload))
        self.state.update_session(fetch.broker, plan, response.session_id)
        if fetch.was_overdue:
            # An overdue fetch's partitions are watched until each has a result, and only a full fetch returns them all.
            self._end_session(fetch)

    def _on_result(
        self,
        broker: int,
        entry: FetchEntry,
        requested: FetchPartition,
        result: FetchResult,
        data: memoryview,
        frame_size: int,
    ) -> None:
        state, last_retriable_error = entry.state, entry.state.last_retriable_error
        if state.position_epoch < 0 and entry.generation == state.generation:
            state.position_epoch = requested.leader_epoch
        if broker not in state.served_by and data:
            state.served_by += (broker,)
        if self.state.received(entry, result, data, frame_size) and last_retriable_error is not None:
            self._replacement_reported = False
            self._cluster.events.emit("fetch_recovered", f"resumed fetching {state.tp}", **state.event_fields())
        if result.preferred_read_replica >= 0 and entry.generation == state.generation:
            self._on_redirect(state, broker, PartitionView(result.preferred_read_replica, requested.leader_epoch))
        if not result.lease:  # L9: without a lease, the broker may no longer be the leader
            self._retry_on_new_leader(state, broker, requested.leader_epoch, LeaseExpired())
        elif self._awaiting_leader or self._watch.lost_leaders or self._new_leader_backoff.attempts:
            self._new_leader_backoff.attempts.pop(state, None)
            self._awaiting_leader.pop(state, None)
            self._watch.stop_watching(state.tp, self._leader_found)

    def _on_partition_error(self, entry: FetchEntry, result: FetchResult, now: float, broker: int, epoch: int) -> None:
        error = error_from_code(result.error, result.message, result.details)
        state = entry.state
        if entry.generation != state.generation:
            return
        if state.is_redirected_to(broker):
            self._cluster.apply_leader_hint(state.tp, state.topic_id, error)
            self._return_to_leader(state, now)
            return
        if isinstance(error, OffsetOutOfRange | LogTruncated):
            state.high_watermark = -1
        # The "divergence" detail is the first lost offset, if the log was truncated below the consumer's position.
        if isinstance(error, OffsetOutOfRange | LogTruncated) and "divergence" in error.details:
            self.resolver.truncated(state, error)
        elif isinstance(error, OffsetOutOfRange):
            self.resolver.out_of_range(state, error)
        elif error.retriable:
            if isinstance(error, MetadataError):
                self._cluster.apply_leader_hint(state.tp, state.topic_id, error)
            self._postpone(state, error, now, broker, epoch)
        else:
            self.state.failed(entry, type(error)(f"{state.tp}: {error.message}", error.details), now)

    def _fail(self, fetch: _Fetch, error: FlyqError) -> None:
        now = self._loop.time()
        waiting, session = fetch.plan.requested(), fetch.plan.session
        if session is not None and isinstance(error, FetchSessionNotFound | InvalidFetchSessionEpoch):
            self.state.end_session(session, by_broker=True)
            return  # a full fetch follows at once
        self._end_session(fetch)
        for entry, requested in waiting:
            if entry.generation != entry.state.generation:
                continue
            if entry.state.is_redirected_to(fetch.broker):
                self._return_to_leader(entry.state, now)
            elif error.retriable:
                self._postpone(entry.state, error, now, fetch.broker, requested.leader_epoch)
            else:
                self.state.failed(entry, error, now)

    def _postpone(
        self, state: PartitionState, error: FlyqError, now: float, broker: int | None = None, epoch: int = -1
    ) -> None:
        """Retry the partition after a backoff, or as soon as a leader with an epoch above `epoch` is known.

        Only the first of the partition's consecutive failures emits a `fetch_failed` event.
        """
        if state.last_retriable_error is None:
            # Warn about a lost broker once, not for each partition. A `quiet` event is logged at a lower level.
            quiet = now - self._failure_logged_at < _FAILURE_LOG_INTERVAL
            self._failure_logged_at = self._failure_logged_at if quiet else now
            self._cluster.events.emit(
                "fetch_failed", f"fetching {state.tp} failed and will be retried: {error.message}", quiet=quiet,
                error=type(error).__name__, **state.event_fields(),
            )  # fmt: skip
        self.state.postpone(state, error, now)
        delay = self._new_leader_backoff.delay(state, error, epoch)
        if delay is not None:
            state.retry_at = min(state.retry_at, now + delay)
        elif isinstance(error, UnknownTopicId) or self._leader(state.tp) is None or not is_leadership_error(error):
            self.resolver.refresh(state.tp.topic)
        else:
            self._retry_on_new_leader(state, broker, epoch, error)


def _ignore_outcome(future: asyncio.Future[tuple[Message, memoryview]]) -> None:
    """Retrieve any exception, so that asyncio does not log it."""
    future.cancelled() or future.exception()
