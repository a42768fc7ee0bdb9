"""The interfaces between the broker, Raft and the replicated state machine.

One conformance suite tests these interfaces on a standalone node and on a three-node cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol, TypeAlias

import msgspec

from flyq.model.errors import FlyqError


class NodeMustEnd(FlyqError):
    """Raised by a subscriber to stop the node deliberately, before the next command is applied (M9)."""


class Applied(msgspec.Struct, frozen=True):
    """An applied command's index (from 1, never reused) and the result of `apply`."""

    index: int
    result: Any


AppliedCallback: TypeAlias = Callable[[int, Any], None]
"""Called on the event loop with the index and result of each command, before the next command is applied."""

RestoredCallback: TypeAlias = Callable[[int], None]
"""Called with the index of a snapshot that replaced the whole state. The commands that it covers are not reported."""

FailureCallback: TypeAlias = Callable[[FlyqError], None]
"""Called once, on the event loop, after a fatal Raft error (RF2). The broker then stops with that error."""


class StateMachine(Protocol):
    """The replicated state machine. It must be deterministic: no clock, randomness or I/O (R6)."""

    def preparation(self, index: int, command: bytes) -> Callable[[], None] | None:
        """If applying the next command would block the event loop, return work that makes `apply` fast.

        The work runs in a thread, and must not change the state or the result of `apply`. Snapshots may be taken
        meanwhile, and one may be restored instead of the command.
        """
        ...

    def apply(self, index: int, command: bytes) -> Any:
        """Apply a committed command and return its result.

        Must return for any bytes (R6, RF12), and give the same results on every node for the same sequence of calls.
        An exception is fatal to the node.
        """
        ...

    def snapshot_pieces(self) -> Iterable[bytes]:
        """Serialize the whole state as of the last applied command.

        Commands and snapshots that are applied while the caller iterates must not affect the result.
        """
        ...

    def restore_preparation(self, data: bytes) -> Callable[[], None] | None:
        """Like `preparation`, but for `restore`. The work may raise `CorruptState`."""
        ...

    def restore(self, data: bytes, index: int) -> None:
        """Replace the state with a snapshot taken at `index`.

        Raises `CorruptState` and changes nothing if `data` is not a valid snapshot.
        """
        ...


class Consensus(Protocol):
    """One Raft node. All calls must be made on the event loop that ran `start`."""

    node_id: int

    async def start(self) -> None:
        """Load the durable state, apply the entries known to be committed and start taking part in Raft.

        Raises `CorruptState` (with the file, the problem and the remedy), `ReadOnlyFolder` or `StorageFailed`.
        """
        ...

    async def stop(self) -> None:
        """Stop the node, after waiting briefly for pending proposals. Idempotent.

        Every pending proposal gets a result or an error.
        """
        ...

    def leader(self) -> int | None:
        """Return the leader's node id, if known."""
        ...

    def is_leader(self) -> bool:
        """Return whether this node may propose."""
        ...

    def applied_index(self) -> int:
        """Return the index of the last command applied on this node, or 0 if there is none."""
        ...

    async def propose(self, command: bytes) -> Applied:
        """Replicate `command`, and return once it is durable, committed and applied on this node.

        A task's proposals are applied in the order it made them. Cancelling the call does not withdraw the command.

        Raises:
            NotLeader: Nothing was changed. The details name the leader, if known.
            InvalidRequest: The command exceeds MAX_COMMAND_BYTES.
            BrokerBusy: Too many bytes of proposals are pending.
            StorageFull: Nothing was written.
            BrokerShuttingDown: The node is stopping.
            StorageFailed: The node had already failed. Nothing was changed.
            OutcomeUnknown: The command may have taken effect; read the state to find out (R6, RF13).
        """
        ...

    async def barrier(self) -> int:
        """Wait until everything committed before the call is applied here, and return the applied index (RF14).

        Raises the same errors as `propose`.
        """
        ...

    def subscribe(self, applied: AppliedCallback, restored: RestoredCallback | None = None) -> None:
        """Register callbacks for the commands applied and snapshots restored from now on (RF14).

        Subscribe before `start` to also see the stored state that `start` replays. Callbacks may raise only
        `NodeMustEnd`. Any other exception is a fatal error, because the subscriber has missed a change.
        """
        ...

    async def take_snapshot(self) -> None:
        """Snapshot the applied state and compact the journal. Raises `StorageFull` if the snapshot does not fit."""
        ...
