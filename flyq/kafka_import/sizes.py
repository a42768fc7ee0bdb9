"""Estimates the disk space that an import still needs, from the sizes of Kafka's logs."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from flyq.client.bulk.disk_space import Addition
from flyq.kafka.tables.cluster import DescribeLogDirsRequest
from flyq.kafka_import.plan import Action, PartitionCopy
from flyq.kafka_import.source import apis
from flyq.kafka_import.source.cluster import Source
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.limits import DEFAULT_REPLICATION_FACTOR
from flyq.model.settings.tiered_config import is_tiered


async def estimate_additions(source: Source, copies: Sequence[PartitionCopy], brokers: int) -> list[Addition]:
    """Return what the copies lack, in a cluster with this many brokers.

    Tiered topics and logs of unknown size are left out.
    """
    # A topic that is copied again first frees its space.
    logs = {
        copy: copy.kafka for copy in copies if copy.kafka and copy.behind and copy.topic.action is not Action.RECOPY
    }
    leaders = {log.leader.broker for log in logs.values()}
    sizes = dict(zip(leaders, await asyncio.gather(*(_log_sizes(source, broker) for broker in leaders)), strict=True))
    additions = []
    for copy, log in logs.items():
        topic = copy.topic.existing or copy.topic.new
        size = sizes[log.leader.broker].get(copy.tp)
        if size and not is_tiered(topic.configs):
            factor = topic.replication_factor or min(DEFAULT_REPLICATION_FACTOR, brokers)
            additions.append(Addition(size * copy.behind // (log.end - log.start), factor))
    return additions


async def _log_sizes(source: Source, broker: int) -> dict[TopicPartition, int]:
    try:
        response = await source.call(broker, apis.DESCRIBE_LOG_DIRS, DescribeLogDirsRequest())
    except FlyqError:  # copying does not need this API, and some hosted services lack it
        return {}
    return {
        TopicPartition(topic.name, partition.partition_index): partition.partition_size
        for directory in response.results
        for topic in directory.topics
        for partition in topic.partitions
        if not partition.is_future_key
    }
