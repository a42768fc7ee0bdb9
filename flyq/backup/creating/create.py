"""Creates or updates a backup.

The metadata, which includes committed offsets, is read before the records, so no offset is ahead of the copied records.
The Raft index of that metadata is the backup's *cut*: a restore keeps only the transactions committed by then (T12).
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from itertools import chain

from msgspec.structs import replace

from flyq.backup.copies import Relation, find_match
from flyq.backup.creating.checkpoint import Checkpoints, PartialCopy
from flyq.backup.creating.history import History
from flyq.backup.creating.merge import FileMerge
from flyq.backup.creating.partition_copy import PartitionCopy
from flyq.backup.creating.trim import trimmed
from flyq.backup.directory import BackupDirectory, manifest_name
from flyq.backup.manifest import KeptBackup, Manifest, PartitionBackup, StoredRetention
from flyq.backup.retention import KEEP_ALL, Retention, as_options, choose_retention
from flyq.backup.standby import series_prefix
from flyq.backup.takeover import is_same_or_copy, is_successor, is_unused, may_be_same_cluster
from flyq.client.bulk.concurrency import CONCURRENCY, SMALL_CONCURRENCY, for_each
from flyq.client.bulk.remote import Remote
from flyq.model.errors import (
    CorruptState,
    DeserializeError,
    FlyqError,
    ForeignFolder,
    NotAvailable,
    StorageFailed,
    UnknownPartition,
    UnknownTopic,
    UsageError,
)
from flyq.model.ids import PartitionId
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic, Lineage, RecordBackupRequest
from flyq.model.names import SCHEMAS_TOPIC
from flyq.protocol import apis

_MAX_CUTS = 20

_Key = tuple[tuple[str, int, int], int]
"""A topic's `_identity`, and a partition number."""


