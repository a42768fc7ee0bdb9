"""Refused requests and dry runs on both ports get the right error codes, and do not affect a later valid request."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import flyq
from flyq.kafka.config_names import BROKER, GROUP, TOPIC
from flyq.kafka.errors import Code
from flyq.kafka.tables import acls, configs, group_offsets, groups, quotas, reassignments, share_groups, topics, users
from flyq.kafka.tables.produce import InitProducerIdRequest
from flyq.metadata.image.consumer_protocol import encode_subscription
from flyq.model import errors as e
from flyq.model.ids import START_MEMBER
from flyq.model.messages import backup, cluster, core, managed, offset, security
from flyq.model.messages.group import JOIN, GroupHeartbeatRequest
from flyq.model.messages.kafka_group import DeleteOffsetsRequest, NamedOffset
from flyq.model.messages.reassignment import AlterReassignmentsRequest, ReplicaTarget
from flyq.model.messages.share import ShareHeartbeatRequest
from flyq.model.messages.transaction import InitTransactionsRequest
from flyq.model.queues.share_pages import encode_page
from flyq.model.queues.share_runs import Run, encode_runs
from flyq.model.security import Operation, ResourceKind
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from tests.support.brokers.evictions import tiered_broker
from tests.support.kafka.listener import kafka_broker, raw_client
from tests.support.kafka.requests import batch, produce_request

pytestmark = pytest.mark.slow

CASES = []
NO_TOPIC = 999
RATE = "bytes_in_per_second"
CREATE, ALTER = security.Change.CREATE, security.Change.ALTER
SHARE_KEY = "share.delivery.count.limit"


def case(function):
    CASES.append(function)
    return function


def first_error(value):
    """The first error code anywhere in a response, or 0."""
    if isinstance(value, list):
        return next(filter(None, map(first_error, value)), 0)
    fields = getattr(value, "__struct_fields__", ())
    code = getattr(value, "error_code", 0) or getattr(value, "error", 0)
    return code or (first_error([getattr(value, name) for name in fields]) if fields else 0)


class Ports:
    """Both ports of a broker with the topic `t`. Each request is checked for its expected error."""

    def __init__(self, client, connection, raw, topic):
        self.client, self.connection, self.raw = client, connection, raw
        self.topic_id, self.broker_id = topic.topic_id, topic.partitions[0].leader

    async def native(self, api, request, error=None):
        try:
            code = first_error((await self.connection.start_call(api, request))[0])
        except e.FlyqError as raised:
            code = raised.code
        assert code == (error.code if error else 0), request

    async def kafka(self, request, error=0, version=None):
        code = first_error(await self.raw.call(request, version))
        assert code == error, request


def scram(salt=bytes(16)):
    return security.Scram(salt, 4096, bytes(32), bytes(32))


def sha512():
    return security.ScramSha512(bytes(16), 4096, bytes(64), bytes(64))


def dry(request):
    return replace(request, validate_only=True)


def kafka_configs(kind, name, values):
    """A value of None deletes the setting."""
    changes = [configs.ConfigChange(key, int(value is None), value) for key, value in values.items()]
    return configs.IncrementalAlterConfigsRequest([configs.ResourceChanges(kind, name, changes)])


def kafka_topic(name, partitions=1, assignments=(), settings=()):
    factor = -1 if assignments else 1
    topic = topics.NewTopic(name, partitions, factor, list(assignments), [topics.NewConfig(*s) for s in settings])
    return topics.CreateTopicsRequest([topic], 10_000)


def kafka_quota(kind, value, name="ann"):
    change = quotas.QuotaChange("producer_byte_rate", value or 0.0, value is None)
    return quotas.AlterClientQuotasRequest([quotas.EntityChanges([quotas.EntityPart(kind, name)], [change])])


def kafka_acl(resource_type, principal="User:ann"):
    return acls.CreateAclsRequest([acls.AclBinding(resource_type, "t", 3, principal, "*", 4, 3)])


def kafka_user(name="ann", salt=bytes(16)):
    return users.AlterCredentialsRequest([], [users.Upsertion(name, 1, 4096, salt, bytes(32))])


def kafka_commit(value=5, topic="t", member="", generation=-1):
    committed = group_offsets.CommitTopic(topic, [group_offsets.CommitPartition(0, value, -1, "")])
    return group_offsets.OffsetCommitRequest("g", generation, member, topics=[committed])


async def create_user(ports):
    await ports.native(apis.ALTER_USERS, security.AlterUsersRequest([security.UserChange(CREATE, "ann", scram())]))


async def commit_native(ports):
    partition = offset.OffsetCommitPartition(ports.topic_id, 0, 1, previous=0)
    await ports.native(apis.OFFSET_COMMIT, offset.OffsetCommitRequest(b"g", b"m", 0, 1, [partition]))


# -- security -------------------------------------------------------------------------------------------------


@case
async def native_security(ports):
    def user(name):
        return security.AlterUsersRequest([security.UserChange(CREATE, name, scram())])

    await ports.native(apis.ALTER_USERS, user("no name"), e.InvalidName)
    await ports.native(apis.ALTER_USERS, dry(user("ann")))
    token = security.TokenChange(CREATE, "ann", "a" * 16, bytes(32))
    await ports.native(apis.ALTER_TOKENS, security.AlterTokensRequest([token]), e.UnknownUser)
    acl = security.AclInfo("User:ann", Operation.READ, ResourceKind.TOPIC, "t")
    await ports.native(apis.ALTER_ACLS, security.AlterAclsRequest([replace(acl, principal="ann")]), e.InvalidName)
    await ports.native(apis.ALTER_ACLS, dry(security.AlterAclsRequest([acl])))
    await ports.native(apis.ALTER_ACLS, security.AlterAclsRequest(remove=[acl]))
    await ports.native(apis.ALTER_QUOTA, security.AlterQuotaRequest("User:ann", {"x": 1}), e.InvalidRequest)
    await ports.native(apis.ALTER_QUOTA, dry(security.AlterQuotaRequest("User:ann", {RATE: 100_000})))
    await ports.native(apis.ALTER_QUOTA, security.AlterQuotaRequest("User:ann", remove_limits=[RATE]))
    await ports.native(apis.ALTER_USERS, user("ann"))


@case
async def kafka_security(ports):
    await ports.kafka(users.AlterCredentialsRequest([users.Deletion("ann", 1)], []), Code.RESOURCE_NOT_FOUND)
    await ports.kafka(kafka_acl(2, "ann"), Code.INVALID_REQUEST)
    await ports.kafka(kafka_quota("user", -1.0), Code.INVALID_REQUEST)
    await ports.kafka(dry(kafka_quota("user", 1e6)))
    await ports.kafka(kafka_quota("user", None))
    await ports.kafka(kafka_acl(2))


@case
async def native_extended_acl(ports):
    acl = security.AclInfo("User:ann", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "t")
    await ports.native(apis.ALTER_ACLS, security.AlterAclsRequest([replace(acl, principal="ann")]), e.InvalidName)
    await ports.native(apis.ALTER_ACLS, dry(security.AlterAclsRequest([acl])))
    await ports.native(apis.ALTER_ACLS, security.AlterAclsRequest(remove=[acl]))
    await ports.native(apis.ALTER_ACLS, security.AlterAclsRequest([acl]))


@case
async def kafka_extended_acl(ports):
    await ports.kafka(kafka_acl(5, "ann"), Code.INVALID_REQUEST)
    await ports.kafka(acls.DeleteAclsRequest([acls.AclFilter(5, "t", 3, "User:ann", "*", 4, 3)]))
    await ports.kafka(kafka_acl(5))


@case
async def native_client_quota(ports):
    request = security.AlterQuotaRequest("default", {RATE: 100_000})
    await ports.native(apis.ALTER_QUOTA, replace(request, set_limits={RATE: 0}), e.InvalidRequest)
    await ports.native(apis.ALTER_QUOTA, dry(request))
    await ports.native(apis.ALTER_QUOTA, security.AlterQuotaRequest("default", remove_limits=[RATE]))
    await ports.native(apis.ALTER_QUOTA, request)


@case
async def kafka_client_quota(ports):
    await ports.kafka(kafka_quota("client-id", -1.0), Code.INVALID_REQUEST)
    await ports.kafka(dry(kafka_quota("client-id", 1e6)))
    await ports.kafka(kafka_quota("client-id", None))
    await ports.kafka(kafka_quota("client-id", 1e6))


@case
async def native_rotation(ports):
    request = security.RotatePasswordRequest("ann", scram(), sha512(), 60_000)
    await ports.native(apis.ROTATE_PASSWORD, request, e.UnknownUser)
    await create_user(ports)
    await ports.native(apis.ROTATE_PASSWORD, replace(request, scram=scram(b"x" * 16)), e.MetadataConflict)
    await ports.native(apis.ROTATE_PASSWORD, dry(request))
    await ports.native(apis.ROTATE_PASSWORD, security.RotatePasswordRequest("ann"))
    await ports.native(apis.ROTATE_PASSWORD, request)


@case
async def native_salt(ports):
    def change(kind):
        return security.AlterUsersRequest([security.UserChange(kind, "ann", scram(b"salt"))])

    await ports.native(apis.ALTER_USERS, change(ALTER), e.UnknownUser)
    await ports.native(apis.ALTER_USERS, dry(change(CREATE)))
    await ports.native(apis.ALTER_USERS, change(CREATE))


@case
async def kafka_salt(ports):
    await ports.kafka(kafka_user("no name", b"salt"), Code.UNACCEPTABLE_CREDENTIAL)
    await ports.kafka(kafka_user("ann", b"salt"))


# -- topics and brokers ---------------------------------------------------------------------------------------


@case
async def kafka_only_setting(ports):
    await ports.kafka(kafka_topic("t", settings=[("preallocate", "true")]), Code.TOPIC_ALREADY_EXISTS)
    request = kafka_configs(TOPIC, "t", {"preallocate": "true"})
    await ports.kafka(kafka_configs(TOPIC, "t", {"preallocate": "true", "retention.ms": "x"}), Code.INVALID_CONFIG)
    await ports.kafka(dry(request))
    await ports.kafka(kafka_configs(TOPIC, "t", {"preallocate": None}))
    await ports.kafka(request)


@case
async def native_reassignment(ports):
    def move(broker):
        return AlterReassignmentsRequest([ReplicaTarget(ports.topic_id, 0, [broker])])

    await ports.native(apis.ALTER_REASSIGNMENTS, move(9), e.InvalidRequest)
    await ports.native(apis.ALTER_REASSIGNMENTS, move(ports.broker_id))


@case
async def kafka_assignment(ports):
    def move(broker):
        topic = reassignments.ReassignableTopic("t", [reassignments.ReassignablePartition(0, [broker])])
        return reassignments.AlterPartitionReassignmentsRequest(10_000, True, [topic])

    def create(broker):
        return kafka_topic("u", -1, [topics.ReplicaAssignment(0, [broker])])

    await ports.kafka(move(9), Code.INVALID_REPLICA_ASSIGNMENT)
    await ports.kafka(move(ports.broker_id))
    await ports.kafka(create(9), Code.INVALID_REPLICA_ASSIGNMENT)
    await ports.kafka(dry(create(ports.broker_id)))
    await ports.kafka(create(ports.broker_id))


@case
async def native_broker(ports):
    await ports.native(apis.ALTER_BROKER, cluster.AlterBrokerRequest(9, "add"), e.InvalidRequest)
    await ports.native(apis.ALTER_BROKER, cluster.AlterBrokerRequest(9, "resume"), e.UnknownBroker)


@case
async def native_voters(ports):
    await ports.native(apis.ALTER_VOTERS, cluster.AlterVotersRequest([1, 2, 3]), e.InvalidRequest)


@case
async def native_coordinators(ports):
    await ports.native(apis.SPREAD_COORDINATORS, apis.SPREAD_COORDINATORS.request())


@case
async def native_demotion(ports):
    await ports.native(apis.ALTER_BROKER, cluster.AlterBrokerRequest(99, "demote"), e.UnknownBroker)
    await ports.native(apis.ALTER_BROKER, cluster.AlterBrokerRequest(ports.broker_id, "demote"), e.InvalidRequest)
    await ports.native(apis.ALTER_BROKER, cluster.AlterBrokerRequest(ports.broker_id, "cancel-demotion"))


@case
async def kafka_tiering(ports):
    request = kafka_configs(TOPIC, "t", {"remote.storage.enable": "true"})
    await ports.kafka(kafka_topic("t", settings=[("remote.storage.enable", "true")]), Code.TOPIC_ALREADY_EXISTS)
    compacted = {"remote.storage.enable": "true", "cleanup.policy": "compact"}
    await ports.kafka(kafka_configs(TOPIC, "t", compacted), Code.INVALID_CONFIG)
    await ports.kafka(dry(request))
    await ports.kafka(kafka_configs(TOPIC, "t", {"remote.storage.enable": None}))
    await ports.kafka(request)


@case
async def native_acknowledgement(ports):
    await ports.native(apis.ACKNOWLEDGE_LOSS, cluster.AcknowledgeLossRequest(ports.topic_id, 9), e.UnknownPartition)
    await ports.native(apis.ACKNOWLEDGE_LOSS, cluster.AcknowledgeLossRequest(ports.topic_id, 0, 7), e.MetadataConflict)


@case
async def kafka_throttle(ports):
    def throttle(value):
        return kafka_configs(BROKER, str(ports.broker_id), {"leader.replication.throttled.rate": value})

    await ports.kafka(throttle("x"), Code.INVALID_CONFIG)
    await ports.kafka(dry(throttle("1000000")))
    await ports.kafka(throttle(None))
    await ports.kafka(throttle("1000000"))


@case
async def native_underscores(ports):
    request = core.CreateTopicsRequest([core.NewTopic("__u")])
    too_many = core.CreateTopicsRequest([core.NewTopic("__u", 1, 3)])
    await ports.native(apis.CREATE_TOPICS, too_many, e.InvalidReplicationFactor)
    await ports.native(apis.CREATE_TOPICS, dry(request))
    await ports.native(apis.CREATE_TOPICS, request)


@case
async def kafka_underscores(ports):
    await ports.kafka(kafka_topic("__u", 1_000_000), Code.INVALID_PARTITIONS)
    await ports.kafka(dry(kafka_topic("__u")))
    await ports.kafka(kafka_topic("__u"))


@case
async def native_compression(ports):
    values = {"compression.type": "gzip"}
    await ports.native(
        apis.CREATE_TOPICS, core.CreateTopicsRequest([core.NewTopic("t", configs=values)]), e.TopicExists
    )
    fewer = core.AlterTopicsRequest([core.TopicAlteration("t", values, partitions=1)])
    await ports.native(apis.ALTER_TOPICS, fewer, e.InvalidPartitions)
    await ports.native(apis.ALTER_TOPICS, dry(core.AlterTopicsRequest([core.TopicAlteration("t", values)])))
    await ports.native(apis.ALTER_TOPICS, core.AlterTopicsRequest([core.TopicAlteration("t", {}, list(values))]))
    stale = cluster.AlterConfigsRequest(values, expected={"retention.ms": "1"})
    await ports.native(apis.ALTER_CONFIGS, stale, e.MetadataConflict)
    await ports.native(apis.ALTER_CONFIGS, dry(cluster.AlterConfigsRequest(values)))
    await ports.native(apis.ALTER_CONFIGS, cluster.AlterConfigsRequest({}, list(TOPIC_CONFIG_KEYS)))
    await ports.native(apis.ALTER_CONFIGS, cluster.AlterConfigsRequest({}, ["retension.ms"]), e.InvalidConfig)
    await ports.native(apis.ALTER_CONFIGS, cluster.AlterConfigsRequest(values))


@case
async def kafka_compression(ports):
    await ports.kafka(kafka_topic("t", settings=[("compression.type", "gzip")]), Code.TOPIC_ALREADY_EXISTS)
    await ports.kafka(dry(kafka_configs(TOPIC, "t", {"compression.type": "gzip"})))
    await ports.kafka(kafka_configs(TOPIC, "t", {"compression.type": None}))
    await ports.kafka(kafka_configs(TOPIC, "t", {"compression.type": "gzip"}))


@case
async def native_restore(ports):
    await ports.native(apis.RESTORE_TOPIC, backup.RestoreTopicRequest(core.NewTopic("t"), "b" * 16), e.TopicExists)
    request = backup.RestoreTopicRequest(core.NewTopic("u"), "b" * 16)
    await ports.native(apis.RESTORE_TOPIC, dry(request))
    await ports.native(apis.RESTORE_TOPIC, request)


@case
async def native_replacement(ports):
    await ports.native(apis.FREEZE_TOPIC, backup.FreezeTopicRequest(NO_TOPIC), e.UnknownTopicId)
    await ports.native(apis.FREEZE_TOPIC, dry(backup.FreezeTopicRequest(ports.topic_id)))
    await ports.native(apis.FREEZE_TOPIC, backup.FreezeTopicRequest(ports.topic_id))


@case
async def native_standby(ports):
    await ports.native(apis.ALTER_STANDBY, backup.AlterStandbyRequest(ports.topic_id, None), e.TopicExists)
    request = backup.RestoreTopicRequest(core.NewTopic("u"), "b" * 16, standby="a" * 16 + "-1")
    await ports.native(apis.RESTORE_TOPIC, dry(request))
    await ports.native(apis.RESTORE_TOPIC, request)


@case
async def native_failover_with_waiting_members(ports):
    marker = "a" * 16 + "-1"
    await ports.native(apis.RESTORE_TOPIC, backup.RestoreTopicRequest(core.NewTopic("u"), "b" * 16, standby=marker))
    topic_id = (await ports.client.admin.describe_topics(["u"]))["u"].topic_id
    request = backup.AlterStandbyRequest(topic_id, backup.StandbyUpdate(marker, {}, 1, "b" * 16))
    await ports.native(apis.ALTER_STANDBY, dry(request))
    await ports.native(apis.ALTER_STANDBY, request)


@case
async def native_empty_change_of_managed_keys(ports):
    await ports.native(apis.ALTER_MANAGED, managed.AlterManagedRequest())


# -- writes ---------------------------------------------------------------------------------------------------


@case
async def kafka_write(ports):
    await ports.kafka(produce_request(batch(b"v")[:-1] + b"x", acks=-1), Code.CORRUPT_MESSAGE, 9)
    # A sequence that does not start at 0 is refused with a retriable error.
    await ports.kafka(produce_request(batch(b"v", producer=(7, 0, 5)), acks=-1), Code.NOT_ENOUGH_REPLICAS, 9)
    await ports.kafka(produce_request(batch(b"v"), acks=-1), version=9)


@case
async def native_transactions(ports):
    await ports.native(apis.INIT_TRANSACTIONS, InitTransactionsRequest(b"x", 2**30), e.InvalidTransactionTimeout)
    await ports.native(apis.INIT_TRANSACTIONS, InitTransactionsRequest(b"x", 60_000, 7), e.InvalidRequest)
    await ports.native(apis.INIT_TRANSACTIONS, InitTransactionsRequest(b"x", 60_000))


@case
async def kafka_transactions(ports):
    await ports.kafka(InitProducerIdRequest("x", 2**30), Code.INVALID_TRANSACTION_TIMEOUT)
    await ports.kafka(InitProducerIdRequest("x", 60_000, 7), Code.INVALID_REQUEST)
    await ports.kafka(InitProducerIdRequest("x", 60_000))


# -- groups ---------------------------------------------------------------------------------------------------


@case
async def kafka_classic_join(ports):
    protocol = groups.JoinProtocol("range", encode_subscription(["t"]))
    join = groups.JoinGroupRequest("g", 60_000, 60_000, "", None, "consumer", [protocol])
    await ports.kafka(replace(join, session_timeout_ms=1), Code.INVALID_SESSION_TIMEOUT)
    await ports.kafka(replace(join, member_id="gone"), Code.UNKNOWN_MEMBER_ID)
    await ports.kafka(replace(join, group_id="other"), Code.MEMBER_ID_REQUIRED)
    await ports.kafka(join, version=3)


@case
async def kafka_consumer_join(ports):
    join = groups.ConsumerGroupHeartbeatRequest("g", "m", 0, None, None, 60_000, ["t"], topic_partitions=[])
    await ports.kafka(replace(join, server_assignor="nope"), Code.UNSUPPORTED_ASSIGNOR)
    await ports.kafka(replace(join, member_epoch=7), Code.UNKNOWN_MEMBER_ID)
    await ports.kafka(join)


@case
async def kafka_offsets(ports):
    delete = group_offsets.OffsetDeleteRequest(
        "g", [group_offsets.DeleteTopic("t", [group_offsets.DeletePartition(1)])]
    )
    await ports.kafka(delete, Code.GROUP_ID_NOT_FOUND)
    await ports.kafka(kafka_commit(topic="missing"), Code.UNKNOWN_TOPIC_OR_PARTITION)
    await ports.kafka(kafka_commit(-1))
    await commit_native(ports)
    await ports.kafka(kafka_commit(member="gone", generation=3), Code.UNKNOWN_MEMBER_ID)
    await ports.kafka(delete)
    await ports.kafka(kafka_commit())


@case
async def native_long_metadata(ports):
    long = b"x" * 1025
    reset = offset.ResetOffsetsRequest(b"g", [offset.ResetPartition(ports.topic_id, 0, 1, metadata=long)])
    stale = replace(reset, partitions=[replace(reset.partitions[0], expected=7)])
    await ports.native(apis.RESET_OFFSETS, stale, e.OffsetConflict)
    await ports.native(apis.RESET_OFFSETS, replace(reset, dry_run=True))

    def commit(previous):
        partition = offset.OffsetCommitPartition(ports.topic_id, 0, 1, metadata=long, previous=previous)
        return offset.OffsetCommitRequest(b"g", b"m", 0, 1, [partition])

    await ports.native(apis.OFFSET_COMMIT, commit(7), e.OffsetConflict)
    await ports.native(apis.OFFSET_COMMIT, commit(0))


@case
async def native_start_offset(ports):
    def start(partition):
        committed = offset.OffsetCommitPartition(ports.topic_id, partition, 0, previous=0)
        return offset.OffsetCommitRequest(b"g", START_MEMBER, 0, 1, [committed])

    await commit_native(ports)
    await ports.native(apis.GROUP_HEARTBEAT, GroupHeartbeatRequest(b"g", b"m" * 16, JOIN, 1, topics=["t"]))
    await ports.native(apis.OFFSET_COMMIT, start(0), e.OffsetConflict)
    await ports.native(apis.OFFSET_COMMIT, start(1))


@case
async def native_new_group(ports):
    request = offset.AlterGroupRequest(b"g", {"max.members": "3"})
    await ports.native(apis.ALTER_GROUP, replace(request, remove_configs=["max.members"]), e.InvalidConfig)
    await ports.native(apis.ALTER_GROUP, offset.AlterGroupRequest(b"g", {}, ["max.members"]))
    await ports.native(apis.ALTER_GROUP, request)


@case
async def kafka_new_group(ports):
    key = "consumer.session.timeout.ms"
    await ports.kafka(kafka_configs(GROUP, "g", {key: "1"}), Code.INVALID_CONFIG)
    await ports.kafka(dry(kafka_configs(GROUP, "g", {key: "50000"})))
    await ports.kafka(kafka_configs(GROUP, "g", {key: None}))
    await ports.kafka(kafka_configs(GROUP, "g", {key: "50000"}))


@case
async def native_queue_settings(ports):
    request = offset.AlterGroupRequest(b"g", {SHARE_KEY: "3"})
    await ports.native(apis.ALTER_GROUP, replace(request, remove_configs=[SHARE_KEY]), e.InvalidConfig)
    await ports.native(apis.ALTER_GROUP, offset.AlterGroupRequest(b"g", {}, [SHARE_KEY]))
    await ports.native(apis.ALTER_GROUP, request)


@case
async def kafka_queue_settings(ports):
    await ports.kafka(kafka_configs(GROUP, "g", {SHARE_KEY: "0"}), Code.INVALID_CONFIG)
    await ports.kafka(dry(kafka_configs(GROUP, "g", {SHARE_KEY: "3"})))
    await ports.kafka(kafka_configs(GROUP, "g", {SHARE_KEY: None}))
    await ports.kafka(kafka_configs(GROUP, "g", {SHARE_KEY: "3"}))


@case
async def native_queue(ports):
    await commit_native(ports)
    join = ShareHeartbeatRequest(b"g", b"w" * 16, JOIN, 1, topics=["t"])
    await ports.native(apis.SHARE_HEARTBEAT, join, e.WrongGroupType)
    await ports.native(apis.SHARE_HEARTBEAT, replace(join, group=b"q", epoch=7), e.UnknownMember)
    reset = offset.ResetOffsetsRequest(b"g", [offset.ResetPartition(ports.topic_id, 0, 0)], share=True)
    await ports.native(apis.RESET_OFFSETS, reset, e.WrongGroupType)
    await ports.native(apis.RESET_OFFSETS, replace(reset, group=b"q", dry_run=True))
    await ports.native(apis.SHARE_HEARTBEAT, replace(join, group=b"q"))


@case
async def kafka_share_group(ports):
    await commit_native(ports)
    join = share_groups.ShareGroupHeartbeatRequest("g", "w", 0, None, ["t"])
    await ports.kafka(join, Code.GROUP_ID_NOT_FOUND)
    await ports.kafka(share_groups.ShareGroupHeartbeatRequest("q", "w", 7), Code.UNKNOWN_MEMBER_ID)
    start = share_groups.TopicStartOffsets("t", [share_groups.StartOffset(0, 0)])
    await ports.kafka(share_groups.AlterShareGroupOffsetsRequest("g", [start]), Code.GROUP_ID_NOT_FOUND)
    await ports.kafka(replace(join, group_id="q"))


@case
async def native_parked_jobs(ports):
    start, state = encode_runs([], 1, 1, 0)
    state = replace(state, pages=(encode_page(1, [Run(0, 1, due_ms=5)], 0),))
    partition = offset.ResetPartition(ports.topic_id, 0, start, share=state)
    request = offset.ResetOffsetsRequest(b"q", [partition], share=True)
    await ports.native(
        apis.RESET_OFFSETS, replace(request, partitions=[replace(partition, expected=7)]), e.OffsetConflict
    )
    await ports.native(apis.RESET_OFFSETS, replace(request, dry_run=True))
    await ports.native(apis.RESET_OFFSETS, request)


@case
async def native_revocations(ports):
    await ports.native(apis.RESTORE_REVOCATIONS, backup.RestoreRevocationsRequest({"no name": 5}), e.InvalidName)
    await ports.native(apis.RESTORE_REVOCATIONS, backup.RestoreRevocationsRequest())
    await ports.native(apis.RESTORE_REVOCATIONS, backup.RestoreRevocationsRequest({"ann": 5}))


@case
async def kafka_empty_policy(ports):
    request = kafka_configs(TOPIC, "t", {"cleanup.policy": ""})
    await ports.kafka(kafka_topic("t", settings=[("cleanup.policy", "")]), Code.TOPIC_ALREADY_EXISTS)
    await ports.kafka(dry(request))
    await ports.kafka(request)


@case
async def native_partitioner(ports):
    await ports.native(apis.ALTER_CONFIGS, cluster.AlterConfigsRequest({"partitioner": "kafka-murmur2"}))
    request = cluster.AlterConfigsRequest({"partitioner": "kafka-fnv1a-reference"})
    await ports.native(apis.ALTER_CONFIGS, dry(request))
    await ports.native(apis.ALTER_CONFIGS, request)


@case
async def kafka_partitioner(ports):
    await ports.kafka(kafka_topic("t", settings=[("partitioner", "kafka-fnv1a")]), Code.TOPIC_ALREADY_EXISTS)
    request = kafka_configs(TOPIC, "t", {"partitioner": "kafka-fnv1a"})
    await ports.kafka(dry(request))
    await ports.kafka(request)


@case
async def deleted_offsets(ports):
    request = DeleteOffsetsRequest(b"g", [NamedOffset(topic="t")])
    await ports.native(apis.DELETE_OFFSETS, request, e.UnknownGroup)
    await ports.client.admin.reset_group_offsets("g", {("t", 0): 0, ("t", 1): 0})
    await ports.native(apis.DELETE_OFFSETS, replace(request, dry_run=True))
    await ports.native(apis.DELETE_OFFSETS, request)


@pytest.mark.parametrize("run", CASES)
async def test_each_request_gets_its_error_code(tmp_path, run):
    async with (
        (tiered_broker if run is kafka_tiering else kafka_broker)(tmp_path) as broker,
        flyq.connect(broker.address) as client,
        raw_client(broker.kafka_address) as raw,
    ):
        await client.admin.create_topics({"t": {"num_partitions": 2}})
        host, _, port = broker.address.rpartition(":")
        connection = await ClientConnection.open(host, int(port), client_id="test")
        try:
            ports = Ports(client, connection, raw, (await client.admin.describe_topics(["t"]))["t"])
            await run(ports)
        finally:
            connection.close()
