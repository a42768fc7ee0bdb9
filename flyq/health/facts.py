"""What the checks know about a cluster: the brokers' responses, and the requests that failed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple

import msgspec

from flyq.health.client_problems import ClientNotice
from flyq.health.voters import current_voters
from flyq.model.errors import FlyqError
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages.compaction import CompactionInfo
from flyq.model.messages.core import ConfigValue, TopicDescription, TopicInfo
from flyq.model.messages.history import GroupPartitionReport, GroupTrend, WaitingDeadLetters
from flyq.model.messages.index import IndexInfo
from flyq.model.messages.offset import GroupListing, WaitingClients
from flyq.model.messages.transaction import TransactionInfo
from flyq.model.reports.lag_rows import LagTotal, PartitionLag
from flyq.model.units import short_seconds
from flyq.version import __version__


class Cause(StrEnum):
    """Why a connection failed."""

    NAME_RESOLUTION = "name resolution"
    REFUSED = "refused"
    TIMEOUT = "timeout"
    CERTIFICATE_NAME = "certificate name"
    CERTIFICATE_REJECTED = "certificate rejected"
    CREDENTIALS_REFUSED = "credentials refused"
    CONNECTION_LIMIT = "connection limit"
    OTHER = "other"


class Probe(msgspec.Struct):
    """The result of connecting to an address: the broker's identity, or an error message and its class name.

    `expected` is the ID of the broker that should respond, or None for any broker. `timed_out` means that there was no
    response, so the broker may only be slow. `loopback` means that the address leads to this machine's loopback.
    """

    address: str
    expected: int | None = None
    broker_id: int | None = None
    cluster_id: str = ""
    version: str = ""
    took_ms: float = 0.0
    error: str = ""
    error_name: str = ""
    timed_out: bool = False
    cause: Cause | None = None
    loopback: bool = False

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0].strip("[]")


class SplitKeys(msgspec.Struct):
    """`split` of a topic's `sampled` keys are in several partitions, where the partitioners `hashes` place them."""

    topic: str
    partitioner: str
    sampled: int
    split: int
    hashes: tuple[str, ...]
    may_be_chance: bool


class KeyFacts(msgspec.Struct):
    """`unread` has the topics that could not be sampled, with the reason."""

    split: list[SplitKeys] = []
    unread: dict[str, str] = {}


class UndoneDeletion(msgspec.Struct):
    """A partition whose log begins at `leader_start` on its leader, but at `follower_start` on an in-sync follower."""

    topic: str
    partition: int
    leader_start: int
    follower: int
    follower_start: int


class ClockSkew(NamedTuple):
    """The clock of `broker` is `ahead_ms` ahead of that of the broker `reference`."""

    broker: int
    reference: int
    ahead_ms: int

    @property
    def observation(self) -> str:
        direction = "ahead of" if self.ahead_ms > 0 else "behind"
        return f"its clock is {short_seconds(abs(self.ahead_ms) / 1000)} {direction} that of broker {self.reference}"


class BrokerFacts(msgspec.Struct):
    """A broker's diagnostics (`about`), or the error in fetching them.

    The broker's clock is `ahead_ms` ahead of the local clock, plus or minus `unsure_ms`. These field names appear in
    the output of `flyq doctor --bundle`.
    """

    about: b.DescribeBrokerResponse | None = None
    ahead_ms: float = 0.0
    unsure_ms: float = 0.0
    error: str = ""
    timed_out: bool = False

    @classmethod
    def of(cls, response: b.DescribeBrokerResponse | FlyqError) -> BrokerFacts:
        return cls(error=response.message) if isinstance(response, FlyqError) else cls(response)


