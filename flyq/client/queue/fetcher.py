"""Keeps a fetch open at each leader while a worker wants jobs (Q13).

It runs in the heartbeat thread. A blocked application would leave locked records unread in a socket.
"""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import count
from math import inf

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leader_watch import SUSPECT_SECONDS
from flyq.client.cluster.throttling import wait_for_quota
from flyq.client.consumer.decode import read_run
from flyq.client.consumer.response_size import ResponseSize
from flyq.client.group.membership.member import PartitionKey
from flyq.client.handlers.call import position_of
from flyq.client.queue.acknowledger import MAX_JOBS_PER_REQUEST, Acknowledger
from flyq.client.queue.due_times import NOT_BEFORE, wait_of, wall_ms
from flyq.client.queue.locked_jobs import PREFETCH_SECONDS, START_SECONDS, LockedJob
from flyq.client.queue.ranges import jobs_of
from flyq.client.queue.routes import Routes
from flyq.client.queue.shared import Shared, is_fatal
from flyq.client.queue.shared_jobs import Wanted
from flyq.client.records import ConsumerRecord
from flyq.client.settings import ConsumerSettings
from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError, UnknownMember, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST, MIB
from flyq.model.messages.core import PartitionRef
from flyq.model.messages.share import ShareFetchRequest, ShareFetchResponse, ShareFetchResult
from flyq.protocol import apis

_MAX_BYTES = 4 * MIB
_MAX_RESPONSE_SECONDS = 1.0
_ROTATION_SECONDS = 0.05
"""The wait of a fetch that cannot name all partitions of its broker."""
_TRANSIT_RENEWAL_SECONDS = 0.3
"""Fits the shortest lock, because a worker learns the lock duration only from its first response."""
_QUIET_SECONDS = 5.0
"""A retriable error is reported once it has lasted this long, which a failover does not."""


@dataclass(slots=True)
class _Open:
    connection: Connection
    request: ShareFetchRequest
    partitions: list[PartitionRef]
    sent_at: float
    renewed_at: float
    last_received: float
    is_ending: bool = False


@dataclass(slots=True)
class _Leader:
    partitions: list[PartitionRef] = field(default_factory=list)
    size: ResponseSize = field(default_factory=lambda: ResponseSize(_MAX_RESPONSE_SECONDS))
    task: asyncio.Task[None] | None = None
    open: _Open | None = None
    started_at: float = 0.0
    delivered_at: float = -inf
    rotation: int = 0
    has_backlog: bool = False
    """Its last response was full. Its next fetch does not wait, because other leaders wait for their turn."""


@dataclass(slots=True)
class _FetchBackoff:
    since: float
    count: int = 0
    retry_at: float = 0.0
    is_reported: bool = False


