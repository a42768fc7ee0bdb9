"""The Kafka Metadata request, including automatic topic creation."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Sequence

from flyq.host.concurrency.pacing import Paced
from flyq.kafka.api import api
from flyq.kafka.codec import NO_UUID
from flyq.kafka.errors import Code, kafka_code
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import metadata as t
from flyq.model.errors import METADATA_BEHIND, FlyqError, InvalidName, NotReady, UnknownTopic
from flyq.model.limits import MAX_TOPIC_NAME, MAX_TOPICS_PER_REQUEST
from flyq.model.messages import core as m
from flyq.model.names import CREATED_BY_BROKERS, is_internal
from flyq.model.security import CLUSTER, ResourceKind

_CREATE_TIMEOUT_MS = 2_000
"""Short, because the connection's other requests wait. The client retries if the topic is not ready by then."""
_MAX_AUTO_CREATED_TOPICS = 100
"""The most topics that one request creates. The client's retries create the rest."""
_PERMANENT_ERRORS = (Code.TOPIC_AUTHORIZATION_FAILED, Code.INVALID_TOPIC_EXCEPTION, Code.POLICY_VIOLATION)


async def metadata(call: Call, request: t.MetadataRequest) -> t.MetadataResponse:
    broker = call.broker
    if request.topics is None or (not request.topics and call.version == 0):
        topics = await describe_topics(call, None)
    else:
        by_id = [topic.topic_id for topic in request.topics if not topic.name and topic.topic_id != NO_UUID]
        names = [topic.name or "" for topic in request.topics if topic.name or topic.topic_id == NO_UUID]
        topics = await describe_topics(call, names)
        if request.allow_auto_topic_creation and broker.settings.auto_create_topics:
            topics = await _create_missing(call, topics)
        topics += await _describe_ids(call, by_id)
    nodes = call.nodes(_recently_lost(call) if request.topics else ())
    brokers = [t.MetadataBroker(key, *node) for key, node in nodes.items()]
    response = t.MetadataResponse(0, brokers, broker.cluster_id, broker.controller_id(nodes), topics)
    if request.include_cluster_authorized_operations:
        response.cluster_authorized_operations = call.authorized_operations(ResourceKind.CLUSTER, CLUSTER)
    if request.include_topic_authorized_operations:
        async for topic in Paced(topics):
            if topic.name and not topic.error_code:
                topic.topic_authorized_operations = call.authorized_operations(ResourceKind.TOPIC, topic.name)
    return response


def _recently_lost(call: Call) -> Container[int]:
    """Only librdkafka's transactional producers need these. Admin tools and KafkaJS try any listed broker."""
    image = call.broker.image
    if not (call.session.is_librdkafka and image.transactions.ids):
        return ()
    return call.broker.lost_brokers.recent(image.brokers.values(), asyncio.get_running_loop().time())


async def describe_topics(call: Call, names: Sequence[str] | None) -> list[t.MetadataTopic]:
    """Describe each named topic once, or all topics that the client may see."""
    unique = dict.fromkeys(names or ())
    valid = [name for name in unique if 0 < len(name) <= MAX_TOPIC_NAME]
    found = [t.MetadataTopic(kafka_code(InvalidName.code), name) for name in unique.keys() - set(valid)]
    chunks = [valid[index : index + MAX_TOPICS_PER_REQUEST] for index in range(0, len(valid), MAX_TOPICS_PER_REQUEST)]
    for chunk in [None] if names is None else chunks:
        if found:
            await asyncio.sleep(0)  # serve other connections between chunks
        try:
            found += await _describe_pages(call, chunk)
        except NotReady as error:
            if chunk is None or METADATA_BEHIND not in error.details:
                raise
            # The response has no error of its own, so the topics that this broker knows must be described (M22).
            found += [_maybe_new(call, name) for name in chunk if call.broker.topic_id(name) is None]
            found += await _describe_pages(call, [name for name in chunk if call.broker.topic_id(name) is not None])
    return found


