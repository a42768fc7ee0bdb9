"""Loops over the batches of a run that `scan_run` has verified. They check nothing themselves."""

from __future__ import annotations

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.records.header import HEADER, HEADER_SIZE, NO_PRODUCER, PREFIX_SIZE, BatchHeader, stamp_producer

if accelerator.ENABLED:
    from flyq.records import _verified_runs

BATCHES_PER_CALL = 2_048
"""The longest run that a worker thread should pass, because compiled code keeps the GIL."""


def list_headers(run: Buffer, position: int = 0) -> list[tuple[int, BatchHeader]]:
    """Return the (position, header) of each batch, where the first is at `position`."""
    if accelerator.ENABLED:
        return _verified_runs.list_headers(run, position)
    batches, start, last = [], 0, len(run) - HEADER_SIZE
    new_tuple, unpack = tuple.__new__, HEADER.unpack_from
    while start <= last:  # `iter_headers` would repeat the checks
        header = new_tuple(BatchHeader, unpack(run, start))
        batches.append((position + start, header))
        start += header.batch_length + PREFIX_SIZE
    return batches


def clear_producers(run: memoryview) -> None:
    """Reset the producer fields of the batches that have a producer id, and update their checksums."""
    if accelerator.ENABLED:
        _verified_runs.clear_producers(run)
        return
    for position, header in list_headers(run):
        if header.producer_id != NO_PRODUCER:
            stamp_producer(run[position : position + header.size], NO_PRODUCER, -1, -1)
