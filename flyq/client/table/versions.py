"""Chooses among the records of a key that is in several partitions, as it is after partitions were added. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec


class Version(msgspec.Struct, gc=False, order=True):
    """The last record of a key in one partition. Those of a key differ in `partition`, so no `item` is compared."""

    timestamp: int
    partition: int
    item: Any


class Versions:
    """Within a partition, the last record counts. Among partitions, the one with the newest timestamp does.

    The result does not depend on the order in which the partitions are read.
    """

    def __init__(self) -> None:
        self._by_key: dict[Any, tuple[Version, ...]] = {}
        self.count = 0

    def add(self, key: Any, version: Version) -> Any:
        """Add a record or a tombstone, and return the `item` that now counts for the key."""
        old = self._by_key.get(key, ())
        new = self._by_key[key] = (version, *[each for each in old if each.partition != version.partition])
        self.count += len(new) - len(old)
        return max(new).item

    def __iter__(self) -> Iterator[Any]:
        """Yield the `item` that counts for each key."""
        return (max(versions).item for versions in self._by_key.values())
