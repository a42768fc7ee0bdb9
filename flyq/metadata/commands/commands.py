"""Metadata commands, encoded as strict CBOR maps with the command name under `type`.

Decoding bounds every length and number; handlers do the checks that depend on state. Unknown commands and fields are
rejected, so that a broker never applies a command that it only partly understands (M9).
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flyq.metadata.commands.field_types import MAX_ID as MAX_ID
from flyq.metadata.commands.field_types import Epoch, PartitionName, PartitionNumber, TimeMs, TopicId
from flyq.metadata.commands.group_commands import GroupCommand
from flyq.metadata.commands.remote_commands import RemoteCommand
from flyq.metadata.commands.security_commands import SecurityCommand
from flyq.metadata.commands.transaction_commands import ChangeTransactions
from flyq.model import cbor
from flyq.model.errors import InvalidRequest
from flyq.model.limits import (
    MAX_BROKERS,
    MAX_COMMAND_BYTES,
    MAX_CONFIG_VALUE,
    MAX_PARTITIONS_PER_CLUSTER,
    MAX_PARTITIONS_PER_TOPIC,
    MAX_TOPIC_NAME,
)
from flyq.model.messages.managed import ManagedKeys
from flyq.model.slow_broker import Cause
from flyq.model.standby import StandbyMarker

MAX_BROKER_ID = 2**31 - 1
MAX_PRODUCER_EPOCH = 32_767
"""The producer epoch is an i16 in the batch header."""
MAX_PRODUCER_IDS_PER_BLOCK = 100_000
MAX_SKIPPED_EPOCH = 2**30
"""No command skips beyond this leader epoch, which leaves room for later elections in 32 bits."""
MAX_PARTITIONS_PER_COMMAND = 5_000
"""Bounds the work of one command. Longer lists of partitions are split over several commands."""

BrokerId: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_BROKER_ID)]
BrokerKey: TypeAlias = Annotated[str, Meta(max_length=10, pattern=r"^[0-9]+\Z")]
"""A broker's id in decimal: the keys of a strict CBOR map are strings."""
Incarnation: TypeAlias = Annotated[int, Meta(ge=1, le=MAX_ID)]
"""A number that identifies one run of a broker, and increases when the broker restarts."""
Nonce: TypeAlias = Annotated[bytes, Meta(min_length=8, max_length=32)]
Level: TypeAlias = Annotated[int, Meta(ge=1, le=10_000)]
"""A feature level: the version number that determines which features the cluster may use (M9)."""

Count: TypeAlias = Annotated[int, Meta(ge=-(2**31), le=2**31 - 1)]
ConfigName: TypeAlias = Annotated[str, Meta(max_length=200)]
ConfigValue: TypeAlias = Annotated[str, Meta(max_length=MAX_CONFIG_VALUE)]
Configs: TypeAlias = Annotated[dict[ConfigName, ConfigValue], Meta(max_length=200)]
Assignment: TypeAlias = Annotated[
    list[Annotated[list[BrokerId], Meta(max_length=MAX_BROKERS)]], Meta(max_length=MAX_PARTITIONS_PER_TOPIC)
]
"""The replicas of each new partition, which override automatic placement. Needs feature level 5."""


class CreateTopic(msgspec.Struct, frozen=True, tag="create-topic", forbid_unknown_fields=True):
    """M7: create a topic, whose id is the Raft index of this command. `time_ms` is the proposer's wall clock."""

    name: Annotated[str, Meta(max_length=4 * MAX_TOPIC_NAME)]
    partitions: Count
    replication_factor: Count
    configs: Configs = {}
    time_ms: TimeMs = 0
    replicas: Assignment | msgspec.UnsetType = msgspec.UNSET


class DeleteTopic(msgspec.Struct, frozen=True, tag="delete-topic", forbid_unknown_fields=True, omit_defaults=True):
    """M7: delete a topic. `time_ms` is the proposer's wall clock, for the tombstones of committed offsets."""

    topic_id: TopicId
    time_ms: TimeMs = 0


class AlterTopicConfigs(msgspec.Struct, frozen=True, tag="alter-topic-configs", forbid_unknown_fields=True):
    """M5, M7: set and remove a topic's configuration keys.

    If `expected` is given, the command applies only if those keys now have those values. None means an unset key.
    """

    topic_id: TopicId
    set: Configs = {}
    remove: Annotated[list[ConfigName], Meta(max_length=200)] = []
    expected: Annotated[dict[ConfigName, ConfigValue | None], Meta(max_length=200)] | None = None


class AddPartitions(msgspec.Struct, frozen=True, tag="add-partitions", forbid_unknown_fields=True):
    """M7: grow a topic to `count_total` partitions, if it now has `expected_count`."""

    topic_id: TopicId
    count_total: Count
    expected_count: Annotated[int, Meta(ge=1, le=MAX_PARTITIONS_PER_TOPIC)]
    replicas: Assignment | msgspec.UnsetType = msgspec.UNSET


