"""The authorization matrix of all Kafka APIs, and quotas on the Kafka port."""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

import flyq
from flyq.broker.services.policies.audit import Auditor
from flyq.broker.services.policies.outside_commits import LAST_ADVANCE
from flyq.kafka.apis import APIS
from flyq.kafka.codec import Message
from flyq.kafka.config_names import BROKER, GROUP, TOPIC
from flyq.kafka.tables import (
    acls,
    cluster,
    configs,
    fetch,
    group_admin,
    group_offsets,
    groups,
    handshake,
    list_offsets,
    metadata,
    produce,
    quorum,
    quotas,
    reassignments,
    replicas,
    share_fetch,
    share_groups,
    topics,
    transaction_admin,
    transactions,
    users,
)
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.security.audit.log import CHANGE, DENIED, Event
from flyq.security.authz.authorizer import covers
from flyq.security.authz.permissions import ACL_OPERATIONS, KAFKA_ACL_OPERATIONS
from tests.support.kafka.listener import RawClient, kafka_broker, raw_client
from tests.support.kafka.requests import batch, fetch_request, produce_request
from tests.support.kafka.samples import served_versions
from tests.support.kafka.share import ACCEPTS_DEAD_LETTERS, configure_group, joined, partitions

NAME, ABSENT, PASSWORD = "payroll", "no-such", "a long password"
CODES = {"topic": 29, "group": 30, "cluster": 31, "user": 31, "transactional_id": 53}
HANDSHAKE = {"ApiVersions", "SaslHandshake", "SaslAuthenticate"}
API = {api.request: api for api in APIS.values()}


class Row(NamedTuple):
    """`needs`: each is "OPERATION KIND". `changes`: success is audited. `code`: of a denial, if not the kind's."""

    request: Message
    needs: str
    changes: bool = False
    version: int | None = None
    code: int | None = None


def config_rows(resource_type: int, name: str, kind: str, key: str) -> list[Row]:
    values = configs.ResourceValues(resource_type, name, [configs.ConfigValue(key, "900000")])
    changes = configs.ResourceChanges(resource_type, name, [configs.ConfigChange(key, 0, "800000")])
    return [
        Row(configs.DescribeConfigsRequest([configs.ConfigQuery(resource_type, name)]), f"describe_configs {kind}"),
        Row(configs.AlterConfigsRequest([values]), f"alter_configs {kind}", True),
        Row(configs.IncrementalAlterConfigsRequest([changes]), f"alter_configs {kind}", True),
    ]


def data_rows(name: str) -> list[Row]:
    offsets = list_offsets.ListOffsetsTopic(name, [list_offsets.ListOffsetsPartition()])
    epochs = list_offsets.EpochTopic(name, [list_offsets.EpochPartition()])
    return [
        Row(metadata.MetadataRequest([metadata.MetadataRequestTopic(name=name)]), "describe topic"),
        Row(produce_request(batch(b"v"), name), "write topic"),
        Row(produce.InitProducerIdRequest(), "write topic", code=31),
        Row(fetch_request(name), "read topic", version=12),
        Row(list_offsets.ListOffsetsRequest(topics=[offsets]), "describe topic"),
        Row(list_offsets.OffsetForLeaderEpochRequest(topics=[epochs]), "describe topic"),
    ]


def group_rows(name: str) -> list[Row]:
    g, o = groups, group_offsets
    query = o.GroupQuery(name, topics=[o.TopicQuery(name, [0])])
    commit, delete = o.CommitTopic(name, [o.CommitPartition(0, 1)]), o.DeleteTopic(name, [o.DeletePartition(0)])
    join = g.ConsumerGroupHeartbeatRequest(name, "m", 0, None, None, 60_000, [name], topic_partitions=[])
    return [
        Row(g.FindCoordinatorRequest(name, coordinator_keys=[name]), "describe group"),
        Row(g.JoinGroupRequest(name, 60_000, 60_000, "", None, "consumer", [g.JoinProtocol("range")]), "read group"),
        Row(g.SyncGroupRequest(name), "read group"),
        Row(g.HeartbeatRequest(name), "read group"),
        Row(g.LeaveGroupRequest(name, "m", members=[g.LeavingMember("m")]), "read group"),
        Row(g.LeaveGroupRequest(name, members=[g.LeavingMember("", "instance")]), "read group", True),
        Row(o.OffsetCommitRequest(name, topics=[commit]), "read group, read topic", changes=True),
        Row(o.OffsetFetchRequest(name, query.topics, groups=[query]), "describe group, describe topic"),
        Row(o.OffsetDeleteRequest(name, [delete]), "delete group, read topic", True),
        Row(group_admin.DescribeGroupsRequest([name]), "describe group"),
        Row(group_admin.ConsumerGroupDescribeRequest([name]), "describe group"),
        Row(group_admin.DeleteGroupsRequest([name]), "delete group", True),
        *share_rows(name),
        Row(group_admin.DeleteGroupsRequest([name]), "delete group", True),
        Row(join, "read group, read topic"),
    ]


