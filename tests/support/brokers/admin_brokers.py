"""Client listeners with the real pipeline, handlers and sockets, over test-controlled metadata and without logs.

with AdminBrokers() as brokers:      # They run in their own thread, so that commands can run in the test's thread.
    brokers.metadata.create("orders")
    brokers.down(3)
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from flyq.broker.cluster.raft_view import StandaloneRaftView
from flyq.broker.monitoring.health import HealthFacts
from flyq.broker.native.pipeline import Pipeline
from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.services.dispatcher import BrokerServices
from flyq.broker.services.policies.audit import Auditor
from flyq.broker.telemetry import BrokerMetrics
from flyq.broker.transactions.activity import TransactionActivity
from flyq.broker.transactions.changes import TransactionChanges
from flyq.broker.transactions.manager import Transactions
from flyq.broker.transactions.proposer import TransactionProposer
from flyq.gateway.app import Gateway
from flyq.host.clock import SystemClock
from flyq.metadata.commands.commands import BrokerEndpoint, RegisterBroker
from flyq.model.errors import NotAvailable, NotLeader, UnknownBroker
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.ids import PartitionId
from flyq.model.messages.broker import DescribeBrokerResponse, ReasonInfo
from flyq.model.messages.cluster import DescribeRaftResponse, VoterInfo
from flyq.model.request import Reply
from flyq.net.registry import ConnectionRegistry
from flyq.security.quotas import Quotas
from flyq.telemetry.metrics import Metrics
from flyq.version import __version__
from tests.support.brokers.contexts import Contexts
from tests.support.metadata.cluster import MetadataCluster


class NoPartitions:
    """A stand-in for a broker's partitions that serves none."""

    def __init__(self) -> None:
        self.offline: dict[PartitionId, Any] = {}
        self.partitions: list[Any] = []

    def get(self, partition_id: PartitionId) -> Any:
        raise NotLeader("no partition is served here")

    local = get

    async def wait_applied(self, timeout: float) -> None:
        """Return at once, since metadata changes take effect immediately."""

    async def wait_until_serving(self, partition_ids: Sequence[PartitionId], timeout: float) -> None:
        """Return at once, as if the partitions were being served."""


class FakeRaft:
    """A fake Raft node. Tests set the leader and the disconnected voters directly."""

    def __init__(self, node_id: int) -> None:
        self.node_id = node_id
        self.leader_id = 1
        self.disconnected: set[int] = set()
        self.voters = (1, 2, 3)

    def describe(self) -> DescribeRaftResponse:
        """Return a plausible Raft status."""
        is_leader = self.node_id == self.leader_id
        matched = {voter: 40 if voter in self.disconnected else 42 for voter in self.voters} if is_leader else {}
        return DescribeRaftResponse(
            node_id=self.node_id, role="leader" if is_leader else "follower", term=7, leader=self.leader_id,
            commit=42, applied=41, has_lease=is_leader, durable=42, last=42,
            voters=[VoterInfo(v, matched.get(v, -1)) for v in self.voters],
        )  # fmt: skip

    def successor(self, target: int | None) -> int:
        """Validate `target` as the next leader, or pick a connected voter if it is None."""
        if target is not None and target not in self.voters:
            raise UnknownBroker(f"broker {target} has no vote in Raft")
        if target in self.disconnected:
            raise NotAvailable(f"broker {target} cannot lead Raft now: it is not connected to the leader")
        return (
            target
            if target is not None
            else min(v for v in self.voters if v != self.leader_id and v not in self.disconnected)
        )

    async def transfer(self, target: int | None, timeout: float) -> int:
        """Transfer leadership immediately."""
        self.leader_id = self.successor(target)
        return self.leader_id


class AdminBrokers:
    """Runs `count` brokers in one thread. Tests change the state directly, and the next request sees the change."""

    def __init__(self, count: int = 3) -> None:
        self.metadata = MetadataCluster(0)
        self.lags: dict[PartitionId, dict[int, tuple[int, int, float]]] = {}
        self.health: dict[int, list[str]] = {}
        self.raft = {broker: FakeRaft(broker) for broker in range(1, count + 1)}
        self._count = count
        self._gateways: dict[int, tuple[Gateway, ConnectionRegistry]] = {}
        self._loop = asyncio.new_event_loop()
        self._workers = ThreadPoolExecutor(1)
        self._thread = threading.Thread(target=self._loop.run_forever, name="admin-brokers")

    def __enter__(self) -> AdminBrokers:
        self._thread.start()
        for broker in range(1, self._count + 1):
            self._call(self._start(broker))
        return self

    def __exit__(self, *_: object) -> None:
        for broker in list(self._gateways):
            self.down(broker)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()
        self._workers.shutdown()

    @property
    def address(self) -> str:
        """The address of the running broker with the lowest id."""
        return self.address_of(min(self._gateways))

    def address_of(self, broker: int | None) -> str:
        assert broker is not None
        return f"127.0.0.1:{self._gateways[broker][0].port}"

    def down(self, broker: int) -> None:
        """Close the broker's port without updating the metadata."""
        self._call(self._stop(broker))

    def _call(self, coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(20)

    async def _start(self, broker: int) -> None:
        metrics = Metrics()
        contexts = Contexts(lambda: self.metadata.image, BrokerMetrics(metrics), broker)
        raft = self.raft[broker] if self._count > 1 else StandaloneRaftView(self.metadata)  # type: ignore[arg-type]
        cluster = contexts.cluster(self.metadata, raft=raft)
        logs = contexts.logs(
            NoPartitions(),
            self._workers,
            health=lambda: self.health.get(broker, []),
            follower_lag=lambda partition: self.lags.get(partition, {}),
        )
        registry = ConnectionRegistry(make_pipeline(cluster, logs))
        gateway = Gateway(registry, lambda: HealthFacts(started=True, leader=1), metrics)
        await gateway.listen("127.0.0.1", 0)
        self._gateways[broker] = gateway, registry
        client = BrokerEndpoint("127.0.0.1", gateway.port)
        directory, rack = bytes([broker]) * 8, f"r{broker}"
        self.metadata.do(RegisterBroker(broker, 1, directory, {"client": client}, rack=rack, level=HIGHEST_LEVEL))

    async def _stop(self, broker: int) -> None:
        gateway, registry = self._gateways.pop(broker)
        await gateway.stop_accepting()
        await registry.close(0)
        await gateway.close()


def make_pipeline(cluster: ClusterContext, logs: LogContext) -> Pipeline:
    """The real request path, without quotas or an audit log."""
    auditor = Auditor(cluster.image, lambda event: None, lambda text, principal: None, {})
    proposer = TransactionProposer(lambda command: cluster.consensus.propose(command), cluster.wall_ms)
    transactions = Transactions(proposer, TransactionChanges(), TransactionActivity(lambda: 0.0, lambda: True))

    async def describe_broker(_: object) -> Reply[DescribeBrokerResponse]:
        reasons = [ReasonInfo("disk-full", text) for text in logs.health()]
        wall_ms = SystemClock().wall_ms()
        return Reply(DescribeBrokerResponse(cluster.broker_id, "c", __version__, wall_ms=wall_ms, reasons=reasons))

    services = BrokerServices(cluster, logs, Quotas(), auditor, None, describe_broker, transactions=transactions)
    return Pipeline(services, cluster, logs.response_size_limit)