async def _describe_pages(call: Call, names: list[str] | None) -> list[t.MetadataTopic]:
    found, after = [], ""
    while True:
        page = await run_service(call, m.MetadataRequest(names, after), m.MetadataResponse)
        nodes = call.nodes()
        found += [_topic(call, topic, nodes) for topic in page.topics]
        if not (after := page.next_page):
            return found
        await asyncio.sleep(0)  # serve other connections between pages


def _maybe_new(call: Call, name: str) -> t.MetadataTopic:
    """Describe a topic that may be newer than this broker's metadata, as Kafka does one that is being created."""
    code = call.missing_topic_error(name)
    return t.MetadataTopic(Code.LEADER_NOT_AVAILABLE if code == Code.UNKNOWN_TOPIC_OR_PARTITION else code, name)


async def _describe_ids(call: Call, uuids: list[bytes]) -> list[t.MetadataTopic]:
    found, by_name = [], {}
    for uuid in dict.fromkeys(uuids):
        topic_id = call.broker.id_of_uuid(uuid)
        if topic_id is None or (name := call.broker.topic_name(topic_id)) is None:
            # A topic's id is the Raft index of its creation, so a higher id shows that this broker is behind (M22).
            is_new = topic_id is not None and topic_id > call.broker.image.index
            found.append(t.MetadataTopic(Code.LEADER_NOT_AVAILABLE if is_new else Code.UNKNOWN_TOPIC_ID, None, uuid))
        else:
            by_name[name] = uuid
    # An error must not reveal the topic's name, because the client may not be authorized to see it.
    return found + [
        t.MetadataTopic(topic.error_code, None, by_name[topic.name or ""]) if topic.error_code else topic
        for topic in await describe_topics(call, list(by_name))
    ]


async def _create_missing(call: Call, topics: list[t.MetadataTopic]) -> list[t.MetadataTopic]:
    unknown = kafka_code(UnknownTopic.code)
    missing = [topic.name for topic in topics if topic.name and topic.error_code == unknown]
    # These need their own settings, and FlyQ's registry would take another `_schemas` for that of an external one.
    names = [name for name in missing if name not in CREATED_BY_BROKERS][:_MAX_AUTO_CREATED_TOPICS]
    if not names:
        return topics
    wanted = [m.NewTopic(name, call.broker.settings.num_partitions) for name in names]
    try:
        created = await run_service(call, m.CreateTopicsRequest(wanted, _CREATE_TIMEOUT_MS), m.TopicsResponse)
        codes = {result.name: kafka_code(result.error) for result in created.topics}
    except FlyqError as error:
        codes = dict.fromkeys(names, kafka_code(error))
    refreshed = {topic.name: topic for topic in await describe_topics(call, names)}
    for name, code in codes.items():
        if refreshed[name].error_code == unknown:
            refreshed[name].error_code = code if code in _PERMANENT_ERRORS else Code.LEADER_NOT_AVAILABLE
    return [refreshed.get(topic.name, topic) for topic in topics]


def _topic(call: Call, topic: m.TopicInfo, live: Container[int]) -> t.MetadataTopic:
    if topic.error:
        return t.MetadataTopic(kafka_code(topic.error), topic.name)
    partitions = []
    for p in topic.partitions:
        leader = p.leader if p.leader is not None and p.leader in live else -1
        code = _missing_leader_error(call, p.leader) if leader < 0 else Code.NONE
        offline = [replica for replica in p.replicas if replica not in live]
        partitions.append(t.MetadataPartition(code, p.partition, leader, p.leader_epoch, p.replicas, p.isr, offline))
    return t.MetadataTopic(0, topic.name, call.broker.topic_uuid(topic.topic_id), is_internal(topic.name), partitions)


def _missing_leader_error(call: Call, leader: int | None) -> Code:
    """Return the error for a leader without an address. From version 6, a missing listener has its own code."""
    if call.peer.listener and call.version >= 6 and leader is not None and leader not in call.broker.image.fenced:
        return Code.LISTENER_NOT_FOUND
    return Code.LEADER_NOT_AVAILABLE


APIS = (api(3, "Metadata", (0, 12), 9, t.MetadataRequest, t.MetadataResponse, metadata),)