def share_rows(name: str) -> list[Row]:
    s = share_groups
    query, start = s.GroupQuery(name, [s.TopicQuery(name, [0])]), s.TopicStartOffsets(name, [s.StartOffset()])
    return [
        Row(s.AlterShareGroupOffsetsRequest(name, [start]), "read group, read topic", True),
        Row(s.DescribeShareGroupOffsetsRequest([query]), "describe group, describe topic"),
        Row(s.DeleteShareGroupOffsetsRequest(name, [s.TopicName(name)]), "delete group, read topic", True),
        Row(s.ShareGroupDescribeRequest([name]), "describe group"),
        Row(s.ShareGroupHeartbeatRequest(name, "m", 0, None, [name]), "read group, read topic"),
        Row(share_fetch.ShareAcknowledgeRequest(name, "m", 1), "read group"),
        Row(share_fetch.ShareFetchRequest(name, "m", max_records=1), "read group"),
        Row(s.ShareGroupHeartbeatRequest(name, "m", -1), "read group"),
    ]


def transaction_rows(name: str, producer_id: int) -> list[Row]:
    t, a, needs = transactions, transaction_admin, "write transactional_id"
    commit = t.TxnCommitTopic(name, [t.TxnCommitPartition(0, 1)])
    records = batch(b"v", producer=(producer_id, 0, 0), transactional=True)
    marker = a.Marker(7, 0, topics=[group_offsets.TopicQuery(name, [0])])
    return [
        Row(groups.FindCoordinatorRequest(name, 1, [name]), "describe transactional_id"),
        Row(produce.InitProducerIdRequest(name, 60_000), needs),
        Row(t.AddPartitionsToTxnRequest(name, 7, 0, [t.AddedTopic(name, [0])]), f"{needs}, write topic"),
        Row(produce_request(records, name, transactional_id=name), f"{needs}, write topic"),
        Row(t.AddOffsetsToTxnRequest(name, 7, 0, name), f"{needs}, read group"),
        Row(t.TxnOffsetCommitRequest(name, name, 7, 0, topics=[commit]), f"{needs}, read group, read topic"),
        Row(t.EndTxnRequest(name, 7, 0), needs),
        Row(a.DescribeTransactionsRequest([name]), "describe transactional_id"),
        Row(a.WriteTxnMarkersRequest([marker]), "alter cluster"),
    ]


def admin_rows(name: str) -> list[Row]:
    move = reassignments.ReassignableTopic(name, [reassignments.ReassignablePartition()])
    records = topics.DeleteRecordsTopic(name, [topics.DeleteRecordsPartition()])
    password = users.Upsertion(name, 1, 4096, bytes(16), bytes(32))
    quota = quotas.EntityChanges([quotas.EntityPart("user", name)], [quotas.QuotaChange("producer_byte_rate", 1e6)])
    directory = replicas.TargetDir("/other", [replicas.MovedTopic(name, [0])])
    return [
        *config_rows(TOPIC, name, "topic", "retention.ms"),
        *config_rows(GROUP, name, "group", "consumer.session.timeout.ms"),
        *config_rows(BROKER, "", "cluster", "log.retention.ms"),
        *config_rows(BROKER, "1", "cluster", "leader.replication.throttled.rate"),
        Row(configs.ListConfigResourcesRequest(), "describe_configs cluster"),
        Row(quorum.DescribeQuorumRequest(), "describe cluster"),
        Row(replicas.AlterReplicaLogDirsRequest([directory]), "alter cluster"),
        Row(replicas.DescribeProducersRequest([replicas.ProducersQuery(name, [0])]), "read topic"),
        Row(cluster.DescribeTopicPartitionsRequest([cluster.TopicName(name)]), "describe topic"),
        Row(cluster.DescribeLogDirsRequest(), "describe cluster"),
        Row(cluster.ElectLeadersRequest(0, [cluster.TopicPartitions(name, [0])]), "alter cluster", True),
        Row(reassignments.AlterPartitionReassignmentsRequest(topics=[move]), "alter cluster", True),
        Row(reassignments.ListPartitionReassignmentsRequest(), "describe cluster"),
        Row(acls.AclFilter(), "describe cluster"),
        Row(acls.CreateAclsRequest([acls.AclBinding(2, "x", 3, "User:x", "*", 3, 3)]), "alter cluster", True),
        Row(acls.DeleteAclsRequest([acls.AclFilter(principal_filter="User:x")]), "alter cluster", True),
        Row(users.AlterCredentialsRequest(upsertions=[password]), "alter user", True),
        Row(users.AlterCredentialsRequest([users.Deletion(name, 1)]), "alter user", True),
        Row(quotas.DescribeClientQuotasRequest(), "describe_configs cluster"),
        Row(quotas.AlterClientQuotasRequest([quota]), "alter_configs cluster", True),
        Row(topics.CreatePartitionsRequest([topics.NewPartitions(name, 2)]), "alter topic", True),
        Row(topics.DeleteRecordsRequest([records]), "delete topic", True),
        Row(topics.DeleteTopicsRequest([topics.TopicToDelete(name)], [name]), "delete topic", True),
        Row(topics.CreateTopicsRequest([topics.NewTopic(name)]), "create topic", True),
    ]


