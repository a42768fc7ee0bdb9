"""Admin operations that differ in Kafka from their native counterparts. They have no native API."""

from __future__ import annotations

from msgspec import field

from flyq.model.messages.cluster import ElectLeadersRequest
from flyq.model.messages.core import ConfigValue, Message, NewTopic, Result, TopicAlteration
from flyq.model.messages.offset import AlterGroupRequest
from flyq.model.messages.security import AlterQuotaRequest, DescribeQuotasRequest, UserChange
from flyq.model.security import ResourceKind, ScramHash


class KafkaNewTopic(NewTopic):
    """May set Kafka-only keys, and assign the replicas of each partition."""

    replicas: list[list[int]] = field(default_factory=list)


class KafkaAlteration(TopicAlteration):
    """May change Kafka-only keys, and assign the replicas of each new partition."""

    replicas: list[list[int]] = field(default_factory=list)


class ConfigResource(Message):
    """A topic, a group or the cluster."""

    kind: ResourceKind
    name: str


class DescribeResourceConfigsRequest(Message):
    """`defaults`: describe what a new topic or group of this name would inherit."""

    resources: list[ConfigResource]
    defaults: bool = False


class ResourceConfigs(Result):
    """Every key with its effective value. Kafka-only keys are included if they are set."""

    configs: dict[str, ConfigValue] = field(default_factory=dict)


class DescribeResourceConfigsResponse(Message):
    """In request order."""

    resources: list[ResourceConfigs]


class AlterGroupConfigsRequest(AlterGroupRequest):
    """Needs `alter_configs` instead of `alter`."""

    validate_only: bool = False


class KafkaElectLeadersRequest(ElectLeadersRequest):
    """Needs `alter` instead of `cluster_action`."""


class KafkaUserChange(UserChange):
    """Changes the credential of one mechanism and keeps the other."""

    only: ScramHash = ScramHash.SHA_256


class DescribeClientQuotasRequest(DescribeQuotasRequest):
    """Needs `describe_configs` instead of `describe`."""


class AlterClientQuotaRequest(AlterQuotaRequest):
    """Needs `alter_configs` instead of `alter`."""
