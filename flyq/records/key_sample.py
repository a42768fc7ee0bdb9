"""Finds out which known hashes placed a sample of a topic's keys. No I/O."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable
from itertools import combinations
from math import comb, log
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.model.limits import MEDIUM_BODY_BYTES
from flyq.records.decoding.bounded import small_body
from flyq.records.decoding.slices import Prefix, slice_body
from flyq.records.header import CONTROL, iter_headers
from flyq.records.partitioner import (
    DEFAULT_PARTITIONER,
    KAFKA_CRC32,
    KAFKA_FNV1A,
    KAFKA_FNV1A_REFERENCE,
    KAFKA_MURMUR2,
    fnv1a_absolute,
    fnv1a_masked,
    murmur2,
)
from flyq.records.reader import check_decodable

KEY_HASHES: dict[str, Callable[[bytes], int]] = {
    KAFKA_MURMUR2: murmur2,
    KAFKA_CRC32: zlib.crc32,
    KAFKA_FNV1A: fnv1a_absolute,
    KAFKA_FNV1A_REFERENCE: fnv1a_masked,
    DEFAULT_PARTITIONER: crc32c,
}
"""By the name of a partitioner that uses the hash. If producers differ, they should agree on the first of theirs."""
_RECORDS_PER_PARTITION = 1000
_MIN_EXPLAINED = 0.9
"""Round-robin and added partitions also split keys, but two hashes explain at most about half of those by chance."""
_MAX_CHANCE = 0.001


class OtherHash(NamedTuple):
    """The hash `name` explains where `misplaced` keys are, which a writer's own hash puts in other partitions."""

    name: str
    misplaced: int
    may_be_chance: bool


class KeySample:
    """Keys of a topic with `count` partitions. `skipped` says that a batch was too large or invalid."""

    def __init__(self, count: int, records_per_partition: int | None = None) -> None:
        self.skipped = False
        self._count, self._records_per_partition = count, records_per_partition
        # With two partitions, both forms of FNV-1a place every key alike.
        self._hashes = {name: h for name, h in KEY_HASHES.items() if count > 2 or name != KAFKA_FNV1A_REFERENCE}
        self._partitions: dict[tuple[int, ...], set[int]] = {}
        """A key's hashes stand for the key, which can be large."""

    def __len__(self) -> int:
        return len(self._partitions)

    def add(self, partition: int, batches: Buffer) -> None:
        """Add the keys of the last records in `batches`. Empty keys are left out, because clients differ about them."""
        records, size = self._records_per_partition or _RECORDS_PER_PARTITION, MEDIUM_BODY_BYTES
        try:
            for position, header in reversed(list(iter_headers(batches))):
                if header.attributes & CONTROL or not header.record_count:
                    continue
                check_decodable(header)
                if (body := small_body(memoryview(batches)[position:], header, size)) is None:
                    self.skipped = True
                    return
                with slice_body(header, body) as slices:
                    keys = list(slices[len(slices) - 1].columns.keys or ())[-records:]
                for key in keys:
                    if key and not isinstance(key, Prefix):
                        hashes = tuple(hash_key(key) for hash_key in self._hashes.values())
                        self._partitions.setdefault(hashes, set()).add(partition)
                records, size = records - header.record_count, size - len(body)
                if records <= 0 or size <= 0:
                    return
        except (CorruptBatch, UnsupportedCodec):
            self.skipped = True

    def merge(self, other: KeySample) -> None:
        """Add the keys of another sample of the same topic."""
        for key, partitions in other._partitions.items():
            self._partitions.setdefault(key, set()).update(partitions)

    def placed_by(self) -> Counter[str]:
        """Return how many keys are only in the partition that each hash gives them."""
        placed: Counter[str] = Counter()
        for index, name in enumerate(self._hashes):
            placed[name] = sum(found == {key[index] % self._count} for key, found in self._partitions.items())
        return placed

    def other_hash(self, own: str) -> OtherHash | None:
        """Return the hash that explains the keys in other partitions than the hash `own` gives them, if one does."""
        own = own if own in self._hashes else KAFKA_FNV1A
        misplaced = [key for key in self._partitions if not self._explains((own,), key)]
        explained = {name: sum(self._explains((own, name), key) for key in misplaced) for name in self._hashes}
        best = max(explained, key=explained.__getitem__)
        if not misplaced or explained[best] < _MIN_EXPLAINED * len(misplaced):
            return None
        # A writer that has changed to Kafka's hash must not be sent back by its own earlier records.
        if best == DEFAULT_PARTITIONER and (placed := self.placed_by())[best] <= placed[own]:
            return None
        ways = (len(self._hashes) - 1) * comb(len(misplaced), explained[best])
        return OtherHash(best, explained[best], log(ways) - explained[best] * log(self._count) > log(_MAX_CHANCE))

    def split(self) -> tuple[int, tuple[str, ...]]:
        """Return the number of keys in several partitions, and the hashes that explain those, if any do."""
        keys = [key for key, partitions in self._partitions.items() if len(partitions) > 1]
        for size in range(2, min(len(self._hashes), self._count) + 1) if keys else ():
            candidates = combinations(self._hashes, size)
            explained = {names: sum(self._explains(names, key) for key in keys) for names in candidates}
            best = max(explained, key=explained.__getitem__)
            if explained[best] >= _MIN_EXPLAINED * len(keys):
                return len(keys), best
        return len(keys), ()

    def may_be_chance(self, names: tuple[str, ...]) -> bool:
        """Whether so few keys are split that the hashes `names` may also match partitions chosen in another way."""
        explained = [self._explains(names, key) for key, partitions in self._partitions.items() if len(partitions) > 1]
        # One hash may really be in use. Each of the others then hits a key's second partition once in `count` times.
        ways = comb(len(self._hashes), len(names)) * comb(len(explained), sum(explained))
        return log(ways) + sum(explained) * log((len(names) - 1) / self._count) > log(_MAX_CHANCE)

    def _explains(self, names: tuple[str, ...], key: tuple[int, ...]) -> bool:
        hashes = dict(zip(self._hashes, key, strict=True))
        return self._partitions[key] <= {hashes[name] % self._count for name in names}