def rows(name: str = NAME, producer_id: int = 7) -> list[Row]:
    return data_rows(name) + group_rows(name) + transaction_rows(name, producer_id) + admin_rows(name)


LISTINGS = [
    Row(metadata.MetadataRequest(), "describe topic"),
    Row(cluster.DescribeTopicPartitionsRequest(), "describe topic"),
    Row(cluster.DescribeLogDirsRequest(), "describe cluster, describe topic"),
    Row(group_admin.ListGroupsRequest(), "describe group"),
    Row(transaction_admin.ListTransactionsRequest(), "describe transactional_id"),
    Row(users.DescribeCredentialsRequest(), "describe user"),
]
FOR_EVERY_USER = cluster.DescribeClusterRequest()


def rules(needs: str) -> list[Acl]:
    pairs = map(str.split, needs.split(", "))
    return [
        Acl("User:ann", Operation(op), ResourceKind(kind), kind if kind == "cluster" else NAME) for op, kind in pairs
    ]


def insufficient(rule: Acl) -> list[Acl]:
    """All other operations on the same resource."""
    valid = {*ACL_OPERATIONS[rule.resource_kind], *KAFKA_ACL_OPERATIONS.get(rule.resource_kind, ())}
    return [replace(rule, operation=other) for other in valid if not covers(other, rule.operation)]


def denials(response: Message) -> set[int]:
    return set(map(int, re.findall(r"\b(?:partition_)?error_code=(29|30|31|53)\b", repr(response))))


class Secured(NamedTuple):
    """A topic, group, transactional id and user are called `NAME`. `raw` is logged in as ann, who has no ACLs."""

    address: str
    admin: Any
    raw: RawClient
    audit: list[Event]

    @contextlib.asynccontextmanager
    async def granted(self, wanted: list[Acl]) -> AsyncIterator[None]:
        await self.admin.alter_acls(wanted)
        self.audit.clear()
        yield
        await self.admin.alter_acls(remove=wanted)

    def audited(self) -> set[str]:
        return {event.event for event in self.audit if event.who == "User:ann"}


async def log_in(raw: RawClient, password: str = PASSWORD) -> None:
    await raw.call(handshake.SaslHandshakeRequest("PLAIN"))
    assert (await raw.call(handshake.SaslAuthenticateRequest(f"\0ann\0{password}".encode()))).error_code == 0


@pytest.fixture
async def secured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Secured]:
    audit: list[Event] = []
    monkeypatch.setattr("flyq.broker.running.Auditor", lambda image, _, *rest: Auditor(image, audit.append, *rest))
    async with kafka_broker(tmp_path) as broker:
        async with flyq.connect(broker.address) as client:
            await client.admin.create_topics({NAME: {"num_partitions": 1}})
            await client.admin.reset_group_offsets(NAME, {flyq.TopicPartition(NAME, 0): 0})
            async with raw_client(broker.kafka_address) as raw:
                while (await raw.call(produce.InitProducerIdRequest(NAME, 60_000))).error_code == 14:
                    pass
            for user in ("admin", "ann", NAME):
                await client.admin.create_user(user, PASSWORD)
            await client.admin.alter_acls([Acl("User:admin", Operation.ALL, ResourceKind.ALL, "*")])
        async with flyq.connect(broker.address, user="admin", password=PASSWORD) as client:
            await client.admin.enforce_acls(True)
            async with raw_client(broker.kafka_address) as raw:
                await log_in(raw)
                yield Secured(broker.kafka_address, client.admin, raw, audit)


