"""Broker, quorum and replica operations that Kafka's tools need. FlyQ's native protocol does not offer them."""

from __future__ import annotations

from msgspec import field

from flyq.model.messages.core import Configs, Message, Names, Result
from flyq.model.messages.kafka_admin import ConfigResource
from flyq.model.messages.transaction import ProducerInfo
from flyq.model.security import ResourceKind


class BrokerResource(ConfigResource):
    """Selects the cluster-wide settings together with the replication throttles of broker `broker_id`.

    If `broker_id` is `ALL_BROKERS`, the default throttles are selected instead. A throttle that is set for the
    individual broker is reported with the origin `dynamic`.
    """

    broker_id: int


class AlterBrokerConfigsRequest(Message):
    """Changes the replication throttles of one broker or, if `broker_id` is `ALL_BROKERS`, the defaults."""

    broker_id: int
    set_configs: Configs = field(default_factory=dict)
    remove_configs: Names = field(default_factory=list)
    validate_only: bool = False


class ListConfigResourcesRequest(Message):
    """Lists the resources of these kinds that can be configured. The kind `CLUSTER` lists the brokers."""

    kinds: list[ResourceKind]


class ListConfigResourcesResponse(Message):
    """Names for each requested kind: all topics, the groups that have settings, or the ids of live brokers."""

    names: dict[ResourceKind, list[str]]


class DescribeQuorumRequest(Message):
    """Describes the Raft quorum. Any broker serves it, by querying the Raft leader."""


class QuorumMember(Message):
    """A voter or observer. `matched` is the index of its last durable entry.

    The ages are the times since the member last responded to the leader, and since it was last caught up. A field is -1
    if the leader has not learned that field's value in the current term.
    """

    node_id: int
    matched: int = -1
    response_age_ms: int = -1
    caught_up_age_ms: int = -1


class DescribeQuorumResponse(Message):
    """The quorum as the Raft leader sees it. Only connected observers are listed.

    `commit` is the commit index. The ages in each `QuorumMember` are relative to the timestamp `time_ms`.
    """

    leader: int
    term: int
    commit: int
    voters: list[QuorumMember]
    observers: list[QuorumMember] = field(default_factory=list)
    time_ms: int = 0


class NamedPartition(Message):
    """A partition by topic name instead of id, so that an authorization error does not reveal if the topic exists."""

    topic: str
    partition: int


class DescribeProducersRequest(Message):
    """Describes the producers of replicas on the receiving broker, whether it leads or follows."""

    partitions: list[NamedPartition]


class ReplicaProducers(Result):
    """The producers of one replica, by id."""

    producers: list[ProducerInfo] = field(default_factory=list)


class DescribeProducersResponse(Message):
    """One result per partition, in request order."""

    partitions: list[ReplicaProducers]


class CheckReplicasRequest(Message):
    """Checks whether the receiving broker has these replicas online."""

    partitions: list[NamedPartition]


class CheckReplicasResponse(Message):
    """One result per partition, in request order."""

    partitions: list[Result]
