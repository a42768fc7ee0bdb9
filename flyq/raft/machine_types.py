"""Inputs and outputs of the Raft machine.

Times are microseconds of a monotonic clock that includes suspend. Indexes start at 1. A node that is not in
`RaftConfig.voters` is an observer (RF20).
"""

from __future__ import annotations

import enum
from typing import TypeAlias

import msgspec

from flyq.model.errors import ConfigError, FlyqError
from flyq.model.limits import (
    MAX_COMMAND_BYTES,
    MAX_PENDING_PROPOSAL_BYTES,
    MAX_UNDURABLE_BYTES,
    RAFT_BATCH_BYTES,
    RAFT_BATCH_ENTRIES,
    RAFT_CHUNK_BYTES,
    RAFT_TAIL_BYTES,
    RAFT_WINDOW_BYTES,
)
from flyq.raft.journal_format import KIND_COMMAND, Entry
from flyq.raft.messages import Message

MS = 1000
"""Microseconds."""


class RaftBroken(FlyqError):
    """The cluster contradicts itself (RF7): the process must end at once, before the damage spreads."""


class Role(enum.Enum):
    """What a node is at the moment."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RaftConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Fixed for the life of a machine. Times in milliseconds (RF16), sizes in bytes."""

    node_id: int
    voters: tuple[int, ...]
    observer: bool = False
    """This node follows the log and is not one of `voters` (RF20)."""
    election_min_ms: int = 1000
    election_max_ms: int = 2000
    heartbeat_ms: int = 100
    fallback_ms: int = 1200
    """A leader without a majority's answers for that long steps down."""
    lease_ms: int = 900
    """Less than `election_min_ms`: clocks need not tick alike (RF10)."""
    writer_stall_ms: int = 2000
    rejoin_ask_ms: int = 200
    founding_wait_ms: int = 5000
    """How long the first election waits for absent voters: time to connect, and one election timeout (RF22)."""
    stall_grace_ms: int = 200
    """After its own stall a node hears others for so long before it judges them (RF10)."""
    max_command_bytes: int = MAX_COMMAND_BYTES
    max_pending_bytes: int = MAX_PENDING_PROPOSAL_BYTES
    batch_bytes: int = RAFT_BATCH_BYTES
    batch_entries: int = RAFT_BATCH_ENTRIES
    window_bytes: int = RAFT_WINDOW_BYTES
    chunk_bytes: int = RAFT_CHUNK_BYTES
    tail_bytes: int = RAFT_TAIL_BYTES
    max_undurable_bytes: int = MAX_UNDURABLE_BYTES

    def validate(self) -> RaftConfig:
        """Itself. Raises `ConfigError` naming what does not fit."""
        if len(set(self.voters)) != len(self.voters) or (self.node_id in self.voters) == self.observer:
            rule = "exclude" if self.observer else "include"
            raise ConfigError(f"voters must be distinct and {rule} node {self.node_id}; got {self.voters}")
        if not 0 < 3 * self.heartbeat_ms <= self.election_min_ms < self.election_max_ms:
            raise ConfigError(
                f"heartbeat {self.heartbeat_ms} ms must be at most a third of the election timeout, "
                f"{self.election_min_ms} to {self.election_max_ms} ms"
            )
        if not self.heartbeat_ms < self.lease_ms <= self.election_min_ms <= self.fallback_ms:
            raise ConfigError(
                f"lease {self.lease_ms} ms <= election timeout {self.election_min_ms} ms <= fallback "
                f"{self.fallback_ms} ms must hold"
            )
        if self.max_command_bytes > self.batch_bytes or self.batch_bytes > self.window_bytes:
            raise ConfigError("the size limits must satisfy command <= batch <= window")
        return self


class SnapshotData(msgspec.Struct, frozen=True):
    """The state after entry `index` of `term`."""

    index: int
    term: int
    body: bytes


class LoadedState(msgspec.Struct, frozen=True):
    """What the store loaded: the durable state of this node. `entries` follow the snapshot (or index 0). `commit` is a
    lower bound of the commit index. `full`: the marker is there; without it the node rejoins (RF18). `loss_accepted`:
    an operator lets it end the rejoin without those that do not answer: acknowledged commands may be lost (RF19)."""

    term: int = 0
    vote: int | None = None
    snapshot: SnapshotData | None = None
    entries: tuple[Entry, ...] = ()
    commit: int = 0
    full: bool = True
    loss_accepted: bool = False
    new: bool = False
    """The files are as `cluster init` or `cluster grow` wrote them (RF22)."""


# -- events: what happens to the machine ----------------------------------------------------------------------


class Tick(msgspec.Struct, frozen=True):
    """Time has passed. Due at `deadline()`; harmless at any time."""


class Received(msgspec.Struct, frozen=True):
    """A message from an authenticated `peer`, over a connection whose hello showed `life`."""

    peer: int
    life: bytes
    message: Message


class Propose(msgspec.Struct, frozen=True):
    """A command to replicate. `ticket` names it in its `Outcome`; `expires_at` is when the caller stops waiting.
    `KIND_NOOP` with no command is a barrier (RF14)."""

    ticket: int
    command: bytes
    expires_at: int
    kind: int = KIND_COMMAND


