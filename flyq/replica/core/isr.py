"""The acknowledgement quorum and high watermark (L5, L6), and ISR change proposals, one at a time (L7).

A proposal is identified by its partition epoch. Its members stay in the quorum until the metadata shows a higher epoch.
A timeout does not resolve a proposal; it is sent again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from flyq.metadata.commands.commands import IsrProposal
from flyq.metadata.image.image import PartitionState
from flyq.replica.core.messages import NONE
from flyq.replica.core.progress import Progress

LAG_SECONDS = 5.0
"""replica.lag.time.max: a member that was not caught up for that long is proposed to leave."""
PROPOSE_AGAIN_SECONDS = 1.0
NEARLY_CAUGHT_UP_SECONDS = 0.25
"""A10: the high watermark may wait for a new replica that is at most this far behind."""
HOLD_SECONDS = 1.0
"""A10: the longest that a proposal waits for its members before it is sent or withdrawn."""


def quorum(isr: Iterable[int], proposed: Iterable[int] | None) -> frozenset[int]:
    """Q: the ISR and whoever an unresolved proposal would add, for the proposal may have been applied already."""
    return frozenset(isr) | frozenset(proposed or ())


def least(own: int, me: int, members: Collection[int], position: Callable[[int], int]) -> int:
    """min(own, position of every other member); `NONE` if one has no position. So it is never beyond what any member
    of Q has."""
    lowest = own
    for member in members:
        if member != me:
            there = position(member)
            if there < lowest:
                if there == NONE:
                    return NONE
                lowest = there
    return lowest


def new_high_watermark(
    own: int, me: int, isr: Collection[int], members: Collection[int], min_insync: int, position: Callable[[int], int]
) -> int:
    """L5: where the high watermark may stand; `NONE` = it does not move (too few in sync, or a member unheard of)."""
    if len(isr) < min_insync:
        return NONE
    return least(own, me, members, position)


class IsrProposer:
    """The proposal of one leader epoch."""

    def __init__(self) -> None:
        self.proposal: IsrProposal | None = None
        self.barrier = NONE
        """A10: the log end offset at which the open proposal was made, if it advances a reassignment."""
        self.held_until: float | None = None
        """A10: set while that proposal has never been sent."""
        self.withdrawn_at = self._sent_at = float("-inf")

    @property
    def proposed(self) -> tuple[int, ...]:
        """Members that the unresolved proposal names."""
        return tuple(self.proposal.isr) if self.proposal is not None else ()

    def resolved_by(self, state: PartitionState) -> bool:
        """Metadata has come to `state`: is the proposal settled, one way or the other?"""
        if self.proposal is None or state.partition_epoch <= self.proposal.partition_epoch:
            return False
        self.proposal, self.barrier, self.held_until = None, NONE, None
        return True

    def hold(self, log_end: int, now: float) -> None:
        """Keep the new proposal back until `release` or `withdraw`."""
        self.barrier, self.held_until = log_end, now + HOLD_SECONDS

    def release(self) -> None:
        self.held_until = None

    def withdraw(self, now: float) -> None:
        """Drop a held proposal. This is safe only because it was never sent."""
        self.proposal, self.barrier, self.held_until, self.withdrawn_at = None, NONE, None, now

    def propose(self, state: PartitionState, isr: Iterable[int], incarnations: Mapping[int, int]) -> None:
        """Make the one proposal."""
        members = [broker for broker in state.replicas if broker in set(isr)]
        self.proposal = IsrProposal(
            state.topic_id,
            state.partition,
            state.leader_epoch,
            state.partition_epoch,
            members,
            {str(broker): incarnations[broker] for broker in members if broker in incarnations},
        )
        self._sent_at = float("-inf")

    def due(self, now: float) -> IsrProposal | None:
        """What is to be sent now, for the first time or again."""
        if self.proposal is None or self.held_until is not None or now - self._sent_at < PROPOSE_AGAIN_SECONDS:
            return None
        self._sent_at = now
        return self.proposal

    def next_due(self) -> float:
        """When `due` may have something."""
        if self.held_until is not None:
            return self.held_until
        return self._sent_at + PROPOSE_AGAIN_SECONDS if self.proposal is not None else float("inf")


def may_join(
    progress: Progress, position: int, *, fenced: bool, high_watermark: int, first_own: int, log_start: int
) -> bool:
    """L7: unfenced, `position` (match) at or above the high watermark and LESO, and the log start followed."""
    if fenced or position == NONE or progress.must_flush:
        return False
    return position >= high_watermark and position >= first_own and progress.log_start >= log_start


def without_impaired(isr: Collection[int], me: int, impaired: Collection[int], min_insync: int) -> set[int]:
    """L7: impaired followers would delay every write, so they belong to the ISR only while it needs them to reach M."""
    healthy = {broker for broker in isr if broker not in impaired}
    return healthy | {me} if len(healthy) >= min_insync else set(isr)


def must_leave(progress: Progress, log_end: int, now: float) -> bool:
    """L7: not caught up for too long."""
    return progress.matched < log_end and now - progress.caught_up_at > LAG_SECONDS
