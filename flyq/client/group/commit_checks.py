"""Is an offset one that may be committed? Brokers keep offsets and know no logs: the client looks. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from flyq.client.group.assignment import AssignedPartition
from flyq.client.records import OffsetAndMetadata
from flyq.model.errors import CommitFailed, OffsetOutOfRange, UsageError
from flyq.model.ids import TopicPartition

_OFFSETS = 2**62
"""No log comes near: what is above is a mistake."""


def checked_offset(offset: object) -> OffsetAndMetadata:
    """What a user wants to commit. Raises `UsageError`."""
    found = OffsetAndMetadata(offset) if type(offset) is int else offset
    if not isinstance(found, OffsetAndMetadata):
        raise UsageError(f"an offset is a number or an OffsetAndMetadata, not {offset!r}")
    if type(found.offset) is not int or not 0 <= found.offset < _OFFSETS:
        raise UsageError(f"an offset is a number from 0 on, below 2^62, not {found.offset!r}")
    return found


def beyond_what_was_read(wanted: Mapping[AssignedPartition, OffsetAndMetadata]) -> dict[TopicPartition, int]:
    """Offsets that may be past the end, for all that this consumer knows: ends are to be asked for."""
    return {
        holding.tp: at.offset
        for holding, at in wanted.items()
        if holding.tp is not None
        and (holding.state is None or at.offset > max(holding.state.position, holding.state.high_watermark))
    }


def refuse_past_end(offsets: Mapping[TopicPartition, int], ends: Mapping[TopicPartition, int]) -> None:
    """Raises `OffsetOutOfRange` (details: offset, end)."""
    for tp, offset in offsets.items():
        if offset > ends[tp]:
            raise OffsetOutOfRange(
                f"{tp}: offset {offset} cannot be committed: the partition ends at {ends[tp]}",
                {"offset": offset, "end": ends[tp]},
            )


def refuse_lost(partitions: Collection[TopicPartition]) -> None:
    """Raises `CommitFailed`, if there are any that the consumer has no more."""
    if partitions:
        raise CommitFailed(
            f"{', '.join(map(str, partitions))} cannot be committed: not this consumer's any more. The records after "
            "the committed offset go to another member. Was a record held for longer than max_poll_interval_ms?"
        )
