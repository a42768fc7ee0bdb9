"""Remembers which producer last owned each expired or evicted transactional id, because only it may continue (T2).

A job that takes a new id for every checkpoint drops ids without end, so entries are small and kept in two generations.
When the recent generation is full, it becomes the older one, and the previous older one is forgotten.
"""

from __future__ import annotations

import hashlib
import struct
from bisect import bisect_left
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from flyq.metadata.image.persistent_map import PersistentMap
from flyq.model.limits import MAX_DROPPED_TRANSACTIONAL_IDS

_KEY_SIZE = 16
_ENTRY = struct.Struct(f">{_KEY_SIZE}sqhqh")
"""The start of the id's SHA-256 digest, and the fields of `LastProducer`."""


class LastProducer(NamedTuple):
    """The producer id and epoch of a dropped id, and the previous ones if its producer may still be using those."""

    producer_id: int
    producer_epoch: int
    previous_id: int = -1
    previous_epoch: int = -1

    def matches(self, producer_id: int, epoch: int) -> bool:
        """Return whether a producer with this id and epoch is the last one."""
        return (producer_id, epoch) in (self[:2], self[2:])


class DroppedIds(msgspec.Struct, frozen=True):
    """An immutable map from dropped ids to their last producers. An entry is ignored while its id exists again.

    Attributes:
        recent: The encoded entries of the recent generation, by key.
        older: The encoded entries of the older generation, sorted and joined.
        is_complete: Whether no generation has been forgotten, so that an id without an entry was never dropped.
    """

    recent: PersistentMap[bytes, bytes] = msgspec.field(default_factory=PersistentMap)
    older: bytes = b""
    is_complete: bool = True

    def get(self, transactional_id: bytes) -> LastProducer | None:
        """Return the last producer of a dropped id, if it is remembered."""
        key, older = _key(transactional_id), self.older
        entry = self.recent.get(key)
        if entry is None:
            start = _ENTRY.size * bisect_left(range(0, len(older), _ENTRY.size), key, key=self._older_key)
            entry = older[start : start + _ENTRY.size]
        return LastProducer(*_ENTRY.unpack(entry)[1:]) if entry.startswith(key) else None

    def _older_key(self, position: int) -> bytes:
        return self.older[position : position + _KEY_SIZE]

    def with_dropped(self, dropped: Mapping[bytes, LastProducer]) -> DroppedIds:
        """Return a copy that also has these transactional ids."""
        if not dropped:
            return self
        entries = (_ENTRY.pack(_key(name), *producer) for name, producer in dropped.items())
        recent = self.recent.changed({entry[:_KEY_SIZE]: entry for entry in entries})
        if len(recent) < MAX_DROPPED_TRANSACTIONAL_IDS:
            return DroppedIds(recent, self.older, self.is_complete)
        return DroppedIds(PersistentMap(), _joined(recent), self.is_complete and not self.older)

    def fields(self) -> tuple[bytes, bytes, bool]:
        """Return plain values for the snapshot."""
        return _joined(self.recent), self.older, self.is_complete

    @classmethod
    def from_fields(cls, recent: bytes, older: bytes, is_complete: bool) -> DroppedIds:
        """Reverse `fields`. Raises `ValueError` for a partial entry."""
        if len(recent) % _ENTRY.size or len(older) % _ENTRY.size:
            raise ValueError("the dropped transactional ids are not a whole number of entries")
        entries = (recent[start : start + _ENTRY.size] for start in range(0, len(recent), _ENTRY.size))
        return cls(PersistentMap((entry[:_KEY_SIZE], entry) for entry in entries), older, is_complete)


def _key(transactional_id: bytes) -> bytes:
    return hashlib.sha256(transactional_id).digest()[:_KEY_SIZE]


def _joined(entries: PersistentMap[bytes, bytes]) -> bytes:
    return b"".join(sorted(entries.values()))
