"""Admin operations that plan, start, monitor and cancel partition reassignments."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import NamedTuple, TypeVar

import msgspec

from flyq.client.admin.partitions import PartitionAdmin
from flyq.client.admin.planner import Planner
from flyq.client.arguments import checked_methods, to_ms, to_seconds
from flyq.client.cluster.connection import Connection
from flyq.health.codes import LEADERLESS, OFFLINE, REASSIGNMENT_STUCK
from flyq.host.concurrency.own_thread import in_own_thread
from flyq.model.disk_headroom import usable_bytes
from flyq.model.errors import (
    FlyqError,
    InvalidReplicationFactor,
    InvalidRequest,
    RequestTimedOut,
    UnknownBroker,
    UnknownPartition,
    UnknownTopic,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages import reassignment as r
from flyq.model.messages.broker import DescribeBrokerRequest, DescribeBrokerResponse
from flyq.model.messages.cluster import DescribeClusterRequest, PartitionDescription
from flyq.model.messages.core import LogInfo
from flyq.model.names import check_changeable
from flyq.model.units import format_size
from flyq.protocol import apis

T = TypeVar("T")

_ITEMS_PER_REQUEST = 500
"""A number of partitions or topic names that always fits in one request."""
_POLL_SECONDS = 0.2


class Reassignment(msgspec.Struct, frozen=True):
    """A planned or running change of a partition's replicas.

    Attributes:
        topic: The topic's name.
        partition: The partition's number.
        original: The replicas before the change.
        target: The replicas after the change, with the preferred leader first.
        throttle: The limit on the copy rate in bytes per second, or 0 for no limit.
        started_ms: When the reassignment started, or 0 if it is only planned.
        size_bytes: The log's size times the number of new replicas; None if the leader did not respond.
        remaining_bytes: An estimate of how much of `size_bytes` is still to be copied.
        problem: Why the reassignment cannot make progress, or an empty string.
    """

    topic: str
    partition: int
    original: list[int]
    target: list[int]
    throttle: int = 0
    started_ms: int = 0
    size_bytes: int | None = None
    remaining_bytes: int | None = None
    problem: str = ""

    @property
    def topic_partition(self) -> TopicPartition:
        """The topic and partition."""
        return TopicPartition(self.topic, self.partition)


class _PartitionStatus(NamedTuple):
    """A partition's replica assignment, with its state and a description of its leader's log if these are known."""

    assignment: r.Assignment
    state: PartitionDescription | None
    log: LogInfo | None

    @property
    def topic_partition(self) -> TopicPartition:
        return TopicPartition(self.assignment.topic, self.assignment.partition)

    def incoming_bytes(self) -> dict[int, int]:
        """Estimate the bytes that each new replica has yet to receive."""
        assignment, state, log = self
        if state is None or log is None:
            return {}
        records = max(1, log.log_end_offset - log.first_offset_on_disk)
        lags = {f.broker_id: min(f.lag_records, records) for f in state.followers if f.lag_records >= 0}
        syncing_brokers = set(assignment.target) - set(assignment.original) - set(state.isr)
        return {broker: log.size * lags.get(broker, records) // records for broker in syncing_brokers}


@checked_methods
class ReassignmentAdmin(PartitionAdmin):
    async def spread_coordinators(self, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False) -> int:
        """Even out the coordinators of groups and transactions over the brokers. Groups keep their assignments.

        Args:
            timeout_ms: How long the broker may take.
            validate_only: Only count the moves.

        Returns:
            The number of `__consumer_offsets` partitions that got another coordinator.
        """
        timeout_ms = to_ms(timeout_ms)
        request = r.SpreadCoordinatorsRequest(timeout_ms=timeout_ms, validate_only=validate_only)
        return (await self._executor.write(apis.SPREAD_COORDINATORS, request, timeout_ms)).moved

    async def plan_reassignments(
        self,
        topics: Iterable[str] | None = None,
        *,
        replication_factor: int | None = None,
        drain: Collection[int] = (),
        min_replication_factor: int = 1,
    ) -> list[Reassignment]:
        """Plan rack-aware replica moves without starting them.

        Without `replication_factor` and `drain`, the plan balances the replicas and each topic's leaders.

        Args:
            topics: The topics to change, or None for all.
            replication_factor: Add or remove replicas until each partition has this many.
            drain: Move all replicas off these brokers.
            min_replication_factor: Add replicas to each partition that would have fewer than this.

        Returns:
            A plan for `reassign_partitions`. It includes the relevant reassignments that are already running.

        Raises:
            InvalidReplicationFactor: Too few live brokers can hold the replicas.
            InvalidRequest: A new replica fits on no broker's disk.
            UnknownBroker: A broker in `drain` is not registered.
            UnknownTopic: A topic does not exist.
        """
        factor, min_factor = replication_factor, min_replication_factor
        if factor is not None and factor < 1:
            raise InvalidReplicationFactor(f"the replication factor must be at least 1, not {factor}")
        selected = await self._assignments(topics, all_partitions=True)
        for topic in {tp.topic for tp in selected}:
            check_changeable(topic)
        request = DescribeClusterRequest()
        brokers = (await self._executor.read(apis.DESCRIBE_CLUSTER, request)).brokers
        racks = {broker.broker_id: broker.rack for broker in brokers}
        if unknown := sorted(set(drain) - set(racks)):
            raise UnknownBroker(f"unknown broker {unknown[0]}; known brokers: {', '.join(map(str, sorted(racks)))}")
        available = {b.broker_id for b in brokers if not b.fenced and not b.draining} - set(drain)
        rebalance = factor is None and not drain
        all_assignments = (
            selected if rebalance or topics is None else await self._assignments(all_partitions=True) | selected
        )
        if drain and factor is None and min_factor <= 1:
            selected = {tp: a for tp, a in selected.items() if {*a.original, *a.target}.intersection(drain)}
        statuses = await self._fetch_statuses(list(selected.values()))
        sizes = {status.topic_partition: status.log.size for status in statuses if status.log is not None}
        free_bytes = await self._free_bytes(available)
        planner = Planner(racks, available, {tp: a.target for tp, a in all_assignments.items()}, sizes, free_bytes)

        def compute() -> None:
            for tp, assignment in selected.items():
                planner.resize(tp, max(factor or len(assignment.target), min_factor), assignment.isr)
            if rebalance:
                planner.rebalance()
            planner.drain(selected, drain)

        # Planning takes seconds for the largest clusters, so it must not run on the event loop.
        await in_own_thread(compute)
        return await self._with_progress(_retargeted(selected, planner.replicas))

    async def reassign_partitions(
        self,
        targets: Mapping[TopicPartition, Sequence[int]] | Iterable[Reassignment],
        *,
        throttle: int | None = None,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> list[Reassignment]:
        """Start moving replicas, or change running reassignments. Nothing starts if any target is invalid.

        Args:
            targets: A plan, or each partition's new brokers with the preferred leader first.
            throttle: The bytes per second that each broker may send to new replicas. 0 is unlimited; None keeps the
                throttle of a running reassignment.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The reassignments, without partitions that already have their target replicas.

        Raises:
            InvalidRequest: A broker is unknown, listed twice, being decommissioned, or short of disk space.
            MetadataConflict: The plan is outdated, or would remove a new replica that is still needed.
            UnknownPartition: A partition does not exist.
            UnknownTopic: A topic does not exist.
        """
        timeout_ms = to_ms(timeout_ms)
        if throttle is not None and throttle < 0:
            raise InvalidRequest(f"the throttle must be 0 (unlimited) or a positive number of bytes, not {throttle}")
        expected_replicas = {}
        if isinstance(targets, Mapping):
            target_replicas = {TopicPartition(*tp): list(replicas) for tp, replicas in targets.items()}
        else:
            plan = list(targets)
            target_replicas = {move.topic_partition: move.target for move in plan}
            expected_replicas = {move.topic_partition: move.original for move in plan}
        current = await self._assignments_of(target_replicas)
        statuses = await self._fetch_statuses(_retargeted(current, target_replicas))
        await self._check_disk_space(current, statuses)
        changes = [_progress(status) for status in statuses]
        entries = [
            r.ReplicaTarget(a.topic_id, a.partition, target_replicas[tp], expected_replicas.get(tp))
            for tp, a in current.items()
        ]
        await self._alter_reassignments(entries, throttle, timeout_ms, validate_only)
        return changes if throttle is None else [msgspec.structs.replace(move, throttle=throttle) for move in changes]

    async def list_reassignments(self, topics: Iterable[str] | None = None) -> list[Reassignment]:
        """List the running reassignments.

        Args:
            topics: The topics, or None for all.

        Returns:
            The reassignments with their progress, ordered by topic and partition.

        Raises:
            UnknownTopic: A topic does not exist.
        """
        return await self._with_progress(list((await self._assignments(topics)).values()))

    async def cancel_reassignments(
        self,
        partitions: Iterable[TopicPartition] | None = None,
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> list[TopicPartition]:
        """Cancel running reassignments, so that the partitions go back to their original replicas.

        Args:
            partitions: The partitions, or None for all.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The partitions whose reassignment was cancelled.

        Raises:
            MetadataConflict: A partition has no leader, or too few of its original replicas are in sync.
        """
        timeout_ms = to_ms(timeout_ms)
        current = await self._assignments() if partitions is None else await self._assignments_of(list(partitions))
        entries = [r.ReplicaTarget(assignment.topic_id, assignment.partition) for assignment in current.values()]
        changed = await self._alter_reassignments(entries, None, timeout_ms, validate_only)
        return [tp for tp, cancelled in zip(current, changed, strict=True) if cancelled]

    async def wait_for_reassignments(
        self, partitions: Iterable[TopicPartition] | None = None, *, timeout: float | timedelta | None = None
    ) -> None:
        """Wait until reassignments have completed or were cancelled, even while brokers restart.

        Args:
            partitions: The partitions, or None for all.
            timeout: The longest wait in seconds, or None for no limit.

        Raises:
            RequestTimedOut: The timeout expired. The reassignments continue.
        """
        timeout = to_seconds(timeout)
        selected = None if partitions is None else set(partitions)
        try:
            async with asyncio.timeout(timeout):
                while True:
                    try:
                        if not any(selected is None or tp in selected for tp in await self._assignments()):
                            return
                    except FlyqError as error:
                        if not error.retriable:
                            raise
                    await asyncio.sleep(_POLL_SECONDS)
        except TimeoutError:
            message = f"the reassignments did not end within {timeout} s; they continue"
            raise RequestTimedOut(self._cluster.explain(message)) from None

    async def _assignments(
        self, topics: Iterable[str] | None = None, *, all_partitions: bool = False
    ) -> dict[TopicPartition, r.Assignment]:
        names = None if topics is None else sorted(set(topics))
        assignments = {}
        for chunk in [None] if names is None else _chunks(names):
            request = r.ListReassignmentsRequest(chunk, all_partitions=all_partitions)
            while True:
                page = await self._executor.read(apis.LIST_REASSIGNMENTS, request)
                assignments.update(
                    {
                        TopicPartition(assignment.topic, assignment.partition): assignment
                        for assignment in page.partitions
                    }
                )
                if page.next_page is None:
                    break
                request.after = page.next_page
        return assignments

    async def _assignments_of(self, partitions: Collection[TopicPartition]) -> dict[TopicPartition, r.Assignment]:
        assignments = await self._assignments({topic for topic, _ in partitions}, all_partitions=True)
        for tp in map(TopicPartition._make, partitions):
            if tp not in assignments:
                raise UnknownPartition(f"topic {tp.topic} has no partition {tp.partition}")
        return {tp: assignments[tp] for tp in map(TopicPartition._make, partitions)}

    async def _check_disk_space(
        self, current: Mapping[TopicPartition, r.Assignment], changes: list[_PartitionStatus]
    ) -> None:
        """Raise `InvalidRequest` if the new replicas do not fit on a broker's disk.

        Only brokers that gain a replica are checked, so that a running move can always be throttled or undone.
        """
        receiving_brokers: set[int] = set()
        needed: Counter[int] = Counter()
        for status in changes:
            before = current[status.topic_partition]
            receiving_brokers |= set(status.assignment.target) - {*before.original, *before.target}
            needed.update(status.incoming_bytes())
        if not receiving_brokers:
            return
        free_bytes = await self._free_bytes(receiving_brokers, excluded=current)
        for broker in sorted(free_bytes):
            if needed[broker] > free_bytes[broker]:
                raise InvalidRequest(
                    f"the plan does not fit on broker {broker}: it would copy {format_size(needed[broker])} there, but "
                    f"the disk has room for {format_size(max(0, free_bytes[broker]))}, counting the moves in "
                    "progress and a reserve; free disk space, move fewer partitions or choose another broker"
                )

    async def _free_bytes(self, brokers: Collection[int], excluded: Collection[TopicPartition] = ()) -> dict[int, int]:
        """Return the usable disk space of each responding broker, in bytes.

        Space that running reassignments still need is subtracted, except for the partitions in `excluded`.
        """

        async def query(connection: Connection) -> DescribeBrokerResponse:
            request = DescribeBrokerRequest()
            return await self._executor.send(connection, apis.DESCRIBE_BROKER, request)

        incoming_bytes: Counter[int] = Counter()
        running = [assignment for tp, assignment in (await self._assignments()).items() if tp not in excluded]
        for status in await self._fetch_statuses(running):
            incoming_bytes.update(status.incoming_bytes())
        free_bytes = {}
        for broker, description in (await self._executor.ask_brokers(query, sorted(brokers))).items():
            if not isinstance(description, FlyqError) and (room := usable_bytes(description)) is not None:
                free_bytes[broker] = room - incoming_bytes[broker]
        return free_bytes

    async def _alter_reassignments(
        self, entries: list[r.ReplicaTarget], throttle: int | None, timeout_ms: int, validate_only: bool
    ) -> list[bool]:
        if len(entries) > _ITEMS_PER_REQUEST and not validate_only:
            # Several requests are needed, so validate all entries before the first request changes anything.
            await self._alter_reassignments(entries, throttle, timeout_ms, True)
        changed = []
        for chunk in _chunks(entries):
            request = r.AlterReassignmentsRequest(chunk, throttle, timeout_ms, validate_only)
            response = await self._executor.write(apis.ALTER_REASSIGNMENTS, request, timeout_ms)
            changed += response.changed
        return changed

    async def _with_progress(self, assignments: list[r.Assignment]) -> list[Reassignment]:
        return [_progress(status) for status in await self._fetch_statuses(assignments)]

    async def _fetch_statuses(self, assignments: list[r.Assignment]) -> list[_PartitionStatus]:
        selected = {(assignment.topic_id, assignment.partition) for assignment in assignments}
        states = {}
        for topics in _chunks(sorted({assignment.topic for assignment in assignments})):
            with suppress(UnknownTopic):  # a topic may have been deleted since it was listed
                described = await self.describe_partitions(topics)
                states.update({key: s for s in described if (key := (s.topic_id, s.partition)) in selected})
        logs = await self._leader_logs(states.values())
        return [_PartitionStatus(a, states.get(key := (a.topic_id, a.partition)), logs.get(key)) for a in assignments]


def _chunks(items: list[T]) -> list[list[T]]:
    return [items[start : start + _ITEMS_PER_REQUEST] for start in range(0, len(items), _ITEMS_PER_REQUEST)]


def _retargeted(
    current: Mapping[TopicPartition, r.Assignment], targets: Mapping[TopicPartition, list[int]]
) -> list[r.Assignment]:
    """Return the partitions that change or are already being reassigned, with their new targets."""
    return [
        msgspec.structs.replace(assignment, target=targets[tp])
        for tp, assignment in current.items()
        if not assignment.original == assignment.target == targets[tp]
    ]


def _progress(status: _PartitionStatus) -> Reassignment:
    assignment, state, log = status
    size = remaining = None
    if state is not None and log is not None:
        size = log.size * len(set(assignment.target) - set(assignment.original))
        remaining = sum(status.incoming_bytes().values())
    problems = state.problems if state is not None else []
    problem = "; ".join(p.reason for p in problems if p.kind in (REASSIGNMENT_STUCK, LEADERLESS, OFFLINE))
    return Reassignment(
        assignment.topic,
        assignment.partition,
        assignment.original,
        assignment.target,
        assignment.throttle,
        assignment.started_ms,
        size,
        remaining,
        problem,
    )
