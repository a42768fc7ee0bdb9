"""The leader epoch in which a restored or imported topic opens (M20). No I/O.

A Kafka consumer notices that it has read lost records only if the new ones have a higher epoch. No backup knows the
last epochs of its source, or those of an earlier restore, so the epoch also grows with time, faster than by elections.
"""

from __future__ import annotations

FIRST_OPENING_EPOCH = 10_000_000
"""No topic opens in a lower epoch, and elections alone do not reach it."""
_MARGIN = 100_000
"""Covers the source's epochs after its last backup, even if this cluster's clock is behind."""
_ORIGIN_MS = 1_767_225_600_000  # 2026-01-01
_MS_PER_EPOCH = 5_000
_MAX_EPOCHS_FOR_TIME = 2**29
"""About 85 years. A clock that is far ahead must leave epochs for later restores."""


def lowest_safe_epoch(source_epoch: int) -> int:
    """Return an epoch that the source cannot have reached, if its highest known one is `source_epoch`."""
    return max(FIRST_OPENING_EPOCH, source_epoch + _MARGIN)


def opening_epoch(source_epoch: int, source_ms: int, now_ms: int) -> int:
    """Return the epoch in which to open a topic, whose source had reached `source_epoch` at the time `source_ms`."""
    return max(
        FIRST_OPENING_EPOCH + _epochs_between(_ORIGIN_MS, now_ms),
        lowest_safe_epoch(source_epoch) + _epochs_between(max(source_ms, _ORIGIN_MS), now_ms),
    )


def _epochs_between(start_ms: int, end_ms: int) -> int:
    return min(max(0, end_ms - start_ms) // _MS_PER_EPOCH, _MAX_EPOCHS_FOR_TIME)


def comparable_epoch(epoch: int, leader_epoch: int) -> int:
    """Return the epoch whose end limits a consumer that has read up to `epoch`, in a partition at `leader_epoch`.

    All restored records count as one epoch. Their own epochs follow the standby's elections, not the source's, so a
    consumer from the source would otherwise go back to one of those elections.
    """
    return FIRST_OPENING_EPOCH - 1 if epoch < FIRST_OPENING_EPOCH <= leader_epoch else epoch
