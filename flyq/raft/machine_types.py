"""Inputs and outputs of the Raft machine.

Times are microseconds of a monotonic clock that keeps running while the host is suspended. Indexes start at 1. A node
that is not a voter is an observer (RF20). The writer is the thread that executes the machine's disk
operations, which are called steps. The driver is the code that feeds events to the machine and acts on its outputs.
A node that has lost its Raft state must rejoin: it does not vote until it is a full member again (RF18).
"""

from __future__ import annotations

import enum
from typing import TypeAlias

import msgspec

from flyq.model.errors import ConfigError, FlyqError
from flyq.model.limits import (
    MAX_COMMAND_BYTES,
    MAX_PENDING_PROPOSAL_BYTES,
    MAX_RAFT_UNFLUSHED_BYTES,
    RAFT_BATCH_BYTES,
    RAFT_BATCH_ENTRIES,
    RAFT_CHUNK_BYTES,
    RAFT_TAIL_BYTES,
    RAFT_WINDOW_BYTES,
)
from flyq.raft.journal_format import KIND_COMMAND, Entry
from flyq.raft.messages import Message
from flyq.raft.snapshot_body import SnapshotBody

MS = 1000
"""Microseconds per millisecond."""
SKIPPED_TERMS = 1_000
"""Terms skipped when an operator accepts a loss, because the missing nodes may have used later terms (RF19, V9)."""


class RaftBroken(FlyqError):
    """A Raft invariant was violated (RF7). The process must stop at once, before the damage spreads."""


class Role(enum.Enum):
    """A node's current Raft role."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RaftConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A machine's fixed settings. Times are in milliseconds (RF16) and sizes in bytes."""

    node_id: int
    voters: tuple[int, ...]
    """The founding voters. They apply until the log has a voter entry (V1)."""
    observer: bool = False
    """This node is not one of the founding voters (RF20)."""
    election_min_ms: int = 1000
    election_max_ms: int = 2000
    heartbeat_ms: int = 100
    fallback_ms: int = 1200
    """A leader that has had no responses from a majority for this long steps down."""
    lease_ms: int = 900
    """How long a leader may assume that it still leads after a majority has acknowledged one of its messages.

    It is shorter than `election_min_ms`, to allow for clock drift (RF10).
    """
    writer_stall_ms: int = 2000
    """The writer counts as stalled if it completes no step for this long (RF1c)."""
    first_election_wait_ms: int = 5000
    """How long a new cluster's first election waits for absent voters (RF22).

    The default allows time for them to connect, plus one election timeout.
    """
    stall_grace_ms: int = 200
    """After a stall of its own process, a node reads messages for this long before it times out any peer (RF10)."""
    max_command_bytes: int = MAX_COMMAND_BYTES
    max_pending_bytes: int = MAX_PENDING_PROPOSAL_BYTES
    batch_bytes: int = RAFT_BATCH_BYTES
    batch_entries: int = RAFT_BATCH_ENTRIES
    window_bytes: int = RAFT_WINDOW_BYTES
    """The limit on the entries in flight to one peer."""
    chunk_bytes: int = RAFT_CHUNK_BYTES
    """The size of one chunk of a snapshot transfer."""
    tail_bytes: int = RAFT_TAIL_BYTES
    """How much of the log before a snapshot stays in memory, for peers that lag slightly."""
    max_undurable_bytes: int = MAX_RAFT_UNFLUSHED_BYTES
    commit_hints: bool = True
    """Whether to queue `NoteCommit` steps. A standalone broker's store writes a hint with each append instead."""

    def validate(self) -> RaftConfig:
        """Return this config, or raise `ConfigError` if its settings are inconsistent."""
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
                f"the timeouts must satisfy heartbeat {self.heartbeat_ms} ms < lease {self.lease_ms} ms <= election "
                f"timeout {self.election_min_ms} ms <= fallback {self.fallback_ms} ms"
            )
        if self.max_command_bytes > self.batch_bytes or self.batch_bytes > self.window_bytes:
            raise ConfigError("the size limits must satisfy command <= batch <= window")
        return self


