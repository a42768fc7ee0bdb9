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
    """`batches` of a request and, for each, the offset of its copy or `NEW`. `end` stands behind the last copy."""

    batches: Sequence[tuple[int, BatchHeader]]
    judged: Sequence[int]
    end: int

    @property
    def fresh(self) -> bool:
        """Is there anything to append?"""
        return NEW in self.judged

    def cut_out(self, data: memoryview) -> tuple[memoryview, list[tuple[int, BatchHeader]]]:
        """The bytes of the batches to append, one behind the other, and their positions and headers."""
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
        """(offset of the first record, of the one behind the last, of each batch if they are not dense) when the new
        ones were appended from `base` on."""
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
    """Of a judgement."""
    ends = [
        offset + header.last_offset_delta + 1
        for (_, header), offset in zip(batches, judged, strict=True)
        if offset != NEW
    ]
    return Repeated(batches, judged, max(ends))
