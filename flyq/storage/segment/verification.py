"""A sealed segment read from its first byte to its last, with the checks of S5."""

from __future__ import annotations

from collections.abc import Callable

from flyq.model.limits import KIB
from flyq.storage.segment.epochs import UNKNOWN_EPOCH, LeaderEpochCache
from flyq.storage.segment.scan import BASE, DELTA, EPOCH, Damage, scan
from flyq.storage.segment.segment import Segment

PIECE = 64 * KIB
"""`pace` is called for about that much: small batches take the interpreter some milliseconds for each MiB."""


def verify(segment: Segment, epochs: LeaderEpochCache, pace: Callable[[int], None]) -> None:
    """Checksums, dense offsets up to the segment's end, leader epochs. `pace` is told how many bytes were read. Raises
    `Damage`, `OSError`, and what `pace` raises."""
    expected, epoch, epoch_end, unpaced = segment.base_offset, UNKNOWN_EPOCH, -1, 0
    for position, fields, data in scan(segment.file(), 0, segment.size, expected):
        if fields[BASE] >= epoch_end:
            epoch, epoch_end = epochs.span(fields[BASE])
        if epoch not in (fields[EPOCH], UNKNOWN_EPOCH):
            raise Damage(position, expected, f"leader epoch {fields[EPOCH]}, the epoch file has {epoch}")
        expected = fields[BASE] + fields[DELTA] + 1
        unpaced += len(data)
        if unpaced >= PIECE:
            pace(unpaced)
            unpaced = 0
    if expected != segment.next_offset:
        raise Damage(segment.size, expected, f"the segment ends there, not at offset {segment.next_offset}")
    pace(unpaced)
