"""Check a log against its model: the contents, every read method and every index entry."""

from __future__ import annotations

import random
from collections.abc import Sequence

from flyq.records.header import iter_headers
from flyq.storage.log.log import Log
from flyq.storage.segment.index_format import OFFSET_ENTRY, TIME_ENTRY
from flyq.storage.segment.sealed_index import IndexDamaged
from tests.sim.log_model import LogModel, ModelBatch


def check_log(log: Log, model: LogModel) -> None:
    """Check that every byte is unchanged (I16, I14), offsets are contiguous and epochs never decrease (I3)."""
    found = b"".join(bytes(piece) for piece in log.stream_from_offset(log.log_start_offset))
    expected = b"".join(batch.data for batch in model.batches)
    assert found == expected, f"{len(found)} bytes differ from the {len(expected)} written"
    offset, epoch = model.first, -1
    for _, header in iter_headers(found):
        assert header.base_offset == offset, f"I3: {header.base_offset} follows {offset}"
        assert header.leader_epoch >= epoch, f"I3: epoch {header.leader_epoch} follows {epoch}"
        offset, epoch = header.next_offset, header.leader_epoch
    assert offset == log.log_end_offset
    for batch in model.batches:
        assert log.leader_epochs.epoch_at(batch.base) == batch.epoch, f"S1: epoch of offset {batch.base}"
    assert all(entry.start < max(log.log_end_offset, 1) for entry in log.leader_epochs.entries), "S4"


def check_reads(log: Log, model: LogModel, rng: random.Random, now_ms: int) -> None:
    """A few random reads of each kind."""
    for _ in range(3):
        _check_read(log, model, rng)
    for _ in range(2):
        timestamp = now_ms + rng.choice((-10_000, -5000, 0, 5, 5000, 10_000))
        up_to = rng.randint(model.start, model.end)
        assert log.offset_for_timestamp(timestamp, up_to) == model.first_at_or_after(timestamp, up_to)
    start = rng.randint(model.start, model.end)
    backwards = [bytes(data) for data, _ in log.backwards(start, chunk_bytes=rng.choice((64, 1000, 10**6)))]
    assert backwards == [batch.data for batch in reversed(model.batches) if batch.base < start]


def _check_read(log: Log, model: LogModel, rng: random.Random) -> None:
    offset, up_to = rng.randint(model.start, model.end), rng.randint(model.start, model.end)
    limit = rng.choice((1, 500, 5000, 10**6))
    cached = rng.random() < 0.4
    result = log.read(offset, limit, up_to, cached_only=cached)
    if result is None:
        assert cached
        return
    allowed = fitting(model.covering(offset, up_to) if offset < up_to else [], limit)
    expected = [batch for batch in allowed if batch.base < result.next_offset]  # a read may stop at a segment's end
    where = f"read {offset} up to {up_to}, {limit} bytes: {result.start_offset} to {result.next_offset}"
    assert bytes(result.data) == b"".join(batch.data for batch in expected), where
    assert bool(expected) == bool(allowed), where
    ends = (expected[0].base, expected[-1].end) if expected else (offset, offset)
    assert (result.start_offset, result.next_offset) == ends, where


def fitting(batches: Sequence[ModelBatch], limit: int) -> list[ModelBatch]:
    """Return as many batches as fit into `limit` bytes, but at least one."""
    selected: list[ModelBatch] = []
    size = 0
    for batch in batches:
        size += len(batch.data)
        if selected and size > limit:
            break
        selected.append(batch)
    return selected


def check_indexes(log: Log, model: LogModel) -> None:
    """Check that every offset entry points at its batch, and that every time entry is an upper bound."""
    for segment in log._segments.all:
        if segment.base_offset < model.first:
            continue  # the model lacks this segment's batches below the log start
        segment_batches = [batch for batch in model.batches if segment.base_offset <= batch.base < segment.next_offset]
        try:
            offsets, times = segment.index.raw()
        except IndexDamaged:
            segment.rebuild_index(instead_of=segment.index)
            offsets, times = segment.index.raw()
        positions, batch_position = {}, 0
        for batch in segment_batches:
            positions[batch.base - segment.base_offset] = batch_position
            batch_position += len(batch.data)
        assert batch_position == segment.size
        for relative, position in OFFSET_ENTRY.iter_unpack(offsets):
            assert positions.get(relative) == position, f"index entry {relative} -> {position} of {segment.base_offset}"
        for timestamp, relative in TIME_ENTRY.iter_unpack(times):
            before = [t for b in segment_batches if b.base - segment.base_offset < relative for t in b.timestamps]
            assert max(before, default=-1) <= timestamp, f"time entry {timestamp} -> {relative}"
