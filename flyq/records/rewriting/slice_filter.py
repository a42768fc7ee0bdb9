"""Removes records from a batch of any size within the memory budget (S8)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress

from flyq.host.filesystem import Buffer
from flyq.model.errors import RecordTooLarge
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.records.decoding.bounded import build_batch
from flyq.records.decoding.slices import Slices, offsets_and_timestamps
from flyq.records.formats.compression import codec_number
from flyq.records.header import BatchHeader
from flyq.records.reader import plain_body
from flyq.records.rewriting.rewrite import filter_body


def filter_slices(batch: Buffer, header: BatchHeader, slices: Slices, kept: Sequence[int]) -> bytearray:
    """Return the batch with only the records at the indexes `kept`.

    `slices`, from `open_slices`, gives access to the batch's records in parts that are small enough to decode.
    """
    if slices.layout is None:  # the body was small enough to be decoded whole
        return filter_body(header, plain_body(batch, header), _flags(header, kept))
    new_header = header._replace(record_count=len(kept), max_timestamp=_max_timestamp(header, slices, kept))
    for codec in (header.codec, codec_number("zstd")):
        if (result := build_batch(new_header, slices.layout.select(_Runs(kept)), codec)) is not None:
            return result
    raise RecordTooLarge(
        f"the batch at offsets {header.base_offset} to {header.last_offset} would exceed the limit of "
        f"{MAX_BATCH_BYTES} bytes after compaction"
    )


def _flags(header: BatchHeader, kept: Sequence[int]) -> bytearray:
    flags = bytearray(header.record_count)
    for number in kept:
        flags[number] = True
    return flags


def _max_timestamp(header: BatchHeader, slices: Slices, kept: Sequence[int]) -> int:
    largest = 0
    for _, timestamp in compress(offsets_and_timestamps(slices), _flags(header, kept)):
        # Keep the old maximum if a timestamp is invalid: Kafka records may have none (-1), and a delta may overflow.
        if not 0 <= timestamp < 2**63:
            return header.max_timestamp
        largest = max(largest, timestamp)
    return largest


class _Runs:
    """Groups increasing numbers into ranges. To save memory, the ranges are recomputed on each iteration."""

    def __init__(self, numbers: Sequence[int]) -> None:
        self._numbers = numbers

    def __iter__(self) -> Iterator[range]:
        start = stop = self._numbers[0]
        for number in self._numbers:
            if number != stop:
                yield range(start, stop)
                start = number
            stop = number + 1
        yield range(start, stop)
