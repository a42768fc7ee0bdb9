"""Partitioners, selected by name in the topic configuration or the producer settings.

By default, a key's partition is its unsigned CRC-32C modulo the partition count. Kafka clients use other hashes.
Test vectors (key, hash, partition out of 6):

    b""            0x00000000  0
    b"a"           0xc1d04330  0
    b"orders"      0x09a7c08a  2
    b"123456789"   0xe3069283  3
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import repeat
from operator import mod
from random import Random
from typing import Protocol, TypeAlias

from fastcrc.crc32 import iscsi as crc32c

from flyq.model.registry import Registry, WrongResult, integer_result
from flyq.records.key_hashes import fnv1a as fnv1a
from flyq.records.key_hashes import murmur2 as murmur2


class Partitioner(Protocol):
    """Chooses partitions for records. A producer creates one instance per topic.

    Register a factory that takes a `random.Random` in the `flyq.partitioner` entry point group. In every method,
    `count` is the topic's partition count (at least 1), and returned partitions must be in `range(count)`.
    """

    def for_key(self, key: bytes, count: int) -> int:
        """Return the partition for a record with this `key`."""
        ...

    def for_keys(self, keys: Sequence[bytes], count: int) -> Sequence[int]:
        """Return the partition for each of `keys`, in order."""
        ...

    def for_keyless(self, count: int) -> int:
        """Return the partition for the next record without a key."""
        ...

    def keyless_run(self, count: int) -> bool:
        """Return whether consecutive records without a key may stay on one partition until its batch is full."""
        ...

    def new_batch(self, count: int) -> None:
        """Called when the batch chosen by `for_keyless` is full or sent, so that the partition can change."""
        ...


PartitionerFactory: TypeAlias = Callable[[Random], Partitioner]
PARTITIONERS: Registry[PartitionerFactory] = Registry("partitioner", read_records=True)


class StickyKeyHash:
    """Hashes keys. Keyless records stay on one partition until its batch is full, giving fewer, larger batches."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._partition = -1

    def for_key(self, key: bytes, count: int) -> int:
        return crc32c(key) % count

    def for_keys(self, keys: Sequence[bytes], count: int) -> Sequence[int]:
        return list(map(mod, map(crc32c, keys), repeat(count)))

    def for_keyless(self, count: int) -> int:
        if not 0 <= self._partition < count:
            self._partition = self._random.randrange(count)
        return self._partition

    def keyless_run(self, count: int) -> bool:
        return True

    def new_batch(self, count: int) -> None:
        self._partition = (self._partition + 1) % count if self._partition >= 0 else self._random.randrange(count)


class KeyHash(StickyKeyHash):
    """Hashes keys, and assigns keyless records round-robin."""

    def for_keyless(self, count: int) -> int:
        self._partition = self._random.randrange(count) if self._partition < 0 else (self._partition + 1) % count
        return self._partition

    def keyless_run(self, count: int) -> bool:
        return False

    def new_batch(self, count: int) -> None:
        pass


class RoundRobin(KeyHash):
    """Assigns all records round-robin, ignoring their keys."""

    def for_key(self, key: bytes, count: int) -> int:
        return self.for_keyless(count)

    def for_keys(self, keys: Sequence[bytes], count: int) -> Sequence[int]:
        return [self.for_keyless(count) for _ in keys]


def fnv1a_absolute(key: bytes) -> int:
    """Return the absolute value of the signed FNV-1a hash, which gives the partition of Sarama's default."""
    state = fnv1a(key)
    return state if state < 2**31 else 2**32 - state


def fnv1a_masked(key: bytes) -> int:
    """Return the FNV-1a hash without its sign bit, as Sarama's reference partitioner does."""
    return fnv1a(key) & 0x7FFFFFFF


class KafkaKeyHash(StickyKeyHash):
    """Assigns keys with the hash function of a Kafka client."""

    def __init__(self, hash_key: Callable[[bytes], int], random: Random) -> None:
        super().__init__(random)
        self._hash = hash_key

    def for_key(self, key: bytes, count: int) -> int:
        return self._hash(key) % count

    def for_keys(self, keys: Sequence[bytes], count: int) -> Sequence[int]:
        return list(map(mod, map(self._hash, keys), repeat(count)))


DEFAULT_PARTITIONER, KAFKA_MURMUR2, KAFKA_CRC32 = "sticky-key-hash", "kafka-murmur2", "kafka-crc32"
KAFKA_FNV1A, KAFKA_FNV1A_REFERENCE = "kafka-fnv1a", "kafka-fnv1a-reference"
PARTITIONERS.register(DEFAULT_PARTITIONER, StickyKeyHash)
PARTITIONERS.register("key-hash", KeyHash)
PARTITIONERS.register("round-robin", RoundRobin)
PARTITIONERS.register(KAFKA_MURMUR2, partial(KafkaKeyHash, murmur2))
PARTITIONERS.register(KAFKA_CRC32, partial(KafkaKeyHash, zlib.crc32))
PARTITIONERS.register(KAFKA_FNV1A, partial(KafkaKeyHash, fnv1a_absolute))
PARTITIONERS.register(KAFKA_FNV1A_REFERENCE, partial(KafkaKeyHash, fnv1a_masked))


def choose_partition(partitioner: Partitioner, key: bytes | None, count: int) -> int:
    """Return one record's partition. Raises `WrongResult` if the partitioner's choice is invalid."""
    partition = integer_result(partitioner.for_keyless(count) if key is None else partitioner.for_key(key, count))
    if not 0 <= partition < count:
        raise WrongResult(f"it returned a partition outside the range 0 to {count - 1}")
    return partition
