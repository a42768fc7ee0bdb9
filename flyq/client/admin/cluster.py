"""The cluster itself: brokers, the state of partitions, leaders, cluster-wide configurations, Raft. Part of `Admin`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.model.errors import (
    BrokerUnreachable,
    FlyqError,
    NotLeader,
    UnknownBroker,
    UnknownPartition,
    error_from_code,
)
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.protocol import apis
from flyq.protocol.apis import Api

T = TypeVar("T")

_GRACE = 2.0
"""Seconds that the client waits longer than it lets the broker take."""
_CONTROLLER_SECONDS = 2.0
_ASIDE_SECONDS = 3.0
"""A connection or an answer that is wanted of every broker may take that long: one of them may be down."""


class ElectionOutcome(msgspec.Struct, frozen=True):
    """What became of a partition's election; `changed` False = its first replica led before."""

    leader: int | None
    leader_epoch: int
    changed: bool
    error: FlyqError | None = None


class ClusterAdmin:
    """See the module."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._aside = min(_ASIDE_SECONDS, cluster.settings.request_timeout_ms / 1000)

    async def _ask(self, api: Api, request: m.Message, response: type[Any]) -> Any:
        """A question that any broker can answer, asked again while that may help."""

        async def attempt() -> Any:
            return await self._cluster.ask_any(api, request, response)

        return await self._cluster.retrying(attempt)

    async def _once(self, api: Api, request: m.Message, response: type[Any], timeout_ms: int) -> Any:
        """A change goes to the controller if that can be reached, else to any broker, which passes it on. It is sent
        once: after a lost answer its outcome is unknown, and repeating it could hide that it had worked."""
        connection = await self._controller()
        seconds = timeout_ms / 1000 + _GRACE
        return (await self._cluster.request(connection, api, request, response, timeout=seconds))[0]

    async def _controller(self) -> Connection:
        self._cluster.check_open()
        controller = self._cluster.cache.controller
        if controller is None or controller not in self._cluster.cache.brokers:
            return await self._cluster.any_connection()
        try:
            async with asyncio.timeout(_CONTROLLER_SECONDS):
                return await self._cluster.connection(controller)
        except (TimeoutError, FlyqError):  # nothing was sent: it is away, starts, stops, or is overloaded
            return await self._cluster.any_connection(frozenset((controller,)))

    async def ask_brokers(
        self, ask: Callable[[Connection], Awaitable[T]], brokers: Iterable[int] | None = None
    ) -> dict[int, T | FlyqError]:
        """Ask these brokers (None = all) side by side; what each answers, or why it does not. `ask` bounds its calls by
        `_aside` seconds."""
        if brokers is None:
            await self._cluster.refresh(())
            brokers = sorted(self._cluster.cache.brokers)

        async def one(broker: int) -> T | FlyqError:
            try:
                async with asyncio.timeout(self._aside):
                    connection = await self._cluster.connection(broker)
                return await ask(connection)
            except TimeoutError:
                return BrokerUnreachable(f"broker {broker} took no connection within {self._aside:g} s")
            except FlyqError as error:
                return error

        wanted = list(brokers)
        return dict(zip(wanted, await asyncio.gather(*map(one, wanted)), strict=True))

    # -- cluster ------------------------------------------------------------------------------------------

    async def describe_cluster(self) -> c.DescribeClusterResponse:
        """Brokers (addresses, rack, fenced or not, incarnation, what they hold), controller, numbers of partitions."""
        found: c.DescribeClusterResponse = await self._ask(
            apis.DESCRIBE_CLUSTER, c.DescribeClusterRequest(), c.DescribeClusterResponse
        )
        return found

    async def describe_brokers(self) -> dict[int, b.DescribeBrokerResponse | FlyqError]:
        """What every broker tells of itself (process, disk, clock, certificates, why it needs attention), or why it
        does not."""

        async def ask(connection: Connection) -> b.DescribeBrokerResponse:
            response, _ = await self._cluster.request(
                connection,
                apis.DESCRIBE_BROKER,
                b.DescribeBrokerRequest(),
                b.DescribeBrokerResponse,
                timeout=self._aside,
            )
            return response

        return await self.ask_brokers(ask)

    # -- partitions ---------------------------------------------------------------------------------------

    async def describe_partitions(
        self, topics: Iterable[str] | None = None, *, unhealthy_only: bool = False
    ) -> list[c.PartitionDescription]:
        """Leadership of the partitions of these topics (None = all), how far followers are, and why a partition is
        unhealthy. Leaders that do not answer leave their followers' progress unknown. Raises `UnknownTopic`."""
        names = None if topics is None else list(dict.fromkeys(topics))
        request = c.DescribePartitionsRequest(names, unhealthy_only=unhealthy_only)
        states: dict[tuple[str, int], c.PartitionDescription] = {}
        async for state in self._pages(self._anyone, request):
            states[state.topic, state.partition] = state
        led = msgspec.structs.replace(request, led_only=True)

        async def ask(connection: Connection) -> list[c.PartitionDescription]:
            async def of_this(page: c.DescribePartitionsRequest) -> c.DescribePartitionsResponse:
                return await self._of(connection, page)

            return [state async for state in self._pages(of_this, led)]

        leaders = {state.leader for state in states.values() if state.leader is not None}
        for found in (await self.ask_brokers(ask, None if unhealthy_only else sorted(leaders))).values():
            for state in [] if isinstance(found, FlyqError) else found:
                known = states.get((state.topic, state.partition))
                if known is None or known.topic_id != state.topic_id or known.leader_epoch <= state.leader_epoch:
                    states[state.topic, state.partition] = state
        return [states[key] for key in sorted(states)]

    async def _anyone(self, request: c.DescribePartitionsRequest) -> c.DescribePartitionsResponse:
        found: c.DescribePartitionsResponse = await self._ask(
            apis.DESCRIBE_PARTITIONS, request, c.DescribePartitionsResponse
        )
        return found

    async def _of(self, connection: Connection, request: c.DescribePartitionsRequest) -> c.DescribePartitionsResponse:
        response, _ = await self._cluster.request(
            connection, apis.DESCRIBE_PARTITIONS, request, c.DescribePartitionsResponse, timeout=self._aside
        )
        return response

    async def _pages(
        self,
        ask: Callable[[c.DescribePartitionsRequest], Awaitable[c.DescribePartitionsResponse]],
        request: c.DescribePartitionsRequest,
    ) -> AsyncIterator[c.PartitionDescription]:
        while True:
            response = await ask(request)
            for state in response.partitions:
                yield state
            if response.next_page is None:
                return
            request = msgspec.structs.replace(request, after=response.next_page)

    async def elect_leaders(
        self,
        partitions: Iterable[TopicPartition],
        *,
        timeout_ms: int = 30_000,
        validate_only: bool = False,
        raise_errors: bool = True,
    ) -> dict[TopicPartition, ElectionOutcome]:
        """Let the first replica of each partition lead again (M8). Raises `NotEnoughReplicas` when one cannot ..."""
        tps = list(dict.fromkeys(partitions))
        wanted = [c.Election(*await self._resolve(tp)) for tp in tps]
        outcomes: dict[TopicPartition, ElectionOutcome] = {}
        for at in range(0, len(tps), MAX_PARTITIONS_PER_REQUEST):
            part = slice(at, at + MAX_PARTITIONS_PER_REQUEST)
            request = c.ElectLeadersRequest(wanted[part], timeout_ms, validate_only)
            response = await self._once(apis.ELECT_LEADERS, request, c.ElectLeadersResponse, timeout_ms)
            for tp, result in zip(tps[part], response.partitions, strict=True):
                error = error_from_code(result.error, result.message, result.details) if result.error else None
                outcomes[tp] = ElectionOutcome(result.leader, result.leader_epoch, result.changed, error)
        if raise_errors:
            for tp, outcome in outcomes.items():
                if outcome.error is not None:
                    raise type(outcome.error)(f"{tp}: {outcome.error.message}", outcome.error.details)
        return outcomes

    async def _resolve(self, tp: TopicPartition) -> tuple[int, int]:
        """Topic id and number. Raises `UnknownTopic`, `UnknownPartition`."""
        view = await self._cluster.topic(tp.topic)
        if not 0 <= tp.partition < len(view.partitions):
            raise UnknownPartition(f"{tp.topic} has {len(view.partitions)} partitions, none of number {tp.partition}")
        return view.topic_id, tp.partition

    async def recover_partition(
        self,
        state: c.PartitionDescription,
        broker: c.BrokerDescription,
        reason: str,
        *,
        timeout_ms: int = 30_000,
        validate_only: bool = False,
    ) -> c.RecoverPartitionResponse:
        """Accept what `broker` still has of a partition that nobody may lead (M5): records may be lost for good. It is
        done at exactly the epochs of `state` and the incarnation of `broker`; else raises `MetadataConflict`."""
        request = c.RecoverPartitionRequest(
            topic_id=state.topic_id,
            partition=state.partition,
            leader_epoch=state.leader_epoch,
            partition_epoch=state.partition_epoch,
            broker_id=broker.broker_id,
            incarnation=broker.incarnation,
            reason=reason,
            timeout_ms=timeout_ms,
            validate_only=validate_only,
        )
        found: c.RecoverPartitionResponse = await self._once(
            apis.RECOVER_PARTITION, request, c.RecoverPartitionResponse, timeout_ms
        )
        return found

    # -- cluster-wide configurations ----------------------------------------------------------------------

    async def describe_cluster_configs(self) -> dict[str, m.ConfigValue]:
        """What a topic has that sets nothing itself: value and origin."""
        found: c.DescribeConfigsResponse = await self._ask(
            apis.DESCRIBE_CONFIGS, c.DescribeConfigsRequest(), c.DescribeConfigsResponse
        )
        return found.configs

    async def alter_cluster_configs(
        self,
        set: Mapping[str, Any] | None = None,
        remove: Sequence[str] = (),
        *,
        expected: Mapping[str, str | None] | None = None,
        timeout_ms: int = 30_000,
        validate_only: bool = False,
    ) -> dict[str, str]:
        """Set cluster-wide values of topic configurations, put others back; returns all that are set then. With
        `expected` only if these keys are set so now (None = not set): else raises `MetadataConflict`."""
        request = c.AlterConfigsRequest(
            texts(set or {}), list(remove), None if expected is None else dict(expected), timeout_ms, validate_only
        )
        found: c.AlterConfigsResponse = await self._once(
            apis.ALTER_CONFIGS, request, c.AlterConfigsResponse, timeout_ms
        )
        return found.configs

    # -- Raft ---------------------------------------------------------------------------------------------

    async def describe_raft(self) -> dict[int, c.DescribeRaftResponse | FlyqError]:
        """What every broker says of Raft, or why it does not answer."""

        async def ask(connection: Connection) -> c.DescribeRaftResponse:
            response, _ = await self._cluster.request(
                connection, apis.DESCRIBE_RAFT, c.DescribeRaftRequest(), c.DescribeRaftResponse, timeout=self._aside
            )
            return response

        return await self.ask_brokers(ask)

    async def transfer_raft(
        self, target: int | None = None, *, timeout_ms: int = 10_000, validate_only: bool = False
    ) -> c.TransferRaftResponse:
        """Let another broker lead Raft (None = whoever is best). The answer says who does. Raises `UnknownBroker`,
        `NotAvailable`, `NotLeader` when nobody leads it now."""
        await self._cluster.refresh(())
        if self._cluster.cache.controller is None:
            raise NotLeader("nobody leads Raft now")
        if target is not None and target not in self._cluster.cache.brokers:
            known = ", ".join(map(str, sorted(self._cluster.cache.brokers)))
            raise UnknownBroker(f"there is no broker {target}; there are {known}")
        request = c.TransferRaftRequest(target, timeout_ms, validate_only)
        found: c.TransferRaftResponse = await self._once(
            apis.TRANSFER_RAFT, request, c.TransferRaftResponse, timeout_ms
        )
        return found


def texts(configs: Mapping[str, Any]) -> dict[str, str]:
    """Values as users write them in Python, as the protocol has them."""
    return {key: str(value).lower() if isinstance(value, bool) else str(value) for key, value in configs.items()}
