"""Encode and decode the metadata image as one strict CBOR array.

    snapshot  = [version, cluster_id, index, brokers, topics, configs, producers, feature_level, groups, security]
    broker    = [id, incarnation, nonce, {purpose: [host, port]}, rack or null, fenced, level, disk_full, disk_stalled,
                 demoted, slow]
    topic     = [name, topic_id, configs, created_ms, [partition ...]]
    partition = [replicas, isr, elr, leader or null, leader_epoch, partition_epoch, recovery_epoch, data_loss_possible,
                 null or [original, target, throttle, started_ms], [[removed broker, leader_epoch] ...]]
    producers = [next_id, [[producer_id, epoch] ...]]
    roster    = [added, draining, removed]; lists of broker ids. Follows `security`; omitted if all are empty
    settings  = [[broker id or -1, configs] ...]; omitted if empty. Follows `roster`, which is then always written

Version 7 always has `roster` and `settings`, and ends with `transactions` (see `transaction_snapshot`).
Version 8 adds `last_backup_ms` after that, and version 9 the `history` of transactions and any `managed` keys.
Version 10 has the same fields, but its share groups can have pages, which older releases would drop.
In version 11, `security` can list deleted users. In version 13, a broker can have `demoted` and `slow`, and
`managed` is followed by `remote` (see `remote_snapshot`) once a remote store is recorded. In version 14, a group can
have pauses.

`index` is the Raft index of the last change. A broker's `level` is the highest feature level that it supports. In a
partition, `elr` lists the eligible leader replicas, and the last two fields hold the reassignment in progress and the
former replicas. The roster lists the brokers that were added as observers, are draining, or were permanently removed.
In `settings`, the id -1 holds the defaults for all brokers.

See `group_snapshot` and `security_snapshot` for `groups` and `security`. A broker or partition omits trailing pairs of
empty fields. Brokers and topics are sorted by id, so the encoding is deterministic. Raft adds checksums.

Versions from 5 are written at the feature levels with those numbers, but 11 at level 12. Below level 5, the version is
4 if the snapshot has `security`, 3 if it ends after `groups`, and 2 if it has neither. A broker that waits for the
level can lead Raft, and a newer version would stop the brokers that it waits for (M9).
Version 1 is still read: it ends after `topics`, its brokers after `fenced` and its partitions after `partition_epoch`.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from types import MappingProxyType
from typing import Annotated, Any

import msgspec

from flyq.metadata.image.image import (
    BrokerState,
    Endpoint,
    MetadataImage,
    PartitionState,
    ProducerIds,
    Reassignment,
    Roster,
    TopicState,
)
from flyq.metadata.image.remote_image import NO_REMOTE
from flyq.metadata.snapshot.group_snapshot import GROUPS_LAYOUT, GroupsRow, groups_fields, groups_from
from flyq.metadata.snapshot.remote_snapshot import REMOTE_LAYOUT, RemoteRow, remote_fields, remote_from
from flyq.metadata.snapshot.security_snapshot import SecurityRow, security_fields, security_from
from flyq.metadata.snapshot.transaction_snapshot import (
    HistoryRow,
    TransactionRow,
    history_fields,
    transactions_fields,
    with_history_from,
    with_transactions_from,
)
from flyq.model import cbor
from flyq.model.errors import CorruptState, MalformedCbor
from flyq.model.feature_levels import (
    BACKUP_LEVEL,
    DISK_STATE_LEVEL,
    REASSIGNMENT_LEVEL,
    TRANSACTION_HISTORY_LEVEL,
    TRANSACTIONS_LEVEL,
)
from flyq.model.security import NO_SECURITY
from flyq.model.slow_broker import Cause

VERSION = 14
_VERSION_WITH_HISTORY = 9
_VERSION_WITH_BACKUP = 8
_VERSION_WITH_TRANSACTIONS = 7
_VERSION_WITH_DISK_STATE = 6
_VERSION_WITH_ROSTER = 5
_VERSION_WITH_SECURITY = 4
_VERSION_WITHOUT_SECURITY = 3
_VERSION_WITHOUT_GROUPS = 2
_READABLE_VERSIONS = (1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 13, 14)


class _Broker(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    broker_id: int
    incarnation: int
    nonce: bytes
    endpoints: dict[str, tuple[str, int]]
    rack: str | None
    fenced: bool
    level: int = 1
    disk_full: bool = False
    disk_stalled: bool = False
    demoted: bool = False
    slow: Cause = ""


class _Partition(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    replicas: tuple[int, ...]
    isr: tuple[int, ...]
    elr: tuple[int, ...]
    leader: int | None
    leader_epoch: int
    partition_epoch: int
    recovery_epoch: int = -1
    data_loss_possible: bool = False
    reassignment: tuple[tuple[int, ...], tuple[int, ...], int, int] | None = None
    removed: tuple[tuple[int, int], ...] = ()


class _Topic(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    name: str
    topic_id: int
    configs: dict[str, str]
    created_ms: int
    partitions: list[_Partition]


class _Snapshot(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    version: int
    cluster_id: str
    index: int
    brokers: list[_Broker]
    topics: list[_Topic]
    configs: dict[str, str] = {}
    producers: tuple[int, list[tuple[int, int]]] = (0, [])
    feature_level: int = 1
    groups: GroupsRow | None = None
    security: SecurityRow | None = None
    roster: tuple[frozenset[int], frozenset[int], frozenset[int]] | None = None
    broker_configs: list[tuple[int, dict[str, str]]] = []
    transactions: list[TransactionRow] | msgspec.UnsetType = msgspec.UNSET
    last_backup_ms: Annotated[int, msgspec.Meta(ge=0)] | msgspec.UnsetType = msgspec.UNSET
    history: HistoryRow | msgspec.UnsetType = msgspec.UNSET
    managed: bytes = b""
    remote: RemoteRow | None = None


def encode_image(image: MetadataImage) -> bytes:
    """Encode the image. The module docstring says which snapshot version is written."""
    return b"".join(image_pieces(image))


def image_pieces(image: MetadataImage) -> Iterator[bytes]:
    """Yield `encode_image` in pieces, each with at most one partition, group or transactional id."""
    return cbor.encode_pieces(cbor.LazyArray(_image_fields(image)))


def _image_fields(image: MetadataImage) -> list[Any]:
    brokers = [broker_fields(broker) for _, broker in sorted(image.brokers.items())]
    topics = cbor.LazyArray(sorted(image.topics_by_id), lambda topic_id: _lazy_topic(image.topics_by_id[topic_id]))
    producers = [image.producers.next_id, [list(entry) for entry in image.producers.epochs.items()]]
    content = [image.cluster_id, image.index, brokers, topics, dict(image.configs), producers, image.feature_level]
    groups = None if image.groups is None else groups_fields(image.groups)
    # `security.index` is 0 if security has never been configured.
    security = security_fields(image.security) if image.security.index else None
    if image.feature_level >= REASSIGNMENT_LEVEL:
        roster = [sorted(ids) for ids in msgspec.structs.astuple(image.roster)]
        if image.feature_level >= TRANSACTIONS_LEVEL:
            rest = [roster, broker_config_fields(image), transactions_fields(image.transactions)]
            if image.feature_level >= TRANSACTION_HISTORY_LEVEL:
                added = [history_fields(image.transactions.history), *_optional_fields(image)]
                version = max(known for known in _READABLE_VERSIONS if known <= image.feature_level)
                return [version, *content, groups, security, *rest, image.last_backup_ms, *added]
            if image.feature_level >= BACKUP_LEVEL:
                return [_VERSION_WITH_BACKUP, *content, groups, security, *rest, image.last_backup_ms]
            return [_VERSION_WITH_TRANSACTIONS, *content, groups, security, *rest]
        version = _VERSION_WITH_DISK_STATE if image.feature_level >= DISK_STATE_LEVEL else _VERSION_WITH_ROSTER
        optional = [roster, settings] if (settings := broker_config_fields(image)) else [roster] if any(roster) else []
        return [version, *content, groups, security, *optional]
    if security is not None:
        return [_VERSION_WITH_SECURITY, *content, groups, security]
    return [_VERSION_WITHOUT_GROUPS, *content] if groups is None else [_VERSION_WITHOUT_SECURITY, *content, groups]


def _optional_fields(image: MetadataImage) -> list[Any]:
    if image.remote is not NO_REMOTE:
        return [image.managed, remote_fields(image.remote)]
    return [image.managed] if image.managed else []


def broker_config_fields(image: MetadataImage) -> list[Any]:
    """Convert the brokers' settings to plain values for the snapshot."""
    return [[broker_id, dict(image.broker_configs[broker_id])] for broker_id in sorted(image.broker_configs)]


