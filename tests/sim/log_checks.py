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
    """Every byte is as it was written (I16, I14), offsets are dense and epochs do not fall (I3)."""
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
    """As many as fit into `limit` bytes, but at least one."""
    taken: list[ModelBatch] = []
    size = 0
    for batch in batches:
        size += len(batch.data)
        if taken and size > limit:
            break
        taken.append(batch)
    return taken


def check_indexes(log: Log, model: LogModel) -> None:
    """Every entry points at the batch that it names; every time entry is true."""
    for segment in log._segments.all:
        if segment.base_offset < model.first:
            continue  # the log starts within this segment: what is below its start is not in the model
        held = [batch for batch in model.batches if segment.base_offset <= batch.base < segment.next_offset]
        try:
            offsets, times = segment.index.raw()
        except IndexDamaged:
            segment.rebuild_index(instead_of=segment.index)
            offsets, times = segment.index.raw()
        positions, at = {}, 0
        for batch in held:
            positions[batch.base - segment.base_offset] = at
            at += len(batch.data)
        assert at == segment.size
        for relative, position in OFFSET_ENTRY.iter_unpack(offsets):
            assert positions.get(relative) == position, f"index entry {relative} -> {position} of {segment.base_offset}"
        for timestamp, relative in TIME_ENTRY.iter_unpack(times):
            before = [t for b in held if b.base - segment.base_offset < relative for t in b.timestamps]
            assert max(before, default=-1) <= timestamp, f"time entry {timestamp} -> {relative}"
