"""Administrative messages about brokers, partitions, leaders, cluster-wide configuration and Raft."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, field

from flyq.model.limits import MAX_BROKERS, MAX_PARTITIONS_PER_REQUEST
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
"""The topic name and partition number at which a page of results ends."""
Reason = Annotated[str, Meta(max_length=1000)]

# -- describe_cluster (12) --------------------------------------------------------------------------------


class DescribeClusterRequest(Message):
    """Requests the cluster's brokers and partition counts."""


class EndpointInfo(Message):
    """The address of one of a broker's listeners."""

    host: str
    port: int


class BrokerDescription(Message):
    """A registered broker. `host` and `port` are the address that this client should use.

    A `fenced` broker has missed its heartbeats for a session timeout, and leads nothing (M2). `leads`, `replicas` and
    `in_sync` count the partitions that the broker leads, holds a replica of, and is in sync for. `incarnation`
    identifies the broker's current run, and `level` is the highest feature level that it supports. A `voter` votes in
    Raft. A `draining` broker gets no new replicas.

    If the broker is much slower than the others, `slow` is the likely cause: `disk`, `cpu` or `network`. If it is out
    of the path of writes, `demoted` is `operator` or `automatic`. Both are otherwise empty. While its automatic
    demotion is suspended, `suspension` is the reason, `cancelled` or `ineffective`, and `suspension_ms` the time left.
    """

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
    slow: str = ""
    demoted: str = ""
    suspension: str = ""
    suspension_ms: int = 0


class DescribeClusterResponse(Message):
    """The cluster as the responding broker sees it. `index` is the Raft index of that broker's metadata.

    `controller` is the Raft leader. The fields from `partitions` to `reassigning` count partitions.
    `unregistered` are the ids of the members that have never started. `created_since_0_9` is always true.
    It remains because `Admin.describe_cluster` of 0.12.0 returns it.
    """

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
    transactional_ids: int = 0
    unregistered: list[int] = field(default_factory=list)
    created_since_0_9: bool = False


# -- describe_partitions (13) -----------------------------------------------------------------------------


class DescribePartitionsRequest(Message):
    """Describes partitions in pages, ordered by topic name and partition number.

    Attributes:
        topics: None means all topics.
        after: The previous response's `next_page`.
        led_only: Include only partitions that the receiving broker leads.
        unhealthy_only: Include only partitions with a problem.
    """

    topics: Names | None = None
    after: Position | None = None
    led_only: bool = False
    unhealthy_only: bool = False


class FollowerInfo(Message):
    """A follower as its leader sees it. -1 means unknown.

    The follower has the leader's records below the offset `matched`, and was last fully caught up `caught_up_ms` ago.
    """

    broker_id: int
    in_sync: bool = False
    fenced: bool = False
    matched: int = -1
    lag_records: int = -1
    caught_up_ms: int = -1


class Problem(Message):
    """What is wrong with a partition. `kind`: `offline`, `leaderless`, `under-min-isr`, `under-replicated`,
    `follower-lag`, `importing`, `standby` or `reassignment-stuck`."""

    kind: str
    reason: str


class PartitionDescription(Message):
    """A partition's leader, replicas and problems.

    Only the leader knows the high watermark, the log end and the followers' progress. Other brokers report -1.
    `recovery_epoch` is the leader epoch of the last election that may have lost records, or -1 (M5).
    """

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
    """`adding` and `removing` list the replicas that a reassignment is adding, and those that it will remove."""

    @property
    def under_replicated(self) -> bool:
        """Whether fewer replicas are in sync than the replication factor, which does not count `adding`."""
        return len(self.isr) < len(self.replicas) - len(self.adding)


class DescribePartitionsResponse(Message):
    """One page of partitions. An empty page need not be the last. `index` is the metadata's Raft index."""

    index: int
    partitions: list[PartitionDescription]
    next_page: Position | None = None


# -- elect_leaders (14) -----------------------------------------------------------------------------------


class Election(PartitionRef):
    """A partition whose preferred leader is to be elected. `leader_epoch` is the epoch that the caller saw, or -1."""

    leader_epoch: Epoch = NO_EPOCH