class BackupRun:
    """Writes one backup to a directory that is open for writing.

    `remote` reads from the cluster. `on_progress` receives the size of each copied chunk. With `full`, no file of the
    previous backup is reused. `retention` replaces the location's retention, unless it is the default.
    `take_over` makes this cluster the owner of the location. `erase_deleted` leaves only the records that the cluster
    still has in the location. The constructor does blocking I/O.
    """

    def __init__(
        self,
        remote: Remote,
        directory: BackupDirectory,
        on_progress: Callable[[int], None],
        *,
        full: bool = False,
        retention: Retention | None = None,
        take_over: bool = False,
        erase_deleted: bool = False,
    ) -> None:
        self._remote = remote
        self._directory = directory
        self._on_progress = on_progress
        self._full = full or erase_deleted
        self._erase_deleted = erase_deleted
        self._history = History(directory)
        if self._history.latest is None:
            directory.check_destination()
        self.previous = self._history.latest
        self._history.take_over = take_over
        self._guests = self._history.guests()
        self._requested = retention or Retention()
        self._retention, self.stored_retention = choose_retention(self._requested, None)
        self._retention_source: Manifest | None = None
        self._lineages: list[Lineage] = []
        self._is_copy = False
        self._checkpoints: Checkpoints | None = None
        self._previous_topics = (
            {_identity(topic) for topic in self.previous.metadata.topics} if self.previous else set()
        )
        self._copied: dict[_Key, PartitionBackup] = {}
        self._extends: dict[_Key, bool] = {}
        self._reused: dict[_Key, PartitionBackup] = {}
        """The partitions of the previous backup that this run continues. `_find_damage` checks their files."""
        self._listing: dict[str, int] = {}
        self._created_before_listing = 0
        self._damaged: dict[_Key, PartitionBackup] = {}
        """The copies that have a damaged file, until their partitions are copied again."""
        self._turns = asyncio.Semaphore(CONCURRENCY)
        self._cut = self._lowest_cut = 0
        self._overtaken_by = self._replaced_cluster = ""
        self._skipped: dict[str, str] = {}
        self._losses: list[str] = []
        self.warnings: list[str] = []
        self.copied_bytes = 0

    @property
    def removed(self) -> list[KeptBackup]:
        """The backups that `run` has removed, or that `preview` would remove."""
        return self._history.expired

    async def preview(self, now_ms: int) -> ClusterMetadata:
        """Like `validate`, but also set `removed` and `warnings`."""
        metadata = await self.validate()
        retention, has_losses = self._retention_for(metadata), bool(self._all_losses(metadata))
        await asyncio.to_thread(self._history.select, retention, now_ms, previous_is_sole_copy=has_losses)
        self.warnings += self._protection_warnings()
        return metadata

    async def validate(self) -> ClusterMetadata:
        """Check that the directory can hold this cluster's backup, without writing. Raises `FlyqError`."""
        metadata = await self._remote.metadata()
        if standby := next((topic.name for topic in metadata.topics if topic.standby), None):
            raise UsageError(
                f"this cluster is a standby, and a backup would lack its closed topics, such as {standby}; back up the "
                "primary, finish the restore without --standby, or delete those topics"
            )
        self._lineages = await self._remote.lineages()
        if self.previous is not None:
            await asyncio.to_thread(self._claim_location, self.previous, metadata)
        if self._erase_deleted and self._is_shared():
            raise UsageError(f"{self._directory.path} has another cluster's backups; pass --take-over to erase them")
        if self._erase_deleted and (name := _restoring(metadata)):
            raise UsageError(f"topic {name} is being restored or imported; finish that before erasing earlier backups")
        return metadata

    def _is_shared(self) -> bool:
        return not self._history.take_over and bool(self._history.demoted or self._guests - {self._history.guest})

    def _claim_location(self, latest: Manifest, cluster: ClusterMetadata) -> None:
        """Find out which backups are this cluster's, and which retention applies. Raises `ForeignFolder`."""
        history, backups = self._history, list(self._history.last_backups())
        related = [backup for backup in backups if is_same_or_copy(cluster, self._lineages, backup)]
        history.demoted, history.may_be_copy = {}, False
        own = self._own_backup(related) if related else None
        if not related and is_unused(latest) and cluster.cluster_id == latest.metadata.cluster_id:
            own = latest
            self._protect(own)
        if not history.take_over:
            if own is not None and own.guest and 0 in history.after(own).values():
                raise ForeignFolder(
                    f"the owner of {self._directory.path} has added a backup since this cluster's unconfirmed one; use "
                    "another location, or pass --take-over if this cluster replaces the owner"
                )
            if own is None and not related and not self._replaced_cluster:
                self._check_new_guest(latest, cluster)
            history.guest = own.guest if own else max(self._guests | set(history.demoted.values())) + 1
        self._is_copy = bool(history.guest) and any(not backup.guest for backup in related)
        source = own or min(backups, key=lambda backup: bool(backup.guest))
        if own is not latest:
            self._previous_topics = set()  # topic ids and leader epochs have no meaning in another cluster
            self._replaced_cluster = latest.metadata.cluster_id
        self._retention_source = source  # a new cluster starts with the owner's retention
        self._retention, self.stored_retention = choose_retention(self._requested, source)

    def _own_backup(self, related: list[Manifest]) -> Manifest | None:
        """Return the backup that this cluster continues, among those of it and its copies."""
        history, match = self._history, find_match(self._lineages, self._remote.index, related)
        if match is None:
            return None
        own = match.backup
        history.demoted = {
            key: max(self._guests) + 1 for key, guest in history.after(own).items() if guest == own.guest
        }
        if match.is_disputed:
            return None
        if match.relation is not Relation.SAME:
            self._protect(own)
        if match.relation is Relation.UNKNOWN and any(backup.lineages for backup in related):
            self._full = True  # a copy can have other records with the same offsets and leader epochs
        return own

    def _protect(self, own: Manifest) -> None:
        """Keep `own` and the backups before it until a takeover, because another cluster may have written them."""
        can_compare = bool(self._lineages or own.lineages)  # backups of FlyQ 0.4 and earlier have none
        self._history.may_be_copy = can_compare and not self._history.take_over

    def _protection_warnings(self) -> list[str]:
        if not (protected := self._history.protected):
            return []
        return [
            f"{len(protected)} expired backup(s) are kept, because a reboot or upgrade looks like a copy of the "
            "cluster's disks; to remove them, pass --take-over once on the live cluster"
        ]

    def _check_new_guest(self, latest: Manifest, cluster: ClusterMetadata) -> None:
        """Accept a complete restore, or a cluster that may have written `latest`. Raises `ForeignFolder`."""
        if may_be_same_cluster(cluster, self._remote.index, latest):
            return
        sources = {topic.restored_from for topic in cluster.topics} & set(self._directory.earlier_ids(latest))
        if not is_successor(cluster, latest, [latest, *filter(None, map(self._directory.read_earlier, sources))]):
            is_rebuilt = cluster.cluster_id == latest.metadata.cluster_id
            detail = " from before it lost its data" if is_rebuilt else f", not {cluster.cluster_id}"
            raise ForeignFolder(
                f"{self._directory.path} holds a backup of cluster {latest.metadata.cluster_id}{detail}; restore all "
                "of it first, use another location, or pass --take-over if this cluster replaces that one"
            )

    async def run(self, now_ms: int) -> Manifest:
        """Write the backup. Raises `FlyqError` or `OSError`, in which case the earlier backups stay valid."""
        metadata = await self.validate()
        try:
            async with self._worker_threads() as workers:
                await asyncio.wrap_future(workers.submit(self._prepare, metadata.cluster_id))
                metadata = await self._copy_all(metadata, workers)
                metadata = await self._merge_and_repair(metadata, workers)
                retention = self._retention_for(metadata)
                manifest = self._manifest(metadata, now_ms)
                if (retention.keep, retention.keep_for_ms) == (1, None):  # otherwise earlier backups have the records
                    partitions = ((topic, number) for topic in metadata.topics for number in range(topic.partitions))
                    await for_each(partitions, lambda item: asyncio.wrap_future(workers.submit(self._trim, *item)))
                await asyncio.wrap_future(workers.submit(self._commit, manifest, retention))
        except BaseException:
            async with self._worker_threads() as workers:
                await asyncio.wrap_future(workers.submit(self._history.remove_leftovers))
            raise
        if not self._is_copy:  # if this is the live cluster after all, an alert must ask for the takeover
            await self._record(manifest)
        if self._erase_deleted and self._history.protected:
            raise UsageError(f"the backup is complete, but {self._protection_warnings()[0]}")
        return manifest

    @contextlib.asynccontextmanager
    async def _worker_threads(self) -> AsyncIterator[Executor]:
        """Yield an executor, and wait for its work even if cancelled: no write may outlast the directory's lock."""
        workers = ThreadPoolExecutor(SMALL_CONCURRENCY)

        def close() -> None:
            workers.shutdown()
            if self._checkpoints is not None:
                self._checkpoints.close()

        try:
            yield workers
        except BaseException:
            self._directory.storage.stop_retrying()
            raise
        finally:
            try:
                await asyncio.to_thread(close)
            finally:
                close()

    def _prepare(self, cluster_id: str) -> None:
        self._history.remove_leftovers()
        # A local directory frees the space of a failed run instead. A checkpoint may hold records deleted since.
        if not self._directory.storage.has_lock and not self._erase_deleted:
            source = " ".join([cluster_id, *sorted(lineage.place for lineage in self._lineages)])
            self._checkpoints = Checkpoints(self._directory, self.previous, source, self._full)
            self._checkpoints.load(self._history.sizes)

    def _retention_for(self, metadata: ClusterMetadata) -> Retention:
        """Return the retention to apply, and warn if it is not the location's usual one."""
        source = self._retention_source
        before, after = source.retention if source else None, self.stored_retention
        is_established = before != StoredRetention() or bool(source and source.history)
        if before is not None and after is not None and after != before and is_established:
            self.warnings.append(f"the location's retention changes from {as_options(before)} to {as_options(after)}")
        if self._erase_deleted:
            return Retention(1)
        if self._is_copy:
            self.warnings.append(
                "this cluster may run on copies of the owner's disks, so the backup's time is not recorded"
            )
        if self._history.guest:
            self.warnings.append(
                "this backup is unconfirmed: a restore uses it only with --backup, and the original cluster's backups "
                "do not expire; if this cluster replaces the original, pass --take-over once"
            )
        elif self._is_shared():
            self.warnings.append(
                "another cluster's unconfirmed backups do not expire; find them with `flyq admin backup list`, and "
                "delete their files manifest-ID"
            )
        if self._replaced_cluster and not self._history.take_over:
            return KEEP_ALL
        if after is None:
            self.warnings.append("no backup is removed until --keep or --keep-for sets this location's retention")
        if self.previous is not None and (name := _restoring(metadata)):
            self.warnings.append(f"no backup is removed while topic {name} is being restored or imported")
            return KEEP_ALL
        return self._retention

    def _trim(self, topic: ExportedTopic, number: int) -> None:
        backup = self._copied[_identity(topic), number]
        if not backup.files or backup.files[0].base_offset == backup.start_offset:
            return
        try:
            backup.files[0] = trimmed(self._directory, backup.files[0], topic.topic_id, number, backup.start_offset)
        except (CorruptState, DeserializeError) as error:
            message = f"the deleted records of {topic.name}-{number} were not erased: {error.message}"
            if self._erase_deleted:
                raise CorruptState(message) from None
            self.warnings.append(message)

    async def _record(self, manifest: Manifest) -> None:
        """Update the cluster's last-backup metric. The backup is complete even if this fails."""
        request = RecordBackupRequest(manifest.backup_id)
        try:
            await self._remote.call(apis.RECORD_BACKUP, request)
        except FlyqError as error:
            self.warnings.append(
                f"the backup is complete, but its time was not recorded for monitoring: {error.message}"
            )

    def _manifest(self, metadata: ClusterMetadata, now_ms: int) -> Manifest:
        metadata.topics = [topic for topic in metadata.topics if topic.name not in self._skipped]
        copied = {t.name: [self._copied[_identity(t), n] for n in range(t.partitions)] for t in metadata.topics}
        partitions = list(chain.from_iterable(copied.values()))
        for partition in partitions:
            partition.count_listing()
        cut = self._cut if any(partition.transactional for partition in partitions) else 0
        prefix = series_prefix(metadata.cluster_id)
        return Manifest(
            secrets.token_hex(8),
            now_ms,
            metadata,
            copied,
            cut,
            retention=self.stored_retention,
            index=self._cut,
            lineages=[replace(lineage, starts=lineage.starts[:1]) for lineage in self._lineages],
            series={t.name: self._continued_series(t) or prefix + secrets.token_hex(5) for t in metadata.topics},
            sequence=self.previous.sequence + 1 if self.previous else 1,
        )

    def _continued_series(self, topic: ExportedTopic) -> str | None:
        if self.previous is None or _identity(topic) not in self._previous_topics:
            return None
        numbers = range(len(self.previous.partitions[topic.name]))
        extends = all(self._extends.get((_identity(topic), number)) for number in numbers)
        return self.previous.series.get(topic.name) if extends else None

    async def _copy_all(self, metadata: ClusterMetadata, workers: Executor) -> ClusterMetadata:
        """Copy all partitions, and return the metadata at the cut that the copies are consistent with (T12).

        If compaction may have replaced records with ones committed after the cut, another attempt uses a newer cut.
        Each attempt extends the copies of the previous attempt, so it reads only the newest records.
        """
        for _ in range(_MAX_CUTS):
            self._cut = self._remote.index
            self._skipped = {t.name: "its import or restore is incomplete" for t in metadata.topics if t.incomplete}
            for topics in _in_copy_order(metadata):
                partitions = ((topic, number) for topic in topics for number in range(topic.partitions))
                await for_each(partitions, lambda item: self._copy_in_turn(*item, workers), small=True)
                if self._lowest_cut > self._cut:
                    break
            else:
                if not await self._has_new_registry(metadata):
                    return metadata
            metadata = await self.validate()
        raise NotAvailable(
            f"{self._overtaken_by} was compacted or changed its leader during each of {_MAX_CUTS} attempts to copy "
            "whole transactions; increase its min.compaction.lag.ms, or try again"
        )

    async def _has_new_registry(self, metadata: ClusterMetadata) -> bool:
        """Whether `_schemas` was created during the copy, whose records may already use its schemas."""
        known = next((topic.topic_id for topic in metadata.topics if topic.name == SCHEMAS_TOPIC), None)
        return await self._remote.topic_id(SCHEMAS_TOPIC) not in (None, known)

    async def _copy_in_turn(self, topic: ExportedTopic, number: int, workers: Executor) -> None:
        """The turns limit memory. A small file is flushed or uploaded after its turn, so that those waits overlap."""
        await self._turns.acquire()
        with contextlib.ExitStack() as turn:
            turn.callback(self._turns.release)
            await self._copy(topic, number, workers, turn.close)

    async def _copy(self, topic: ExportedTopic, number: int, workers: Executor, end_turn: Callable[[], None]) -> None:
        if topic.name in self._skipped:
            return
        key = _identity(topic), number
        checkpoints, label = self._checkpoints, f"{topic.topic_id}-{topic.created_ms}-{number}"
        on_file = partial(checkpoints.record, label) if checkpoints else None
        copy = PartitionCopy(self._remote, self._directory, workers, topic, number, self._cut, on_file)
        copy.extends = self._extends.get(key, True)
        try:
            if key in self._damaged:
                await copy.check_truncation(self._damaged.pop(key))
                previous = None
            else:
                interrupted = checkpoints.get(label) if checkpoints else None
                previous = self._copied.get(key) or await self._reusable(topic, number, copy, interrupted)
            self._copied[key] = await copy.run(previous, self._count, end_turn)
            self._extends[key] = copy.extends
        except (UnknownTopic, UnknownPartition):
            self._skipped[topic.name] = "it was deleted during the backup"
        if copy.lowest_cut > self._lowest_cut:
            self._lowest_cut, self._overtaken_by = copy.lowest_cut, f"partition {topic.name}-{number}"
        if copy.truncated:
            self._losses.append(f"partition {topic.name}-{number} was truncated")

    async def _merge_and_repair(self, metadata: ClusterMetadata, workers: Executor) -> ClusterMetadata:
        """Merge small files, and copy a partition again if it has a damaged file. Returns as `_copy_all` does."""
        keys = {
            PartitionId(topic.topic_id, number): (_identity(topic), number)
            for topic in metadata.topics
            if topic.name not in self._skipped
            for number in range(topic.partitions)
        }
        merge = FileMerge(self._directory, workers)
        await merge.run({partition_id: self._copied[key] for partition_id, key in keys.items()})
        if merge.failure:
            self.warnings.append(f"small files were not merged: {merge.failure}")
        damaged = {keys[partition_id]: problem for partition_id, problem in merge.damaged.items()}
        damaged |= await asyncio.wrap_future(workers.submit(self._find_damage, list(keys.values())))
        if not damaged:
            return metadata
        await asyncio.to_thread(self._history.require_unchanged)  # another run may have removed the files
        for key, problem in damaged.items():
            self._damaged[key] = self._copied.pop(key)
            self.warnings.append(f"{problem}; the partition was copied again")
        return await self._copy_all(await self.validate(), workers)

    def _find_damage(self, keys: list[_Key]) -> dict[_Key, str]:
        """Check the sizes of the reused files. This follows the copying, so that the commit shares its listing."""
        reused = [(key, file) for key in keys if key in self._reused for file in self._reused[key].files]
        problems = self._directory.size_problems((file for _, file in reused), self._current_listing())
        return {key: problems[file.name] for key, file in reversed(reused) if file.name in problems}

    def _current_listing(self) -> dict[str, int]:
        """List the directory, unless this run has written no file since it last did so."""
        if self._checkpoints is not None:
            self._checkpoints.flush()  # so that the listing includes the last checkpoint
        if not self._listing or self._created_before_listing != len(self._directory.created):
            self._created_before_listing = len(self._directory.created)
            self._listing = self._directory.listing(self.previous)
        return self._listing

    def _count(self, size: int) -> None:
        self.copied_bytes += size
        self._on_progress(size)

    async def _reusable(
        self, topic: ExportedTopic, number: int, copy: PartitionCopy, interrupted: PartialCopy | None
    ) -> PartitionBackup | None:
        """Return the partition in an interrupted run or in the previous backup, if the copy can continue it."""
        resumed = None
        if interrupted and interrupted.lowest_cut <= self._cut:
            resumed = copy.resume(interrupted)
        if self.previous is None or _identity(topic) not in self._previous_topics:
            return resumed
        partitions = self.previous.partitions[topic.name]
        if number >= len(partitions):
            return resumed
        if resumed is None and not self._full:
            self._reused[_identity(topic), number] = partitions[number]
            return partitions[number]
        await copy.check_truncation(partitions[number])
        return resumed

    def _all_losses(self, metadata: ClusterMetadata) -> list[str]:
        """Return the reasons why the previous backup may have the only copy of some records."""
        deleted = self._previous_topics - set(map(_identity, metadata.topics))
        losses = self._losses + [f"topic {name} was deleted" for name, _, _ in sorted(deleted)]
        if self._replaced_cluster:
            action = "takes over the location from" if self._history.take_over else "shares the location with"
            losses.append(f"this cluster {action} cluster {self._replaced_cluster}")
        return losses

    def _commit(self, manifest: Manifest, retention: Retention) -> None:
        self.warnings += [f"topic {name} is not included: {reason}" for name, reason in self._skipped.items()]
        losses, listing = self._all_losses(manifest.metadata), self._current_listing()
        self._history.commit(manifest, retention, previous_is_sole_copy=bool(losses), listing=listing)
        if losses and self.previous is not None:
            fate = f"is kept as {manifest_name(self.previous.backup_id)}"
            if all(backup.backup_id != self.previous.backup_id for backup in manifest.history or ()):
                fate = "is not kept, as requested"
            losses = [f"{loss}; the previous backup {fate}" for loss in losses]
        self.warnings += losses + self._protection_warnings()
        try:
            self._history.prune(manifest, listing)
        except (FlyqError, OSError) as error:
            message = f"the backup is complete, but unused files were not removed: {error}"
            if self._erase_deleted:
                raise StorageFailed(message) from None
            self.warnings.append(message)


def _restoring(metadata: ClusterMetadata) -> str | None:
    return next((topic.name for topic in metadata.topics if topic.incomplete), None)


def _identity(topic: ExportedTopic) -> tuple[str, int, int]:
    return topic.name, topic.topic_id, topic.created_ms


def _in_copy_order(metadata: ClusterMetadata) -> tuple[list[ExportedTopic], ...]:
    """Group the topics. Compacted topics are copied first, so that compaction has less time to invalidate the cut.

    Schemas are copied last, because each is registered before the first record that uses it.
    """
    default = (metadata.broker_configs | metadata.configs).get("cleanup.policy", "")
    compacted: list[ExportedTopic] = []
    other: list[ExportedTopic] = []
    for topic in metadata.topics:
        if topic.name != SCHEMAS_TOPIC:
            (compacted if "compact" in topic.configs.get("cleanup.policy", default) else other).append(topic)
    return compacted, other, [topic for topic in metadata.topics if topic.name == SCHEMAS_TOPIC]
