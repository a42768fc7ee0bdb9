"""Sends a worker's outcomes until they are stored (Q3), and renews its locks (Q5), in the heartbeat thread."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from math import inf
from typing import NamedTuple, TypeAlias

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.leader_watch import SUSPECT_SECONDS
from flyq.client.group.membership.member import PartitionKey
from flyq.client.handlers.call import name_of, position_of
from flyq.client.queue.locked_jobs import LockedJob, Outcome
from flyq.client.queue.ranges import merge, split_refused
from flyq.client.queue.routes import Routes
from flyq.client.queue.shared import Shared, is_fatal
from flyq.host.clock import boot_time
from flyq.host.concurrency.tasks import reporting_failures
from flyq.model.errors import FlyqError, InvalidRecordState, RequestTimedOut, UnknownTopic, error_from_code
from flyq.model.messages.share import (
    ACCEPT,
    RENEW,
    RETURN,
    START,
    AcknowledgedPartition,
    ShareAcknowledgeRequest,
    ShareAcknowledgeResponse,
)
from flyq.protocol import apis

MAX_JOBS_PER_REQUEST = 1_500
"""Keeps a request within `MAX_METADATA`, even if each job has its own partition."""
_SEND_SECONDS = 0.005
"""The minimum interval between requests whose outcomes are not awaited."""
_TASK_NAME = "flyq-queue-acknowledge"
_RETRY_SECONDS = 0.1
_TIMEOUT_SECONDS = 10.0
_MAX_IN_FLIGHT = 32
"""Per broker. Renewals may use as many requests again."""

_ByPartition: TypeAlias = dict[PartitionKey, list[Outcome]]


class _Sent(NamedTuple):
    broker: int
    outcomes: _ByPartition
    at: float


class Acknowledger:
    """Its connections carry no records, so that a large response or a read quota cannot delay a renewal."""

    def __init__(self, cluster: Cluster, shared: Shared, routes: Routes) -> None:
        self._cluster = cluster
        self._shared = shared
        self._routes = routes
        self._leaders = routes.leaders
        self._in_flight: dict[asyncio.Task[None], _Sent] = {}
        self._fetch_renewals: set[asyncio.Task[None]] = set()
        self._unsent: list[Outcome] = []
        self._failed: list[Outcome] = []
        self._send_at = 0.0
        self._retry_at = inf
        self._renewed_at = 0.0
        self._renewal_failed = False
        self._failing_since: dict[PartitionKey, float] = {}

    def step(self, now: float) -> float:
        """Send what is due, and return when to call this again."""
        self._check_in_flight(now)
        jobs, renewals = self._shared.jobs, []
        interval = 2 * _RETRY_SECONDS if self._renewal_failed else jobs.renewal_seconds
        new = self._shared.accepts.exchange(jobs.take_outcomes())
        if now >= self._renewed_at + interval:
            self._renewed_at, self._renewal_failed = now, False
            renewals = jobs.renewable() + self._shared.accepts.renewable()
        if renewals:
            self._send([Outcome(job, RENEW) for job in renewals], 2 * _MAX_IN_FLIGHT, now)
        self._unsent += new
        if now >= self._retry_at:
            self._unsent, self._failed, self._retry_at = self._failed + self._unsent, [], inf
        if self._unsent and (now >= self._send_at or _is_awaited(new)):
            outcomes, self._unsent, self._send_at = self._unsent, [], now + _SEND_SECONDS
            self._send(outcomes, _MAX_IN_FLIGHT, now)
        return min(self._send_at if self._unsent else inf, self._retry_at, self._renewed_at + interval)

    def close(self) -> None:
        for task in (*self._in_flight, *self._fetch_renewals):
            task.cancel()

    async def connect(self, broker: int) -> None:
        """Raises `FlyqError` if jobs from this broker could not be acknowledged, as under a connection quota."""
        await self._cluster.connection(broker)

    async def still_locked(self, broker: int, jobs: list[LockedJob]) -> list[LockedJob]:
        """Renew the locks of jobs that have not started, and return those that were valid. Raises `FlyqError`."""
        outcomes = _by_partition(Outcome(job, RENEW) for job in jobs)
        response = await self._request(broker, outcomes, flush=False)
        locked = []
        for result in response.partitions:
            if result.error:
                raise error_from_code(result.error, result.message, result.details)
            applied, lost = split_refused(outcomes[result.topic_id, result.partition], result.refused)
            locked += [outcome.job for outcome in applied]
            self._report_lost([outcome.job for outcome in lost], "the lock ended before the record arrived")
        return locked

    def renew_fetch(self, broker: int, fetch_id: int) -> None:
        """Renew the locks of a response in transit. A failure is ignored, because `still_locked` follows."""

        async def renew() -> None:
            with reporting_failures(_TASK_NAME), suppress(FlyqError):
                await self._request(broker, {}, flush=False, fetch_id=fetch_id)

        self._fetch_renewals.add(task := asyncio.create_task(renew()))
        task.add_done_callback(self._fetch_renewals.discard)

    def _check_in_flight(self, now: float) -> None:
        """Do not wait for a frozen broker, because the new leader's lock timers are running."""
        leaders = self._routes.leaders
        if leaders is not self._leaders:
            self._leaders = leaders
            for task, sent in list(self._in_flight.items()):
                if any(leaders.get(key) != sent.broker for key in sent.outcomes):
                    task.cancel()
                    del self._in_flight[task]
                    for outcomes in sent.outcomes.values():
                        self._repeat(outcomes)
        oldest = next(iter(self._in_flight.values()), None)
        if oldest is not None and now - oldest.at > SUSPECT_SECONDS:
            self._routes.doubt(oldest.broker)

    def _send(self, outcomes: list[Outcome], max_in_flight: int, now: float) -> None:
        by_broker: dict[int, list[Outcome]] = defaultdict(list)
        for key, of_partition in _by_partition(outcomes).items():
            if key not in self._leaders:
                self._settle(of_partition, UnknownTopic(f"topic {self._routes.names[key[0]]!r} was deleted"))
            elif (leader := self._leaders[key]) is None:
                self._repeat(of_partition)
            else:
                by_broker[leader] += of_partition
        for broker, remaining in by_broker.items():
            room = max_in_flight - sum(sent.broker == broker for sent in self._in_flight.values())
            while remaining and room > 0:
                chunk, remaining, room = remaining[:MAX_JOBS_PER_REQUEST], remaining[MAX_JOBS_PER_REQUEST:], room - 1
                sent = _Sent(broker, _by_partition(chunk), now)
                flush = chunk[0].action != RENEW and _is_awaited(chunk)
                self._in_flight[asyncio.create_task(self._acknowledge(sent, flush=flush))] = sent
            if remaining:
                self._repeat(remaining)

    async def _acknowledge(self, sent: _Sent, *, flush: bool) -> None:
        try:
            response = await self._request(sent.broker, sent.outcomes, flush=flush)
        except Exception as cause:
            error = cause if isinstance(cause, FlyqError) else self._shared.fail_unexpectedly(_TASK_NAME, cause)
            for outcomes in sent.outcomes.values():
                self._on_error(sent.broker, outcomes, error)
        else:
            for outcomes, result in zip(sent.outcomes.values(), response.partitions, strict=True):
                if result.error:
                    self._on_error(sent.broker, outcomes, error_from_code(result.error, result.message, result.details))
                    continue
                applied, lost = split_refused(outcomes, result.refused)
                if outcomes[0].action != RENEW:
                    self._failing_since.pop(outcomes[0].job.key, None)
                self._settle(applied, None)
                if lost:
                    self._on_refused(lost)
        task = asyncio.current_task()
        assert task is not None
        del self._in_flight[task]
        self._shared.wake_driver()

    async def _request(
        self, broker: int, outcomes: _ByPartition, *, flush: bool, fetch_id: int = 0
    ) -> ShareAcknowledgeResponse:
        partitions = [AcknowledgedPartition(*key, merge(each)) for key, each in outcomes.items()]
        request = ShareAcknowledgeRequest(
            self._shared.group, partitions, flush, int(_TIMEOUT_SECONDS * 1000 / 2), fetch_id
        )
        connection = await self._cluster.connection(broker)
        last_received = connection.last_received
        try:
            response, _ = await self._cluster.request(
                connection, apis.SHARE_ACKNOWLEDGE, request, ShareAcknowledgeResponse, timeout=_TIMEOUT_SECONDS
            )
        except RequestTimedOut:
            if connection.last_received == last_received:
                connection.abort()  # its own heartbeats would find it dead only after the locks have ended
            raise
        self._shared.jobs.set_lock_duration(response.lock_ms)
        return response

    def _on_error(self, broker: int, outcomes: list[Outcome], error: FlyqError) -> None:
        if is_fatal(error):
            self._settle(outcomes, error)
            self._shared.fail(error)
            return
        self._routes.doubt(broker)
        self._repeat(outcomes)
        job, now = outcomes[0].job, boot_time()
        if outcomes[0].action != RENEW and now - self._failing_since.setdefault(job.key, now) > _TIMEOUT_SECONDS:
            self._failing_since[job.key] = inf  # report it once
            message = f"cannot acknowledge {name_of(job.record)}, and will keep trying: {error.message}"
            self._shared.emit("commit_failed", message, error=type(error).__name__)

    def _repeat(self, outcomes: list[Outcome]) -> None:
        if outcomes[0].action == RENEW:
            self._renewal_failed = True
            return
        for outcome in outcomes:
            outcome.is_repeated = True
        self._failed += outcomes
        self._retry_at = min(self._retry_at, boot_time() + _RETRY_SECONDS)

    def _on_refused(self, outcomes: list[Outcome]) -> None:
        # An earlier copy of the request may itself have ended these locks.
        harmless = {
            each
            for each in outcomes
            if each.action == RETURN or (each.is_repeated and each.action not in (ACCEPT, START))
        }
        self._settle(list(harmless), None)
        error = InvalidRecordState("the lock had ended, so the job may run again")
        self._settle([each for each in outcomes if each not in harmless], error)

    def _settle(self, outcomes: list[Outcome], error: FlyqError | None) -> None:
        """Conclude outcomes, of which either all or none are renewals."""
        shared = self._shared
        if outcomes and outcomes[0].action == RENEW:
            outcomes = [outcome for outcome in outcomes if shared.jobs.is_running(outcome.job)]
        else:
            shared.jobs.settled(outcomes, refused=error is not None)
        if error is not None:
            self._report_lost([outcome.job for outcome in outcomes if not outcome.job.is_lost], error.message)
        for outcome in outcomes:
            if outcome.on_settled is not None:
                shared.post(outcome.on_settled, error)
            if outcome.job.suspect:
                shared.notify()  # other jobs may have waited for it

    def _report_lost(self, jobs: list[LockedJob], reason: str) -> None:
        for job in jobs:
            job.is_lost = True
        if jobs:
            others = f" and {len(jobs) - 1} more" if len(jobs) > 1 else ""
            records = [position_of(job.record) for job in jobs]
            self._shared.emit("lock_lost", f"{name_of(jobs[0].record)}{others}: {reason}", records=records)


def _by_partition(outcomes: Iterable[Outcome]) -> _ByPartition:
    grouped: _ByPartition = defaultdict(list)
    for outcome in outcomes:
        grouped[outcome.job.key].append(outcome)
    return grouped


def _is_awaited(outcomes: list[Outcome]) -> bool:
    """Whether the application or the next suspect waits for one of these to be stored."""
    return any(outcome.on_settled is not None or outcome.job.suspect for outcome in outcomes)
