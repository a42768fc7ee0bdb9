"""Operations on brokers, the quorum and replicas that Kafka's tools need. They have no native API."""

from __future__ import annotations

from msgspec import field

from flyq.model.messages.core import Configs, Message, Names, Result
from flyq.model.messages.kafka_admin import ConfigResource
from flyq.model.security import ResourceKind


class BrokerResource(ConfigResource):
    """The cluster's settings and the throttles of one broker or `ALL_BROKERS`.

    Throttles that are set for the broker itself have the origin `dynamic`.
    """

    broker_id: int


class AlterBrokerConfigsRequest(Message):
    """`broker_id` may be `ALL_BROKERS`."""

    broker_id: int
    set_configs: Configs = field(default_factory=dict)
    remove_configs: Names = field(default_factory=list)
    validate_only: bool = False


class ListConfigResourcesRequest(Message):
    """In `kinds`, `CLUSTER` requests the brokers."""

    kinds: list[ResourceKind]


class ListConfigResourcesResponse(Message):
    """All topics, the groups that have settings, and the ids of live brokers, as far as they were requested."""

    names: dict[ResourceKind, list[str]]


class DescribeQuorumRequest(Message):
    """Any broker serves it, by asking the Raft leader."""


class QuorumMember(Message):
    """`matched` is the member's last durable entry. Ages are in milliseconds. -1 means unknown in this term."""

    node_id: int
    matched: int = -1
    response_age_ms: int = -1
    caught_up_age_ms: int = -1


class DescribeQuorumResponse(Message):
    """As the Raft leader sees it. Only connected observers are listed. Ages count back from `time_ms`."""

    leader: int
    term: int
    commit: int
    voters: list[QuorumMember]
    observers: list[QuorumMember] = field(default_factory=list)
    time_ms: int = 0


class NamedPartition(Message):
    """By topic name, so that a denial does not reveal whether the topic exists."""

    topic: str
    partition: int


class DescribeProducersRequest(Message):
    """Describes the producers of replicas on the receiving broker, whether it leads or follows."""

    partitions: list[NamedPartition]


class ReplicaProducers(Result):
    """The id, epoch, last sequence and time of the last append of each producer."""

    producers: list[tuple[int, int, int, int]] = field(default_factory=list)


class DescribeProducersResponse(Message):
    """In request order."""

    partitions: list[ReplicaProducers]


class CheckReplicasRequest(Message):
    """Asks whether the receiving broker has these replicas online."""

    partitions: list[NamedPartition]


class CheckReplicasResponse(Message):
    """In request order."""

    partitions: list[Result]