class SnapshotData(msgspec.Struct, frozen=True):
    """The state after entry `index` of `term`."""

    index: int
    term: int
    body: SnapshotBody
    voters: tuple[int, ...] = ()
    """Those of the last voter entry up to `index`; empty if there is none."""


class LoadedState(msgspec.Struct, frozen=True):
    """A node's durable state, as loaded from disk.

    Attributes:
        entries: The entries after the snapshot, or from index 1 if there is none.
        commit: A lower bound on the commit index.
        full_member: Whether the node's marker file exists. Without it, the node must rejoin before it votes (RF18).
        loss_accepted: An operator has allowed the rejoin to finish without the unreachable peers, which may lose
            acknowledged commands (RF19).
    """

    term: int = 0
    vote: int | None = None
    snapshot: SnapshotData | None = None
    entries: tuple[Entry, ...] = ()
    commit: int = 0
    full_member: bool = True
    loss_accepted: bool = False
    is_new_node: bool = False
    """The node has not voted since `cluster init` or `cluster grow` wrote its files (RF22)."""
    recovery: int = 0
    """The id of the last forced recovery, or 0 (V9)."""


# -- events: the machine's inputs -----------------------------------------------------------------------------


class Tick(msgspec.Struct, frozen=True):
    """Time has passed. A tick is due at the machine's `deadline()`, and is harmless at any other time."""


class Received(msgspec.Struct, frozen=True):
    """A message from an authenticated `peer`. `process_id` is the one in the connection's `PeerUp`."""

    peer: int
    process_id: bytes
    message: Message


class Propose(msgspec.Struct, frozen=True):
    """A command to replicate. A barrier (RF14) is proposed with kind `KIND_NOOP` and an empty command.

    `ticket` identifies the proposal in its `Outcome`. `expires_at` is when the caller stops waiting.
    """

    ticket: int
    command: bytes
    expires_at: int
    kind: int = KIND_COMMAND


class StepDone(msgspec.Struct, frozen=True):
    """The writer has made step `seq` and all earlier steps durable (RF1).

    `generation` is copied from the step. The machine increments its generation whenever it removes entries from its
    log, so that it does not count a write from before the removal as durable.

    `snapshot_skipped` means that step `seq` is a `SaveSnapshot` that was skipped for lack of disk space.
    """

    seq: int
    generation: int
    snapshot_skipped: bool = False


class SnapshotTaken(msgspec.Struct, frozen=True):
    """The serialized state machine as of the applied entry `index`."""

    index: int
    body: SnapshotBody


class PeerUp(msgspec.Struct, frozen=True):
    """`peer` has connected and sent its hello. Any older connection to it must be reported as lost first.

    `incarnation` is a stored number that changes when the peer restarts, and `process_id` is random at every start.
    `rejoin` is set while the peer is rejoining. `recovery` is the id of its last forced recovery (V9).
    """

    peer: int
    incarnation: int
    process_id: bytes
    rejoin: bool
    recovery: int = 0


class HistorySeen(msgspec.Struct, frozen=True):
    """The hello of `peer` shows that the voters have changed (V8, V9). Precedes the connection's `PeerUp`, if any."""

    peer: int
    recovery: int


class RosterChanged(msgspec.Struct, frozen=True):
    """From now on, a leader replicates only to `nodes`, the founders and the voters (V10)."""

    nodes: frozenset[int]


class PeerDown(msgspec.Struct, frozen=True):
    """The connection with `peer` was lost."""

    peer: int


class IncarnationSeen(msgspec.Struct, frozen=True):
    """The cluster metadata shows that `peer` has registered with this incarnation (RF19)."""

    peer: int
    incarnation: int


class TransferRequest(msgspec.Struct, frozen=True):
    """Transfer leadership to `target`, or to the most current follower (RF8). Ignored unless this node leads."""

    target: int | None = None


class Stalled(msgspec.Struct, frozen=True):
    """This process stalled for `late` microseconds. Must be delivered before any buffered messages (RF10)."""

    late: int


