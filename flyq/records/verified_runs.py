"""Loops over the batches of a run that `scan_run` has verified. They check nothing themselves."""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.records.header import HEADER, HEADER_SIZE, NO_PRODUCER, PREFIX_SIZE, BatchHeader, stamp_producer

BATCHES_PER_CALL = 2_048
"""The longest run that a worker thread should pass to `scan_run`, which keeps the GIL when it is compiled."""


def list_headers(run: Buffer, position: int = 0) -> list[tuple[int, BatchHeader]]:
    """Return the (position, header) of each batch, where the first is at `position`."""
    batches, start, last = [], 0, len(run) - HEADER_SIZE
    new_tuple, unpack = tuple.__new__, HEADER.unpack_from
    while start <= last:  # `iter_headers` would repeat the checks
        header = new_tuple(BatchHeader, unpack(run, start))
        batches.append((position + start, header))
        start += header.batch_length + PREFIX_SIZE
    return batches


def clear_producers(run: memoryview) -> None:
    """Reset the producer fields of the batches that have a producer id, and update their checksums."""
    for position, header in list_headers(run):
        if header.producer_id != NO_PRODUCER:
            stamp_producer(run[position : position + header.size], NO_PRODUCER, -1, -1)