class Facts(msgspec.Struct, dict=True):
    """All collected diagnostics. A collector fills only what its view needs, and changes nothing after a check has run.

    `cluster` is None if the cluster could not be described. `partitions` holds only unhealthy partitions, `lagging`
    only the committed offsets that have lag, and `indexes` only indexes that do not cover their whole log. The integers
    in `brokers`, `raft`, `compaction`, `indexes` and `metrics` are broker IDs. `failed_checks` maps each failed request
    to its error. `accelerator_problem` says why FlyQ's compiled extension is unavailable on this machine, if it is.
    """

    now_ms: int = 0
    version: str = __version__
    bootstrap: list[Probe] = []
    advertised: list[Probe] = []
    cluster: c.DescribeClusterResponse | None = None
    brokers: dict[int, BrokerFacts] = {}
    raft: dict[int, c.DescribeRaftResponse] = {}
    partitions: list[c.PartitionDescription] = []
    topics: list[TopicDescription] = []
    cluster_configs: dict[str, ConfigValue] = {}
    groups: list[GroupListing] = []
    lagging: list[PartitionLag] = []
    unmeasured_groups: list[bytes] = []
    """The groups that `lagging` does not fully cover, because the cluster has too many groups or offsets."""
    queues: list[GroupTrend] = []
    dead_letters: list[WaitingDeadLetters] = []
    compaction: list[tuple[int, CompactionInfo]] = []
    indexes: list[tuple[int, IndexInfo]] = []
    metrics: dict[int, str] = {}
    failed_checks: dict[str, str] = {}
    accelerator_problem: str | None = None
    undone_deletions: list[UndoneDeletion] = []
    transactions: list[TransactionInfo] = []
    """Only transactions that are open or wait for markers."""
    raft_timed_out: list[int] = []
    """The brokers that did not report their Raft status in time."""
    keys: KeyFacts = msgspec.field(default_factory=KeyFacts)
    credential_expiries: dict[str, int] = {}
    """When this command's own `client certificate`, `token` or `password` expires, in milliseconds since the epoch."""
    credential_starts: dict[str, int] = {}
    """When those credentials were issued; 0 or absent if that is unknown."""
    waiting_clients: list[tuple[bytes, WaitingClients]] = []
    """The groups in which clients wait for the members of the other protocol to leave."""
    denied: dict[str, set[str]] = {}
    """Each message with which a broker denied a request, and the checks that were denied."""
    hidden_topics: int = 0
    """The number of topics that `topics` omits, because this client may not describe them."""
    group_partitions: Sequence[GroupPartitionReport] = ()
    client_notices: Sequence[ClientNotice] = ()
    consumer_groups: Sequence[GroupTrend] = ()
    stopped_groups: Sequence[bytes] = ()
    unreadable_topics: set[str] = set()
    """The topics in which the age of a lag is unknown, because this client may not read them."""
    owners: dict[bytes, dict[str, bytes]] = {}
    """For each group with lag, the member to which each partition, such as `orders-0`, is assigned."""
    recently_committed: set[bytes] = set()
    """The groups with lag that have committed in the last minute."""
    lacks_controller: bool = False
    """Whether the metadata names no controller. For a client that may not describe `cluster`."""
    known_voters: Sequence[int] = ()
    """The voters according to one broker, for a collector that does not fill `raft`."""
    silent_brokers: set[int] = set()
    """The brokers that did not respond, for a collector that does not fill `brokers`."""
    listed_topics: Sequence[TopicInfo] | None = None
    """The topics' leaders and replicas. They are needed only without a controller, and unless `topics` is filled."""
    skews: Sequence[ClockSkew] = ()
    lags_by_leader: Mapping[int, Sequence[GroupTrend]] = {}

    @property
    def voters(self) -> Sequence[int]:
        return self.known_voters or current_voters(self.raft.values())

    @property
    def unresponsive(self) -> set[int]:
        """The brokers from which no diagnostics have arrived, although they were permitted."""
        failed = {number for number, it in self.brokers.items() if it.about is None and it.error not in self.denied}
        return failed | self.silent_brokers

    @property
    def has_all_topics(self) -> bool:
        """Whether `topics` is complete, so that a check may draw a conclusion about all partitions."""
        return "topics" not in self.failed_checks and not self.hidden_topics

    def broker_descriptions(self) -> dict[int, b.DescribeBrokerResponse]:
        """Return the diagnostics of the brokers that have responded."""
        return {number: broker.about for number, broker in sorted(self.brokers.items()) if broker.about is not None}

    @cached_property
    def reported_lags(self) -> defaultdict[bytes, LagTotal]:
        """Each group's lag as the leaders see it."""
        totals: defaultdict[bytes, LagTotal] = defaultdict(LagTotal)
        for part in (*self.consumer_groups, *self.queues):
            totals[part.group].add_trend(part)
        for listing in self.groups:
            totals[listing.group].expect(listing.partitions, listing.uncommitted)
        return totals

    def record_failure(self, check: str, reason: str, broker: int | None = None, *, is_denial: bool = False) -> None:
        self.failed_checks[check if broker is None else f"{check} of broker {broker}"] = reason
        if is_denial:
            self.denied.setdefault(reason, set()).add(check)
