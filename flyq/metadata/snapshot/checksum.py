"""A checksum of the metadata image that brokers compare (M13).

Each part of the image, such as a topic or a group, is hashed in the form that a snapshot stores. The checksum is the
sum of those hashes, so neither the order of the parts nor a restart changes it.

The tombstones of deleted consumer offsets are left out: their number is limited, and at that limit, how many a broker
retains depends on when it last loaded a snapshot. The image's Raft index is left out too, because it advances when
tombstones expire.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import TypeAlias

import msgspec

from flyq.metadata.image.group_image import GroupState, OffsetsPartition
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.remote_image import NO_REMOTE, RemoteImage
from flyq.metadata.image.transaction_image import NO_TRANSACTIONS, TransactionsImage
from flyq.metadata.snapshot.group_snapshot import group_fields
from flyq.metadata.snapshot.remote_snapshot import log_fields, retired_fields
from flyq.metadata.snapshot.security_snapshot import security_fields
from flyq.metadata.snapshot.snapshot import broker_config_fields, broker_fields, topic_fields
from flyq.metadata.snapshot.transaction_snapshot import transaction_fields

_Part: TypeAlias = tuple[tuple[str, object], object, Callable[[], object]]
"""One hashed part of the image: its cache key, its immutable value, and a function that returns the fields to hash."""

_encode = msgspec.json.Encoder(order="deterministic").encode


class ImageChecksum:
    """Remembers the parts of the last image, and hashes only those that have changed since."""

    def __init__(self) -> None:
        self._hashes: dict[tuple[str, object], tuple[object, int]] = {}
        self._last: tuple[MetadataImage, int] | None = None
        self._transactions = NO_TRANSACTIONS, 0
        self._groups: dict[int, tuple[PersistentMap[bytes, GroupState], dict[bytes, int]]] = {}

    def compute(self, image: MetadataImage) -> Generator[None, None, int]:
        """Return a 62-bit checksum. Yields after each part, so that the caller can pause."""
        if self._last is not None and self._last[0] is image:
            return self._last[1]
        hashes, total = {}, (yield from self._sum_transactions(image.transactions))
        for partition in image.groups.partitions if image.groups is not None else ():
            total += yield from self._sum_groups(partition)
        for key, value, fields in _parts(image):
            cached = self._hashes.get(key)
            if cached is None or cached[0] is not value:
                cached = value, _hash(key[0], fields())
            hashes[key] = cached
            total = (total + cached[1]) % 2**62
            yield
        self._hashes, self._last = hashes, (image, total)
        return total

    def _sum_groups(self, partition: OffsetsPartition) -> Generator[None, None, int]:
        """Update the sum over the groups of an offsets partition, visiting only the changed ones."""
        before, hashes = self._groups.get(partition.number, (PersistentMap(), {}))
        hashes = hashes.copy()  # the caller may abandon this computation
        for group_id in partition.groups.changed_keys(before):
            if (group := partition.groups.get(group_id)) is None:
                del hashes[group_id]
            else:
                hashes[group_id] = _hash("group", group_fields(group_id, group))
            yield
        self._groups[partition.number] = partition.groups, hashes
        return sum(hashes.values())

    def _sum_transactions(self, transactions: TransactionsImage) -> Generator[None, None, int]:
        """Update the sum over all transactional ids. There can be many, so only the changed ones are visited."""
        before, total = self._transactions
        for name in transactions.changed_ids(before):
            for sign, state in ((-1, before.get(name)), (1, transactions.get(name))):
                if state is not None:
                    total += sign * _hash("transaction", transaction_fields(state))
            yield
        old, new = before.history, transactions.history
        for key in new.markers.changed_keys(old.markers):
            for sign, markers in ((-1, old.markers.get(key)), (1, new.markers.get(key))):
                if markers is not None:
                    total += sign * _hash("markers", (key, markers))
            yield
        for digest in new.dropped.recent.changed_keys(old.dropped.recent):
            for sign, entry in ((-1, old.dropped.recent.get(digest)), (1, new.dropped.recent.get(digest))):
                if entry is not None:
                    total += sign * _hash("dropped", entry)
            yield
        self._transactions = transactions, total
        return total


def _hash(kind: str, fields: object) -> int:
    return int.from_bytes(hashlib.blake2b(_encode([kind, fields]), digest_size=8).digest())


def _parts(image: MetadataImage) -> Iterator[_Part]:
    producers = image.producers
    yield ("cluster", None), image, partial(_cluster_fields, image)
    yield ("producers", None), producers, lambda: [producers.next_id, list(producers.epochs.items())]
    yield ("security", None), image.security, partial(security_fields, image.security)
    if image.managed:
        yield ("managed", None), image.managed, lambda: [image.managed]
    for topic in image.topics_by_id.values():
        yield ("topic", topic.topic_id), topic, partial(topic_fields, topic)
    if image.remote is not NO_REMOTE:
        yield from _remote_parts(image.remote)


def _remote_parts(remote: RemoteImage) -> Iterator[_Part]:
    yield ("store", None), remote, lambda: [remote.store_id, remote.retired_at, remote.holds_removals]
    yield ("retired", None), remote.retired, partial(retired_fields, remote)
    for partition, log in remote.logs.items():
        yield ("remote log", partition), log, partial(log_fields, partition, log)
        for page in log.pages:
            yield ("remote page", (partition, page.end)), page, partial(list, (log.prefix, page.packed))


def _cluster_fields(image: MetadataImage) -> list[object]:
    offsets_partitions = image.groups.partitions if image.groups is not None else ()
    return [
        image.feature_level,
        dict(image.configs),
        [broker_fields(broker) for _, broker in sorted(image.brokers.items())],
        [sorted(ids) for ids in (image.roster.added, image.roster.draining, image.roster.removed)],
        [(partition.coordinator, partition.leader_epoch, partition.next_offset) for partition in offsets_partitions],
        *broker_config_fields(image),
        *([image.last_backup_ms] if image.last_backup_ms else []),
    ]
