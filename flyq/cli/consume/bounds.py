"""Resolve `flyq consume -o` to start and stop offsets for each partition."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from flyq.cli.common.offset_spec import From, OffsetSpec, start_offset
from flyq.model.errors import CorruptBatch, CorruptLog, OffsetOutOfRange, UnsupportedCodec
from flyq.model.ids import TopicPartition

if TYPE_CHECKING:
    from flyq.client.consumer.consumer import Consumer

_Offsets = dict[TopicPartition, int]


async def find_bounds(
    consumer: Consumer, tps: Sequence[TopicPartition], spec: OffsetSpec, *, until_end: bool, clamps: bool = False
) -> tuple[_Offsets, _Offsets]:
    """Return the start and stop offsets. Without stop offsets, reading never ends.

    Raises `OffsetOutOfRange`, unless it `clamps` an offset to each partition's log.
    """
    low, high = await consumer.beginning_offsets(tps), await consumer.end_offsets(tps)
    if spec.kind is From.OFFSET and not clamps:
        _check_offset(spec.value, low, high, until_end=until_end)
    at_time: _Offsets = {}
    if spec.kind is From.TIME:
        found = await consumer._offsets_for_times(dict.fromkeys(tps, spec.value))
        at_time = {tp: record.offset for tp, record in found.items() if record is not None}
    starts = {tp: start_offset(spec, low[tp], high[tp], at_time.get(tp)) for tp in tps}
    if clamps:
        starts = {tp: max(start, low[tp]) for tp, start in starts.items()}
    if spec.kind is From.LAST:
        for tp in tps:
            if low[tp] < starts[tp] < high[tp]:
                starts[tp], high[tp] = await _last_records(consumer, tp, spec.value, low[tp], high[tp])
    stops = dict(high) if until_end else {}
    if spec.until_ms is not None:
        found = await consumer._offsets_for_times(dict.fromkeys(tps, spec.until_ms))
        stops = {tp: record.offset if record is not None else high[tp] for tp, record in found.items()}
    return starts, stops


def _check_offset(offset: int, low: _Offsets, high: _Offsets, *, until_end: bool) -> None:
    """Raise `OffsetOutOfRange` if `offset` is outside a partition's log.

    With `until_end`, a partition that ends before `offset` is accepted if another partition contains `offset`. The
    shorter partition has nothing to read, so no record is missed.
    """
    outside = [tp for tp in low if not low[tp] <= offset <= high[tp]]
    if until_end and len(outside) < len(low):
        outside = [tp for tp in outside if offset < low[tp]]
    if outside:
        tp = outside[0]
        raise OffsetOutOfRange(
            f"{tp}: offset {offset} is not in the log, which begins at {low[tp]} and ends before {high[tp]}; select "
            "partitions with -p, or use -o start, end, -N or @TIME",
            {"start": low[tp], "end": high[tp]},
        )


async def _last_records(consumer: Consumer, tp: TopicPartition, count: int, low: int, high: int) -> tuple[int, int]:
    """Return the start and end offsets of the last `count` records, allowing for gaps left by compaction.

    If a batch cannot be decoded, the remaining records are assumed to have no gaps. The error is reported later, when
    the command reads that batch for printing.
    """
    start, remaining = high, count
    try:
        async for record in consumer.backwards(count, tp):
            high = max(high, record.offset + 1)  # records may have arrived since the end offset was fetched
            start, remaining = record.offset, remaining - 1
    except (CorruptBatch, CorruptLog, UnsupportedCodec):
        return max(low, start - remaining), high
    return start, high
