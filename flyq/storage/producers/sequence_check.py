"""Validates producer epochs and sequence numbers before a leader appends (P3). No I/O.

Cases are checked in this order: evicted or unknown producer, older epoch, newer epoch, next in sequence, duplicate,
older than the window (the producer's last five batches), gap. If one batch is rejected, none of the request's batches
for the partition is written.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from flyq.model.errors import (
    DuplicateSequence,
    FencedProducer,
    OutOfOrderSequence,
    TooManyProducers,
    UnknownProducer,
)
from flyq.model.limits import MAX_IDEMPOTENT_DELIVERY_MS
from flyq.records.header import TRANSACTIONAL, BatchHeader
from flyq.storage.producers.resuming import ResumingBatches
from flyq.storage.producers.state import SEQUENCE_MASK, SEQUENCES, ProducerTable
from flyq.storage.producers.window import ProducerState

NEW: Final = -1
"""In the result of `check_sequences`, marks a batch that must be appended."""

_HALF_SEQUENCE_RANGE = SEQUENCES // 2
"""Sequences wrap around, so a distance of at least this much means behind rather than ahead."""
_DEFAULT_DELIVERY_TIMEOUT_MS: Final = 120_000
"""The default delivery timeout. A producer that last wrote less than this long ago may still be retrying."""


def check_sequences(table: ProducerTable, batches: Sequence[tuple[int, BatchHeader]], now_ms: int) -> list[int] | None:
    """Return None if all batches are new. Otherwise return, per batch, `NEW` or the base offset of the original batch.

    A new producer is accepted even if the table is full; the append then evicts another producer.

    Raises `FencedProducer`, `UnknownProducer`, `OutOfOrderSequence`, `TooManyProducers`, and `DuplicateSequence`,
    whose `below` detail says that the original batch is somewhere below that offset.
    """
    if len(batches) == 1:
        header = batches[0][1]
        producer_id = header.producer_id
        if producer_id < 0:
            return None
        state = table.live(producer_id, now_ms)
        if (
            state is not None
            and state.epoch == header.producer_epoch
            and (state.last_sequence + 1) & SEQUENCE_MASK == header.base_sequence
        ):
            return None
        if state is None and isinstance(batches, ResumingBatches) and not _may_be_retrying(table, header, now_ms):
            _check_producer_limit(table, 0, now_ms)
            return None
        result = _check_batch(table, header, state, None, 0, now_ms)
        return None if result == NEW else [result]
    if _continue_known_producers(table, batches, now_ms):
        return None
    # Each producer's epoch and last sequence after the preceding batches.
    last_in_request: dict[int, tuple[int, int]] = {}
    new_producers = 0
    results = []
    for _, header in batches:
        producer_id = header.producer_id
        if producer_id < 0:
            results.append(NEW)
            continue
        state, previous = table.live(producer_id, now_ms), last_in_request.get(producer_id)
        result = _check_batch(table, header, state, previous, new_producers, now_ms)
        results.append(result)
        if result == NEW:
            new_producers += state is None and previous is None
            last_in_request[producer_id] = header.producer_epoch, _last_sequence(header)
    return None if results.count(NEW) == len(results) else results


def _continue_known_producers(table: ProducerTable, batches: Sequence[tuple[int, BatchHeader]], now_ms: int) -> bool:
    """Return whether every idempotent batch is the next one of a different known producer, which is the usual case."""
    seen = set()
    for _, header in batches:
        producer_id = header.producer_id
        if producer_id < 0:
            continue
        state = table.live(producer_id, now_ms)
        if state is None or producer_id in seen or state.epoch != header.producer_epoch:
            return False
        if (state.last_sequence + 1) & SEQUENCE_MASK != header.base_sequence:
            return False
        seen.add(producer_id)
    return True


def _fenced_by_eviction(table: ProducerTable, header: BatchHeader) -> bool:
    """Return whether the batch's producer was evicted, so that the batch could be an undetected retry.

    A transactional producer cannot change its id, so after an eviction it is treated as unknown instead of fenced. That
    is safe: it is evicted only after its transaction has ended, and a leader refuses that transaction's batches (T3).
    """
    return header.producer_id in table.evicted and not header.attributes & TRANSACTIONAL


def _may_be_retrying(table: ProducerTable, header: BatchHeader, now_ms: int) -> bool:
    """Return whether the producer was evicted and may still be retrying a batch.

    An evicted producer's idle time is not stored. The longest idle producer is evicted first, so an evicted producer
    has been idle at least as long as any producer that is still in the table.
    """
    return _fenced_by_eviction(table, header) and table.longest_idle_ms(now_ms) < MAX_IDEMPOTENT_DELIVERY_MS


def _check_batch(
    table: ProducerTable,
    header: BatchHeader,
    state: ProducerState | None,
    previous: tuple[int, int] | None,
    new_producers: int,
    now_ms: int,
) -> int:
    """Check one batch. `previous` is its producer's epoch and last sequence after the request's earlier batches."""
    first, epoch = header.base_sequence, header.producer_epoch
    if previous is None:
        if state is None:
            if _fenced_by_eviction(table, header):
                raise FencedProducer(
                    f"producer {header.producer_id} was evicted after {table.limit:,} other producers wrote to the "
                    "partition; request a new producer id",
                    {"evicted": True},
                )
            if first != 0:
                raise UnknownProducer(
                    f"producer {header.producer_id} is unknown (its state expired or was lost), and its batch starts "
                    f"at sequence {first}; bump the producer epoch and restart at sequence 0"
                )
            _check_producer_limit(table, new_producers, now_ms)
            return NEW
        previous = state.epoch, state.last_sequence
    if epoch < previous[0]:
        raise FencedProducer(
            f"producer {header.producer_id} is at epoch {previous[0]}, but the batch has the older epoch {epoch}",
            {"epoch": previous[0]},
        )
    if epoch > previous[0]:
        if first != 0:
            raise OutOfOrderSequence(
                f"the first batch of epoch {epoch} of producer {header.producer_id} must begin at sequence 0, "
                f"not {first}"
            )
        return NEW
    expected = (previous[1] + 1) & SEQUENCE_MASK
    if first == expected:
        return NEW
    return _duplicate_offset(header, state, expected)


def _duplicate_offset(header: BatchHeader, state: ProducerState | None, expected: int) -> int:
    """Return the base offset at which a resent batch was first stored. Raise if no batch in the window matches it."""
    first, last = header.base_sequence, _last_sequence(header)
    if state is not None and state.epoch == header.producer_epoch:
        result = state.offset_of(first, last)
        if result >= 0:
            return result
        oldest = state.batches[0]
        # The batch is behind the expected sequence and entirely before the window.
        if (first - expected) & SEQUENCE_MASK >= _HALF_SEQUENCE_RANGE and (
            last - oldest.first
        ) & SEQUENCE_MASK >= _HALF_SEQUENCE_RANGE:
            raise DuplicateSequence(
                f"sequences {first} to {last} of producer {header.producer_id} are duplicates; their offset is no "
                "longer cached",
                {"below": oldest.base_offset},
            )
    raise OutOfOrderSequence(
        f"sequences {first} to {last} of producer {header.producer_id} are out of order: expected {expected}",
        {"expected": expected},
    )


def _check_producer_limit(table: ProducerTable, new_producers: int, now_ms: int) -> None:
    if len(table) + new_producers < table.limit:
        return
    table.expire(now_ms)
    if len(table) + new_producers >= table.limit and (reason := _rejection_reason(table)):
        raise TooManyProducers(reason)


def _rejection_reason(table: ProducerTable) -> str:
    if not table.evicted.is_full:
        return ""
    return (
        f"new producers are refused: the partition has reached its limit of {table.limit:,}, and too many were evicted "
        "in the last 24 hours; reuse clients and producers"
    )


def limit_problem(table: ProducerTable, now_ms: int) -> str:
    """Return why the producer limit needs an operator's attention, or an empty string."""
    if len(table) < table.limit:
        return ""
    if reason := _rejection_reason(table):
        return reason
    if table.longest_idle_ms(now_ms) >= _DEFAULT_DELIVERY_TIMEOUT_MS:
        return ""
    return (
        f"{table.limit:,} producers were seen within {_DEFAULT_DELIVERY_TIMEOUT_MS // 1000} s, so one may be "
        "evicted while it retries and fail with DeliveryUnknown; reuse clients and producers"
    )


def _last_sequence(header: BatchHeader) -> int:
    return (header.base_sequence + header.last_offset_delta) & SEQUENCE_MASK
