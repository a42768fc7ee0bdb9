"""Two-way and one-way network partitions between brokers, using network namespaces."""

from __future__ import annotations

import json

import pytest

from tests.support.clusters.traffic import Traffic
from tests.support.network.netns import NetnsCluster

pytestmark = pytest.mark.privileged


@pytest.mark.extended_except("alone", "hears-no-peer")
@pytest.mark.parametrize(
    ("how", "clients"),
    [("cut", True), ("cut", False), ("deafen", False), ("mute", False)],
    ids=["alone", "without-its-peers", "hears-no-peer", "heard-by-no-peer"],
)
async def test_a_leader_is_isolated(hosts: NetnsCluster, how: str, clients: bool) -> None:
    """Another broker leads; the old leader gives clients no wrong response (L9, F7), then rejoins as a follower."""
    async with Traffic(hosts, partitions=2) as traffic:
        leader = await hosts.leader(traffic.topic)
        getattr(hosts.network, how)(leader.node_id, clients=clients)
        await hosts.leader(traffic.topic, excluding=[leader])
        await traffic.acknowledged(30)
        hosts.network.heal()
        await hosts.in_sync()
        await traffic.acknowledged(10)
        await traffic.verify()


async def test_a_broken_link_between_two_brokers(hosts: NetnsCluster) -> None:
    """Both still reach the third: neither is fenced, and writes go on (L7, L8)."""
    async with Traffic(hosts, partitions=2) as traffic:
        leader = await hosts.leader(traffic.topic)
        follower = hosts.others(leader)[0]
        hosts.network.drop(leader.node_id, follower.node_id)
        hosts.network.drop(follower.node_id, leader.node_id)
        await traffic.acknowledged(200)
        hosts.network.heal()
        await traffic.verify()


@pytest.mark.heavy
async def test_a_controller_without_its_peer_port_gives_up_the_role(hosts: NetnsCluster) -> None:
    """The other two serve, also a client that knew the old controller, and report the link (B7, B8)."""
    async with Traffic(hosts, partitions=3) as traffic:
        controller, admin = await hosts.raft_leader(), (await hosts.client()).admin
        await admin.create_topics({"before": None})
        hosts.cut_peer_port(controller)
        successor = await hosts.raft_leader(excluding=[controller])

        async def is_reported() -> bool:
            _, text = await successor.get("/metrics", 10.0)
            link = f'flyq_link_up{{peer="{controller.node_id}",port="peer"}} 0'
            return link in text and 'flyq_health_problems{code="link-down"} 1' in text

        await hosts.until(is_reported, "the link is reported")
        await admin.create_topics({"during": None})
        await traffic.acknowledged(30)
        hosts.network.heal()
        await traffic.verify()


async def test_a_controller_that_loses_one_broker_hands_over_to_the_third(hosts: NetnsCluster) -> None:
    controller = await hosts.raft_leader()
    node, third = hosts.others(controller)
    hosts.network.drop(controller.node_id, node.node_id)
    hosts.network.drop(node.node_id, controller.node_id)
    assert await hosts.raft_leader(excluding=[controller]) is third
    for each in hosts.nodes.values():
        await each.ready()
    hosts.network.heal()


async def test_a_broker_that_is_cut_off_from_the_controller_reports_the_real_state(hosts: NetnsCluster) -> None:
    controller = await hosts.raft_leader()
    node = hosts.others(controller)[0]

    async def reports_its_fencing() -> bool:
        _, text = await node.get("/v1/cluster/health", 30.0)
        found = {(row["what"], row["code"]) for row in json.loads(text)["reasons"]}
        return (f"broker {node.node_id}", "broker-fenced") in found and ("cluster", "no-controller") not in found

    hosts.cut_raft_port(node)  # so that the third broker is no better controller (B8)
    hosts.network.drop(controller.node_id, node.node_id)
    hosts.network.drop(node.node_id, controller.node_id)
    await hosts.until(reports_its_fencing, "the broker reports that it is fenced")
    hosts.network.heal()


EXPECTED = {"lost-write", "unseen", "inconsistent-offsets", "nonmonotonic-send"}
"""One kind or another, as the log of the new leader is longer or shorter than that of the old one."""


async def test_acks_1_writes_to_an_isolated_leader_are_lost_and_the_checker_detects_it(hosts: NetnsCluster) -> None:
    """By contract (S6): what the old leader acknowledged while it held its lease (L9) is nowhere else, and goes when it
    follows. It is what the other tests would look like if a promise of acks=all were broken."""
    async with Traffic(hosts, partitions=1, acks=1) as traffic:
        leader = await hosts.leader(traffic.topic)
        hosts.network.cut(leader.node_id, clients=False)
        await hosts.leader(traffic.topic, excluding=[leader])
        await traffic.acknowledged(50)
        hosts.network.heal()
        report = await traffic.final_report()
        assert {"lost-write", "unseen"} & set(report.found), str(report)
        assert set(report.found) <= EXPECTED, str(report)
        await traffic.identical()


async def test_every_broker_is_isolated_temporarily(hosts: NetnsCluster) -> None:
    """No majority, no leader, no acknowledgement; then everything goes on as it was."""
    async with Traffic(hosts, partitions=2) as traffic:
        for node in hosts.nodes.values():
            hosts.network.cut(node.node_id, clients=False)

        async def no_broker_is_ready() -> bool:
            return all([await node.reasons() for node in hosts.nodes.values()])

        await hosts.until(no_broker_is_ready, "no broker is ready")
        hosts.network.heal()
        await traffic.acknowledged(20)
        await traffic.verify()
