"""Chooses the next schema id, so that no id ever stands for two schemas. No I/O."""

from __future__ import annotations

from flyq.registry.state import RegistryState
from flyq.registry.submission import MAX_ID

MIN_SKIP = 1_000_000
"""More ids than a source can have given out after its last backup."""
_SHARE_OF_REST = 32


def next_id(state: RegistryState, origin: str, *, is_new: bool, chance: float) -> int:
    """Return the id for the next new schema in the log named `origin`.

    A restore, a failover or a loss of records may have dropped ids that producers still use, so the first write after
    one skips a range. Two restores of one backup cannot know of each other, so they skip by a random amount.

    Args:
        state: Has the whole log.
        origin: See `Claim`.
        is_new: Nothing shows that the cluster has had schemas before.
        chance: A random number from 0 to 1.
    """
    if is_new or (state.claim is not None and state.claim.origin == origin and state.is_claimed):
        return state.next_id
    return state.next_id + MIN_SKIP + int(chance * max(0, MAX_ID - state.next_id) / _SHARE_OF_REST)
