"""Administrative messages about brokers, partitions, leaders, cluster-wide configuration and Raft."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, field

from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.core import (
    NO_EPOCH,
    Configs,
    ConfigValue,
    Epoch,
    Id,
    Message,
    Millis,
    Name,
    Names,
    Number,
    PartitionRef,
    PartitionResult,
)

Position = Annotated[list[str | int], Meta(min_length=2, max_length=2)]
"""Topic name and partition number, where a page ends."""
Reason = Annotated[str, Meta(max_length=1000)]

# -- describe_cluster (12) --------------------------------------------------------------------------------


class DescribeClusterRequest(Message):
    """Nothing to say: there is one cluster."""


class EndpointInfo(Message):
    """Where a broker listens for one purpose."""

    host: str
    port: int


class BrokerDescription(Message):
    """A registered broker. `host` and `port` are the address as this client should use it; `fenced`: nobody heard it
    for a session, it leads nothing (M2). `leads`, `replicas`, `in_sync` count partitions."""

    broker_id: int
    host: str
    port: int
    rack: str = ""
    fenced: bool = False
    incarnation: int = 0
    level: int = 1
    endpoints: dict[str, EndpointInfo] = field(default_factory=dict)
    leads: int = 0
    replicas: int = 0
    in_sync: int = 0
    voter: bool = True
    draining: bool = False
    disk_full: bool = False
    disk_stalled: bool = False


class DescribeClusterResponse(Message):
    """As the broker that was asked sees it, at metadata `index`. `controller` leads Raft; the numbers count
    partitions."""

    cluster_id: str
    index: int
    controller: int | None
    brokers: list[BrokerDescription]
    feature_level: int = 1
    topics: int = 0
    partitions: int = 0
    leaderless: int = 0
    under_min_isr: int = 0
    under_replicated: int = 0
    reassigning: int = 0


# -- describe_partitions (13) -----------------------------------------------------------------------------


class DescribePartitionsRequest(Message):
    """Partitions of these topics (None = all) by name and number, in pages: `after` as `next_page`. `led_only`: those
    that the broker asked leads. `unhealthy_only`: those with a problem."""

    topics: Names | None = None
    after: Position | None = None
    led_only: bool = False
    unhealthy_only: bool = False


class FollowerInfo(Message):
    """A replica other than the leader, as the leader sees it. `matched`: it holds the leader's records below this
    offset; -1 = not known. `caught_up_ms`: how long ago it had all that the leader had."""

    broker_id: int
    in_sync: bool = False
    fenced: bool = False
    matched: int = -1
    lag_records: int = -1
    caught_up_ms: int = -1


class Problem(Message):
    """What is wrong with a partition. `kind`: `offline`, `leaderless`, `under-min-isr`, `under-replicated`,
    `follower-lag` or `reassignment-stuck`."""

    kind: str
    reason: str


class PartitionDescription(Message):
    """Leadership of a partition, and why it is unhealthy. Only its leader knows the watermarks and how
    far its followers are; elsewhere these are -1."""

    topic: str
    topic_id: int
    partition: int
    leader: int | None
    leader_epoch: int
    partition_epoch: int
    replicas: list[int]
    isr: list[int]
    elr: list[int] = field(default_factory=list)
    min_insync: int = 1
    recovery_epoch: int = NO_EPOCH
    data_loss_possible: bool = False
    high_watermark: int = -1
    log_end_offset: int = -1
    followers: list[FollowerInfo] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)
    adding: list[int] = field(default_factory=list)
    removing: list[int] = field(default_factory=list)
    """Those of `replicas` that a reassignment is adding, and those that it will remove."""

    @property
    def under_replicated(self) -> bool:
        """Whether fewer replicas are in sync than the replication factor, which excludes new replicas."""
        return len(self.isr) < len(self.replicas) - len(self.adding)


class DescribePartitionsResponse(Message):
    """A page may be empty and have a next one."""

    index: int
    partitions: list[PartitionDescription]
    next_page: Position | None = None


# -- elect_leaders (14) -----------------------------------------------------------------------------------


class Election(PartitionRef):
    """`leader_epoch` as it was seen, or -1."""

    leader_epoch: Epoch = NO_EPOCH


class ElectLeadersRequest(Message):
    """Let the first replica of each partition lead again (M8)."""

    partitions: Annotated[list[Election], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class ElectionResult(PartitionResult):
    """Who leads now; `changed` False = it led before (with `validate_only`: whether it would change)."""

    leader: int | None = None
    leader_epoch: int = NO_EPOCH
    changed: bool = False


class ElectLeadersResponse(Message):
    """One result per partition, in order."""

    partitions: list[ElectionResult]


# -- recover_partition (15) -------------------------------------------------------------------------------


class RecoverPartitionRequest(PartitionRef):
    """M5: accept what `broker_id` still has of a partition that nobody may lead; records may be lost. Epochs and the
    broker's incarnation are those that were looked at: it is done at exactly these or not at all."""

    leader_epoch: Id = 0
    partition_epoch: Id = 0
    broker_id: Number = 0
    incarnation: Id = 0
    reason: Reason = ""
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class RecoverPartitionResponse(Message):
    """The leader epoch that begins with it."""

    leader: int
    leader_epoch: int


