"""The Kafka requests CreateTopics, DeleteTopics, CreatePartitions and DeleteRecords."""

from __future__ import annotations

from flyq.kafka.adjusted_configs import AdjustedConfigs
from flyq.kafka.api import api
from flyq.kafka.codec import NO_UUID
from flyq.kafka.config_names import TOPIC, config_entries
from flyq.kafka.errors import Code, Overrides, kafka_code
from flyq.kafka.handlers.admin_common import RETRY_ERRORS, duplicates, fail, in_chunks, report
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import topics as t
from flyq.model import errors as e
from flyq.model.limits import DEFAULT_REPLICATION_FACTOR, MAX_TOPIC_NAME
from flyq.model.messages import core as m
from flyq.model.messages import kafka_admin as ka
from flyq.model.messages import log as lm
from flyq.model.security import Operation, ResourceKind

_DUPLICATE_MESSAGE = "the request names this topic more than once"
_BY_NAME_ERRORS: Overrides = {**RETRY_ERRORS, e.InvalidName: Code.UNKNOWN_TOPIC_OR_PARTITION}
_ASSIGNMENT_ERRORS: Overrides = {**RETRY_ERRORS, e.InvalidReplicationFactor: Code.INVALID_REPLICA_ASSIGNMENT}
_BY_ID_ERRORS: Overrides = {
    **RETRY_ERRORS,
    e.UnknownTopic: Code.UNKNOWN_TOPIC_ID,
    e.UnknownTopicId: Code.UNKNOWN_TOPIC_ID,
}


async def create_topics(call: Call, request: t.CreateTopicsRequest) -> t.CreateTopicsResponse:
    async def create(topics: list[ka.KafkaNewTopic], timeout_ms: int) -> list[m.TopicResult]:
        message = m.CreateTopicsRequest([*topics], timeout_ms, request.validate_only)
        return (await run_service(call, message, m.TopicsResponse)).topics

    results = {topic.name: t.CreatedTopic(topic.name) for topic in request.topics}
    repeated, wanted, created = duplicates(topic.name for topic in request.topics), [], []
    configs: dict[str, AdjustedConfigs] = {}
    for topic in request.topics:
        try:
            if topic.name in repeated:
                raise e.InvalidRequest(_DUPLICATE_MESSAGE)
            configs[topic.name] = _configs(call, topic)
            wanted.append(_new_topic(call, topic, configs[topic.name].values))
        except e.FlyqError as error:
            report(results[topic.name], error, _ASSIGNMENT_ERRORS if topic.assignments else RETRY_ERRORS)
    async for new, outcome in in_chunks(wanted, create, m.TopicResult, request.timeout_ms):
        result = results[new.name]
        report(result, outcome, _ASSIGNMENT_ERRORS if new.replicas else RETRY_ERRORS)
        if not outcome.error:
            if not request.validate_only:
                result.topic_id = call.broker.topic_uuid(outcome.topic_id)
                configs[new.name].warn()
            result.num_partitions, result.replication_factor = new.partitions, new.replication_factor
            if call.allows(Operation.DESCRIBE_CONFIGS, ResourceKind.TOPIC, new.name):
                created.append(new)
            else:
                result.topic_config_error_code = Code.TOPIC_AUTHORIZATION_FAILED
    if call.version >= 5:
        await _add_configs(call, created, results, request.validate_only)
    return t.CreateTopicsResponse(0, list(results.values()))


def _configs(call: Call, topic: t.NewTopic) -> AdjustedConfigs:
    configs = {}
    for config in topic.configs:
        if config.value is None:
            raise e.InvalidConfig(f"{config.name[:100]} has no value")
        configs[config.name] = config.value
    return AdjustedConfigs(topic.name, configs, has_store=call.broker.settings.has_remote_store)