class StepDone(msgspec.Struct, frozen=True):
    """The writer has finished step `seq` and all before it, durably (RF1). `refused`: that step is a `SaveSnapshot`
    and the disk has no room for it; nothing was written and the node goes on without."""

    seq: int
    generation: int
    refused: bool = False


class SnapshotTaken(msgspec.Struct, frozen=True):
    """The state machine's bytes after the applied entry `index`."""

    index: int
    body: bytes


class PeerUp(msgspec.Struct, frozen=True):
    """A connection with `peer` stands and its hello was read. An older connection is closed before."""

    peer: int
    incarnation: int
    life: bytes
    rejoin: bool


class PeerDown(msgspec.Struct, frozen=True):
    """The connection with `peer` is gone."""

    peer: int


class IncarnationSeen(msgspec.Struct, frozen=True):
    """The metadata names this incarnation of `peer` (RF19)."""

    peer: int
    incarnation: int


class TransferRequest(msgspec.Struct, frozen=True):
    """Clean shutdown: hand leadership over, to `target` or to the best peer (RF8). Nothing on a follower."""

    target: int | None = None


class Stalled(msgspec.Struct, frozen=True):
    """This process did not run for `late` microseconds; sent before what waits in the sockets (RF10)."""

    late: int


Event: TypeAlias = (
    Tick
    | Received
    | Propose
    | StepDone
    | SnapshotTaken
    | PeerUp
    | PeerDown
    | IncarnationSeen
    | TransferRequest
    | Stalled
)


# -- steps: what the writer does, in this order --------------------------------------------------------------------


class AppendGroup(msgspec.Struct, frozen=True):
    """Append entries behind the journal's end, with one fdatasync."""

    seq: int
    generation: int
    entries: tuple[Entry, ...]


class Truncate(msgspec.Struct, frozen=True):
    """Remove the records from `index` on; durable before the next step (RF3b)."""

    seq: int
    generation: int
    index: int


class StoreTerm(msgspec.Struct, frozen=True):
    """Replace the term file (RF4)."""

    seq: int
    generation: int
    term: int
    vote: int | None


class InstallSnapshot(msgspec.Struct, frozen=True):
    """A leader's snapshot: durable, then a journal that starts behind it, with nothing else in it (RF5)."""

    seq: int
    generation: int
    snapshot: SnapshotData


class SaveSnapshot(msgspec.Struct, frozen=True):
    """The node's own snapshot: durable, then the journal without what it covers (RF5)."""

    seq: int
    generation: int
    snapshot: SnapshotData


class SetMarker(msgspec.Struct, frozen=True):
    """Write the marker: a full member from now on; or remove it: must rejoin (RF18, RF19)."""

    seq: int
    generation: int
    full: bool


class NoteCommit(msgspec.Struct, frozen=True):
    """Leave a hint of the commit index, clamped to the journal's end. Not synced."""

    seq: int
    generation: int
    commit: int


Step: TypeAlias = AppendGroup | Truncate | StoreTerm | InstallSnapshot | SaveSnapshot | SetMarker | NoteCommit


# -- outputs ---------------------------------------------------------------------------------------------------


class Result(enum.Enum):
    """How a proposal ended; each ends exactly once (RF13)."""

    COMMITTED = "committed"
    NOT_LEADER = "not-leader"
    """Nothing was done."""
    TOO_LARGE = "too-large"
    """Nothing was done."""
    BUSY = "busy"
    """Nothing was done."""
    UNKNOWN = "unknown"
    """It may be committed, now or later."""


class Outcome(msgspec.Struct, frozen=True):
    """`index` with COMMITTED only; `leader` with NOT_LEADER, as far as it is known."""

    ticket: int
    result: Result
    index: int = 0
    leader: int | None = None


class Leadership(msgspec.Struct, frozen=True):
    """Role, term or leader changed to this."""

    role: Role
    term: int
    leader: int | None


class Ready(msgspec.Struct):
    """What the driver has to do, in the order of the fields:

    1. hand `steps` to the writer, in order, behind all earlier ones;
    2. send `messages` (each may be lost; all that must be durable before them is);
    3. `restore` the state machine, if there is one;
    4. apply the entries up to `commit` (`Machine.entries`), in slices;
    5. answer `outcomes`; a COMMITTED one when its index is applied;
    6. tell of `leadership`.
    """

    steps: list[Step] = []
    messages: list[tuple[int, Message]] = []
    restore: SnapshotData | None = None
    commit: int = 0
    outcomes: list[Outcome] = []
    leadership: Leadership | None = None


class Status(msgspec.Struct, frozen=True):
    """For people and metrics, as judged at the moment of asking."""

    node_id: int
    role: Role
    term: int
    leader: int | None
    has_lease: bool
    full: bool
    commit: int
    durable: int
    last_index: int
    base_index: int
    matched: dict[int, int]
    pending_proposals: int
    writer_stalled: bool
