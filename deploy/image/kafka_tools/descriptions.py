"""The output of `kafka-topics --describe`."""

from __future__ import annotations

import base64
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence

from flyq.kafka.errors import Code
from flyq.kafka.tables import cluster, configs, reassignments
from flyq.kafka_import.source.apis import DESCRIBE_CONFIGS, Api
from kafka_tools.admin import Admin, check

_DESCRIBE_PARTITIONS = Api(75, (0,), cluster.DescribeTopicPartitionsResponse, True)
_LIST_REASSIGNMENTS = Api(46, (0,), reassignments.ListPartitionReassignmentsResponse, True)
_TOPIC_RESOURCE, _DEFAULT_SOURCE = 2, 5
_TOPICS_PER_REQUEST = 100


async def describe_topics(admin: Admin, names: Sequence[str]) -> AsyncIterator[str]:
    moving = await _reassignments(admin)
    for first in range(0, len(names), _TOPICS_PER_REQUEST):
        page = names[first : first + _TOPICS_PER_REQUEST]
        topics, settings = await _partitions(admin, page), await _settings(admin, page)
        for name in page:
            check(topics[name].error_code)
            check(settings[name].error_code, settings[name].error_message)
            yield "\n".join(topic_lines(topics[name], settings[name].configs, moving.get(name, {})))


def topic_lines(
    topic: cluster.DescribedTopic,
    settings: Sequence[configs.ConfigEntry],
    moving: Mapping[int, reassignments.OngoingPartition],
) -> Iterator[str]:
    topic_id = base64.urlsafe_b64encode(topic.topic_id).decode().rstrip("=")
    added = moving[0].adding_replicas if 0 in moving else ()
    factor = len(set(topic.partitions[0].replica_nodes) - set(added))
    changed = sorted(f"{entry.name}={entry.value}" for entry in settings if entry.config_source != _DEFAULT_SOURCE)
    yield (
        f"Topic: {topic.name}\tTopicId: {topic_id}\tPartitionCount: {len(topic.partitions)}"
        f"\tReplicationFactor: {factor}\tConfigs: {','.join(changed)}"
    )
    for partition in topic.partitions:
        brokers = {"Replicas": partition.replica_nodes, "Isr": partition.isr_nodes}
        if move := moving.get(partition.partition_index):
            brokers |= {"Adding Replicas": move.adding_replicas, "Removing Replicas": move.removing_replicas}
        brokers |= {"Elr": partition.eligible_leader_replicas or (), "LastKnownElr": partition.last_known_elr or ()}
        leader = "none" if partition.leader_id < 0 else partition.leader_id
        columns = "".join(f"\t{title}: {','.join(map(str, ids))}" for title, ids in brokers.items())
        yield f"\tTopic: {topic.name}\tPartition: {partition.partition_index}\tLeader: {leader}{columns}"


async def _partitions(admin: Admin, names: Sequence[str]) -> dict[str | None, cluster.DescribedTopic]:
    request = cluster.DescribeTopicPartitionsRequest([cluster.TopicName(name) for name in names])
    topics: dict[str | None, cluster.DescribedTopic] = {}
    while True:
        response = await admin.call("describeTopicPartitions", _DESCRIBE_PARTITIONS, request)
        for topic in response.topics:
            if earlier := topics.get(topic.name):
                topic.partitions = [*earlier.partitions, *topic.partitions]
            topics[topic.name] = topic
        if response.next_cursor is None:
            return topics
        request.cursor = response.next_cursor


async def _settings(admin: Admin, names: Sequence[str]) -> dict[str, configs.DescribedResource]:
    request = configs.DescribeConfigsRequest([configs.ConfigQuery(_TOPIC_RESOURCE, name) for name in names])
    response = await admin.call("describeConfigs", DESCRIBE_CONFIGS, request)
    return {result.resource_name: result for result in response.results}


async def _reassignments(admin: Admin) -> dict[str, dict[int, reassignments.OngoingPartition]]:
    request = reassignments.ListPartitionReassignmentsRequest()
    response = await admin.call("listPartitionReassignments", _LIST_REASSIGNMENTS, request)
    if response.error_code != Code.CLUSTER_AUTHORIZATION_FAILED:  # Kafka's tool then omits the columns
        check(response.error_code, response.error_message)
    return {topic.name: {move.partition_index: move for move in topic.partitions} for topic in response.topics}