def _new_topic(call: Call, topic: t.NewTopic, configs: dict[str, str]) -> ka.KafkaNewTopic:
    partitions, factor = topic.num_partitions, topic.replication_factor
    if topic.assignments:
        if (partitions, factor) != (-1, -1):
            raise e.InvalidRequest("with a replica assignment, the partition count and replication factor must be -1")
        assigned = sorted((assignment.partition_index, list(assignment.broker_ids)) for assignment in topic.assignments)
        if [number for number, _ in assigned] != list(range(len(assigned))):
            raise e.InvalidReplicationFactor("the assigned partitions must be numbered consecutively from 0")
        replicas = [brokers for _, brokers in assigned]
        return ka.KafkaNewTopic(topic.name, len(replicas), len(replicas[0]), configs, replicas)
    if factor == -1:
        factor = min(DEFAULT_REPLICATION_FACTOR, len(call.broker.image.assignable_brokers))
    if factor < 1:
        raise e.InvalidReplicationFactor(f"the replication factor must be positive or -1, not {factor}")
    partitions = call.broker.settings.num_partitions if partitions == -1 else partitions
    return ka.KafkaNewTopic(topic.name, partitions, factor, configs)


async def _add_configs(
    call: Call, created: list[ka.KafkaNewTopic], results: dict[str, t.CreatedTopic], dry_run: bool
) -> None:
    async def describe(topics: list[ka.KafkaNewTopic], _: int) -> list[ka.ResourceConfigs]:
        resources = [ka.ConfigResource(ResourceKind.TOPIC, topic.name) for topic in topics]
        message = ka.DescribeResourceConfigsRequest(resources, dry_run)
        return (await run_service(call, message, ka.DescribeResourceConfigsResponse)).resources

    async for topic, found in in_chunks(created, describe, ka.ResourceConfigs):
        result = results[topic.name]
        result.topic_config_error_code = kafka_code(found.error)
        if not found.error:
            # A dry run creates no topic, so `found` has only the defaults. Apply the requested values on top.
            overrides = {key: m.ConfigValue(value, "topic") for key, value in topic.configs.items() if dry_run}
            entries = config_entries(TOPIC, found.configs | overrides)
            result.configs = [t.CreatedConfig(entry.name, entry.value, False, entry.config_source) for entry in entries]


async def delete_topics(call: Call, request: t.DeleteTopicsRequest) -> t.DeleteTopicsResponse:
    async def delete(chunk: list[tuple[str, int | None, t.DeletedTopic]], timeout_ms: int) -> list[m.TopicResult]:
        ids = {name: topic_id for name, topic_id, _ in chunk if topic_id is not None}
        message = m.DeleteTopicsRequest([name for name, _, _ in chunk], timeout_ms, ids)
        return (await run_service(call, message, m.TopicsResponse)).topics

    keys = [(requested.name, requested.topic_id) for requested in request.topics] + [
        (name, NO_UUID) for name in request.topic_names
    ]
    results, repeated, wanted = [t.DeletedTopic(*key) for key in dict.fromkeys(keys)], duplicates(keys), []
    for result in results:
        topic_id = call.broker.id_of_uuid(result.topic_id)
        name = result.name if topic_id is None else call.broker.topic_name(topic_id)
        if (result.name, result.topic_id) in repeated:
            fail(result, Code.INVALID_REQUEST, _DUPLICATE_MESSAGE)
        elif (result.name is None) == (result.topic_id == NO_UUID):
            fail(result, Code.INVALID_REQUEST, "specify either the name or the id of a topic")
        elif name is None:
            fail(result, Code.UNKNOWN_TOPIC_ID, "there is no topic with this id")
        elif len(name) > MAX_TOPIC_NAME:
            fail(result, Code.UNKNOWN_TOPIC_OR_PARTITION, f"a topic name has at most {MAX_TOPIC_NAME} characters")
        else:
            wanted.append((name, topic_id, result))
    async for (name, topic_id, result), outcome in in_chunks(wanted, delete, m.TopicResult, request.timeout_ms):
        report(result, outcome, _BY_NAME_ERRORS if topic_id is None else _BY_ID_ERRORS)
        if not outcome.error:
            result.name, result.topic_id = name, call.broker.topic_uuid(outcome.topic_id)
        elif topic_id is not None and outcome.error == e.NotAuthorized.code:
            result.error_message = None  # the message would reveal the topic's name
    return t.DeleteTopicsResponse(0, results)


