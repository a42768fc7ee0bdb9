"""Tombstones of deleted committed offsets, retained for readers of `__consumer_offsets` (O5).

The tombstones are kept in log order, in chunks that successive metadata images share instead of copying.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from flyq.model.limits import MAX_OFFSETS_TOMBSTONES

TOMBSTONES_PER_CHUNK = 256


class Tombstone(msgspec.Struct, frozen=True, gc=False):
    """The deletion, at `log_offset`, of a group's committed offset. A newer record with the same key may follow."""

    group: bytes
    topic_id: int
    partition: int
    log_offset: int
    time_ms: int


class Tombstones:
    """An immutable sequence of tombstones in increasing log offset order."""

    __slots__ = ("_chunks", "_count")

    def __init__(self, tombstones: Sequence[Tombstone] = ()) -> None:
        self._chunks = tuple(
            tuple(tombstones[index : index + TOMBSTONES_PER_CHUNK])
            for index in range(0, len(tombstones), TOMBSTONES_PER_CHUNK)
        )
        self._count = len(tombstones)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Tombstone]:
        for chunk in self._chunks:
            yield from chunk

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Tombstones):
            return NotImplemented
        return self is other or (self._count == other._count and list(self) == list(other))

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"Tombstones({list(self)!r})"

    @classmethod
    def _from_chunks(cls, chunks: tuple[tuple[Tombstone, ...], ...], count: int) -> Tombstones:
        instance = cls.__new__(cls)
        instance._chunks, instance._count = chunks, count
        return instance

    def with_appended(self, newer: Sequence[Tombstone]) -> Tombstones:
        """Return a copy with `newer` appended. The oldest chunks beyond `MAX_OFFSETS_TOMBSTONES` are dropped."""
        if not newer:
            return self
        chunks = self._chunks
        last: tuple[Tombstone, ...] = ()
        if chunks and len(chunks[-1]) < TOMBSTONES_PER_CHUNK:
            chunks, last = chunks[:-1], chunks[-1]
        tail = (*last, *newer)
        new_chunks = tuple(
            tail[index : index + TOMBSTONES_PER_CHUNK] for index in range(0, len(tail), TOMBSTONES_PER_CHUNK)
        )
        count = self._count + len(newer)
        chunks = (*chunks, *new_chunks)
        while count - len(chunks[0]) >= MAX_OFFSETS_TOMBSTONES:
            count -= len(chunks[0])
            chunks = chunks[1:]
        return Tombstones._from_chunks(chunks, count)

    def without_below(self, log_offset: int) -> Tombstones:
        """Return only the tombstones at or after `log_offset`."""
        dropped, count, chunks = 0, self._count, self._chunks
        while dropped < len(chunks) and chunks[dropped][-1].log_offset < log_offset:
            count -= len(chunks[dropped])
            dropped += 1
        rest = chunks[dropped:]
        if rest and rest[0][0].log_offset < log_offset:
            kept = tuple(tombstone for tombstone in rest[0] if tombstone.log_offset >= log_offset)
            count -= len(rest[0]) - len(kept)
            rest = (kept, *rest[1:])
        return self if count == self._count else Tombstones._from_chunks(rest, count)


NO_TOMBSTONES = Tombstones()
