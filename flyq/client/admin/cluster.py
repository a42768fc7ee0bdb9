"""Admin operations on brokers, their clients, the cluster's settings and the Raft quorum."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import TypeVar

from flyq.client.admin.base import BaseAdmin
from flyq.client.admin.topics import config_strings
from flyq.client.arguments import checked_methods, to_ms
from flyq.client.cluster.connection import Connection
from flyq.client.options import TopicConfigs
from flyq.health.codes import QUORUM, runbook
from flyq.model.errors import (
    BrokerShuttingDown,
    BrokerUnreachable,
    ConfigError,
    ConnectionLost,
    FlyqError,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    RequestTimedOut,
    UnknownBroker,
    UsageError,
)
from flyq.model.messages import broker as b
from flyq.model.messages import clients as cl
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.reports.client_list import ClientList, merge_clients, request_for
from flyq.protocol import apis

T = TypeVar("T")

_CONTROLLER_CHANGE_ERRORS = (
    NotLeader, NotReady, BrokerShuttingDown, BrokerUnreachable, ConnectionLost, OutcomeUnknown, RequestTimedOut,
)  # fmt: skip
_RETRY_SECONDS = 0.1
_MAX_SUSPENSION_MS = 24 * 86_400_000


@checked_methods
class ClusterAdmin(BaseAdmin):
    async def describe_cluster(self) -> c.DescribeClusterResponse:
        """Return the brokers, the controller and partition counts."""
        return await self._executor.read(apis.DESCRIBE_CLUSTER, c.DescribeClusterRequest())

    async def describe_brokers(self) -> dict[int, b.DescribeBrokerResponse | FlyqError]:
        """Return each broker's process, disk, clock, certificate and health status, or its error, by broker ID."""
        return await self._executor.broadcast(apis.DESCRIBE_BROKER, b.DescribeBrokerRequest())

    async def describe_cluster_configs(self) -> dict[str, m.ConfigValue]:
        """Return the cluster-wide topic defaults, with the source of each value."""
        response = await self._executor.read(apis.DESCRIBE_CONFIGS, c.DescribeConfigsRequest())
        return response.configs

    async def alter_cluster_configs(
        self,
        set: TopicConfigs | None = None,
        remove: Sequence[str] = (),
        *,
        expected: Mapping[str, str | None] | None = None,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> dict[str, str]:
        """Change the cluster-wide topic defaults.

        Args:
            set: Configuration values to set.
            remove: Keys to reset to their defaults.
            expected: Apply the change only if these keys have these values. `None` means that a key is not set.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            All cluster-wide values that are set after the change.

        Raises:
            InvalidConfig: A configuration key or value is invalid.
            MetadataConflict: `expected` does not match.
        """
        response = await self._alter_cluster_configs(set or {}, remove, expected, timeout_ms, validate_only)
        return response.configs

    async def _alter_cluster_configs(
        self,
        set: TopicConfigs,
        remove: Sequence[str],
        expected: Mapping[str, str | None] | None,
        timeout_ms: int | timedelta,
        validate_only: bool,
    ) -> c.AlterConfigsResponse:
        """Commands call this for the response's warnings."""
        request = c.AlterConfigsRequest(
            config_strings(set),
            list(remove),
            None if expected is None else dict(expected),
            to_ms(timeout_ms),
            validate_only,
        )
        return await self._executor.write(apis.ALTER_CONFIGS, request, to_ms(timeout_ms))

    async def add_broker(
        self, broker_id: int, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False
    ) -> bool:
        """Allow a new observer (a broker without a Raft vote) to join.

        The command `flyq admin brokers add` does this and also writes the new broker's configuration files.

        Args:
            broker_id: An ID that the cluster has never used.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            False if the ID was already added.

        Raises:
            InvalidRequest: The ID was used before, or the cluster has reached its broker limit or is standalone.
        """
        request = c.AlterBrokerRequest(broker_id, "add", to_ms(timeout_ms), validate_only)
        return await self._alter_broker(request)

    async def drain_broker(
        self, broker_id: int, *, cancel: bool = False, timeout_ms: int | timedelta = 30_000, validate_only: bool = False
    ) -> bool:
        """Stop placing new replicas on an observer (a broker without a Raft vote).

        Its existing replicas stay until they are reassigned.

        Args:
            broker_id: The observer.
            cancel: Allow new replicas again.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            False if nothing changed.

        Raises:
            UnknownBroker: There is no such observer.
            InvalidRequest: The broker is a voter.
            InvalidReplicationFactor: Too few brokers would remain for a topic.
        """
        request = c.AlterBrokerRequest(broker_id, "resume" if cancel else "drain", to_ms(timeout_ms), validate_only)
        return await self._alter_broker(request)

    async def demote_broker(
        self,
        broker_id: int,
        *,
        cancel: bool = False,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
        suspend_ms: int | timedelta | None = None,
    ) -> bool:
        """Take a broker out of the path of writes, without moving data.

        The broker gives up its leaderships, and leaves each ISR in which `min.insync.replicas` other replicas remain,
        but at least two. It keeps replicating. The demotion survives restarts.

        Args:
            broker_id: The broker, which need not be reachable.
            cancel: End the demotion, even an automatic one.
            timeout_ms: How long the cluster may take, in milliseconds.
            validate_only: Validate the request without applying it.
            suspend_ms: With `cancel`, how long the broker is not demoted automatically, up to 24 days. 0 ends such a
                suspension. The default is an hour if the broker was demoted, and otherwise no change.

        Returns:
            False if the broker was already demoted or, with `cancel`, was not.

        Raises:
            UnknownBroker: There is no such broker.
            InvalidRequest: Every broker would be demoted.
            UsageError: `suspend_ms` is out of range, or is given without `cancel`.
        """
        request = c.AlterBrokerRequest(
            broker_id, "cancel-demotion" if cancel else "demote", to_ms(timeout_ms), validate_only
        )
        if suspend_ms is not None:
            if not cancel:
                raise UsageError("automatic demotion can be suspended only when a demotion is cancelled")
            request.suspend_ms = to_ms(suspend_ms)
            if not 0 <= request.suspend_ms <= _MAX_SUSPENSION_MS:
                raise UsageError("automatic demotion can be suspended for 0 to 24 days; or set broker.auto_demote")
        return await self._alter_broker(request)

    async def remove_broker(
        self, broker_id: int, *, timeout_ms: int | timedelta = 30_000, validate_only: bool = False
    ) -> bool:
        """Remove a drained observer (a broker without a Raft vote). Its process exits, and its ID cannot be reused.

        Args:
            broker_id: The observer.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            False if the broker was already removed.

        Raises:
            UnknownBroker: There is no such observer.
            InvalidRequest: The broker is a voter, or is not draining.
            MetadataConflict: The broker still has replicas.
        """
        request = c.AlterBrokerRequest(broker_id, "remove", to_ms(timeout_ms), validate_only)
        return await self._alter_broker(request)

    async def describe_raft(self) -> dict[int, c.DescribeRaftResponse | FlyqError]:
        """Return each broker's view of the Raft quorum, or its error, by broker ID."""
        return await self._executor.broadcast(apis.DESCRIBE_RAFT, c.DescribeRaftRequest())

    async def set_voters(
        self,
        voters: Iterable[int],
        *,
        allow_even: bool = False,
        timeout_ms: int | timedelta = 30_000,
        validate_only: bool = False,
    ) -> c.AlterVotersResponse:
        """Make these brokers the Raft voters, one change at a time, while the cluster stays available.

        Former voters continue as observers. After an error, some steps may have been made; repeat the call to finish.

        Args:
            voters: The IDs of 1, 3 or 5 brokers.
            allow_even: Also accept 2 or 4, which tolerate no more failures than 1 or 3.
            timeout_ms: How long the whole change may take, in milliseconds.
            validate_only: Return the planned steps without making them.

        Returns:
            The voters before and after the change, and the steps.

        Raises:
            UnknownBroker: A new voter has not joined the cluster.
            NotAvailable: A new voter is down or behind, or the voters would have no quorum.
            InvalidRequest: The count is invalid, or a new voter is draining.
            RequestTimedOut: The change did not finish in time. It can be repeated.
        """
        request = c.AlterVotersRequest(list(voters), to_ms(timeout_ms), validate_only, allow_even)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + request.timeout_ms / 1000
        responses, reason = [], "the controller changed"
        while True:  # a controller that is to be removed only transfers its role, and its successor continues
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

    async def transfer_raft(
        self, target: int | None = None, *, timeout_ms: int | timedelta = 10_000, validate_only: bool = False
    ) -> c.TransferRaftResponse:
        """Transfer Raft leadership, and with it the controller role.

        Args:
            target: A broker ID, or `None` to let the controller choose.
            timeout_ms: How long the broker may take, in milliseconds.
            validate_only: Validate the request without applying it.

        Returns:
            The response, which names the leader.

        Raises:
            UnknownBroker: `target` is not a known broker.
            NotLeader: No Raft leader is elected.
            NotAvailable: Leadership cannot be transferred now.
        """
        timeout_ms = to_ms(timeout_ms)
        await self._cluster.refresh(())
        if self._cluster.cache.controller is None:
            raise NotLeader("no Raft leader is elected; retry after the election")
        if target is not None and target not in self._cluster.cache.brokers:
            known = ", ".join(map(str, sorted(self._cluster.cache.brokers)))
            raise UnknownBroker(f"unknown broker {target}; known brokers: {known}")
        request = c.TransferRaftRequest(target, timeout_ms, validate_only)
        return await self._executor.write(apis.TRANSFER_RAFT, request, timeout_ms)

    async def describe_health(self, *, raise_errors: bool = True, strict: bool = False) -> dict[int, list[str]]:
        """Check the health of all brokers.

        Args:
            raise_errors: If false, report a failure to respond as that broker's problem.
            strict: Also report a plugin's failed call and a growing backlog, which a client's records can cause.

        Returns:
            The problems by broker ID. A healthy broker has an empty list.

        Raises:
            BrokerUnreachable: A broker did not respond.
        """
        health: dict[int, list[str]] = {}
        results = await (self._health_with_notices() if strict else self._health())
        for broker_id, result in results.items():
            if isinstance(result, FlyqError) and raise_errors:
                raise result
            health[broker_id] = [result.message] if isinstance(result, FlyqError) else result
        return health

    async def list_clients(self, topic: str | None = None, *, limit: int = cl.DEFAULT_LIMIT) -> ClientList:
        """List the FlyQ, Kafka and HTTP clients of all brokers, including those that left in the last ten minutes.

        Args:
            topic: List only the clients of this topic, and only their use of it.
            limit: The most clients to return, up to 10,000.

        Returns:
            The busiest clients, and what the list lacks, such as the clients of a broker that is down. Topics that the
            caller may not describe are omitted.

        Raises:
            ConfigError: `limit` is out of range.
            UnknownTopic: `topic` does not exist.
        """
        if not 1 <= limit <= cl.MAX_LIMIT:
            raise ConfigError(f"limit must be from 1 to {cl.MAX_LIMIT}, not {limit}")
        return merge_clients(await self._executor.broadcast(apis.LIST_CLIENTS, request_for(topic, limit)), limit)

    async def ask_brokers(
        self, ask: Callable[[Connection], Awaitable[T]], brokers: Iterable[int] | None = None
    ) -> dict[int, T | FlyqError]:
        """Call a coroutine function concurrently with a connection to each broker.

        Args:
            ask: The function. No timeout is applied to it, so it must limit how long its requests take.
                `flyq.sync` also takes a coroutine function, and runs it in the background event loop.
            brokers: Broker IDs, or `None` for all brokers.

        Returns:
            The result or error by broker ID.
        """
        return await self._executor.ask_brokers(ask, brokers)

    async def _alter_broker(self, request: c.AlterBrokerRequest) -> bool:
        return (await self._executor.write(apis.ALTER_BROKER, request, request.timeout_ms)).changed

    async def _health(self) -> dict[int, list[str] | FlyqError]:
        """Return each broker's health problems. Every DescribeLogs response includes them, so no topic is requested."""
        responses = await self._executor.broadcast(apis.DESCRIBE_LOGS, m.DescribeLogsRequest([]))
        return {
            broker: response if isinstance(response, FlyqError) else response.health
            for broker, response in responses.items()
        }

    async def _health_with_notices(self) -> dict[int, list[str] | FlyqError]:
        results, responses = await asyncio.gather(
            self._health(), self._executor.broadcast(apis.DESCRIBE_BROKER, b.DescribeBrokerRequest())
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