def test_every_api_has_a_row_here_and_in_the_guide() -> None:
    covered = {API[type(row.request)].title for row in (*rows(), *LISTINGS, Row(FOR_EVERY_USER, ""))}
    assert covered | HANDSHAKE == {api.title for api in APIS.values()}
    guide = (Path(__file__).parents[3] / "docs" / "reference" / "permissions.md").read_text()
    table = guide.partition("## Kafka APIs")[2].partition("\n#")[0]
    for row in rows() + LISTINGS:
        [line] = re.findall(rf"(?m)^\|[^|\n]*\b{API[type(row.request)].title}\b.*", table)
        assert all(
            f"`{rule.operation}`" in line and rule.resource_kind.replace("_", " ") in line for rule in rules(row.needs)
        ), line


@pytest.mark.slow
async def test_nothing_is_served_before_authentication(secured: Secured) -> None:
    for api in APIS.values():
        if api.title not in HANDSHAKE:
            async with raw_client(secured.address) as raw:
                raw.send(api.request())
                assert await raw.is_closed(), api.title
    assert len((await secured.raw.call(FOR_EVERY_USER)).brokers) == 1


@pytest.mark.slow
async def test_every_request_needs_exactly_its_acls_and_is_audited(secured: Secured) -> None:
    async with secured.granted(rules("write topic")):
        issued = await secured.raw.call(produce.InitProducerIdRequest())
    for row in rows(producer_id=issued.producer_id):
        needed = rules(row.needs)
        for missing in needed:
            async with secured.granted([rule for rule in needed if rule != missing] + insufficient(missing)):
                response = await secured.raw.call(row.request, row.version)
                assert denials(response) == {row.code or CODES[missing.resource_kind]}, row
                assert secured.audited() == {DENIED}, row
        async with secured.granted(needed):
            assert not denials(await secured.raw.call(row.request, row.version)), row
            assert secured.audited() == ({CHANGE} if row.changes else set()), row


@pytest.mark.slow
async def test_resets_are_audited_but_a_consumer_without_membership_does_not_flood_the_log(secured: Secured) -> None:
    async with secured.granted(rules("read group, read topic")):
        for offset in (0, *range(1, 15), 14, 3):
            topic = group_offsets.CommitTopic(NAME, [group_offsets.CommitPartition(0, offset)])
            await secured.raw.call(group_offsets.OffsetCommitRequest(NAME, topics=[topic]))
        events = [event for event in secured.audit if event.who == "User:ann"]
    assert [event.about.rpartition(" to ")[2] for event in events] == [*map(str, range(1, 11)), "3"]
    assert [LAST_ADVANCE in event.about for event in events].index(True) == 9
    assert (events[-1].about, events[-1].outcome) == (f"kafka offset commit {NAME}, {NAME}-0 to 3", "")


@pytest.mark.slow
async def test_no_version_of_a_denial_reveals_whether_a_name_exists(secured: Secured) -> None:
    described = [Row(users.DescribeCredentialsRequest([users.UserName(name)]), "") for name in (NAME, ABSENT)]
    malformed = [Row(produce_request(b"short", name), "") for name in (NAME, ABSENT)]
    for present, absent in [malformed, *zip(rows(), rows(ABSENT), strict=True), described]:
        api = API[type(present.request)]
        for version in (v for v in served_versions(api) if v <= (present.version or v)):
            first, second = [await secured.raw.call(row.request, version) for row in (present, absent)]
            assert repr(first).replace(NAME, ABSENT) == repr(second), version
            assert denials(first) or first == cluster.DescribeLogDirsResponse(results=[]), version


@pytest.mark.slow
async def test_listings_and_topic_ids_reveal_no_names(secured: Secured) -> None:
    raw = secured.raw
    for row in LISTINGS:
        for granted, visible in ((rules(row.needs)[:-1], False), (rules(row.needs), True)):
            async with secured.granted(granted):
                assert (NAME in repr(await raw.call(row.request))) == visible, row
    async with secured.granted(rules("describe topic")):
        uuid = (await raw.call(metadata.MetadataRequest())).topics[0].topic_id
    for request in (
        metadata.MetadataRequest([metadata.MetadataRequestTopic(uuid)]),
        fetch.FetchRequest(topics=[fetch.FetchTopic("", uuid, [fetch.FetchPartition()])]),
        topics.DeleteTopicsRequest([topics.TopicToDelete(None, uuid)]),
    ):
        response = await raw.call(request)
        assert denials(response) == {29} and NAME not in repr(response)


