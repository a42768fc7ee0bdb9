"""Measure the sizes of topics. A size counts one replica of each partition, the leader's, without its indexes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from flyq.model.messages.cluster import PartitionDescription

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.model.messages.core import LogInfo, TopicDescription, TopicInfo

PartitionLogs = dict[int, "LogInfo"]
"""The leader's log of each partition of a topic. A partition whose leader did not report it is left out."""


async def partition_logs(
    client: AdminClient, topics: Sequence[TopicInfo | TopicDescription]
) -> dict[str, PartitionLogs]:
    """Ask each leader about all its partitions together. Return the logs by topic name."""
    logs = await client.admin._leader_logs(
        PartitionDescription(
            topic.name, topic.topic_id, part.partition, part.leader, part.leader_epoch, -1, part.replicas, part.isr
        )
        for topic in topics
        for part in topic.partitions
    )
    found: dict[str, PartitionLogs] = {}
    for log in logs.values():
        found.setdefault(log.topic, {})[log.partition] = log
    return found