class BrokerEndpoint(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Host name or address, and port."""

    host: Annotated[str, Meta(min_length=1, max_length=255, pattern=r"^[!-~]+\Z")]
    port: Annotated[int, Meta(ge=1, le=65535)]


class RegisterBroker(
    msgspec.Struct, frozen=True, tag="register-broker", forbid_unknown_fields=True, omit_defaults=True
):
    """M1: register a new incarnation of a broker, identified by (`incarnation`, `nonce`).

    Attributes:
        tried: The (incarnation, nonce) pairs that this data directory may have registered, starting with the last one
            that the broker saw applied (B1). If the current registration is not among them, the directory was replaced.
        lossy: Partitions whose replica may have lost records that it had acknowledged (B3).
        damaged: Partitions whose replica is corrupt.
        level: The highest feature level that the broker supports (M9).
    """

    broker_id: BrokerId
    incarnation: Incarnation
    nonce: Nonce
    endpoints: Annotated[
        dict[Annotated[str, Meta(min_length=1, max_length=32, pattern=r"^[a-z0-9-]+\Z")], BrokerEndpoint],
        Meta(max_length=8),
    ]
    rack: Annotated[str, Meta(min_length=1, max_length=100)] | None = None
    tried: Annotated[list[tuple[Incarnation, Nonce]], Meta(max_length=1000)] = []
    lossy: Annotated[list[PartitionName], Meta(max_length=MAX_PARTITIONS_PER_CLUSTER)] = []
    damaged: Annotated[list[PartitionName], Meta(max_length=MAX_PARTITIONS_PER_CLUSTER)] = []
    level: Level = 1


class FenceBroker(msgspec.Struct, frozen=True, tag="fence-broker", forbid_unknown_fields=True):
    """M2: fence a broker whose heartbeats have been missing for a session timeout."""

    broker_id: BrokerId
    incarnation: Incarnation


class UnfenceBroker(msgspec.Struct, frozen=True, tag="unfence-broker", forbid_unknown_fields=True):
    """M2: unfence a broker whose heartbeats have resumed."""

    broker_id: BrokerId
    incarnation: Incarnation


class SetDiskState(msgspec.Struct, frozen=True, tag="set-disk-state", forbid_unknown_fields=True):
    """M12: a broker reports whether its disk is full or stalled. Needs feature level 6."""

    broker_id: BrokerId
    incarnation: Incarnation
    full: bool
    stalled: bool


class DemoteBroker(msgspec.Struct, frozen=True, tag="demote-broker", forbid_unknown_fields=True):
    """M21: an operator demotes a broker, or ends its demotion of either kind. Needs feature level 13."""

    broker_id: BrokerId
    demoted: bool


class MarkSlow(msgspec.Struct, frozen=True, tag="mark-slow", forbid_unknown_fields=True):
    """M21: the controller marks a broker as slow, or clears the mark with an empty `cause`. Needs feature level 13."""

    broker_id: BrokerId
    incarnation: Incarnation
    cause: Cause


class AddBroker(msgspec.Struct, frozen=True, tag="add-broker", forbid_unknown_fields=True):
    """M10: allow a broker to join as an observer, which does not vote in Raft."""

    broker_id: BrokerId


class DrainBroker(msgspec.Struct, frozen=True, tag="drain-broker", forbid_unknown_fields=True):
    """M10: stop or resume placing new replicas on an observer."""

    broker_id: BrokerId
    draining: bool


class RemoveBroker(msgspec.Struct, frozen=True, tag="remove-broker", forbid_unknown_fields=True):
    """M10: remove a drained broker permanently."""

    broker_id: BrokerId


class AbandonBrokers(msgspec.Struct, frozen=True, tag="abandon-brokers", forbid_unknown_fields=True):
    """M17: continue without these brokers, at feature level 9 or higher. A restore names none (M20)."""

    lost: Annotated[list[BrokerId], Meta(max_length=MAX_BROKERS)]
    skipped_epochs: Epoch


class IsrProposal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One partition of an `AlterIsr`. `incarnations` has each `isr` broker's incarnation, as known to the leader."""

    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch
    partition_epoch: Epoch
    isr: Annotated[list[BrokerId], Meta(max_length=MAX_BROKERS)]
    incarnations: Annotated[dict[BrokerKey, Incarnation], Meta(max_length=MAX_BROKERS)] = {}


class AlterIsr(msgspec.Struct, frozen=True, tag="alter-isr", forbid_unknown_fields=True):
    """M3: change the ISRs of partitions that `broker_id` leads. Each proposal is validated independently."""

    broker_id: BrokerId
    proposals: Annotated[list[IsrProposal], Meta(max_length=MAX_PARTITIONS_PER_COMMAND)]


class PartitionAtEpoch(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A partition, and the leader epoch that must be current for the command to apply."""

    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch


class AdoptEpochs(msgspec.Struct, frozen=True, tag="adopt-epochs", forbid_unknown_fields=True):
    """M17: start a recovery epoch above the `leader_epoch` of each of a broker's sole replicas. Needs level 9."""

    broker_id: BrokerId
    partitions: Annotated[list[PartitionAtEpoch], Meta(max_length=MAX_PARTITIONS_PER_COMMAND)]


class Resign(msgspec.Struct, frozen=True, tag="resign", forbid_unknown_fields=True):
    """M4: resign as the leader of partitions that `broker_id` leads. Each is validated independently."""

    broker_id: BrokerId
    partitions: Annotated[list[PartitionAtEpoch], Meta(max_length=MAX_PARTITIONS_PER_COMMAND)]


class DropReplica(msgspec.Struct, frozen=True, tag="drop-replica", forbid_unknown_fields=True):
    """M4: remove from the ISR and ELR the replicas that `broker_id` found corrupt while running."""

    broker_id: BrokerId
    incarnation: Incarnation
    partitions: Annotated[list[PartitionAtEpoch], Meta(max_length=MAX_PARTITIONS_PER_COMMAND)]


class UncleanRecover(msgspec.Struct, frozen=True, tag="unclean-recover", forbid_unknown_fields=True):
    """M5: an operator elects `broker_id` for a leaderless partition, and accepts losing records the broker lacks."""

    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch
    partition_epoch: Epoch
    broker_id: BrokerId
    incarnation: Incarnation
    operator: Annotated[str, Meta(max_length=200)]
    reason: Annotated[str, Meta(max_length=1000)]


class AcknowledgeLoss(msgspec.Struct, frozen=True, tag="acknowledge-loss", forbid_unknown_fields=True):
    """M5: clear the partition's `data_loss_possible` flag, if `recovery_epoch` is still current.

    Each election that may lose records starts a new recovery epoch. Needs feature level 6.
    """

    topic_id: TopicId
    partition: PartitionNumber
    recovery_epoch: Epoch


class ElectPreferred(msgspec.Struct, frozen=True, tag="elect-preferred", forbid_unknown_fields=True):
    """M8: elect the preferred leaders of partitions. Each is validated independently."""

    partitions: Annotated[list[PartitionAtEpoch], Meta(max_length=MAX_PARTITIONS_PER_COMMAND)]


class PartitionTarget(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The replicas that a partition should have. `replicas=None` cancels a running reassignment.

    If `expected` is set, the change applies only if the partition's replicas equal `expected`. During a reassignment,
    `expected` is compared with the replicas from before that reassignment.
    """

    topic_id: TopicId
    partition: PartitionNumber
    replicas: Annotated[list[BrokerId], Meta(max_length=MAX_BROKERS)] | None
    expected: Annotated[list[BrokerId], Meta(max_length=MAX_BROKERS)] | None = None


class ReassignPartitions(msgspec.Struct, frozen=True, tag="reassign-partitions", forbid_unknown_fields=True):
    """A1, A5: start, change or cancel reassignments.

    `throttle` is in bytes per second: 0 is unlimited, and None keeps a running reassignment's throttle.
    """

    partitions: Annotated[list[PartitionTarget], Meta(max_length=MAX_PARTITIONS_PER_COMMAND)]
    throttle: Annotated[int, Meta(ge=0, le=MAX_ID)] | None = None
    time_ms: TimeMs = 0


class AlterClusterConfigs(msgspec.Struct, frozen=True, tag="alter-cluster-configs", forbid_unknown_fields=True):
    """Change the cluster-wide topic defaults. The fields are as in `AlterTopicConfigs`."""

    set: Configs = {}
    remove: Annotated[list[ConfigName], Meta(max_length=200)] = []
    expected: Annotated[dict[ConfigName, ConfigValue | None], Meta(max_length=200)] | None = None


class AlterBrokerConfigs(msgspec.Struct, frozen=True, tag="alter-broker-configs", forbid_unknown_fields=True):
    """A8: change a broker's replication throttles. `broker_id` -1 changes the defaults. Needs feature level 6."""

    broker_id: Annotated[int, Meta(ge=-1, le=MAX_BROKER_ID)]
    set: Configs = {}
    remove: Annotated[list[ConfigName], Meta(max_length=200)] = []


class AllocateProducerIds(msgspec.Struct, frozen=True, tag="allocate-producer-ids", forbid_unknown_fields=True):
    """M6: allocate a block of `count` ids, which the broker assigns to producers."""

    broker_id: BrokerId
    count: Annotated[int, Meta(ge=1, le=MAX_PRODUCER_IDS_PER_BLOCK)]


class BumpProducerEpoch(msgspec.Struct, frozen=True, tag="bump-producer-epoch", forbid_unknown_fields=True):
    """M6: give the producer an epoch higher than `epoch`, or a new id after epoch 32,767."""

    producer_id: Annotated[int, Meta(ge=0, le=MAX_ID)]
    epoch: Annotated[int, Meta(ge=0, le=MAX_PRODUCER_EPOCH)]


class SetFeatureLevel(msgspec.Struct, frozen=True, tag="set-feature-level", forbid_unknown_fields=True):
    """M9: raise the cluster's feature level."""

    level: Level


class AlterManaged(msgspec.Struct, frozen=True, tag="alter-managed", forbid_unknown_fields=True):
    """Remove, then add, keys of what `flyq admin apply` manages (M15). Needs feature level 9."""

    add: ManagedKeys
    remove: ManagedKeys


class RecordBackup(msgspec.Struct, frozen=True, tag="record-backup", forbid_unknown_fields=True):
    """Store when the last backup was completed, by the proposer's wall clock. Needs feature level 8."""

    time_ms: TimeMs


class FreezeTopic(msgspec.Struct, frozen=True, tag="freeze-topic", forbid_unknown_fields=True):
    """M14: close a topic to clients. Needs feature level 8."""

    topic_id: TopicId


class ReplaceTopic(msgspec.Struct, frozen=True, tag="replace-topic", forbid_unknown_fields=True):
    """M14: replace a frozen topic, if its leader epochs add up to `leader_epochs`. Needs feature level 8."""

    topic_id: TopicId
    leader_epochs: Annotated[int, Meta(ge=0, le=MAX_ID)]
    topic: CreateTopic


class ContinueStandby(msgspec.Struct, frozen=True, tag="continue-standby", forbid_unknown_fields=True):
    """M19: replace a standby topic's marker and settings, and add partitions. Needs feature level 12.

    With `backup_id`, the topic becomes an ordinary incomplete restore of that backup.
    """

    topic_id: TopicId
    marker: StandbyMarker
    configs: Configs
    added: AddPartitions | None = None
    backup_id: ConfigValue | None = None


class DeleteStandby(msgspec.Struct, frozen=True, tag="delete-standby", forbid_unknown_fields=True):
    """M19: delete a topic if it is still a standby topic. Needs feature level 12."""

    topic_id: TopicId
    time_ms: TimeMs


class SkipEpochs(msgspec.Struct, frozen=True, tag="skip-epochs", forbid_unknown_fields=True):
    """M20: start this recovery epoch in the partitions of a closed topic that are below it. Needs feature level 13."""

    topic_id: TopicId
    leader_epoch: Annotated[int, Meta(ge=0, le=MAX_SKIPPED_EPOCH)]


Command: TypeAlias = (
    CreateTopic
    | DeleteTopic
    | AlterTopicConfigs
    | AddPartitions
    | RegisterBroker
    | FenceBroker
    | UnfenceBroker
    | SetDiskState
    | DemoteBroker
    | MarkSlow
    | AddBroker
    | DrainBroker
    | RemoveBroker
    | AbandonBrokers
    | AdoptEpochs
    | AlterIsr
    | Resign
    | DropReplica
    | UncleanRecover
    | AcknowledgeLoss
    | ElectPreferred
    | ReassignPartitions
    | AlterClusterConfigs
    | AlterBrokerConfigs
    | AllocateProducerIds
    | BumpProducerEpoch
    | SetFeatureLevel
    | AlterManaged
    | RecordBackup
    | FreezeTopic
    | ReplaceTopic
    | ContinueStandby
    | DeleteStandby
    | SkipEpochs
    | GroupCommand
    | SecurityCommand
    | ChangeTransactions
    | RemoteCommand
)


class _CommandWrapper(msgspec.Struct, frozen=True):
    """Speeds up decoding. msgspec analyses a struct once, but a bare union on each use, which is 50 times slower."""

    command: Command


def encode_command(command: Command) -> bytes:
    """Encode a command. Raises `InvalidRequest` if it exceeds `MAX_COMMAND_BYTES`."""
    data = cbor.encode(msgspec.to_builtins(command, builtin_types=(bytes,)))
    if len(data) > MAX_COMMAND_BYTES:
        raise InvalidRequest(f"the command has {len(data)} bytes; at most {MAX_COMMAND_BYTES} are allowed")
    return data


def decode_command(data: bytes) -> Command:
    """Decode a command. Raises `MalformedCbor` or `InvalidRequest`."""
    if len(data) > MAX_COMMAND_BYTES:
        raise InvalidRequest(f"the command has {len(data)} bytes; at most {MAX_COMMAND_BYTES} are allowed")
    value = cbor.decode(data)
    try:
        return msgspec.convert({"command": value}, _CommandWrapper).command
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"invalid metadata command: {str(error)[:300]}") from None
