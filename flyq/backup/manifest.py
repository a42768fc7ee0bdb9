"""The manifest of a backup: the cluster's metadata and the files that hold each partition. No I/O."""

from __future__ import annotations

import hashlib
import re
import secrets
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import pairwise
from operator import attrgetter
from typing import Annotated

import msgspec
from msgspec.structs import replace

from flyq.model.errors import CorruptState, InvalidConfig, UnsupportedVersion
from flyq.model.messages.backup import BackupId, ClusterMetadata, Lineage
from flyq.model.messages.core import NO_EPOCH, Epoch, Id
from flyq.model.settings.kafka_topic_config import split_kafka_only
from flyq.model.settings.tiered_config import split_tiered
from flyq.model.settings.topic_config import canonical_config

VERSION = 5
_VERSION_WITHOUT_CANCELLATIONS = 4
_VERSION_WITHOUT_REVOCATIONS = 3
_VERSION_WITHOUT_PAGES = 2
_VERSION_WITHOUT_TRANSACTIONS = 1
DATA_FILE = r"^[0-9]+-[0-9]+-[0-9]+-[0-9a-f]{16}\.batches\Z"
_HEADER = re.compile(rb"flyq-backup ([0-9]{1,9}) ([0-9a-f]{64})\n")


def data_file_name(topic_id: int, partition: int, base_offset: int) -> str:
    """Return a name that has never been used."""
    return f"{topic_id}-{partition}-{base_offset}-{secrets.token_hex(8)}.batches"


class DataFile(msgspec.Struct, omit_defaults=True):
    """A file of consecutive batches.

    `timestamp` is the maximum timestamp of the first batch. `last_epoch` is the leader epoch of the last batch.

    `listings` counts the backups that have listed the file, which decides when it is merged. FlyQ 0.6 and earlier
    ignore it, and their runs drop it.
    """

    name: Annotated[str, msgspec.Meta(pattern=DATA_FILE)]
    base_offset: Id
    next_offset: Id
    timestamp: int
    last_epoch: Epoch = NO_EPOCH
    size: Id = 0
    crc32c: int = 0
    listings: int = 0


class PartitionBackup(msgspec.Struct, omit_defaults=True):
    """The files of one partition; an empty partition has none. The first file may begin before `start_offset`.

    `transactional` is set if the files may hold transaction markers, or batches of committed, aborted or open
    transactions.
    """

    start_offset: Id
    files: list[DataFile]
    transactional: bool = False

    @property
    def end_offset(self) -> int:
        return self.files[-1].next_offset if self.files else self.start_offset

    @property
    def size(self) -> int:
        return sum(file.size for file in self.files)

    def files_after(self, offset: int) -> list[DataFile]:
        """Return the files that a log which ends at `offset` still needs. The first may begin before it."""
        return self.files[bisect_right(self.files, offset, key=attrgetter("next_offset")) :]

    def size_after(self, offset: int) -> int:
        """Estimate the bytes that a log which ends at `offset` lacks."""
        files = self.files_after(offset)
        size = sum(file.size for file in files)
        if files and (first := files[0]).base_offset < offset:
            size -= first.size * (offset - first.base_offset) // (first.next_offset - first.base_offset)
        return size

    def replace_files(self, merged: DataFile) -> None:
        """Put `merged` in the place of the files whose offsets it covers."""
        base_offset = attrgetter("base_offset")
        start = bisect_left(self.files, merged.base_offset, key=base_offset)
        self.files[start : bisect_left(self.files, merged.next_offset, key=base_offset)] = [merged]

    def count_listing(self) -> None:
        """Count a new backup in each file's `listings`. The previous manifest shares the entries, so copy them."""
        self.files = [replace(file, listings=file.listings + 1) for file in self.files]


class Summary(msgspec.Struct, array_like=True):
    """Describes an earlier backup, for as long as its manifest has this `etag` in the store.

    Backups with the same `names_hash` have the same cluster id and topic names.
    """

    etag: str
    created_ms: Annotated[int, msgspec.Meta(ge=0, lt=2**47)]
    size_bytes: Id
    names_hash: str


class KeptBackup(msgspec.Struct, omit_defaults=True):
    """An earlier backup, which was the latest until `replaced_ms`.

    `is_sole_copy` is set if it may hold the only copy of a deleted topic or a truncated partition; users see it
    as "held". `files` names its data files that no newer backup uses, so that a run need not read its manifest. It is
    None if they are not known. `guest` is as in `Manifest`. `pinned` is only read from the manifests of
    FlyQ 0.4, where it marks the owner's last backup before a takeover.

    `before_restart` is set if the next backup may be from a copy of this one's disks. Only a takeover removes a backup
    whose `protected_until_ms` is not 0.

    Manifests before FlyQ 0.9 have no `summary`.
    """

    backup_id: BackupId
    replaced_ms: int
    is_sole_copy: bool = msgspec.field(default=False, name="held")
    files: list[str] | None = None
    pinned: bool = False
    guest: Id = 0
    before_restart: bool = False
    protected_until_ms: int = 0
    summary: Summary | None = None


class StoredRetention(msgspec.Struct, omit_defaults=True):
    """The limits of a `Retention`. If neither is set, the default applies."""

    keep: Annotated[int, msgspec.Meta(ge=1)] | None = None
    keep_for_ms: Annotated[int, msgspec.Meta(ge=1)] | None = None


