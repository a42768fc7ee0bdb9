"""Enabling and disabling quotas, and audit events for corruption, denials and changes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from flyq.broker.monitoring.health import HealthFacts
from flyq.broker.monitoring.recent_events import ADMIN, RecentEvents
from flyq.broker.security import SecurityServices
from flyq.broker.services.operations import OPERATIONS
from flyq.broker.services.policies.audit import Auditor
from flyq.broker.settings import BrokerSettings
from flyq.broker.telemetry import BrokerMetrics
from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import NotAuthorized, UnknownTopicId
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.request import ServiceRequest
from flyq.model.security import Quota, SecurityView
from flyq.net.registry import ConnectionRegistry
from flyq.protocol.request import Peer, Reply
from flyq.security.audit.files import contents
from flyq.security.audit.log import read_line
from flyq.security.quotas import Quotas
from flyq.telemetry.metrics import Metrics
from tests.support.clock import ManualClock

PEER = Peer(remote="10.0.0.1:5", principal="User:ann")


class Rig:
    """The guards of a broker whose metadata and health a test makes."""

    def __init__(self, directory: Path) -> None:
        self.directory = str(directory)
        self.registry = ConnectionRegistry(lambda _: None)
        self.quotas = Quotas()
        self.damaged: list[str] = []
        self.image = MetadataImage("c")
        self.listener: Any = None
        clock = ManualClock()
        settings, metrics = BrokerSettings(self.directory), BrokerMetrics(Metrics())
        self.guards = SecurityServices(OsFileSystem(), clock, settings, metrics, lambda: self.image.security)
        control_plane = SimpleNamespace(machine=self, add_listener=self._add_listener)
        self.guards.start(self.registry, self.quotas, control_plane, self.facts)  # type: ignore[arg-type]

    def _add_listener(self, listener: Any, ignores: Any) -> None:
        self.listener = listener

    def facts(self) -> HealthFacts:
        return HealthFacts(damaged=list(self.damaged))

    def set_quotas(self, **limits: int) -> None:
        before = self.image
        quotas = {PEER.principal: Quota(PEER.principal, limits)} if limits else {}
        view = SecurityView(quotas=quotas)
        self.image = MetadataImage("c", security=view)
        self.listener(before, self.image, None)

    async def events(self) -> list[tuple[str, str, str, str]]:
        """(event, who, about, outcome) of all but the first and the last."""
        await self.guards.stop()
        lines = [read_line(data) for _, file in contents(OsFileSystem(), self.directory) for data in file.splitlines()]
        return [(line.event, line.who, line.about, line.outcome) for line in lines[1:-1]]


@pytest.fixture
async def rig(tmp_path: Path) -> Rig:
    return Rig(tmp_path)


async def test_connections_look_for_quotas_only_while_there_are_some(rig: Rig) -> None:
    assert rig.registry.meter is None
    rig.set_quotas(requests_per_second=1)
    assert rig.registry.meter is rig.quotas
    rig.set_quotas()
    assert rig.registry.meter is None
    await rig.guards.stop()


async def test_corruption_is_recorded_once(rig: Rig) -> None:
    rig.damaged = ["orders-0: a batch fails its checksum"]
    for _ in range(3):
        rig.guards._audit_damage()
    rig.damaged.append("orders-1: gone")
    rig.guards._audit_damage()
    assert await rig.events() == [
        ("damage", "", "orders-0: a batch fails its checksum", ""),
        ("damage", "", "orders-1: gone", ""),
    ]


async def test_refusals_and_an_unclean_recovery(rig: Rig) -> None:
    recover = c.RecoverPartitionRequest(7, 0, broker_id=2, reason="the disk of 1 is gone")
    auditor = Auditor(lambda: rig.image, rig.guards.audit, lambda text, who: events.add(ADMIN, text, who=who), {})
    auditor.denied(PEER, "recover_partition", UnknownTopicId("no refusal"))
    auditor.denied(PEER, "recover_partition", NotAuthorized("User:ann may not cluster_action cluster"))
    events = RecentEvents(ManualClock().wall_ms)
    topics = [m.NewTopic(f"t{number}") for number in range(8)]
    for message in (recover, m.CreateTopicsRequest(topics)):
        operation = OPERATIONS[type(message)]
        handle = auditor.audited(operation.name, operation.audit, lambda _: Reply(m.TopicsResponse([])))
        handle(ServiceRequest(PEER, message))
    assert await rig.events() == [
        ("denied", "User:ann", "recover_partition", "User:ann may not cluster_action cluster"),
        ("change", "User:ann", "recover partition 7-0 from broker 2: the disk of 1 is gone", ""),
        ("change", "User:ann", "create topics t0, t1, t2, t3, t4, t5, t6, t7", ""),
    ]


async def test_a_change_is_recorded_although_its_client_disconnects(rig: Rig) -> None:
    auditor = Auditor(lambda: rig.image, rig.guards.audit, lambda text, who: None, {})
    operation, reply = OPERATIONS[m.DeleteTopicsRequest], asyncio.get_running_loop().create_future()
    handle = auditor.audited(operation.name, operation.audit, lambda _: reply)
    result = handle(ServiceRequest(PEER, m.DeleteTopicsRequest(["t"])))
    reply.cancel()
    with pytest.raises(asyncio.CancelledError):
        await result
    assert await rig.events() == [("change", "User:ann", "delete topics t", "interrupted; it may have taken effect")]


async def test_denied_access_to_metrics_is_recorded(rig: Rig) -> None:
    rig.guards.logins.report_metrics_denied("10.0.0.1:5", None)
    assert await rig.events() == [
        ("denied", "anonymous", "metrics", "metrics require the describe permission on the cluster")
    ]
