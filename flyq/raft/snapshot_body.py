"""The serialized state machine in memory.

A node keeps its own large snapshots in parts. Joining them would touch as much new memory at once, and those page
faults can stall the event loop even from another thread.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

from fastcrc.crc32 import iscsi as crc32c


class SnapshotParts:
    """Has the length and the slices (without a step) of the joined `parts`."""

    def __init__(self, parts: Iterable[bytes]) -> None:
        self.parts = tuple(parts)
        self._size = sum(map(len, self.parts))

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, span: slice) -> bytes:
        start, stop, _ = span.indices(self._size)
        found = []
        for part in self.parts:
            found.append(part[max(start, 0) : max(stop, 0)])
            start, stop = start - len(part), stop - len(part)
        return b"".join(found)


SnapshotBody: TypeAlias = bytes | SnapshotParts


def parts_of(body: SnapshotBody) -> tuple[bytes, ...]:
    return body.parts if isinstance(body, SnapshotParts) else (body,)


def checksum(body: SnapshotBody, prefix: bytes = b"") -> int:
    """Return the CRC-32C of `prefix` followed by `body`."""
    crc = crc32c(prefix)
    for part in parts_of(body):
        crc = crc32c(part, crc)
    return int(crc)
