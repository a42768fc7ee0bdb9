"""Admin operations that differ in Kafka from their native counterparts. FlyQ's own protocol does not offer them."""

from __future__ import annotations

from msgspec import field

from flyq.model.messages.cluster import ElectLeadersRequest
from flyq.model.messages.core import ConfigValue, Message, NewTopic, Result, TopicAlteration
from flyq.model.messages.offset import AlterGroupRequest
from flyq.model.messages.security import AlterQuotaRequest, DescribeQuotasRequest, UserChange
from flyq.model.security import ResourceKind, ScramHash


class KafkaNewTopic(NewTopic):
    """A `NewTopic` that may also set Kafka-only configuration keys, and assign the replicas of each partition."""

    replicas: list[list[int]] = field(default_factory=list)


class KafkaAlteration(TopicAlteration):
    """A `TopicAlteration` that may also change Kafka-only keys, and assign the replicas of each new partition."""

    replicas: list[list[int]] = field(default_factory=list)


class ConfigResource(Message):
    """A topic, a group or the cluster."""

    kind: ResourceKind
    name: str


class DescribeResourceConfigsRequest(Message):
    """Describes configurations. With `defaults`, it describes what a new topic or group of that name would inherit."""

    resources: list[ConfigResource]
    defaults: bool = False


class ResourceConfigs(Result):
    """Every key with its effective value. Kafka-only keys are included if they are set."""

    configs: dict[str, ConfigValue] = field(default_factory=dict)


class DescribeResourceConfigsResponse(Message):
    """One result per resource, in request order."""

    resources: list[ResourceConfigs]


class AlterGroupConfigsRequest(AlterGroupRequest):
    """Like its base class, but requires the `alter_configs` permission instead of `alter`, as in Kafka."""

    validate_only: bool = False


class KafkaElectLeadersRequest(ElectLeadersRequest):
    """Like its base class, but requires the `alter` permission instead of `cluster_action`, as in Kafka."""


class KafkaUserChange(UserChange):
    """Changes only the SCRAM credential for the hash function `only`.

    The user's credential for the other hash function is kept, unless both were set together from one password.
    """

    only: ScramHash = ScramHash.SHA_256


class DescribeClientQuotasRequest(DescribeQuotasRequest):
    """Like its base class, but requires the `describe_configs` permission instead of `describe`, as in Kafka."""


class AlterClientQuotaRequest(AlterQuotaRequest):
    """Like its base class, but requires the `alter_configs` permission instead of `alter`, as in Kafka."""