async def create_partitions(call: Call, request: t.CreatePartitionsRequest) -> t.CreatePartitionsResponse:
    async def alter(topics: list[ka.KafkaAlteration], timeout_ms: int) -> list[m.TopicResult]:
        message = m.AlterTopicsRequest([*topics], timeout_ms, request.validate_only)
        return (await run_service(call, message, m.TopicsResponse)).topics

    results = {topic.name: t.CreatedPartitions(topic.name) for topic in request.topics}
    repeated, wanted = duplicates(topic.name for topic in request.topics), []
    for topic in request.topics:
        if topic.name in repeated:
            fail(results[topic.name], Code.INVALID_REQUEST, _DUPLICATE_MESSAGE)
        elif topic.count < 1:
            message = f"the partition count must be positive, not {topic.count}"
            fail(results[topic.name], Code.INVALID_PARTITIONS, message)
        else:
            replicas = [list(assignment.broker_ids) for assignment in topic.assignments or ()]
            wanted.append(ka.KafkaAlteration(topic.name, partitions=topic.count, replicas=replicas))
    async for change, outcome in in_chunks(wanted, alter, m.TopicResult, request.timeout_ms):
        report(results[change.name], outcome, _ASSIGNMENT_ERRORS if change.replicas else _BY_NAME_ERRORS)
    return t.CreatePartitionsResponse(0, list(results.values()))


async def delete_records(call: Call, request: t.DeleteRecordsRequest) -> t.DeleteRecordsResponse:
    async def delete(
        chunk: list[tuple[lm.DeleteRecordsPartition, t.LowWatermark]], timeout_ms: int
    ) -> list[lm.DeleteRecordsResult]:
        message = lm.DeleteRecordsRequest([partition for partition, _ in chunk], timeout_ms)
        return (await run_service(call, message, lm.DeleteRecordsResponse)).partitions

    topics, wanted = [], []
    for topic in request.topics:
        topic_id = call.broker.topic_id(topic.name)
        results = [t.LowWatermark(requested.partition_index) for requested in topic.partitions]
        topics.append(t.TopicLowWatermarks(topic.name, results))
        compact_only = call.allows(Operation.DELETE, ResourceKind.TOPIC, topic.name) and _only_compacts(
            call, topic.name
        )
        for requested, result in zip(topic.partitions, results, strict=True):
            if requested.offset < -1:
                result.error_code = Code.OFFSET_OUT_OF_RANGE
            elif topic_id is None or requested.partition_index < 0:
                result.error_code = call.missing_topic_error(topic.name)
            elif compact_only:
                result.error_code = Code.POLICY_VIOLATION
            else:
                wanted.append(
                    (lm.DeleteRecordsPartition(topic_id, requested.partition_index, requested.offset), result)
                )
    async for (_, result), outcome in in_chunks(wanted, delete, lm.DeleteRecordsResult, request.timeout_ms):
        result.error_code, result.low_watermark = kafka_code(outcome.error), outcome.log_start_offset
    return t.DeleteRecordsResponse(0, topics)


def _only_compacts(call: Call, name: str) -> bool:
    """Return whether cleanup.policy is exactly `compact`. Kafka refuses DeleteRecords for such a topic."""
    image = call.broker.image
    topic = image.topic(name)
    default = call.broker.settings.default_cleanup_policy
    return topic is not None and image.effective_configs(topic).get("cleanup.policy", default) == "compact"


APIS = (
    api(19, "CreateTopics", (2, 7), 5, t.CreateTopicsRequest, t.CreateTopicsResponse, create_topics),
    api(20, "DeleteTopics", (1, 6), 4, t.DeleteTopicsRequest, t.DeleteTopicsResponse, delete_topics),
    api(21, "DeleteRecords", (0, 2), 2, t.DeleteRecordsRequest, t.DeleteRecordsResponse, delete_records),
    api(37, "CreatePartitions", (0, 3), 2, t.CreatePartitionsRequest, t.CreatePartitionsResponse, create_partitions),
)
