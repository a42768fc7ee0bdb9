"""The interfaces between the broker, Raft and the replicated state machine.

One conformance suite tests them on a standalone node and on a three-node cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, TypeAlias

import msgspec

from flyq.model.errors import FlyqError


class NodeMustEnd(FlyqError):
    """A subscriber raises it to end the node on purpose, before the next command is applied (M9)."""


class Applied(msgspec.Struct, frozen=True):
    """A command that was committed and applied here: its index (from 1, never reused) and what `apply` returned."""

    index: int
    result: Any


AppliedCallback: TypeAlias = Callable[[int, Any], None]
"""(index, result of `apply`), in index order, on the loop, right after `apply` and before the next one."""

RestoredCallback: TypeAlias = Callable[[int], None]
"""(index): the machine's whole state was replaced by a snapshot of that index; nothing is told of what led there."""

FailureCallback: TypeAlias = Callable[[FlyqError], None]
"""Called once, on the loop, when consensus cannot go on (RF2); the broker ends with the reason."""


class StateMachine(Protocol):
    """What consensus applies commands to. Deterministic: no clock, no randomness, no I/O (R6)."""

    def apply(self, index: int, command: bytes) -> Any:
        """Apply the committed `command`. Total: whatever the bytes are, it returns (R6, RF12). The same sequence of
        calls gives the same results on every node. If it raises, the node stops loudly."""
        ...

    def snapshot(self) -> bytes:
        """The whole state after the last applied command."""
        ...

    def restore(self, data: bytes, index: int) -> None:
        """Replace the state by a snapshot taken at `index`. Raises `CorruptState` and changes nothing when `data`
        is not one."""
        ...


class Consensus(Protocol):
    """One node of the group. All calls on the loop that ran `start`."""

    node_id: int

    async def start(self) -> None:
        """Load the durable state, apply all that is known to be committed, take part. Raises `CorruptState`
        (which file, what is wrong, what to do), `ReadOnlyFolder` or `StorageFailed`."""
        ...

    async def stop(self) -> None:
        """Finish what was proposed if that can be done at once, then stop; idempotent. No proposal is left without
        an answer."""
        ...

    def leader(self) -> int | None:
        """The node that leads, as far as this one knows."""
        ...

    def is_leader(self) -> bool:
        """May this node propose?"""
        ...

    def applied_index(self) -> int:
        """Index of the last command applied here; 0 = none."""
        ...

    async def propose(self, command: bytes) -> Applied:
        """Replicate `command`; returns when it is durable, committed and applied here. Proposals of one task are
        applied in the order in which they were made. Cancelling the wait does not take the command back.

        Raises `NotLeader` (nothing done; details name the leader), `InvalidRequest` (over MAX_COMMAND_BYTES),
        `BrokerBusy` (too much is pending), `StorageFull` (nothing written), `BrokerShuttingDown`, `StorageFailed`
        (this node has failed before; nothing done), or `OutcomeUnknown`: read the state again (R6, RF13)."""
        ...

    async def barrier(self) -> int:
        """Returns when everything committed before the call is applied here; the applied index (RF14). Raises as
        `propose`."""
        ...

    def subscribe(self, applied: AppliedCallback, restored: RestoredCallback | None = None) -> None:
        """Be told of what is applied from now on; subscribed before `start`, of what `start` applies too (RF14).
        Callbacks must not raise anything but `NodeMustEnd`: one that does has missed a change, and the node stops
        loudly."""
        ...

    async def take_snapshot(self) -> None:
        """Take a snapshot of what is applied and cut the journal. Raises `StorageFull` when there is no room."""
        ...
