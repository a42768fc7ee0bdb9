"""Admin operations on the state and the leaders of partitions."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from datetime import timedelta

import msgspec

from flyq.client.admin.base import BaseAdmin
from flyq.client.arguments import checked_methods, to_ms
from flyq.client.cluster.connection import Connection
from flyq.model.errors import FlyqError, UnknownPartition, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.protocol import apis

_LOGS_PER_REQUEST = min(1_000, MAX_PARTITIONS_PER_REQUEST)


class ElectionOutcome(msgspec.Struct, frozen=True):
    """The election result for one partition. `changed` is false if the preferred replica was already the leader."""

    leader: int | None
    leader_epoch: int
    changed: bool
    error: FlyqError | None = None


@checked_methods
class PartitionAdmin(BaseAdmin):
    async def describe_partitions(
        self, topics: Iterable[str] | None = None, *, unhealthy_only: bool = False
    ) -> list[c.PartitionDescription]:
        """Describe the leadership, replication and health of partitions.

        Args:
            topics: Topic names, or `None` for all topics.
            unhealthy_only: Omit healthy partitions.

        Returns:
            Descriptions sorted by topic and partition. Follower progress is missing if the leader does not respond.

        Raises:
            UnknownTopic: A topic does not exist.
        """
        names = None if topics is None else list(dict.fromkeys(topics))
        request = c.DescribePartitionsRequest(names, unhealthy_only=unhealthy_only)
        states: dict[tuple[str, int], c.PartitionDescription] = {}
        async for state in self._partition_pages(self._from_any_broker, request):
            states[state.topic, state.partition] = state
        # Only a leader knows its followers' progress, so the leaders' descriptions replace those from any broker.
        leader_request = msgspec.structs.replace(request, led_only=True)

        async def query(connection: Connection) -> list[c.PartitionDescription]:
            async def fetch_page(page: c.DescribePartitionsRequest) -> c.DescribePartitionsResponse:
                return await self._from_broker(connection, page)

            return [state async for state in self._partition_pages(fetch_page, leader_request)]

        leaders = {state.leader for state in states.values() if state.leader is not None}
        for result in (await self._executor.ask_brokers(query, None if unhealthy_only else sorted(leaders))).values():
            for state in [] if isinstance(result, FlyqError) else result:
                previous = states.get((state.topic, state.partition))
                if (
                    previous is None
                    or previous.topic_id != state.topic_id
                    or previous.leader_epoch <= state.leader_epoch
                ):
                    states[state.topic, state.partition] = state
        return [states[key] for key in sorted(states)]

    async def elect_leaders(
        self,
        partitions: Iterable[TopicPartition],
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[TopicPartition, ElectionOutcome]:
        """Run a preferred leader election.

        Args:
            partitions: The partitions whose first replica should become the leader.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.
            raise_errors: If false, report errors in the result instead of raising the first.

        Returns:
            The outcome by partition.

        Raises:
            NotEnoughReplicas: A preferred replica is not eligible.
            UnknownTopic: A topic does not exist.
        """
        timeout_ms = to_ms(timeout_ms)
        tps = list(dict.fromkeys(map(TopicPartition._make, partitions)))
        elections = [c.Election(*await self._resolve(tp)) for tp in tps]
        outcomes: dict[TopicPartition, ElectionOutcome] = {}
        for start in range(0, len(tps), MAX_PARTITIONS_PER_REQUEST):
            part = slice(start, start + MAX_PARTITIONS_PER_REQUEST)
            request = c.ElectLeadersRequest(elections[part], timeout_ms, validate_only)
            response = await self._executor.write(apis.ELECT_LEADERS, request, timeout_ms)
            for tp, result in zip(tps[part], response.partitions, strict=True):
                error = error_from_code(result.error, result.message, result.details) if result.error else None
                outcomes[tp] = ElectionOutcome(result.leader, result.leader_epoch, result.changed, error)
        if raise_errors:
            for tp, outcome in outcomes.items():
                if outcome.error is not None:
                    raise type(outcome.error)(f"{tp}: {outcome.error.message}", outcome.error.details)
        return outcomes

    async def recover_partition(
        self,
        state: c.PartitionDescription,
        broker: c.BrokerDescription,
        reason: str,
        *,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> c.RecoverPartitionResponse:
        """Force a leader on a partition that has no eligible replica. Acknowledged records may be lost permanently.

        Args:
            state: The partition, as returned by `describe_partitions`.
            broker: The broker whose replica becomes the leader, as returned by `describe_cluster`.
            reason: The operator's reason, which is recorded.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The result of the election.

        Raises:
            MetadataConflict: The partition's epochs or the broker's incarnation (registration) changed after they were
                described.
        """
        request = c.RecoverPartitionRequest(
            topic_id=state.topic_id,
            partition=state.partition,
            leader_epoch=state.leader_epoch,
            partition_epoch=state.partition_epoch,
            broker_id=broker.broker_id,
            incarnation=broker.incarnation,
            reason=reason,
            timeout_ms=to_ms(timeout_ms),
            validate_only=validate_only,
        )
        return await self._executor.write(apis.RECOVER_PARTITION, request, to_ms(timeout_ms))

    async def acknowledge_loss(
        self, state: c.PartitionDescription, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False
    ) -> bool:
        """Clear a partition's `data_loss_possible` flag, so that health checks stop reporting it. No records change.

        Args:
            state: The partition, as returned by `describe_partitions`.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            Whether the partition had a loss that was not yet acknowledged.

        Raises:
            MetadataConflict: A leader was forced on the partition again after `state` was obtained.
        """
        if not state.data_loss_possible:
            return False
        timeout = to_ms(timeout_ms)
        request = c.AcknowledgeLossRequest(
            state.topic_id, state.partition, state.recovery_epoch, timeout, validate_only
        )
        return (await self._executor.write(apis.ACKNOWLEDGE_LOSS, request, timeout)).changed

    async def _from_any_broker(self, request: c.DescribePartitionsRequest) -> c.DescribePartitionsResponse:
        return await self._executor.read(apis.DESCRIBE_PARTITIONS, request)

    async def _from_broker(
        self, connection: Connection, request: c.DescribePartitionsRequest
    ) -> c.DescribePartitionsResponse:
        return await self._executor.send(connection, apis.DESCRIBE_PARTITIONS, request)

    async def _partition_pages(
        self,
        fetch_page: Callable[[c.DescribePartitionsRequest], Awaitable[c.DescribePartitionsResponse]],
        request: c.DescribePartitionsRequest,
    ) -> AsyncIterator[c.PartitionDescription]:
        while True:
            response = await fetch_page(request)
            for state in response.partitions:
                yield state
            if response.next_page is None:
                return
            request = msgspec.structs.replace(request, after=response.next_page)

    async def _resolve(self, tp: TopicPartition) -> tuple[int, int]:
        """Return the topic ID and partition number. Raises `UnknownTopic` or `UnknownPartition`."""
        view = await self._cluster.topic(tp.topic)
        if not 0 <= tp.partition < len(view.partitions):
            raise UnknownPartition(f"{tp.topic} has {len(view.partitions)} partitions; {tp.partition} is out of range")
        return view.topic_id, tp.partition

    async def _leader_logs(
        self, states: Iterable[c.PartitionDescription], *, unresponsive_brokers: frozenset[int] = frozenset()
    ) -> dict[tuple[int, int], m.LogInfo]:
        """Describe each leader's log, keyed by topic ID and partition. Leaders that do not respond are omitted.

        `unresponsive_brokers` lists brokers that the caller already knows to be unresponsive. They are not queried.
        """
        by_leader: dict[int, list[m.PartitionRef]] = {}
        for state in states:
            if state.leader is not None and state.leader not in unresponsive_brokers:
                by_leader.setdefault(state.leader, []).append(m.PartitionRef(state.topic_id, state.partition))

        async def query(connection: Connection) -> list[m.LogInfo]:
            infos: list[m.LogInfo] = []
            refs = by_leader[connection.hello.broker_id]
            for start in range(0, len(refs), _LOGS_PER_REQUEST):
                request = m.DescribeLogsRequest(partitions=refs[start : start + _LOGS_PER_REQUEST])
                response = await self._executor.send(connection, apis.DESCRIBE_LOGS, request)
                infos += response.partitions
            return infos

        logs: dict[tuple[int, int], m.LogInfo] = {}
        for response in (await self._executor.ask_brokers(query, list(by_leader))).values():
            if not isinstance(response, FlyqError):
                logs.update(((log.topic_id, log.partition), log) for log in response if not log.error)
        return logs