Event: TypeAlias = (
    Tick
    | Received
    | Propose
    | StepDone
    | SnapshotTaken
    | PeerUp
    | PeerDown
    | HistorySeen
    | RosterChanged
    | IncarnationSeen
    | TransferRequest
    | Stalled
)


# -- steps: disk operations, which the writer executes in order ----------------------------------------------------


class AppendGroup(msgspec.Struct, frozen=True):
    """Append entries to the journal, with one fdatasync."""

    seq: int
    generation: int
    entries: tuple[Entry, ...]


class Truncate(msgspec.Struct, frozen=True):
    """Remove the journal's entries from `index` on. The removal is durable before the next step starts (RF3b)."""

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
    """Make the leader's snapshot durable, then replace the journal with an empty one that starts after it (RF5)."""

    seq: int
    generation: int
    snapshot: SnapshotData


class SaveSnapshot(msgspec.Struct, frozen=True):
    """Make a local snapshot durable, then remove the entries that it covers from the journal (RF5)."""

    seq: int
    generation: int
    snapshot: SnapshotData


class SetMemberMarker(msgspec.Struct, frozen=True):
    """Write the marker file to become a full member, or remove it to start a rejoin (RF18, RF19)."""

    seq: int
    generation: int
    full_member: bool


class NoteCommit(msgspec.Struct, frozen=True):
    """Record the commit index in the hints file, capped at the journal's last index. The write is not synced.

    At the next start, this lower bound on the commit index is used to detect a truncated journal (RF4).
    """

    seq: int
    generation: int
    commit: int


class StoreRecovery(msgspec.Struct, frozen=True):
    """Store the id of the forced recovery whose log this node is about to copy (V9)."""

    seq: int
    generation: int
    recovery: int


class MarkSuperseded(msgspec.Struct, frozen=True):
    """Record that the log is not the cluster's. This step, and every later start, fails with `reason` (V8, V9)."""

    seq: int
    generation: int
    reason: str


Step: TypeAlias = (
    AppendGroup
    | Truncate
    | StoreTerm
    | InstallSnapshot
    | SaveSnapshot
    | SetMemberMarker
    | NoteCommit
    | StoreRecovery
    | MarkSuperseded
)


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
    INVALID_CHANGE = "invalid-change"
    """The voters cannot change in this way. Nothing was done."""
    UNSAFE_CHANGE = "unsafe-change"
    """The voters cannot change now. Nothing was done."""
    UNKNOWN = "unknown"
    """The proposal may have been committed, or may still be."""


class Outcome(msgspec.Struct, frozen=True):
    """A proposal's result. `index` is set only for COMMITTED, and `leader` only for NOT_LEADER, if known."""

    ticket: int
    result: Result
    index: int = 0
    leader: int | None = None
    reason: str = ""
    """Why a change of the voters was refused."""


class Leadership(msgspec.Struct, frozen=True):
    """The role, term and leader after any of them has changed."""

    role: Role
    term: int
    leader: int | None


class Ready(msgspec.Struct):
    """The work that the driver must do, in this order:

    1. queue `steps` for the writer, in order, after all earlier steps;
    2. send `messages`, which may be lost; the writes that they depend on are already durable;
    3. restore the state machine from `restore`, if set;
    4. apply the entries up to `commit` (`Machine.entries`), in slices;
    5. complete the proposals in `outcomes`, a COMMITTED one only once its index is applied;
    6. report `leadership`, if set.
    """

    steps: list[Step] = []
    messages: list[tuple[int, Message]] = []
    restore: SnapshotData | None = None
    commit: int = 0
    outcomes: list[Outcome] = []
    leadership: Leadership | None = None


class Status(msgspec.Struct, frozen=True):
    """A node's status at one moment, for operators and metrics."""

    node_id: int
    role: Role
    term: int
    leader: int | None
    has_lease: bool
    full_member: bool
    """Whether the node is a full member. False while it rejoins after losing its Raft state (RF18)."""
    commit: int
    durable: int
    """The last index that is durable on this node."""
    last_index: int
    base_index: int
    """The index just before the first entry that the log holds in memory."""
    matched: dict[int, int]
    """On a leader, each follower's match index."""
    pending_proposals: int
    writer_stalled: bool
