"""The acknowledgement quorum and high watermark (L5, L6), and ISR change proposals, one at a time (L7).

A proposal is identified by its partition epoch, and is resolved once the metadata shows a higher epoch. Until then, the
proposed ISR members are in the quorum, and a proposal that times out is sent again.

A replica's position is the offset up to which it counts as having the records: its flushed offset with flush.policy
`group`, otherwise its log end offset. `me` is the leader's broker id.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from flyq.metadata.commands.commands import IsrProposal
from flyq.metadata.controller.reassignments import can_complete
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.slow_broker import needs_demoted
from flyq.replica.core.messages import NONE
from flyq.replica.core.progress import Progress

LAG_SECONDS = 5.0
"""Like replica.lag.time.max.ms: the leader proposes to remove a member that has not been caught up for this long."""
PROPOSAL_RETRY_SECONDS: Final = 1.0
NEARLY_CAUGHT_UP_SECONDS: Final = 0.25
"""A new replica at most this far behind may be proposed for the ISR before it reaches the high watermark (A10)."""
PROPOSAL_DELAY_SECONDS: Final = 1.0
"""A proposal is delayed for up to this long while its members catch up (A10, L18)."""


def quorum(isr: Iterable[int], proposed: Iterable[int] | None) -> frozenset[int]:
    """Return the quorum: the ISR plus the members of an unresolved proposal, since Raft may have committed it."""
    return frozenset(isr) | frozenset(proposed or ())


def min_position(leader_position: int, me: int, members: Collection[int], position: Callable[[int], int]) -> int:
    """Return the lowest position among the leader and `members`, or `NONE` if a member has no position."""
    lowest = leader_position
    for member in members:
        if member != me:
            member_position = position(member)
            if member_position < lowest:
                if member_position == NONE:
                    return NONE
                lowest = member_position
    return lowest


def new_high_watermark(
    leader_position: int,
    me: int,
    isr: Collection[int],
    members: Collection[int],
    min_insync: int,
    position: Callable[[int], int],
) -> int:
    """Return the offset to which the high watermark may advance (L5).

    Returns `NONE` if the ISR is too small or a quorum member has no position.
    """
    if len(isr) < min_insync:
        return NONE
    return min_position(leader_position, me, members, position)


class IsrProposer:
    """Tracks a leader's one unresolved ISR proposal."""

    def __init__(self) -> None:
        self.proposal: IsrProposal | None = None
        self.catch_up_offset = NONE
        """The log end offset that members should reach before a delayed proposal is sent (A10)."""
        self.delayed_until: float | None = None
        """When the delay expires, or None if no proposal is delayed. A delayed proposal has never been sent (A10)."""
        self.withdrawn_at = self._sent_at = float("-inf")

    @property
    def proposed(self) -> tuple[int, ...]:
        """The members of the unresolved proposal."""
        return tuple(self.proposal.isr) if self.proposal is not None else ()

    def resolved_by(self, state: PartitionState) -> bool:
        """Clear the proposal if `state` has a higher partition epoch, and return whether it was cleared."""
        if self.proposal is None or state.partition_epoch <= self.proposal.partition_epoch:
            return False
        self.proposal, self.catch_up_offset, self.delayed_until = None, NONE, None
        return True

    def delay(self, log_end: int, now: float) -> None:
        """Do not send the new proposal until `release` is called."""
        self.catch_up_offset, self.delayed_until = log_end, now + PROPOSAL_DELAY_SECONDS

    def release(self) -> None:
        self.delayed_until = None

    def withdraw(self, now: float) -> None:
        """Drop a delayed proposal. This is safe only because it was never sent."""
        self.proposal, self.catch_up_offset, self.delayed_until, self.withdrawn_at = None, NONE, None, now

    def propose(self, state: PartitionState, isr: Iterable[int], incarnations: Mapping[int, int]) -> None:
        """Open a proposal to change the ISR to `isr`."""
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
        """Return the proposal if it must be sent or resent now."""
        if self.proposal is None or self.delayed_until is not None or now - self._sent_at < PROPOSAL_RETRY_SECONDS:
            return None
        self._sent_at = now
        return self.proposal

    def next_due(self) -> float:
        """Return when the proposal must next be sent, or when its delay expires."""
        if self.delayed_until is not None:
            return self.delayed_until
        return self._sent_at + PROPOSAL_RETRY_SECONDS if self.proposal is not None else float("inf")


def may_join(
    progress: Progress, position: int, *, fenced: bool, high_watermark: int, epoch_start: int, log_start: int
) -> bool:
    """Return whether a follower may join the ISR (L7, A3).

    It must be unfenced, have reached the high watermark and the leader epoch start offset, and have adopted the
    leader's log start offset. A new replica must also have flushed the records that it has received (`must_flush`).
    """
    if fenced or position == NONE or progress.must_flush:
        return False
    return position >= high_watermark and position >= epoch_start and progress.log_start >= log_start


def without_impaired(isr: Collection[int], me: int, impaired: Collection[int], min_insync: int) -> set[int]:
    """Return `isr` without the followers whose disk is full or stalled, if `min_insync` healthy members remain (L7).

    Such followers would delay every write.
    """
    healthy = {broker for broker in isr if broker not in impaired}
    return healthy | {me} if len(healthy) >= min_insync else set(isr)


def lasting_members(
    isr: Collection[int], state: PartitionState, image: MetadataImage, stopping: Collection[int]
) -> int:
    """Count the members that make a demoted one unnecessary (L18). New replicas may yet be cancelled (A5)."""
    return len(set(isr) - image.avoided - set(state.adding) - set(stopping))


def without_demoted(
    isr: Collection[int], state: PartitionState, image: MetadataImage, min_insync: int, stopping: Collection[int]
) -> set[int]:
    """Return `isr` without its demoted followers, unless the partition or its reassignment needs them (L18)."""
    if needs_demoted(lasting_members(isr, state, image, stopping), min_insync):
        return set(isr)
    if state.reassignment is not None and can_complete(image, replace(state, isr=tuple(isr))):
        return set(isr)
    return {broker for broker in isr if broker == state.leader or broker not in image.demoted}


def without_unreachable(
    wanted: Collection[int], isr: Collection[int], unreachable: Collection[int], min_insync: int
) -> set[int]:
    """Return the `wanted` ISR without unreachable followers. Current members stay unless `min_insync` remain (L11)."""
    reachable = {broker for broker in wanted if broker not in unreachable}
    return reachable if len(reachable) >= min_insync else reachable | set(wanted).intersection(isr)


def must_leave(progress: Progress, log_end: int, now: float) -> bool:
    """Return whether a follower has lagged for too long to stay in the ISR (L7)."""
    return progress.matched < log_end and now - progress.caught_up_at > LAG_SECONDS