# -- acknowledge_loss (56) --------------------------------------------------------------------------------


class AcknowledgeLossRequest(PartitionRef):
    """M5: clear `data_loss_possible`, unless the partition was recovered again after `recovery_epoch`."""

    recovery_epoch: Id = 0
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AcknowledgeLossResponse(Message):
    """`changed` is false if the loss was already acknowledged."""

    changed: bool = False


# -- describe_configs (16), alter_configs (17): cluster-wide -----------------------------------------------


class DescribeConfigsRequest(Message):
    """Cluster-wide values of topic configurations; those of a topic are in `describe_topics`."""


class DescribeConfigsResponse(Message):
    """What a topic has that sets nothing itself; origin `cluster`, `broker` (its configuration file) or `default`."""

    configs: dict[str, ConfigValue]


class AlterConfigsRequest(Message):
    """Values to set, keys to put back; `expected` names what keys must be set to cluster-wide before (null = not set),
    or is null: no comparison."""

    set_configs: Configs = field(default_factory=dict)
    remove_configs: Annotated[list[Name], Meta(max_length=100)] = field(default_factory=list)
    expected: Annotated[dict[Name, str | None], Meta(max_length=100)] | None = None
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AlterConfigsResponse(Message):
    """Everything that is set cluster-wide now (with `validate_only`: would be)."""

    configs: dict[str, str]


# -- describe_raft (18), transfer_raft (19) ---------------------------------------------------------------


class DescribeRaftRequest(Message):
    """Of the broker that is asked."""


class VoterInfo(Message):
    """A voter. `matched`: the last entry that it has, as the leader knows; -1 = not known here."""

    node_id: int
    matched: int = -1


class DescribeRaftResponse(Message):
    """`role`: `leader`, `candidate`, `follower` ...; `full` False = it rejoins and does not vote. Indexes of entries:
    `base` (all before is in the snapshot), `durable`, `last`, `commit`; `applied` is the last command applied.
    `differs_from`: the brokers whose metadata had another checksum at the same index."""

    node_id: int
    role: str
    term: int
    leader: int | None
    commit: int
    applied: int
    has_lease: bool = False
    full: bool = True
    base: int = 0
    durable: int = 0
    last: int = 0
    pending_proposals: int = 0
    writer_stalled: bool = False
    voters: list[VoterInfo] = field(default_factory=list)
    observers: list[VoterInfo] = field(default_factory=list)
    differs_from: list[int] = field(default_factory=list)


class TransferRaftRequest(Message):
    """Asked of the Raft leader: let `target` lead (null = whoever is best)."""

    target: Number | None = None
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class TransferRaftResponse(Message):
    """Who led, and who leads now (with `validate_only`: would)."""

    before: int
    leader: int


# -- alter_broker (55) ------------------------------------------------------------------------------------


class AlterBrokerRequest(Message):
    """Add an observer, start (`drain`) or stop (`resume`) draining it, or remove it (M10)."""

    broker_id: Number
    action: Literal["add", "drain", "resume", "remove"]
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AlterBrokerResponse(Message):
    """`changed` is false if the broker was already in that state."""

    changed: bool
