"""Builds the manifest with which a remote store is restored like a backup (U17). All I/O is blocking."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec

from flyq.backup.directory import MANIFEST, FileExpired
from flyq.backup.from_store.chain import HISTORIES, Span, chain, one_history, uncovered
from flyq.backup.from_store.source import SKIP_ADVICE, StoreSource, named_span
from flyq.backup.from_store.topics import LOG_PREFIX, StoreCatalog, StoredTopic
from flyq.backup.manifest import DataFile, Manifest, PartitionBackup
from flyq.backup.storage import Storage, request_each
from flyq.model.errors import CorruptState, FlyqError, UnknownTopic, UsageError
from flyq.model.messages.backup import ClusterMetadata
from flyq.model.nearest import did_you_mean
from flyq.model.remote_log import named_object

STORE_OPTIONS = "--store-topic, --history, --skip-object and --skip-precheck"
_AFTER_ALL_DECISIONS = 2**63 - 1
_PARTITIONS_AT_ONCE = 8
_NAMES_TO_RECOGNIZE = 20_000
"""A mistaken location can be a whole file system or bucket, which would take hours to list."""
_LIMITS = (
    "a remote store lacks the newest records, which were not uploaded, and all groups, users, ACLs and quotas; records "
    "that were deleted may return"
)
_NO_MARKERS = "the store has no markers/ directory; if it is a copy, check that the copy is complete"


class StoreOptions(NamedTuple):
    """The options that only a restore from a store has.

    `topics` maps directories to `NAME` or `NAME:PARTITIONS`. `history` is one of `HISTORIES`. `skipped` names objects.
    `select` returns which of the store's topic names a requested name stands for. With `skip_precheck`, objects are
    verified only while they are restored.
    """

    topics: Mapping[str, str] = {}
    history: str | None = None
    skipped: Sequence[str] = ()
    select: Callable[[str, Collection[str]], Sequence[str]] = lambda name, names: [name]
    skip_precheck: bool = False

    @property
    def are_given(self) -> bool:
        return bool(self.topics or self.history or self.skipped or self.skip_precheck)


def is_store(storage: Storage) -> bool:
    """Whether a location has a store's marker or one of its objects, and no backup."""
    with contextlib.suppress(FlyqError, OSError):  # do not hide why it cannot be read as a backup
        try:
            storage.size(MANIFEST)
        except FileNotFoundError:
            return bool(storage.tree("markers")) or any(map(_is_object, storage.tree("", _NAMES_TO_RECOGNIZE)))
    return False


def _is_object(name: str) -> bool:
    prefix = name.rpartition("/")[0]
    return LOG_PREFIX.fullmatch(prefix) is not None and named_object(prefix, name) is not None


def store_manifest(
    source: StoreSource, names: Sequence[str], options: StoreOptions, now_ms: int
) -> tuple[Manifest, list[str]]:
    """Return a manifest of the named topics, or else of all, and warnings. Raises `FlyqError` or `OSError`.

    Its id depends on the objects, so that a restore continues only with the same records.
    """
    if options.history not in (None, *HISTORIES):
        raise UsageError(f"--history must be {' or '.join(HISTORIES)}")
    catalog = StoreCatalog(source.logs({name.rpartition("/")[2] for name in options.skipped}), options.topics)
    topics, warnings = [], [_LIMITS, *(f"object {name} is left out" for name in options.skipped)]
    if not source.storage.tree("markers"):
        warnings.append(_NO_MARKERS)
    for name in _selected(source, catalog, names, options):
        topic, notes = catalog.topic(name)
        topics.append(topic)
        warnings += notes
    reader = _PartitionReader(source, topics, options.history)
    partitions = {topic.name: [reader.found[topic.name, n] for n in range(topic.partitions)] for topic in topics}
    warnings += (warning for key in sorted(reader.warnings) for warning in reader.warnings[key])
    if any(partition.transactional for partition in reader.found.values()):
        warnings.append(
            "a transaction is left out of each partition whose objects lack its end, even if it was committed; its "
            "records in other partitions may be restored"
        )
    metadata = ClusterMetadata(
        topics[0].logs[0].directory.partition("/")[0],
        brokers=max((topic.described.brokers for topic in topics if topic.described), default=0),
        topics=[topic.exported(number) for number, topic in enumerate(topics, 1)],
    )
    backup_id = hashlib.sha256(msgspec.json.encode(partitions)).hexdigest()[:16]
    return Manifest(
        backup_id, min(max(reader.timestamps), now_ms), metadata, partitions, _AFTER_ALL_DECISIONS
    ), warnings