class ElectLeadersRequest(Message):
    """Elects the preferred leader, which is the first replica, of each partition (M8)."""

    partitions: Annotated[list[Election], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class ElectionResult(PartitionResult):
    """The current leader, and whether the request changed it (with `validate_only`, whether it would)."""

    leader: int | None = None
    leader_epoch: int = NO_EPOCH
    changed: bool = False


class ElectLeadersResponse(Message):
    """One result per partition, in order."""

    partitions: list[ElectionResult]


# -- recover_partition (15) -------------------------------------------------------------------------------


class RecoverPartitionRequest(PartitionRef):
    """Elects `broker_id` for a leaderless partition, and accepts the loss of any records that it lacks (M5).

    The epochs and `incarnation`, which identifies the broker's current run, are the values that the operator saw. The
    request fails if any of them has changed.
    """

    leader_epoch: Id = 0
    partition_epoch: Id = 0
    broker_id: Number = 0
    incarnation: Id = 0
    reason: Reason = ""
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class RecoverPartitionResponse(Message):
    """The new leader and its leader epoch."""

    leader: int
    leader_epoch: int


# -- acknowledge_loss (56) --------------------------------------------------------------------------------


class AcknowledgeLossRequest(PartitionRef):
    """Clears `data_loss_possible`, unless the partition was recovered again after `recovery_epoch` (M5)."""

    recovery_epoch: Id = 0
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AcknowledgeLossResponse(Message):
    """`changed` is false if the loss was already acknowledged."""

    changed: bool = False


# -- describe_configs (16), alter_configs (17): cluster-wide -----------------------------------------------


class DescribeConfigsRequest(Message):
    """Requests the cluster-wide topic defaults. For one topic's configuration, use `describe_topics`."""


class DescribeConfigsResponse(Message):
    """The values that topics inherit. Their origin is `cluster`, `broker` (its configuration file) or `default`."""

    configs: dict[str, ConfigValue]


class AlterConfigsRequest(Message):
    """Sets and removes cluster-wide topic defaults.

    `expected`, if given, holds the values that settings must have now for the change to apply. None means unset.
    """

    set_configs: Configs = field(default_factory=dict)
    remove_configs: Annotated[list[Name], Meta(max_length=100)] = field(default_factory=list)
    expected: Annotated[dict[Name, str | None], Meta(max_length=100)] | None = None
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AlterConfigsResponse(Message):
    """All cluster-wide values after the change (with `validate_only`, as they would be).

    `warnings` describes settings that were accepted, but do not work on this broker.
    """

    configs: dict[str, str]
    warnings: list[str] = field(default_factory=list)


# -- describe_raft (18), transfer_raft (19) ---------------------------------------------------------------


class DescribeRaftRequest(Message):
    """Requests the Raft state of the receiving broker."""


class VoterInfo(Message):
    """A voter or observer. `matched` is the index of its last entry, or -1 if the responding broker does not know."""

    node_id: int
    matched: int = -1


class DescribeRaftResponse(Message):
    """The Raft state of one broker.

    Attributes:
        role: Such as `leader`, `candidate` or `follower`.
        commit: The index of the last committed entry.
        applied: The index of the last applied command.
        full: Whether the broker is a full member. False while it rejoins the cluster and does not vote.
        base: The index at which the log starts. Earlier entries are only in the snapshot.
        durable: The index of the last entry on disk.
        last: The index of the last entry in the log.
        writer_stalled: Whether writing the Raft state to disk has stalled.
        differs_from: The brokers whose metadata checksum differed from this broker's at the same index.
    """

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
    """Transfers Raft leadership to `target`, or to the best candidate if None."""

    target: Number | None = None
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class TransferRaftResponse(Message):
    """`before` is the previous Raft leader, and `leader` the new one (with `validate_only`, the one to be chosen)."""

    before: int
    leader: int


# -- alter_voters (57) ------------------------------------------------------------------------------------


class AlterVotersRequest(Message):
    """Asks the controller to make these brokers the Raft voters (M16). `allow_even` also accepts two or four."""

    voters: Annotated[list[Number], Meta(max_length=MAX_BROKERS)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False
    allow_even: bool = False


class VoterStep(Message):
    """Adds or removes one voter, or transfers Raft leadership to it."""

    action: Literal["add", "remove", "transfer"]
    broker_id: int


class AlterVotersResponse(Message):
    """The voters `before` and after the `steps`, which are only planned if the request has `validate_only`."""

    before: list[int]
    voters: list[int]
    steps: list[VoterStep]


# -- alter_broker (55) ------------------------------------------------------------------------------------


class AlterBrokerRequest(Message):
    """Adds or removes an observer, which is a broker that does not vote in Raft (M10).

    The action `drain` starts draining the observer, so that it gets no new replicas, and `resume` stops draining it.
    `demote` takes any broker out of the path of writes, and `cancel-demotion` returns it (M21). That suspends its
    automatic demotion (B15): for `suspend_ms`, or by default for an hour if it was demoted.
    """

    broker_id: Number
    action: Literal["add", "drain", "resume", "remove", "demote", "cancel-demotion"]
    timeout_ms: Millis = 30_000
    validate_only: bool = False
    suspend_ms: Millis | None = None


class AlterBrokerResponse(Message):
    """`changed` is false if the broker was already in that state."""

    changed: bool
