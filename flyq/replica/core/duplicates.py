"""Handle produce requests whose batches are already in the log, in whole or in part (P3).

A power failure or leader change may keep only a request's first batches, and a client may resend a batch together with
newer ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from flyq.records.header import BatchHeader
from flyq.storage.producers.sequence_check import NEW


class Repeated(NamedTuple):
    """The batches of a request that contains duplicates.

    For each batch, `judged` has its base offset in the log, or `NEW`. `end` is the offset after the last duplicate.
    """

    batches: Sequence[tuple[int, BatchHeader]]
    judged: Sequence[int]
    end: int

    @property
    def fresh(self) -> bool:
        """Whether any batch is new and must be appended."""
        return NEW in self.judged

    def cut_out(self, data: memoryview) -> tuple[memoryview, list[tuple[int, BatchHeader]]]:
        """Return the new batches as one buffer, with their positions and headers."""
        fresh = [batch for batch, offset in zip(self.batches, self.judged, strict=True) if offset == NEW]
        first, last = fresh[0], fresh[-1]
        if last[0] + last[1].size - first[0] == sum(header.size for _, header in fresh):
            piece = data[first[0] : last[0] + last[1].size]
            return piece, [(at - first[0], header) for at, header in fresh]
        joined, found = bytearray(), []
        for at, header in fresh:
            found.append((len(joined), header))
            joined += data[at : at + header.size]
        return memoryview(joined), found

    def places(self, base: int) -> tuple[int, int, tuple[int, ...]]:
        """Return the request's (base offset, next offset, batch offsets), with new batches appended from `base`.

        The batch offsets are empty if the batches are contiguous.
        """
        offsets: list[int] = []
        dense, following = True, -1
        for (_, header), offset in zip(self.batches, self.judged, strict=True):
            if offset == NEW:
                offset, base = base, base + header.last_offset_delta + 1
            dense = dense and (not offsets or offset == following)
            offsets.append(offset)
            following = offset + header.last_offset_delta + 1
        return offsets[0], following, () if dense else tuple(offsets)


def repeated(batches: Sequence[tuple[int, BatchHeader]], judged: Sequence[int]) -> Repeated:
    """Combine batches with the result of their sequence check, which must have found a duplicate."""
    ends = [
        offset + header.last_offset_delta + 1
        for (_, header), offset in zip(batches, judged, strict=True)
        if offset != NEW
    ]
    return Repeated(batches, judged, max(ends))