def topic_fields(t: TopicState) -> list[Any]:
    """Convert a topic to plain values for the snapshot."""
    return [*_topic_head(t), [_partition_fields(p) for p in t.partitions]]


def _lazy_topic(t: TopicState) -> cbor.LazyArray:
    return cbor.LazyArray([*_topic_head(t), cbor.LazyArray(t.partitions, _partition_fields)])


def _topic_head(t: TopicState) -> list[Any]:
    return [t.name, t.topic_id, dict(t.configs), t.created_ms]


def broker_fields(b: BrokerState) -> list[Any]:
    """Convert a broker to plain values for the snapshot."""
    endpoints = {name: [endpoint.host, endpoint.port] for name, endpoint in b.endpoints.items()}
    disk = [b.disk_full, b.disk_stalled]
    optional = [*disk, b.demoted, b.slow] if b.demoted_by else disk if any(disk) else []
    return [b.broker_id, b.incarnation, b.nonce, endpoints, b.rack, b.fenced, b.level, *optional]


def _partition_fields(p: PartitionState) -> list[Any]:
    fields: list[Any] = [
        p.replicas,
        p.isr,
        p.elr,
        p.leader,
        p.leader_epoch,
        p.partition_epoch,
        p.recovery_epoch,
        p.data_loss_possible,
    ]
    if p.reassignment is not None or p.removed:
        fields += [p.reassignment and msgspec.structs.astuple(p.reassignment), p.removed]
    return fields