def _selected(source: StoreSource, catalog: StoreCatalog, names: Sequence[str], options: StoreOptions) -> list[str]:
    unnamed, selected = catalog.unnamed(), set()
    if unnamed and not names:
        raise UsageError(f"{unnamed}, or name the topics to restore")
    if not catalog.names and not unnamed:
        hint = f"; {STORE_OPTIONS} are not for backups" if options.are_given else ""
        raise UsageError(f"{source.path} has no objects of a remote store{hint}")
    for name in names:
        if not (found := set(options.select(name, catalog.names)).intersection(catalog.names)):
            hint = f"; {unnamed}" if unnamed else did_you_mean(name, catalog.names)
            raise UnknownTopic(f"the store has no records of a topic {name!r}{hint}")
        selected |= found
    return sorted(selected) or catalog.names


class _PartitionReader:
    """Reads the indexes of all objects of `topics`. `found` and `warnings` are keyed by topic name and partition."""

    def __init__(self, source: StoreSource, topics: list[StoredTopic], history: str | None) -> None:
        self._source, self._history = source, history
        self._objects: dict[tuple[str, int], list[str]] = {(t.name, n): [] for t in topics for n in range(t.partitions)}
        self._sizes: dict[str, int] = {}
        for topic in topics:
            for log in topic.logs:
                self._objects[topic.name, log.partition] += log.objects
                self._sizes |= log.objects
        self._spans: dict[str, Span] = {}
        self._damage: dict[str, str] = {}
        self.found: dict[tuple[str, int], PartitionBackup] = {}
        self.warnings: dict[tuple[str, int], list[str]] = {}
        self.timestamps = [0]
        """The largest timestamp of each partition."""
        request_each(source.storage, self._sizes, self._read_index)
        request_each(source.storage, self._objects, self._read_partition, _PARTITIONS_AT_ONCE)

    def _read_index(self, name: str) -> None:
        try:
            self._spans[name] = self._source.span(name, self._sizes[name])
        except CorruptState as error:
            self._damage[name] = error.message

    def _read_partition(self, key: tuple[str, int]) -> None:
        """Objects that expire meanwhile count as if they had not been listed. Each attempt has fewer of them."""
        while True:
            names = [name for name in self._objects[key] if not self._source.has_expired(name)]
            with contextlib.suppress(FileExpired):
                self._choose_objects(key, names)
                return

    def _choose_objects(self, key: tuple[str, int], names: list[str]) -> None:
        label = f"{key[0]}-{key[1]}"
        intact = [self._spans[name] for name in names if name in self._spans]
        spans, warnings = one_history(label, intact, self._source.batches, self._history)
        pieces, readable = chain(spans), chain(intact)
        for damaged in sorted(named_span(name) for name in names if name in self._damage):
            for first, end in uncovered(readable, damaged.base, damaged.end):
                if readable and first < readable[-1].end:
                    raise CorruptState(self._damage[damaged.name] + SKIP_ADVICE)
                warnings.append(
                    f"{label} lacks offsets {first} to {end - 1}, as after an interrupted upload: "
                    f"{self._damage[damaged.name]}"
                )
        if pieces:
            gaps = uncovered(pieces, pieces[0].base, pieces[-1].end)
            warnings += (f"{label} has a gap: the store lacks offsets {first} to {end - 1}" for first, end in gaps)
        else:
            warnings.append(f"{label} has no records in the store")
        self.found[key], self.warnings[key] = self._backup(pieces) if pieces else PartitionBackup(0, []), warnings

    def _backup(self, pieces: list[Span]) -> PartitionBackup:
        source, first, last = self._source, pieces[0], pieces[-1]
        backup, offset, newest_ms = PartitionBackup(named_span(first.name).base, []), first.base, 0
        for piece in pieces:
            blocks = source.blocks(piece.name)
            backup.files.append(DataFile(piece.name, offset, piece.end, 0, size=self._sizes[piece.name]))
            backup.transactional |= any(block.has_transactions for block in blocks)
            offset, newest_ms = piece.end, max(newest_ms, *(block.max_timestamp for block in blocks))
        backup.files[0].timestamp = source.first_header(first.name).max_timestamp
        backup.files[-1].last_epoch = source.last_epoch(last.name, last.end)
        source.set_order(backup.files)
        self.timestamps.append(newest_ms)
        return backup