@pytest.mark.slow
async def test_share_consumers_need_read_on_the_topic_and_nothing_on_its_dead_letters(secured: Secured) -> None:
    await secured.admin.create_topics({"dlq": {"num_partitions": 1, "configs": ACCEPTS_DEAD_LETTERS}})
    async with secured.granted(rules("all group, all topic")):
        await secured.raw.call(configure_group(NAME, {"errors.deadletterqueue.topic.name": "dlq"}))
        await secured.raw.call(produce_request(batch(b"a", b"b"), NAME))
        member = await joined(secured.raw, NAME, NAME)
        await member.take(max_records=1)
    async with secured.granted(rules("read group")):
        [result] = partitions(await member.fetch((0, 0, share_fetch.ACCEPT)))
        assert (result.error_code, result.acknowledge_error_code, result.records) == (29, 29, b"")
    async with secured.granted(rules("read group, read topic")):
        await member.acknowledge((0, 0, share_fetch.REJECT))
        await member.wait_for_start_offset(1)
        assert not secured.audited()
    [end] = (await secured.admin.list_offsets({flyq.TopicPartition("dlq", 0): "log_end"})).values()
    assert end.offset == 1


@pytest.mark.slow
async def test_cluster_acls_in_place_of_topic_acls(secured: Secured) -> None:
    raw, create = secured.raw, topics.CreateTopicsRequest([topics.NewTopic("new"), topics.NewTopic(NAME)])
    denied = replace(rules("create topic")[0], allow=False)
    for needs, codes, producer in (
        ("all cluster", [29, 29], 31),
        ("create cluster, idempotent_write cluster", [0, 29], 0),
    ):
        async with secured.granted([*rules(needs), denied]):
            created = (await raw.call(create)).topics
            assert [topic.error_code for topic in created] == codes and not created[0].configs
            assert (await raw.call(produce.InitProducerIdRequest())).error_code == producer
            assert denials(await raw.call(produce_request(batch(b"v"), NAME))) == {29}


@pytest.mark.slow
async def test_creation_and_connection_quotas(secured: Secured) -> None:
    raw = secured.raw
    await secured.admin.alter_acls(rules("create cluster, all topic"))
    await secured.admin.alter_quota("User:ann", {"partitions": 2, "producer_ids": 1, "connections": 1})
    for name, code in (("a", 0), ("b", 44)):
        assert (await raw.call(topics.CreateTopicsRequest([topics.NewTopic(name, 2)]))).topics[0].error_code == code
    assert (await raw.call(topics.CreatePartitionsRequest([topics.NewPartitions(NAME, 3)]))).results[0].error_code == 44
    issued = [await raw.call(produce.InitProducerIdRequest()) for _ in range(2)]
    assert [(one.producer_id >= 0, one.error_code) for one in issued] == [(True, 0), (False, 14)]  # clients retry it
    async with raw_client(secured.address) as second:
        with pytest.raises((EOFError, ConnectionError)):
            await log_in(second)


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["bytes_in_per_second", "bytes_out_per_second"])
async def test_byte_quotas_throttle(secured: Secured, limit: str) -> None:
    raw = secured.raw
    await secured.admin.alter_acls(rules("all topic"))
    await secured.admin.alter_quota("User:ann", {limit: 1024})
    response = await raw.call(produce_request(batch(bytes(200_000)), NAME))
    if limit == "bytes_out_per_second":
        assert response.throttle_time_ms == 0
        response = await raw.call(fetch_request(NAME), 12)
    assert response.throttle_time_ms > 0


@pytest.mark.slow
async def test_the_audit_log_keeps_replaced_values(secured: Secured) -> None:
    admin = secured.admin
    await admin.alter_acls([Acl("User:ann", Operation.ALL, ResourceKind.ALL, "*")])
    for value in 60_000, 70_000:
        await admin.alter_cluster_configs({"retention.ms": value})
        await admin.alter_group(NAME, {"session.timeout.ms": value})
        await admin.alter_quota("User:ann", {"groups": value})
    await admin.alter_configs(NAME, {"retention.ms": -1})
    # Kafka's AlterConfigs resets every setting that the request omits.
    await secured.raw.call(configs.AlterConfigsRequest([configs.ResourceValues(2, NAME, [])]))
    assert [event.previous for event in secured.audit if event.previous] == [
        "retention.ms=604800000 (inherited)",
        "retention.ms=60000",
        "session.timeout.ms=60000",
        "groups=60000",
        f"{NAME}: retention.ms=70000 (inherited)",
        f"{NAME}: retention.ms=-1",
    ]