class Manifest(msgspec.Struct, omit_defaults=True):
    """The contents of one backup. `partitions` is keyed by topic name. `created_ms` is when the backup began.

    `cut` is the Raft index of `metadata`, or 0 if no partition is `transactional`. A restore keeps only the
    transactions that had committed by that index (T12).

    `history` has the earlier backups that are kept, newest first. It is None in their own manifests, and in those that
    FlyQ 0.2 wrote. `retention` is that of the location, and `index` is the Raft index of `metadata`. FlyQ 0.3 stored
    neither.

    `guest` is 0 if the location's owner wrote the backup. Otherwise it numbers a cluster whose takeover is not
    confirmed. `lineages` are those of the running brokers. FlyQ 0.4 stored neither.

    `series` gives each topic a random id, which stays the same while each backup extends the previous one's copy of
    every partition. `sequence` numbers the backups from 1. Manifests before FlyQ 0.8 have neither.
    """

    backup_id: BackupId
    created_ms: Annotated[int, msgspec.Meta(ge=0, lt=2**47)]
    metadata: ClusterMetadata
    partitions: dict[str, list[PartitionBackup]]
    cut: Id = 0
    history: list[KeptBackup] | None = None
    retention: StoredRetention | None = None
    index: Id = 0
    guest: Id = 0
    lineages: list[Lineage] = []
    series: dict[str, BackupId] = {}
    sequence: Id = 0

    def files(self, topics: list[str] | None = None) -> Iterator[DataFile]:
        for topic in self.partitions if topics is None else topics:
            for partition in self.partitions[topic]:
                yield from partition.files

    def summary(self, etag: str) -> Summary:
        names = msgspec.json.encode([self.metadata.cluster_id, *self.partitions])
        size = sum(file.size for file in self.files())
        return Summary(etag, self.created_ms, size, hashlib.sha256(names).hexdigest()[:16])


def _version(manifest: Manifest) -> int:
    """Return the lowest version that can hold the backup, so that older releases read it whenever they safely can."""
    if any(group.has_cancellations for group in manifest.metadata.groups):
        return VERSION
    if manifest.metadata.has_revocations:
        return _VERSION_WITHOUT_CANCELLATIONS
    if any(group.has_pages for group in manifest.metadata.groups):
        return _VERSION_WITHOUT_REVOCATIONS
    return _VERSION_WITHOUT_PAGES if manifest.cut else _VERSION_WITHOUT_TRANSACTIONS


def encode_manifest(manifest: Manifest) -> bytes:
    body = msgspec.json.encode(manifest) + b"\n"
    return f"flyq-backup {_version(manifest)} {hashlib.sha256(body).hexdigest()}\n".encode() + body


def manifest_header(data: bytes, path: str) -> re.Match[bytes]:
    """Check the first line of a manifest. Raises the same as `decode_manifest`."""
    header = _HEADER.match(data)
    if header is None:
        raise CorruptState(f"{path} is damaged or is not a backup manifest")
    version = int(header[1])
    if not 1 <= version <= VERSION:
        raise UnsupportedVersion(f"{path} has format {version}, but this version of FlyQ reads formats 1 to {VERSION}")
    return header


def decode_manifest(data: bytes, path: str) -> Manifest:
    """Decode and validate a manifest. Raises `CorruptState` or `UnsupportedVersion`, with `path` in the message."""
    header = manifest_header(data, path)
    version, body = int(header[1]), memoryview(data)[header.end() :]
    if hashlib.sha256(body).hexdigest().encode() != header[2]:
        raise CorruptState(f"{path} is damaged: checksum mismatch")
    try:
        manifest = msgspec.json.decode(body, type=Manifest)
        _check_consistency(manifest)
        if version != _version(manifest):
            raise ValueError(f"its contents do not match format {version}")
    except (msgspec.DecodeError, InvalidConfig, ValueError, RecursionError) as error:
        raise CorruptState(f"{path} is invalid: {error}") from None
    _number_guests(manifest)
    return manifest


def _number_guests(manifest: Manifest) -> None:
    """Convert the history of FlyQ 0.4, which only pinned the last backup before each unconfirmed takeover."""
    if not manifest.guest and any(backup.pinned for backup in manifest.history or ()):
        for backup in reversed(manifest.history or ()):
            backup.guest = manifest.guest
            manifest.guest += backup.pinned


def _check_consistency(manifest: Manifest) -> None:
    metadata = manifest.metadata
    for configs in metadata.broker_configs, metadata.configs, *(topic.configs for topic in metadata.topics):
        canonical_config(split_kafka_only(split_tiered(configs)[0])[0])
    expected = sorted((topic.name, topic.partitions) for topic in metadata.topics)
    if expected != sorted((name, len(partitions)) for name, partitions in manifest.partitions.items()):
        raise ValueError("its topics and partitions do not match")
    for name, partitions in manifest.partitions.items():
        for number, partition in enumerate(partitions):
            files = partition.files
            covers_start = not files or files[0].base_offset <= partition.start_offset < files[0].next_offset
            if not covers_start or any(a.next_offset != b.base_offset for a, b in pairwise(files)):
                raise ValueError(f"the files of {name}-{number} do not cover its offsets")
            if partition.transactional and not manifest.cut:
                raise ValueError(f"{name}-{number} has transactions, but the backup has no cut")
