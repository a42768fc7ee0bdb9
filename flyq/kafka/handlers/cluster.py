"""DescribeCluster, DescribeTopicPartitions, DescribeLogDirs and ElectLeaders."""

from __future__ import annotations

from flyq.kafka.api import api
from flyq.kafka.errors import Code, Overrides, kafka_code
from flyq.kafka.handlers.admin_common import CLUSTER_ERRORS, fail, in_chunks, report
from flyq.kafka.handlers.metadata import describe_topics
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import cluster as t
from flyq.kafka.tables.metadata import MetadataPartition
from flyq.model import errors as e
from flyq.model.ids import PartitionId
from flyq.model.listeners import KAFKA, endpoint_name
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages.broker import DescribeBrokerRequest, DescribeBrokerResponse
from flyq.model.messages.kafka_admin import KafkaElectLeadersRequest
from flyq.model.security import CLUSTER, Operation, ResourceKind

_BROKERS, _CONTROLLERS = 1, 2
_PREFERRED, _UNCLEAN = 0, 1
_PAGE_PARTITIONS = 2_000
_ELECTION_ERRORS: Overrides = {**CLUSTER_ERRORS, e.NotEnoughReplicas: Code.PREFERRED_LEADER_NOT_AVAILABLE}
_UNCLEAN_ELECTION_MESSAGE = "an unclean election can lose records; use flyq admin partitions recover"


async def describe_cluster(call: Call, request: t.DescribeClusterRequest) -> t.DescribeClusterResponse:
    # Metadata reveals the same brokers as DescribeCluster, so an empty Metadata request serves as the permission check.
    await run_service(call, m.MetadataRequest([]), m.MetadataResponse)
    broker, live = call.broker, call.nodes()
    if request.endpoint_type != _BROKERS:
        wants_controllers = request.endpoint_type == _CONTROLLERS
        code = Code.MISMATCHED_ENDPOINT_TYPE if wants_controllers else Code.UNSUPPORTED_ENDPOINT_TYPE
        return t.DescribeClusterResponse(0, code, "FlyQ has only broker endpoints; use bootstrap.servers")
    brokers = [t.ClusterBroker(key, *node) for key, node in live.items()]
    name = endpoint_name(KAFKA, call.peer.listener)
    for key, state in broker.image.brokers.items():
        if request.include_fenced_brokers and key not in live and (endpoint := state.endpoints.get(name)):
            brokers.append(t.ClusterBroker(key, endpoint.host, endpoint.port, state.rack, True))
    response = t.DescribeClusterResponse(
        cluster_id=broker.cluster_id, controller_id=broker.controller_id(live), brokers=brokers
    )
    if request.include_cluster_authorized_operations:
        response.cluster_authorized_operations = call.authorized_operations(ResourceKind.CLUSTER, CLUSTER)
    return response


async def describe_partitions(
    call: Call, request: t.DescribeTopicPartitionsRequest
) -> t.DescribeTopicPartitionsResponse:
    cursor, names = request.cursor or t.Cursor(), [topic.name for topic in request.topics]
    if cursor.partition_index < 0 or (request.cursor and names and cursor.topic_name not in names):
        return t.DescribeTopicPartitionsResponse(0, [t.DescribedTopic(Code.INVALID_REQUEST, name) for name in names])
    remaining = min(max(request.response_partition_limit, 1), _PAGE_PARTITIONS)
    topics: list[t.DescribedTopic] = []
    for topic in sorted(await describe_topics(call, names or None), key=lambda topic: topic.name or ""):
        name = topic.name or ""
        if name < cursor.topic_name:
            continue
        if not remaining:
            return t.DescribeTopicPartitionsResponse(0, topics, t.Cursor(name, 0))
        first = cursor.partition_index if name == cursor.topic_name else 0
        partitions = [_partition(call, name, partition) for partition in topic.partitions[first : first + remaining]]
        topics.append(t.DescribedTopic(topic.error_code, name, topic.topic_id, topic.is_internal, partitions))
        if topic.error_code in (Code.NONE, Code.UNKNOWN_TOPIC_OR_PARTITION):
            topics[-1].topic_authorized_operations = call.authorized_operations(ResourceKind.TOPIC, name)
        if first + remaining < len(topic.partitions):
            return t.DescribeTopicPartitionsResponse(0, topics, t.Cursor(name, first + remaining))
        remaining -= len(partitions)
    return t.DescribeTopicPartitionsResponse(0, topics)


def _partition(call: Call, topic: str, p: MetadataPartition) -> t.DescribedPartition:
    state = call.broker.image.partition(PartitionId(call.broker.topic_id(topic) or 0, p.partition_index))
    eligible = () if state is None else state.elr
    return t.DescribedPartition(
        0, p.partition_index, p.leader_id, p.leader_epoch, p.replica_nodes, p.isr_nodes, eligible, (),
        p.offline_replicas,
    )  # fmt: skip


