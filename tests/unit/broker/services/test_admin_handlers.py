"""Cluster admin handlers on the metadata of three brokers: responses, proposals and rejections."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
import pytest

from flyq.broker.cluster.raft_view import StandaloneRaftView
from flyq.broker.services.admin import partitions as handlers
from flyq.broker.services.admin.cluster import (
    CountCache,
    alter_configs,
    describe_cluster,
    describe_configs,
    describe_raft,
    transfer_raft,
)
from flyq.broker.services.admin.cluster_controller import ClusterController
from flyq.broker.services.admin.partitions import (
    describe_partitions,
    elect_leaders,
    recover_partition,
)
from flyq.metadata.commands.commands import AlterClusterConfigs, ElectPreferred, UncleanRecover
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.model import errors as e
from flyq.model.ids import PartitionId
from flyq.model.messages import cluster as c
from flyq.protocol import apis
from flyq.protocol.codec import decode_message, encode_message
from tests.support.metadata.cluster import MetadataCluster


@pytest.fixture
def cluster(world: Any) -> MetadataCluster:
    """Three brokers; this one is broker 1 and leads Raft."""
    cluster = MetadataCluster()
    world.configure(image=lambda: cluster.image)
    world.cluster.consensus, world.cluster.raft = cluster, StandaloneRaftView(cluster)
    return cluster


@pytest.fixture
def send_request(world: Any, make_request: Any) -> Callable[..., Any]:
    """Through a handler, with both messages through their bytes."""

    def send_request(handler: Any, message: c.Message) -> Any:
        api = next(api for api in apis.APIS.values() if api.request is type(message))
        request = make_request(api, decode_message(api.request, encode_message(message)))
        controller = ClusterController(world.cluster, world.logs.partitions)
        if handler is alter_configs:
            return handler(controller, world.logs.isolation, world.cluster.broker_id, request)
        if handler in (elect_leaders, recover_partition):
            return handler(controller, request)
        if handler is describe_cluster:
            return handler(world.cluster, CountCache(), request)
        return handler(world.logs if handler is describe_partitions else world.cluster, request)

    return send_request


def message_of(reply: Any) -> Any:
    return decode_message(type(reply.message), encode_message(reply.message))


def lost(cluster: MetadataCluster) -> tuple[int, int]:
    """`orders` loses all complete replicas; returns its old leader (live again, incomplete) and a lagging one."""
    leader, second, third = cluster.state().replicas
    cluster.set_isr([leader, second])
    for broker in (second, leader):
        cluster.fence(broker)
    for broker in (second, leader):
        cluster.register(broker, lossy=[(cluster.state().topic_id, 0)])
    assert cluster.state().leader is None
    return leader, third


# -- describing -------------------------------------------------------------------------------------------


def test_describe_cluster(cluster: MetadataCluster, send_request: Any) -> None:
    cluster.create(partitions=3)
    cluster.fence(3)
    found = message_of(send_request(describe_cluster, c.DescribeClusterRequest()))
    assert (found.cluster_id, found.controller, found.topics, found.partitions) == ("c", 1, 1, 3)
    assert (found.leaderless, found.under_min_isr, found.under_replicated) == (0, 0, 3)
    assert [(b.broker_id, b.fenced, b.replicas, b.in_sync) for b in found.brokers] == [
        (1, False, 3, 3), (2, False, 3, 3), (3, True, 3, 0),
    ]  # fmt: skip
    assert sum(b.leads for b in found.brokers) == 3
    assert (found.brokers[0].host, found.brokers[0].port) == ("localhost", 7171), "as the client dialed it"
    assert found.brokers[1].port == 7172
    assert set(found.brokers[1].endpoints) == {"client", "peer"}


def test_the_counts_follow_the_image(cluster: MetadataCluster, world: Any, make_request: Any) -> None:
    handler = partial(describe_cluster, world.cluster, CountCache())
    request = make_request(apis.DESCRIBE_CLUSTER, c.DescribeClusterRequest())
    assert handler(request).message.partitions == 0
    cluster.create(partitions=2)
    assert sum(b.leads for b in handler(request).message.brokers) == 2


async def test_partitions_include_the_leaders_state(
    cluster: MetadataCluster, world: Any, make_partition: Any, send_request: Any
) -> None:
    topic = cluster.create(partitions=3)
    led_partition = next(p for p in topic.partitions if p.leader == 1)
    served = make_partition(topic.topic_id, led_partition.partition)
    served.append(b"x", b"y", b"z")
    other = next(b for b in led_partition.replicas if b != 1)
    world.logs.follower_lag = lambda partition: {other: (1, 2, 4.0)} if partition == led_partition.id else {}
    found = message_of(await send_request(describe_partitions, c.DescribePartitionsRequest(["orders"]))).partitions
    assert [p.partition for p in found] == [0, 1, 2]
    led = found[led_partition.partition]
    assert (led.high_watermark, led.log_end_offset, led.min_insync) == (3, 3, 2)
    [behind] = [f for f in led.followers if f.broker_id == other]
    assert (behind.in_sync, behind.matched, behind.lag_records, behind.caught_up_ms) == (True, 1, 2, 4000)
    assert [problem.kind for problem in led.problems] == ["follower-lag"]
    for elsewhere in found:
        if elsewhere is not led:
            assert elsewhere.high_watermark == -1
            assert [f.lag_records for f in elsewhere.followers] == [-1, -1]
    only = message_of(await send_request(describe_partitions, c.DescribePartitionsRequest(led_only=True))).partitions
    assert [p.partition for p in only] == [led_partition.partition]
    unhealthy = message_of(
        await send_request(describe_partitions, c.DescribePartitionsRequest(unhealthy_only=True))
    ).partitions
    assert [p.partition for p in unhealthy] == [led_partition.partition]


async def test_a_log_that_cannot_be_used_is_reported(cluster: MetadataCluster, world: Any, send_request: Any) -> None:
    topic = cluster.create(partitions=3)
    led_partition = next(p for p in topic.partitions if p.leader == 1)
    world.partitions.offline[PartitionId(topic.topic_id, led_partition.partition)] = e.CorruptLog("damaged at 12")
    [found] = message_of(
        await send_request(describe_partitions, c.DescribePartitionsRequest(unhealthy_only=True))
    ).partitions
    assert [(p.kind, "damaged at 12" in p.reason) for p in found.problems] == [("offline", True)]


@pytest.mark.parametrize("named", [False, True])
async def test_pages_hold_every_partition_once(
    cluster: MetadataCluster, send_request: Any, monkeypatch: pytest.MonkeyPatch, named: bool
) -> None:
    monkeypatch.setattr(handlers, "PAGE_MAX_EXAMINED", 4)
    for name in ("a", "b", "c"):
        cluster.create(name, partitions=3)
    seen: list[tuple[str, int]] = []
    after, pages = None, 0
    while True:
        request = c.DescribePartitionsRequest(["c", "b", "a"] if named else None, after)
        page = message_of(await send_request(describe_partitions, request))
        seen += [(p.topic, p.partition) for p in page.partitions]
        pages, after = pages + 1, page.next_page
        if after is None:
            break
    assert seen == [(name, number) for name in "abc" for number in range(3)]
    assert pages == 3


async def test_a_page_after_a_topic_that_is_gone(cluster: MetadataCluster, send_request: Any) -> None:
    for name in ("a", "c"):
        cluster.create(name)
    page = message_of(await send_request(describe_partitions, c.DescribePartitionsRequest(after=["b", 7])))
    assert [p.topic for p in page.partitions] == ["c"]


@pytest.mark.parametrize("after", [["a", -1], [1, "a"], ["a", "b"]])
async def test_an_invalid_page_cursor(cluster: MetadataCluster, send_request: Any, after: list[Any]) -> None:
    with pytest.raises(e.InvalidRequest, match="after"):
        await send_request(describe_partitions, c.DescribePartitionsRequest(after=after))


async def test_an_unknown_topic(cluster: MetadataCluster, send_request: Any) -> None:
    with pytest.raises(e.UnknownTopic):
        await send_request(describe_partitions, c.DescribePartitionsRequest(["nosuch"]))


async def test_the_offsets_topic_is_visible_by_name_and_read_only(cluster: MetadataCluster, send_request: Any) -> None:
    cluster.create()
    with pytest.raises(e.UnknownTopic):
        await send_request(describe_partitions, c.DescribePartitionsRequest([OFFSETS_TOPIC]))
    cluster.do(AlterClusterConfigs({"min.insync.replicas": "3"}, []))
    cluster.do(CreateOffsetsTopic(2))
    cluster.fence(3)
    found = message_of(
        await send_request(describe_partitions, c.DescribePartitionsRequest(["orders", OFFSETS_TOPIC]))
    ).partitions
    assert [(p.topic, p.partition) for p in found] == [(OFFSETS_TOPIC, 0), (OFFSETS_TOPIC, 1), ("orders", 0)]
    own = found[0]
    assert (own.replicas, own.isr, [p.kind for p in own.problems]) == ([1, 2, 3], [1, 2], ["under-replicated"])
    everything = message_of(await send_request(describe_partitions, c.DescribePartitionsRequest())).partitions
    assert [p.topic for p in everything] == ["orders"]
    [refused] = message_of(
        await send_request(elect_leaders, c.ElectLeadersRequest([c.Election(own.topic_id, 0)]))
    ).partitions
    assert refused.error == e.InternalTopic.code
    with pytest.raises(e.InternalTopic):
        await send_request(recover_partition, recovery(cluster, 1, topic_id=own.topic_id))


# -- electing ---------------------------------------------------------------------------------------------


async def test_leadership_returns_to_the_preferred_replicas(cluster: MetadataCluster, send_request: Any) -> None:
    topic = cluster.create(partitions=3)
    away = cluster.state().replicas[0]
    cluster.fence(away)
    cluster.unfence(away)
    wanted = [c.Election(topic.topic_id, n) for n in range(3)]
    refused = message_of(await send_request(elect_leaders, c.ElectLeadersRequest(wanted[:1]))).partitions[0]
    assert refused.error == e.NotEnoughReplicas.code
    assert f"broker {away}, the preferred replica, cannot lead now: it is not in sync" in refused.message
    cluster.set_isr(list(cluster.state().replicas))
    dry = message_of(await send_request(elect_leaders, c.ElectLeadersRequest(wanted, validate_only=True))).partitions
    assert [r.changed for r in dry] == [True, False, False]
    assert cluster.state().leader != away
    done = message_of(await send_request(elect_leaders, c.ElectLeadersRequest(wanted))).partitions
    assert [(r.changed, r.error) for r in done] == [(True, 0), (False, 0), (False, 0)]
    assert done[0].leader == cluster.state().leader == away
    assert done[0].leader_epoch == cluster.state().leader_epoch
    elected = cluster.proposed[-1]
    assert isinstance(elected, ElectPreferred) and len(elected.partitions) == 1


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("disk", ["full", "stalled"])
async def test_an_impaired_broker_is_not_elected(world: Any, send_request: Any, disk: str, dry_run: bool) -> None:
    cluster = MetadataCluster()
    world.configure(image=lambda: cluster.image)
    world.cluster.consensus = cluster
    topic = cluster.create()
    first = cluster.state().replicas[0]
    cluster.set_disk_state(first, **{disk: True})
    cluster.set_isr(list(cluster.state().replicas))
    request = c.ElectLeadersRequest([c.Election(topic.topic_id, 0)], validate_only=dry_run)
    [refused] = message_of(await send_request(elect_leaders, request)).partitions
    assert (refused.error, refused.changed) == (e.NotEnoughReplicas.code, False)
    assert f"broker {first}, the preferred replica, cannot lead now: it has a full or stalled disk" in refused.message


async def test_partitions_that_cannot_be_elected(cluster: MetadataCluster, send_request: Any) -> None:
    topic = cluster.create()
    first = cluster.state().replicas[0]
    cluster.fence(first)
    wanted = [
        c.Election(topic.topic_id, 0),
        c.Election(topic.topic_id, 0, cluster.state().leader_epoch + 1),
        c.Election(topic.topic_id, 9),
        c.Election(99, 0),
    ]
    before = len(cluster.proposed)
    results = message_of(await send_request(elect_leaders, c.ElectLeadersRequest(wanted))).partitions
    assert [r.error for r in results] == [
        e.NotEnoughReplicas.code, e.FencedLeaderEpoch.code, e.UnknownPartition.code, e.UnknownTopicId.code,
    ]  # fmt: skip
    assert "is fenced" in results[0].message
    assert len(cluster.proposed) == before, "nothing is proposed when nothing can change"


async def test_an_election_that_comes_too_late(
    cluster: MetadataCluster, send_request: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = cluster.create()
    first = cluster.state().replicas[0]
    cluster.fence(first)
    cluster.unfence(first)
    cluster.set_isr(list(cluster.state().replicas))
    propose = cluster.propose

    async def late(command: bytes) -> Any:
        cluster.fence(first)
        return await propose(command)

    monkeypatch.setattr(cluster, "propose", late)
    [result] = message_of(
        await send_request(elect_leaders, c.ElectLeadersRequest([c.Election(topic.topic_id, 0)]))
    ).partitions
    assert result.error == e.NotEnoughReplicas.code and "changed concurrently" in result.message


# -- recovering -------------------------------------------------------------------------------------------


def recovery(cluster: MetadataCluster, broker: int, **more: Any) -> c.RecoverPartitionRequest:
    state = cluster.state()
    return msgspec.structs.replace(
        c.RecoverPartitionRequest(
            topic_id=state.topic_id,
            partition=0,
            leader_epoch=state.leader_epoch,
            partition_epoch=state.partition_epoch,
            broker_id=broker,
            incarnation=cluster.image.brokers[broker].incarnation,
            reason="both disks are gone, ticket 7",
        ),
        **more,
    )


async def test_an_audited_recovery(
    cluster: MetadataCluster, send_request: Any, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.create()
    _, behind = lost(cluster)
    wanted = recovery(cluster, behind)
    before = cluster.state()
    dry = message_of(await send_request(recover_partition, msgspec.structs.replace(wanted, validate_only=True)))
    assert cluster.state() == before
    with caplog.at_level(logging.WARNING, "flyq.audit"):
        done = message_of(await send_request(recover_partition, wanted))
    state = cluster.state()
    assert (done.leader, done.leader_epoch) == (behind, state.leader_epoch) == (state.leader, dry.leader_epoch)
    assert (state.isr, state.data_loss_possible, state.recovery_epoch) == ((behind,), True, state.leader_epoch)
    [line] = [record.getMessage() for record in caplog.records]
    for part in ("orders-0", f"broker {behind}", "'anonymous'", "ticket 7", "done"):
        assert part in line
    command = cluster.proposed[-1]
    assert isinstance(command, UncleanRecover)
    assert (command.operator, command.reason) == ("anonymous", "both disks are gone, ticket 7")


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"leader_epoch": 99}, e.MetadataConflict),
        ({"partition_epoch": 99}, e.MetadataConflict),
        ({"incarnation": 99}, e.MetadataConflict),
        ({"broker_id": 9}, e.UnknownBroker),
        ({"reason": "  "}, e.InvalidRequest),
        ({"partition": 9}, e.UnknownPartition),
        ({"topic_id": 99}, e.UnknownTopicId),
    ],
)
async def test_recovery_is_compare_and_set(
    cluster: MetadataCluster, send_request: Any, change: dict[str, Any], error: type[e.FlyqError]
) -> None:
    cluster.create()
    _, behind = lost(cluster)
    before = cluster.state()
    with pytest.raises(error):
        await send_request(recover_partition, recovery(cluster, behind, **change))
    assert cluster.state() == before


async def test_a_partition_with_a_leader_is_not_recovered(cluster: MetadataCluster, send_request: Any) -> None:
    cluster.create()
    with pytest.raises(e.MetadataConflict, match="does not need recovery"):
        await send_request(recover_partition, recovery(cluster, 1))


# -- configurations ---------------------------------------------------------------------------------------


class Applied:
    """What handlers wait for."""

    async def wait_applied(self, timeout: float) -> None:
        assert timeout > 0


async def test_cluster_wide_configurations(cluster: MetadataCluster, world: Any, send_request: Any) -> None:
    world.logs.partitions = Applied()
    world.cluster.topic_defaults = {"retention.ms": "1000", "segment.ms": "5"}
    cluster.create()
    wanted = c.AlterConfigsRequest({"retention.ms": "1h", "min.insync.replicas": "3"})
    dry = message_of(await send_request(alter_configs, msgspec.structs.replace(wanted, validate_only=True)))
    assert dry.configs == {"retention.ms": "3600000", "min.insync.replicas": "3"}
    assert dict(cluster.image.configs) == {}
    assert message_of(await send_request(alter_configs, wanted)).configs == dry.configs == dict(cluster.image.configs)
    topic = cluster.image.topic("orders")
    assert topic is not None and cluster.image.min_insync(topic.partitions[0]) == 3
    found = message_of(send_request(describe_configs, c.DescribeConfigsRequest())).configs
    assert (found["retention.ms"].value, found["retention.ms"].origin) == ("3600000", "cluster")
    assert (found["segment.ms"].value, found["segment.ms"].origin) == ("5", "broker")
    assert found["segment.bytes"].origin == "default"
    back = c.AlterConfigsRequest(remove_configs=["retention.ms"], expected={"retention.ms": "3600000"})
    assert message_of(await send_request(alter_configs, back)).configs == {"min.insync.replicas": "3"}
    with pytest.raises(e.MetadataConflict, match=r"retention\.ms"):
        await send_request(alter_configs, back)
    assert sum(isinstance(command, AlterClusterConfigs) for command in cluster.proposed) == 2


@pytest.mark.parametrize(
    ("configs", "expected_message"),
    [
        ({}, "no cluster-wide configuration change"),
        ({"retention.m": "1"}, "retention.ms"),
        ({"index.strategy": "nosuch"}, "index.strategy"),
    ],
)
async def test_wrong_configurations(
    cluster: MetadataCluster, send_request: Any, configs: dict[str, str], expected_message: str
) -> None:
    with pytest.raises(e.InvalidConfig, match=expected_message):
        await send_request(alter_configs, c.AlterConfigsRequest(configs))


# -- Raft -------------------------------------------------------------------------------------------------


async def test_raft_status_of_a_standalone_broker(world: Any, send_request: Any) -> None:
    world.cluster.raft = StandaloneRaftView(MetadataCluster(1))
    found = message_of(send_request(describe_raft, c.DescribeRaftRequest()))
    assert (found.role, found.leader, found.applied, found.has_lease) == ("leader", 1, 1, True)
    assert [(v.node_id, v.matched) for v in found.voters] == [(1, 1)]
    assert message_of(await send_request(transfer_raft, c.TransferRaftRequest(1))).leader == 1
    with pytest.raises(e.InvalidRequest, match="only one node"):
        await send_request(transfer_raft, c.TransferRaftRequest())
    with pytest.raises(e.UnknownBroker, match="broker 1 is the only node"):
        await send_request(transfer_raft, c.TransferRaftRequest(2))
