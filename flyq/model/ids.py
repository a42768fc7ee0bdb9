"""Identifiers of partitions and brokers."""

from __future__ import annotations

from typing import NamedTuple

START_MEMBER = b"flyq-start"
"""The reserved member id of start offsets, which say where a group starts in a partition before its first commit."""
KAFKA_MEMBER = b"flyq-kafka"
"""The reserved member id under which the commits of Kafka clients are stored."""
KAFKA_EARLIEST_MEMBER = b"flyq-kafka-earliest"
"""The reserved member id of a Kafka client's commit of offset -2 (earliest), which is stored as offset 0."""
KAFKA_MEMBERS = (KAFKA_MEMBER, KAFKA_EARLIEST_MEMBER)
KAFKA_EARLIEST_OFFSET = -2
REWOUND_MEMBER = b"flyq-rewound"
"""The reserved member id of a committed offset that was moved back because the records before it were lost."""


class TopicPartition(NamedTuple):
    """A partition as users name it: topic name and number (from 0)."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


class PartitionId(NamedTuple):
    """A partition by topic id. Ids are never reused, so a recreated topic has a new one."""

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
