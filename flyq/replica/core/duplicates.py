"""Handle produce requests whose batches are already in the log, in whole or in part (P3).

A power failure or leader change may keep only a request's first batches, and a client may resend a batch together with
newer ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from flyq.records.header import BatchHeader
from flyq.storage.producers.sequence_check import NEW


class DuplicateBatches(NamedTuple):
    """The batches of a request that contains duplicates.

    `batches` has each batch's byte position in the request's data, and its header.
    `log_offsets` has each batch's base offset in the log, or `NEW` if the batch is not in the log yet.
    `end` is the log offset after the last duplicate.
    """

    batches: Sequence[tuple[int, BatchHeader]]
    log_offsets: Sequence[int]
    end: int

    @property
    def has_new(self) -> bool:
        """Whether any batch is new and must be appended."""
        return NEW in self.log_offsets

    def extract_new(self, data: memoryview) -> tuple[memoryview, list[tuple[int, BatchHeader]]]:
        """Return the new batches as one buffer, with their positions and headers."""
        new_batches = [batch for batch, offset in zip(self.batches, self.log_offsets, strict=True) if offset == NEW]
        first, last = new_batches[0], new_batches[-1]
        if last[0] + last[1].size - first[0] == sum(header.size for _, header in new_batches):
            piece = data[first[0] : last[0] + last[1].size]
            return piece, [(position - first[0], header) for position, header in new_batches]
        joined, headers = bytearray(), []
        for position, header in new_batches:
            headers.append((len(joined), header))
            joined += data[position : position + header.size]
        return memoryview(joined), headers

    def response_offsets(self, base: int) -> tuple[int, int, tuple[int, ...]]:
        """Return the request's (base offset, next offset, batch offsets), with new batches appended from `base`.

        The batch offsets are the base offsets of all batches. That tuple is empty if they are contiguous in the log.
        """
        offsets: list[int] = []
        contiguous, next_offset = True, -1
        for (_, header), offset in zip(self.batches, self.log_offsets, strict=True):
            if offset == NEW:
                offset, base = base, base + header.last_offset_delta + 1
            contiguous = contiguous and (not offsets or offset == next_offset)
            offsets.append(offset)
            next_offset = offset + header.last_offset_delta + 1
        return offsets[0], next_offset, () if contiguous else tuple(offsets)


def find_duplicates(batches: Sequence[tuple[int, BatchHeader]], log_offsets: Sequence[int]) -> DuplicateBatches:
    """Combine batches with the result of their sequence check, which must have found a duplicate."""
    ends = [
        offset + header.last_offset_delta + 1
        for (_, header), offset in zip(batches, log_offsets, strict=True)
        if offset != NEW
    ]
    return DuplicateBatches(batches, log_offsets, max(ends))
