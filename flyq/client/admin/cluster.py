"""Admin operations on partition leadership, broker health and the Raft quorum."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable

import msgspec

from flyq.client.admin.executor import RequestExecutor
from flyq.client.cluster.connection import Connection
from flyq.model.errors import (
    BrokerShuttingDown,
    BrokerUnreachable,
    ConnectionLost,
    FlyqError,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    RequestTimedOut,
    UnknownBroker,
    UnknownPartition,
    UsageError,
    error_from_code,
)
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.reasons import QUORUM, runbook
from flyq.protocol import apis

_LOGS_PER_REQUEST = min(1_000, MAX_PARTITIONS_PER_REQUEST)
_CONTROLLER_CHANGE_ERRORS = (
    NotLeader, NotReady, BrokerShuttingDown, BrokerUnreachable, ConnectionLost, OutcomeUnknown, RequestTimedOut,
)  # fmt: skip
_RETRY_SECONDS = 0.1
_MAX_SUSPENSION_MS = 24 * 86_400_000


class ElectionOutcome(msgspec.Struct, frozen=True):
    """The election result for one partition. `changed` is false if the preferred replica was already the leader."""

    leader: int | None
    leader_epoch: int
    changed: bool
    error: FlyqError | None = None


class ClusterAdmin:
    def __init__(self, executor: RequestExecutor) -> None:
        self._executor = executor
        self._cluster = executor.cluster

    async def describe_partitions(
        self, topics: Iterable[str] | None, *, unhealthy_only: bool
    ) -> list[c.PartitionDescription]:
        names = None if topics is None else list(dict.fromkeys(topics))
        request = c.DescribePartitionsRequest(names, unhealthy_only=unhealthy_only)
        states: dict[tuple[str, int], c.PartitionDescription] = {}
        async for state in self._pages(self._from_any_broker, request):
            states[state.topic, state.partition] = state
        # Only a leader knows its followers' progress, so the leaders' descriptions replace those from any broker.
        leader_request = msgspec.structs.replace(request, led_only=True)

        async def query(connection: Connection) -> list[c.PartitionDescription]:
            async def fetch_page(page: c.DescribePartitionsRequest) -> c.DescribePartitionsResponse:
                return await self._from_broker(connection, page)

            return [state async for state in self._pages(fetch_page, leader_request)]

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

    async def _from_any_broker(self, request: c.DescribePartitionsRequest) -> c.DescribePartitionsResponse:
        return await self._executor.read(apis.DESCRIBE_PARTITIONS, request)

    async def _from_broker(
        self, connection: Connection, request: c.DescribePartitionsRequest
    ) -> c.DescribePartitionsResponse:
        return await self._executor.send(connection, apis.DESCRIBE_PARTITIONS, request)

    async def _pages(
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

    async def elect_leaders(
        self, partitions: Iterable[TopicPartition], *, timeout_ms: int, validate_only: bool, raise_errors: bool
    ) -> dict[TopicPartition, ElectionOutcome]:
        tps = list(dict.fromkeys(partitions))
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

    async def _resolve(self, tp: TopicPartition) -> tuple[int, int]:
        """Return the topic ID and partition number. Raises `UnknownTopic` or `UnknownPartition`."""
        view = await self._cluster.topic(tp.topic)
        if not 0 <= tp.partition < len(view.partitions):
            raise UnknownPartition(f"{tp.topic} has {len(view.partitions)} partitions; {tp.partition} is out of range")
        return view.topic_id, tp.partition

    async def transfer_raft(
        self, target: int | None, *, timeout_ms: int, validate_only: bool
    ) -> c.TransferRaftResponse:
        await self._cluster.refresh(())
        if self._cluster.cache.controller is None:
            raise NotLeader("no Raft leader is elected; retry after the election")
        if target is not None and target not in self._cluster.cache.brokers:
            known = ", ".join(map(str, sorted(self._cluster.cache.brokers)))
            raise UnknownBroker(f"unknown broker {target}; known brokers: {known}")
        request = c.TransferRaftRequest(target, timeout_ms, validate_only)
        return await self._executor.write(apis.TRANSFER_RAFT, request, timeout_ms)

    async def set_voters(self, request: c.AlterVotersRequest) -> c.AlterVotersResponse:
        """Repeat the request until a controller completes it: one that is to be removed only transfers its role."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + request.timeout_ms / 1000
        responses, reason = [], "the controller changed"
        while True:
            try:
                await self._cluster.refresh(())
                responses.append(await self._executor.write(apis.ALTER_VOTERS, request, request.timeout_ms))
            except _CONTROLLER_CHANGE_ERRORS as error:
                reason = error.message
            else:
                if responses[-1].voters == sorted(request.voters):
                    steps = [step for response in responses for step in response.steps]
                    return c.AlterVotersResponse(responses[0].before, responses[-1].voters, steps)
            await asyncio.sleep(_RETRY_SECONDS)
            request.timeout_ms = int((deadline - loop.time()) * 1000)
            if request.timeout_ms <= 0:
                if self._cluster.cache.controller is None:
                    reason = f"no controller is elected; see {runbook(QUORUM)}"
                raise RequestTimedOut(f"the voter change did not finish in time, and can be repeated: {reason}")

    async def alter_broker(self, request: c.AlterBrokerRequest) -> bool:
        return (await self._executor.write(apis.ALTER_BROKER, request, request.timeout_ms)).changed

    async def demote_broker(self, request: c.AlterBrokerRequest) -> bool:
        if request.suspend_ms is not None:
            if request.action == "demote":
                raise UsageError("automatic demotion can be suspended only when a demotion is cancelled")
            if not 0 <= request.suspend_ms <= _MAX_SUSPENSION_MS:
                raise UsageError("automatic demotion can be suspended for 0 to 24 days; or set broker.auto_demote")
        return await self.alter_broker(request)

    async def describe_health(self, *, raise_errors: bool, strict: bool = False) -> dict[int, list[str]]:
        health: dict[int, list[str]] = {}
        results = await (self._health_with_notices() if strict else self.health())
        for broker_id, result in results.items():
            if isinstance(result, FlyqError) and raise_errors:
                raise result
            health[broker_id] = [result.message] if isinstance(result, FlyqError) else result
        return health

    async def health(self) -> dict[int, list[str] | FlyqError]:
        """Return each broker's health problems. Every DescribeLogs response includes them, so no topic is requested."""
        responses = await self._executor.broadcast(apis.DESCRIBE_LOGS, m.DescribeLogsRequest([]))
        return {
            broker: response if isinstance(response, FlyqError) else response.health
            for broker, response in responses.items()
        }

    async def _health_with_notices(self) -> dict[int, list[str] | FlyqError]:
        results, responses = await asyncio.gather(
            self.health(), self._executor.broadcast(apis.DESCRIBE_BROKER, b.DescribeBrokerRequest())
        )
        for broker, response in responses.items():
            problems = results.get(broker)
            if not isinstance(problems, list):
                continue
            if isinstance(response, FlyqError):
                results[broker] = response
            else:
                problems.extend(notice.text for notice in response.notices)
        return results

    async def leader_logs(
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
