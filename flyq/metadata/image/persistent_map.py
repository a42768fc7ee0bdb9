"""An immutable map with structural sharing: an update of a 100,000-entry map copies only a few dozen entries.

Keys are hashed into slots (small dictionaries), whose number grows with the map. Iteration order is undefined.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import compress
from operator import is_not
from typing import Generic, TypeVar, overload

K = TypeVar("K")
V = TypeVar("V")
D = TypeVar("D")

MAX_KEYS_PER_SLOT = 48
"""The maximum average number of keys per slot. Above it, the number of slots is multiplied by `GROWTH_FACTOR`."""
GROWTH_FACTOR = 8


class PersistentMap(Generic[K, V]):
    """An immutable hash map. Values must not be None, which `changed` uses to mean deletion."""

    __slots__ = ("_count", "_mask", "_slots", "encoded")
    encoded: bytes
    """The items as a snapshot stores them. Unset until the first snapshot, and never copied to a changed map."""

    def __init__(self, items: Iterable[tuple[K, V]] = ()) -> None:
        entries = dict(items)
        self._count = len(entries)
        self._slots = _hash_into_slots(entries.items(), _slot_count(len(entries), 1))
        self._mask = len(self._slots) - 1  # most maps have one slot, and then need not hash a key twice

    @classmethod
    def _from_slots(cls, slots: tuple[dict[K, V], ...], count: int) -> PersistentMap[K, V]:
        instance = cls.__new__(cls)
        instance._slots, instance._mask, instance._count = slots, len(slots) - 1, count
        return instance

    @overload
    def get(self, key: K) -> V | None: ...
    @overload
    def get(self, key: K, default: D) -> V | D: ...
    def get(self, key: K, default: D | None = None) -> V | D | None:
        """Return the key's value, or `default`."""
        return self._slots[self._mask and hash(key) & self._mask].get(key, default)

    def __getitem__(self, key: K) -> V:
        return self._slots[self._mask and hash(key) & self._mask][key]

    def __contains__(self, key: K) -> bool:
        return key in self._slots[self._mask and hash(key) & self._mask]

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[K]:
        for slot in self._slots:
            yield from slot

    def items(self) -> Iterator[tuple[K, V]]:
        """Iterate over the items in undefined order."""
        for slot in self._slots:
            yield from slot.items()

    def values(self) -> Iterator[V]:
        """Iterate over the values in undefined order."""
        for slot in self._slots:
            yield from slot.values()

    def __eq__(self, other: object) -> bool:
        if self is other:
            return True
        if not isinstance(other, PersistentMap):
            return NotImplemented
        return self._count == other._count and all(other.get(key) == value for key, value in self.items())

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"PersistentMap({dict(self.items())!r})"

    def changed(self, changes: Mapping[K, V | None]) -> PersistentMap[K, V]:
        """Return a map with `changes` applied; None deletes a key. The two maps share the unchanged slots."""
        if not changes:
            return self
        if not self._mask:
            slot = self._slots[0].copy()
            for key, value in changes.items():
                if value is None:
                    slot.pop(key, None)
                else:
                    slot[key] = value
            if len(slot) <= MAX_KEYS_PER_SLOT:
                return PersistentMap._from_slots((slot,), len(slot))
            return PersistentMap(slot.items())
        return self._copy_affected_slots(changes)

    def changed_keys(self, other: PersistentMap[K, V]) -> set[K]:
        """Return the keys whose value is not the same object in both maps. Shared slots are skipped."""
        if len(self._slots) != len(other._slots):
            return {key for key in (*self, *other) if self.get(key) is not other.get(key)}
        pairs = compress(zip(self._slots, other._slots, strict=True), map(is_not, self._slots, other._slots))
        return {key for a, b in pairs for key in a.keys() | b.keys() if a.get(key) is not b.get(key)}

    def _copy_affected_slots(self, changes: Mapping[K, V | None]) -> PersistentMap[K, V]:
        slots, mask, count = list(self._slots), len(self._slots) - 1, self._count
        copied: set[int] = set()
        for key, value in changes.items():
            index = hash(key) & mask
            if index not in copied:
                copied.add(index)
                slots[index] = dict(slots[index])
            slot = slots[index]
            before = len(slot)
            if value is None:
                slot.pop(key, None)
            else:
                slot[key] = value
            count += len(slot) - before
        width = _slot_count(count, len(slots))
        if width == len(slots):
            return PersistentMap._from_slots(tuple(slots), count)
        return PersistentMap._from_slots(
            _hash_into_slots((item for slot in slots for item in slot.items()), width), count
        )


def _slot_count(count: int, width: int) -> int:
    """Return the number of slots for `count` keys. `width` is the current number of slots.

    The threshold for shrinking is well below the threshold for growing, so that the map is not resized back and forth.
    """
    while count > MAX_KEYS_PER_SLOT * width:
        width *= GROWTH_FACTOR
    while width > 1 and count * GROWTH_FACTOR * 2 < MAX_KEYS_PER_SLOT * width:
        width //= GROWTH_FACTOR
    return width


def _hash_into_slots(items: Iterable[tuple[K, V]], width: int) -> tuple[dict[K, V], ...]:
    slots: tuple[dict[K, V], ...] = tuple({} for _ in range(width))
    for key, value in items:
        slots[hash(key) & (width - 1)][key] = value
    return slots