class JobFetcher:
    def __init__(
        self, cluster: Cluster, shared: Shared, routes: Routes, acknowledger: Acknowledger, settings: ConsumerSettings
    ) -> None:
        self._cluster = cluster
        self._shared = shared
        self._routes = routes
        self._acknowledger = acknowledger
        self._settings = settings
        self._brokers: dict[int, _Leader] = defaultdict(_Leader)
        self._failures: dict[PartitionKey, _FetchBackoff] = {}
        self._leaders = routes.leaders
        self._regroup_at = 0.0
        self._fetch_ids = count(1 + int.from_bytes(os.urandom(7)))

    @property
    def has_open_fetches(self) -> bool:
        """Whether a current leader may still send records."""
        return any(each.open is not None and broker in self._leaders.values() for broker, each in self._brokers.items())

    def step(self, now: float) -> float:
        """Start and end fetches, and return when to call this again."""
        if self._leaders is not self._routes.leaders or now >= self._regroup_at:
            self._regroup(now)
        wanted = self._shared.jobs.wanted(now)
        if wanted.records and not wanted.has_enough and self._shared.member is not None:
            self._start_fetches(wanted.records, now)
        for broker, leader in self._brokers.items():
            if leader.task is None:
                continue
            if leader.partitions and now - leader.started_at > self._shared.jobs.renewal_seconds + SUSPECT_SECONDS:
                leader.started_at += SUSPECT_SECONDS
                self._routes.doubt(broker)
            if (fetch := leader.open) is not None:
                self._renew_in_transit(broker, fetch, now)
            if fetch is not None and not fetch.is_ending and self._is_outdated(fetch, leader, wanted, now):
                fetch.is_ending = True
                request = ShareFetchRequest(fetch.request.group, fetch.request.member, [], max_records=0)
                ended = fetch.connection.start_call(apis.SHARE_FETCH, request)
                ended.add_done_callback(asyncio.Future.exception)  # the open fetch reports any error
        return self._regroup_at

    def close(self) -> None:
        for leader in self._brokers.values():
            if leader.task is not None:
                leader.task.cancel()

    def _renew_in_transit(self, broker: int, fetch: _Open, now: float) -> None:
        """Keep a response's locks while its bytes are arriving, or a slow link could never deliver a large record."""
        received = fetch.connection.last_received
        if received != fetch.last_received and now - fetch.renewed_at >= _TRANSIT_RENEWAL_SECONDS:
            fetch.renewed_at, fetch.last_received = now, received
            self._acknowledger.renew_fetch(broker, fetch.request.fetch_id)

    def _start_fetches(self, demand: int, now: float) -> None:
        """Leaders with a backlog take turns, or the fastest would fill every free handler."""
        asked = [each for each in self._brokers.values() if each.has_backlog and each.task is not None]
        turns = demand - sum(now - each.started_at < START_SECONDS for each in asked)
        for broker, leader in sorted(self._brokers.items(), key=lambda item: item[1].delivered_at):
            if leader.task is None and leader.partitions and (turns > 0 or not leader.has_backlog):
                turns -= leader.has_backlog
                leader.started_at, leader.task = now, asyncio.create_task(self._fetch(broker, leader))

    def _is_outdated(self, fetch: _Open, leader: _Leader, wanted: Wanted, now: float) -> bool:
        request = fetch.request
        if not wanted.is_active or fetch.partitions is not leader.partitions:
            return True
        if (request.attempts, request.has_suspect) != (wanted.attempts, wanted.has_suspect):
            return True
        return request.max_records > 2 * wanted.records and now - fetch.sent_at >= PREFETCH_SECONDS

    def _regroup(self, now: float) -> None:
        """Group the partitions by leader, without those that are backing off."""
        previous, self._leaders, self._regroup_at = self._leaders, self._routes.leaders, inf
        self._failures = {
            key: each for key, each in self._failures.items() if self._leaders.get(key) == previous.get(key)
        }
        grouped: dict[int, list[PartitionRef]] = defaultdict(list)
        for key, broker in self._leaders.items():
            if (failure := self._failures.get(key)) is not None and failure.retry_at > now:
                self._regroup_at = min(self._regroup_at, failure.retry_at)
            elif broker is not None:
                grouped[broker].append(PartitionRef(*key))
        for broker in {*grouped, *self._brokers}:
            if self._brokers[broker].partitions != grouped[broker]:
                self._brokers[broker].partitions = grouped[broker]

    async def _fetch(self, broker: int, leader: _Leader) -> None:
        try:
            await self._acknowledger.connect(broker)
            connection = await self._cluster.connection(broker)
            await wait_for_quota(connection, apis.SHARE_FETCH, inf)
            if (request := self._next_request(leader, boot_time())) is not None:
                now = boot_time()
                fetch = leader.open = _Open(connection, request, leader.partitions, now, now, connection.last_received)
                # No timeout: giving up on a slow response would lose its locks. The connection detects a dead broker.
                response, payload = await connection.start_call(apis.SHARE_FETCH, request)
                assert isinstance(response, ShareFetchResponse)
                fetch.is_ending = True
                jobs = self._read(broker, request, response, payload)
                leader.has_backlog = len(jobs) >= request.max_records and len(self._brokers) > 1
                if jobs:
                    leader.delivered_at = boot_time()
                    seconds = leader.delivered_at - fetch.sent_at
                    # The duration of a small response is mostly its wait for records.
                    if (
                        len(payload) >= request.max_bytes / 4
                        or seconds > request.max_wait_ms / 1000 + _MAX_RESPONSE_SECONDS
                    ):
                        leader.size.received(len(payload), seconds)
                    await self._deliver(broker, jobs, fetch.sent_at)
        except Exception as cause:
            error = cause if isinstance(cause, FlyqError) else self._shared.fail_unexpectedly("flyq-queue-fetch", cause)
            leader.has_backlog = False
            self._back_off(broker, [(each.topic_id, each.partition) for each in leader.partitions], error)
        finally:
            leader.task = leader.open = None
            self._shared.wake_driver()

    def _next_request(self, leader: _Leader, now: float) -> ShareFetchRequest | None:
        shared, jobs, partitions = self._shared, self._shared.jobs, leader.partitions
        wanted = jobs.wanted(now)
        if not wanted.records or not partitions or shared.member is None:
            return None
        wait = 0 if leader.has_backlog else jobs.renewal_seconds
        if len(partitions) > MAX_PARTITIONS_PER_REQUEST:
            start = leader.rotation = (leader.rotation + MAX_PARTITIONS_PER_REQUEST) % len(partitions)
            partitions, wait = (partitions[start:] + partitions[:start])[:MAX_PARTITIONS_PER_REQUEST], _ROTATION_SECONDS
        # Leaders with a backlog share the demand.
        sources = sum(
            each is leader or (each.has_backlog and bool(each.partitions)) or now - each.delivered_at < START_SECONDS
            for each in self._brokers.values()
        )
        return ShareFetchRequest(
            shared.group,
            shared.member,
            partitions,
            max_records=min(max(1, wanted.records // sources), MAX_JOBS_PER_REQUEST),
            max_wait_ms=int(wait * 1000),
            max_bytes=min(leader.size.limit, _MAX_BYTES),
            attempts=wanted.attempts,
            has_suspect=wanted.has_suspect,
            fetch_id=next(self._fetch_ids),
        )

    def _read(
        self, broker: int, request: ShareFetchRequest, response: ShareFetchResponse, payload: memoryview
    ) -> list[LockedJob]:
        self._shared.jobs.set_lock_duration(response.lock_ms)
        jobs: list[LockedJob] = []
        failed = set()
        for result in response.partitions:
            key, data, payload = (result.topic_id, result.partition), payload[: result.size], payload[result.size :]
            try:
                if result.error:
                    raise error_from_code(result.error, result.message, result.details)
                jobs += self._jobs_in(result, data)
            except FlyqError as error:
                failed.add(key)
                self._back_off(broker, [key], error)
        if self._failures:
            keys = {(each.topic_id, each.partition) for each in request.partitions} - failed
            recovered = [self._failures.pop(key) for key in keys if key in self._failures]
            if any(failure.is_reported for failure in recovered):
                self._shared.emit("fetch_recovered", f"broker {broker} serves jobs again", broker=broker)
        return jobs

    def _jobs_in(self, result: ShareFetchResult, data: memoryview) -> list[LockedJob]:
        key, tp = (
            (result.topic_id, result.partition),
            TopicPartition(self._routes.names[result.topic_id], result.partition),
        )
        records: list[ConsumerRecord] = []
        try:
            while data:
                decoded, size, _ = read_run(tp, data, 0, MAX_JOBS_PER_REQUEST, self._settings)
                records += decoded
                data = data[size:]
            return jobs_of(key, result.acquired, records)
        except FlyqError as error:
            # The records must not use up their attempts, because no handler has seen them.
            offsets = (offset for run in result.acquired for offset in range(run.first, run.last + 1))
            unread = (ConsumerRecord(tp.topic, tp.partition, offset, -1, b"", b"") for offset in offsets)
            self._shared.jobs.give_back(jobs_of(key, result.acquired, unread))
            self._shared.fail(type(error)(f"{tp}: {error.message}", error.details))
            raise

    async def _deliver(self, broker: int, jobs: list[LockedJob], locked_since: float) -> None:
        """Pass jobs to the application. `locked_since` is the earliest time at which their locks can have begun."""
        shared = self._shared
        # After a slow transfer or a pause of this process, another worker may already have finished them.
        if boot_time() - locked_since > 1.5 * shared.jobs.renewal_seconds:
            try:
                jobs = await self._acknowledger.still_locked(broker, jobs)
            except FlyqError:
                shared.jobs.give_back(jobs)
                raise
        if [name for job in jobs for name, _ in job.record.headers if name == NOT_BEFORE]:
            jobs = self._postpone_early(jobs)
        shared.jobs.received(jobs)
        shared.notify()

    def _postpone_early(self, jobs: list[LockedJob]) -> list[LockedJob]:
        """Give the jobs that are not due back to their leader, and return the others."""
        shared, now_ms = self._shared, wall_ms()
        due = []
        endangered: list[tuple[LockedJob, str]] = []
        for job in jobs:
            delay_ms, problem = wait_of(job.record, shared.retentions.by_topic, now_ms)
            if not delay_ms:
                job.refusal = problem
                due.append(job)
                continue
            shared.jobs.postpone(job, delay_ms)
            if problem:
                endangered.append((job, problem))
        if endangered:
            others = f" (so will {len(endangered) - 1} more jobs)" if endangered[1:] else ""
            message = f"{endangered[0][1]}, or it will fail without running{others}"
            shared.emit("delay_shortened", message, records=[position_of(job.record) for job, _ in endangered])
        return due

    def _back_off(self, broker: int, keys: list[PartitionKey], error: FlyqError) -> None:
        now, self._regroup_at = boot_time(), 0.0
        self._routes.doubt(broker)
        if is_fatal(error):
            self._shared.fail(error)
        failures = [self._failures.setdefault(key, _FetchBackoff(now)) for key in keys]
        delay = self._cluster.backoff.delay(1 + min((failure.count for failure in failures), default=0))
        is_temporary = error.retriable or isinstance(error, UnknownMember)  # the heartbeats rejoin
        names = []
        for (topic_id, partition), failure in zip(keys, failures, strict=True):
            failure.count, failure.retry_at = failure.count + 1, now + delay
            if not failure.is_reported and (not is_temporary or now - failure.since >= _QUIET_SECONDS):
                failure.is_reported = True
                names.append(f"{self._routes.names[topic_id]}-{partition}")
        if names:
            message = f"cannot fetch jobs of {', '.join(names[:10])}: {error.message}"
            self._shared.emit("fetch_failed", message, broker=broker, error=type(error).__name__)
