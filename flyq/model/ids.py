"""Identifiers of partitions and brokers."""

from __future__ import annotations

from typing import NamedTuple

# Each committed offset is stored with the id of the group member that committed it. The reserved ids below take the
# place of a real member's id, and record how the offset was set.
START_MEMBER = b"flyq-start"
"""Marks a start offset, which says where a group starts in a partition before its first commit."""
KAFKA_MEMBER = b"flyq-kafka"
"""Marks an offset that a Kafka client committed."""
KAFKA_EARLIEST_MEMBER = b"flyq-kafka-earliest"
"""Marks a Kafka client's commit of offset -2 (earliest), which is stored as offset 0."""
KAFKA_MEMBERS = (KAFKA_MEMBER, KAFKA_EARLIEST_MEMBER)
KAFKA_EARLIEST_OFFSET = -2
SHARE_MEMBER = b"flyq-share"
"""Marks the checkpoint of a share group."""
MOVED_MEMBER = b"flyq-moved"
"""Marks an offset that was reset while its group had members. Only the partition's owner may replace it (O13)."""
REWOUND_MEMBER = b"flyq-rewound"
"""Marks a committed offset that was moved back because records before that offset were lost."""


class TopicPartition(NamedTuple):
    """A partition as users name it: topic name and number (from 0)."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


class PartitionId(NamedTuple):
    """A partition identified by topic id and number. Topic ids are never reused, so a recreated topic has a new id."""

    topic_id: int
    partition: int

    def __str__(self) -> str:
        return f"{self.topic_id}/{self.partition}"


class BrokerAddress(NamedTuple):
    """A broker and the address at which clients reach it."""

    broker_id: int
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"