def _checked_version(version: Any) -> Any:
    if version not in _READABLE_VERSIONS:
        raise CorruptState(
            f"the metadata snapshot has format version {version!r}, but this FlyQ reads 1 to {VERSION}; start the"
            " version that wrote it"
        )
    return version


_position = _Snapshot.__struct_fields__.index
_LAYOUT: cbor.Layout = {
    _position("version"): _checked_version,
    _position("topics"): [partial(msgspec.convert, type=_Topic)],
    _position("groups"): GROUPS_LAYOUT,
    _position("transactions"): [partial(msgspec.convert, type=TransactionRow)],
    _position("history"): {0: [None]},
    _position("remote"): REMOTE_LAYOUT,
}


def decode_image(data: bytes) -> MetadataImage:
    """Decode a snapshot. Raises `CorruptState` if it is malformed, inconsistent or of an unknown version."""
    try:
        row = msgspec.convert(cbor.decode_pieces(data, _LAYOUT), _Snapshot)
    except (MalformedCbor, msgspec.ValidationError) as error:
        raise CorruptState(f"the metadata snapshot cannot be read: {str(error)[:300]}") from None
    brokers = {broker.broker_id: _broker(broker) for broker in row.brokers}
    topics = [_topic(topic) for topic in row.topics]
    by_name = {topic.name: topic for topic in topics}
    by_id = {topic.topic_id: topic for topic in topics}
    if row.version < _VERSION_WITH_ROSTER and (
        (row.version == _VERSION_WITH_SECURITY) != (row.security is not None)
        or (
            row.version < _VERSION_WITH_SECURITY
            and (row.version == _VERSION_WITHOUT_SECURITY) != (row.groups is not None)
        )
    ):
        raise CorruptState(
            f"the groups or security section of the metadata snapshot does not match its version {row.version}"
        )
    if len(brokers) != len(row.brokers) or len(by_name) != len(topics) or len(by_id) != len(topics):
        raise CorruptState("the metadata snapshot lists a broker or topic twice")
    if (row.version >= _VERSION_WITH_TRANSACTIONS) != (row.transactions is not msgspec.UNSET) or (
        row.transactions and row.feature_level < TRANSACTIONS_LEVEL
    ):
        raise CorruptState(f"the transactions of the metadata snapshot do not match its version {row.version}")
    if (row.version >= _VERSION_WITH_BACKUP) != (row.last_backup_ms is not msgspec.UNSET):
        raise CorruptState(f"the last backup of the metadata snapshot does not match its version {row.version}")
    if (row.version >= _VERSION_WITH_HISTORY) != (row.history is not msgspec.UNSET):
        raise CorruptState(f"the transaction history of the metadata snapshot does not match its version {row.version}")
    image = MetadataImage(
        row.cluster_id,
        index=row.index,
        brokers=brokers,
        topics_by_name=by_name,
        topics_by_id=by_id,
        partition_count=sum(len(topic.partitions) for topic in topics),
        configs=row.configs,
        producers=ProducerIds(row.producers[0], MappingProxyType(dict(row.producers[1]))),
        feature_level=row.feature_level,
        groups=groups_from(row.groups) if row.groups is not None else None,
        security=security_from(row.security) if row.security is not None else NO_SECURITY,
        roster=Roster(*row.roster) if row.roster else None,
        broker_configs=dict(row.broker_configs),
        last_backup_ms=row.last_backup_ms or 0,
        managed=row.managed,
        remote=remote_from(row.remote) if row.remote else NO_REMOTE,
    )
    if row.transactions:
        image = with_transactions_from(image, row.transactions)
    return with_history_from(image, row.history) if row.history else image


def _broker(row: _Broker) -> BrokerState:
    endpoints = {name: Endpoint(host, port) for name, (host, port) in row.endpoints.items()}
    return BrokerState(
        row.broker_id,
        row.incarnation,
        row.nonce,
        MappingProxyType(endpoints),
        row.rack,
        row.fenced,
        row.level,
        row.disk_full,
        row.disk_stalled,
        row.demoted,
        row.slow,
    )


def _topic(row: _Topic) -> TopicState:
    partitions = tuple(
        PartitionState(
            row.topic_id,
            number,
            p.replicas,
            p.isr,
            p.elr,
            p.leader,
            p.leader_epoch,
            p.partition_epoch,
            p.recovery_epoch,
            p.data_loss_possible,
            Reassignment(*p.reassignment) if p.reassignment else None,
            p.removed,
        )
        for number, p in enumerate(row.partitions)
    )
    if not partitions or any(not p.replicas for p in partitions):
        raise CorruptState(f"the metadata snapshot has a topic {row.name[:300]!r} without partitions or replicas")
    return TopicState(row.name, row.topic_id, MappingProxyType(row.configs), partitions, row.created_ms)
