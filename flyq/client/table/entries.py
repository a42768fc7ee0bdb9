"""Applies records to a dict, and estimates its size. No I/O."""

from __future__ import annotations

import zlib
from typing import Any

from fastcrc.crc32 import iscsi

from flyq.client.table.versions import Version, Versions
from flyq.host import raw
from flyq.records.partitioner import murmur2

DELETED: Any = object()
"""Stands for the value of a key that has none. A codec may return None."""
_CRC32C = iscsi
_ENTRY_BYTES = 130
_VERSION_BYTES = 200


class KeysMayRepeat(Exception):
    """No usual hash explains the partitions of the keys, so one key may be in several of them."""


class Entries:
    """A table's contents.

    `Versions` would double their memory. Without `compares_partitions`, the class therefore only verifies that one hash
    has placed all keys, and raises `KeysMayRepeat` otherwise.
    """

    def __init__(self, partitions: int = 1, *, decodes_values: bool = False, compares_partitions: bool = False) -> None:
        self.values: dict[Any, Any] = {}
        self._sizes: dict[Any, int] | None = {} if decodes_values else None
        self._versions = Versions() if compares_partitions and partitions > 1 else None
        self._partitions: raw.i64 = partitions
        self._hashes: list[Any] = [_CRC32C, zlib.crc32, murmur2]
        self._bytes: raw.i64 = 0

    @property
    def size(self) -> int:
        """The stored bytes of the keys and values, and an estimate of Python's overhead."""
        versions = 0 if self._versions is None else self._versions.count
        return self._bytes + len(self.values) * _ENTRY_BYTES + versions * _VERSION_BYTES

    def apply(self, records: list[Any], decoded: list[Any] | None, changes: list[Any] | None) -> None:
        """Apply records, and append each resulting (key, value) to `changes`.

        `decoded` has the (key, value) of each record, or None to skip it. Records without a key are skipped too.
        """
        index: raw.i64
        size: raw.i64
        for index in range(len(records)):
            record = records[index]
            key = raw_key = record.key
            if raw_key is None or (decoded is not None and decoded[index] is None):
                continue
            value = record.value
            size = -1 if value is None else len(value)
            if decoded is not None:
                key, value = decoded[index]
            if self._versions is not None:
                value, size = self._versions.add(key, Version(record.timestamp, record.partition, (value, size)))
            elif self._partitions > 1:
                self._check_partition(raw_key, record.partition)
            if self._store(key, value, len(raw_key), size) and changes is not None:
                changes.append((key, DELETED if size < 0 else value))

    def _check_partition(self, key: Any, partition: raw.i64) -> None:
        if len(self._hashes) == 1:
            hashed: raw.i64 = raw.crc32c(key) if self._hashes[0] is _CRC32C else self._hashes[0](key)
            if hashed % self._partitions == partition:
                return
        self._hashes = [each for each in self._hashes if each(key) % self._partitions == partition]
        if not self._hashes:
            raise KeysMayRepeat

    def _store(self, key: Any, value: Any, key_size: raw.i64, size: raw.i64) -> raw.Flag:
        """Set the key, or delete it if `size` is negative. Return False if there was nothing to delete."""
        count: raw.i64 = len(self.values)
        old = self.values.pop(key, DELETED) if size < 0 else self.values.setdefault(key, value)
        if size < 0 and old is DELETED:
            return False
        if len(self.values) <= count:
            self._bytes -= key_size + (len(old) if self._sizes is None else self._sizes.pop(key))
            if size < 0:
                return True
            self.values[key] = value
        self._bytes += key_size + size
        if self._sizes is not None:
            self._sizes[key] = size
        return True