async def describe_log_dirs(call: Call, request: t.DescribeLogDirsRequest) -> t.DescribeLogDirsResponse:
    try:
        broker = await run_service(call, DescribeBrokerRequest(), DescribeBrokerResponse)
    except e.NotAuthorized:  # old response versions have no error code, and just list no directory
        return t.DescribeLogDirsResponse(0, Code.CLUSTER_AUTHORIZATION_FAILED)
    wanted = {(topic.topic, number) for topic in request.topics or () for number in topic.partitions}
    local = [
        m.PartitionRef(*state.id)
        for topic in call.broker.image.topics_by_id.values()
        if call.allows(Operation.DESCRIBE, ResourceKind.TOPIC, topic.name)
        for state in topic.partitions
        if broker.broker_id in state.replicas and (request.topics is None or (topic.name, state.partition) in wanted)
    ]

    async def describe(chunk: list[m.PartitionRef], _: int) -> list[m.LogInfo]:
        return (await run_service(call, m.DescribeLogsRequest(partitions=chunk), m.DescribeLogsResponse)).partitions

    logs: dict[str, list[t.LogDirPartition]] = {}
    async for _, log in in_chunks(local, describe, m.LogInfo):
        if not log.error:
            lag = max(0, log.high_watermark - log.log_end_offset)
            logs.setdefault(log.topic, []).append(t.LogDirPartition(log.partition, log.size, lag))
    topics = [t.LogDirTopic(*item) for item in logs.items()]
    directory = t.LogDir(0, call.broker.settings.data_dir, topics, broker.disk_total, broker.disk_free)
    return t.DescribeLogDirsResponse(results=[directory])


async def elect_leaders(call: Call, request: t.ElectLeadersRequest) -> t.ElectLeadersResponse:
    named = request.topic_partitions
    topics = [
        t.TopicElections(requested.topic, [*map(t.PartitionElection, requested.partitions)])
        for requested in named or ()
    ]
    try:
        # An empty request checks the client's permission before the cluster metadata is read below.
        await run_service(call, KafkaElectLeadersRequest([], validate_only=True), c.ElectLeadersResponse)
        if request.election_type not in (_PREFERRED, _UNCLEAN):
            raise e.InvalidRequest(f"unknown election type {request.election_type}")
    except e.FlyqError as error:
        for result in (result for topic in topics for result in topic.partition_result):
            report(result, error, CLUSTER_ERRORS)
        return t.ElectLeadersResponse(0, kafka_code(error, CLUSTER_ERRORS), topics)
    unclean = request.election_type == _UNCLEAN
    if named is None:
        for topic in call.broker.image.topics_by_id.values():
            needed = [p for p in topic.partitions if (p.leader is None if unclean else p.leader != p.replicas[0])]
            if needed:
                topics.append(t.TopicElections(topic.name, [t.PartitionElection(p.partition) for p in needed]))
    await _elect(call, topics, unclean, request.timeout_ms)
    return t.ElectLeadersResponse(0, 0, topics)


async def _elect(call: Call, topics: list[t.TopicElections], unclean: bool, timeout_ms: int) -> None:
    async def elect(chunk: list[tuple[c.Election, t.PartitionElection]], left_ms: int) -> list[c.ElectionResult]:
        message = KafkaElectLeadersRequest([election for election, _ in chunk], left_ms)
        return (await run_service(call, message, c.ElectLeadersResponse)).partitions

    wanted = []
    for topic in topics:
        topic_id = call.broker.topic_id(topic.topic) or 0
        for result in topic.partition_result:
            state = call.broker.image.partition(PartitionId(topic_id, result.partition_id))
            if state is None:
                fail(result, Code.UNKNOWN_TOPIC_OR_PARTITION, "the partition does not exist, or is internal")
            elif not unclean:
                wanted.append((c.Election(*state.id), result))
            elif state.leader is None:
                fail(result, Code.ELIGIBLE_LEADERS_NOT_AVAILABLE, _UNCLEAN_ELECTION_MESSAGE)
            else:
                fail(result, Code.ELECTION_NOT_NEEDED, "the partition has a leader")
    async for (_, result), outcome in in_chunks(wanted, elect, c.ElectionResult, timeout_ms):
        report(result, outcome, _ELECTION_ERRORS)
        if not outcome.error and not outcome.changed:
            fail(result, Code.ELECTION_NOT_NEEDED, "the preferred replica is already the leader")


APIS = (
    api(35, "DescribeLogDirs", (1, 4), 2, t.DescribeLogDirsRequest, t.DescribeLogDirsResponse, describe_log_dirs),
    api(43, "ElectLeaders", (0, 2), 2, t.ElectLeadersRequest, t.ElectLeadersResponse, elect_leaders),
    api(
        60, "DescribeCluster", (0, 2), 0,
        t.DescribeClusterRequest, t.DescribeClusterResponse, describe_cluster, errors=CLUSTER_ERRORS,
    ),
    api(
        75, "DescribeTopicPartitions", (0, 0), 0,
        t.DescribeTopicPartitionsRequest, t.DescribeTopicPartitionsResponse, describe_partitions,
    ),
)  # fmt: skip
