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

from flyq.client.backup.directory import BackupDirectory, manifest_name
from flyq.client.backup.history import History
from flyq.client.backup.manifest import Manifest, PartitionBackup
from flyq.client.backup.partition_copy import PartitionCopy
from flyq.client.backup.remote import CONCURRENCY, Remote, for_each
from flyq.client.backup.retention import Retention
from flyq.client.backup.takeover import is_successor
from flyq.model.errors import FlyqError, ForeignFolder, NotAvailable, UnknownPartition, UnknownTopic, UnsupportedVersion
from flyq.model.feature_levels import BACKUP_LEVEL
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic, RecordBackupRequest
from flyq.protocol import apis

_MAX_CUTS = 20


class BackupRun:
    """Writes one backup to a directory that is open for writing.

    `remote` reads from the cluster. `on_progress` receives the size of each copied chunk. With `full`, no file of the
    previous backup is reused. `retention` selects the earlier backups to keep. `raise_feature_level` lets the cluster
    record the backup's time even if that prevents a rollback. `take_over` permits continuing the backups of any other
    cluster. The constructor does blocking I/O.
    """

    def __init__(
        self,
        remote: Remote,
        directory: BackupDirectory,
        on_progress: Callable[[int], None],
        *,
        full: bool = False,
        retention: Retention | None = None,
        raise_feature_level: bool = False,
        take_over: bool = False,
    ) -> None:
        self._remote = remote
        self._directory = directory
        self._on_progress = on_progress
        self._full = full
        self._retention = retention or Retention()
        self._raise_feature_level = raise_feature_level
        self._take_over = take_over
        directory.check_destination()
        self._history = History(directory)
        self.previous = self._history.latest
        self._previous_topics = (
            {_identity(topic) for topic in self.previous.metadata.topics} if self.previous else set()
        )
        self._copied: dict[tuple[tuple[str, int, int], int], PartitionBackup] = {}
        self._cut = self._lowest_cut = 0
        self._overtaken_by = ""
        self._skipped: dict[str, str] = {}
        self._losses: list[str] = []
        self.warnings: list[str] = []

    async def validate(self) -> ClusterMetadata:
        """Check that the directory can hold this cluster's backup, without writing. Raises `FlyqError`."""
        metadata = await self._remote.metadata()
        if self.previous is not None and self.previous.metadata.cluster_id != metadata.cluster_id:
            if not self._take_over:
                await asyncio.to_thread(self._require_successor, self.previous, metadata)
            self._previous_topics = set()  # topic ids and leader epochs have no meaning in another cluster
        return metadata

    def _require_successor(self, latest: Manifest, cluster: ClusterMetadata) -> None:
        sources = {topic.restored_from for topic in cluster.topics} & set(self._directory.earlier_ids(latest))
        if not is_successor(cluster, latest, [latest, *filter(None, map(self._directory.read_earlier, sources))]):
            raise ForeignFolder(
                f"{self._directory.path} holds a backup of cluster {latest.metadata.cluster_id}, not "
                f"{cluster.cluster_id}; restore all of it first, use another location, or pass --take-over if this "
                "cluster replaces that one"
            )

    async def run(self, now_ms: int) -> Manifest:
        """Write the backup. Raises `FlyqError` or `OSError`, in which case the earlier backups stay valid."""
        metadata = await self.validate()
        try:
            async with _worker_threads() as workers:
                await asyncio.wrap_future(workers.submit(self._history.remove_leftovers))
                manifest = self._manifest(await self._copy_all(metadata, workers), now_ms)
                await asyncio.wrap_future(workers.submit(self._commit, manifest))
        except BaseException:
            async with _worker_threads() as workers:
                await asyncio.wrap_future(workers.submit(self._history.remove_leftovers))
            raise
        await self._record(manifest)
        return manifest

    async def _record(self, manifest: Manifest) -> None:
        """Update the cluster's last-backup metric. The backup is complete even if this fails."""
        request = RecordBackupRequest(manifest.backup_id, raise_feature_level=self._raise_feature_level)
        reason = f"that needs feature level {BACKUP_LEVEL} on all brokers"
        if not self._raise_feature_level:
            reason += "; to activate it, which prevents a rollback to FlyQ 0.2, pass --raise-feature-level once"
        try:
            with contextlib.suppress(UnsupportedVersion):  # an older broker
                if (await self._remote.call(apis.RECORD_BACKUP, request))[0].recorded:
                    return
        except FlyqError as error:
            reason = error.message
        self.warnings.append(f"the backup is complete, but its time was not recorded for monitoring: {reason}")

    def _manifest(self, metadata: ClusterMetadata, now_ms: int) -> Manifest:
        metadata.topics = [topic for topic in metadata.topics if topic.name not in self._skipped]
        copied = {t.name: [self._copied[_identity(t), n] for n in range(t.partitions)] for t in metadata.topics}
        transactional = any(partition.transactional for partitions in copied.values() for partition in partitions)
        return Manifest(secrets.token_hex(8), now_ms, metadata, copied, self._cut if transactional else 0)

    async def _copy_all(self, metadata: ClusterMetadata, workers: Executor) -> ClusterMetadata:
        """Copy all partitions, and return the metadata at the cut that the copies are consistent with (T12).

        If compaction may have replaced records with ones committed after the cut, another attempt uses a newer cut.
        Each attempt extends the copies of the previous attempt, so it reads only the newest records.
        """
        for _ in range(_MAX_CUTS):
            self._cut = self._remote.index
            self._skipped = {topic.name: "its restore is incomplete" for topic in metadata.topics if topic.incomplete}
            for topics in _compacted_and_other_topics(metadata):
                partitions = ((topic, number) for topic in topics for number in range(topic.partitions))
                await for_each(partitions, lambda item: self._copy(*item, workers))
                if self._lowest_cut > self._cut:
                    break
            else:
                return metadata
            metadata = await self.validate()
        raise NotAvailable(
            f"{self._overtaken_by} was compacted or changed its leader during each of {_MAX_CUTS} attempts to copy "
            "whole transactions; increase its min.compaction.lag.ms, or try again"
        )

    async def _copy(self, topic: ExportedTopic, number: int, workers: Executor) -> None:
        if topic.name in self._skipped:
            return
        key = _identity(topic), number
        copy = PartitionCopy(self._remote, self._directory, workers, topic, number, self._cut)
        try:
            previous = self._copied.get(key) or await self._reusable(topic, number, copy)
            self._copied[key] = await copy.run(previous, self._on_progress)
        except (UnknownTopic, UnknownPartition):
            self._skipped[topic.name] = "it was deleted during the backup"
        if copy.lowest_cut > self._lowest_cut:
            self._lowest_cut, self._overtaken_by = copy.lowest_cut, f"partition {topic.name}-{number}"
        if copy.truncated:
            self._losses.append(f"partition {topic.name}-{number} was truncated")

    async def _reusable(self, topic: ExportedTopic, number: int, copy: PartitionCopy) -> PartitionBackup | None:
        """Return the partition in the previous backup, if the copy can continue it."""
        if self.previous is None or _identity(topic) not in self._previous_topics:
            return None
        partitions = self.previous.partitions[topic.name]
        if number >= len(partitions):
            return None
        if not self._full and self._has_files(partitions[number]):
            return partitions[number]
        await copy.check_truncation(partitions[number])
        return None

    def _has_files(self, partition: PartitionBackup) -> bool:
        problems = (self._directory.size_problem(file, self._history.sizes) for file in partition.files)
        problem = next(filter(None, problems), "")
        if problem:
            self.warnings.append(f"{problem}; the partition was copied again")
        return not problem

    def _commit(self, manifest: Manifest) -> None:
        self.warnings += [f"topic {name} is not included: {reason}" for name, reason in self._skipped.items()]
        deleted = self._previous_topics - set(map(_identity, manifest.metadata.topics))
        losses = self._losses + [f"topic {name} was deleted" for name, _, _ in sorted(deleted)]
        if self.previous is not None and self.previous.metadata.cluster_id != manifest.metadata.cluster_id:
            losses.append(f"this cluster takes over the location from cluster {self.previous.metadata.cluster_id}")
        listing = self._history.commit(manifest, self._retention, hold_previous=bool(losses))
        if losses and self.previous is not None:
            fate = f"is kept as {manifest_name(self.previous.backup_id)}"
            if all(backup.backup_id != self.previous.backup_id for backup in manifest.history or ()):
                fate = "is not kept, as requested"
            losses = [f"{loss}; the previous backup {fate}" for loss in losses]
        self.warnings += losses
        try:
            self._history.prune(manifest, listing)
        except (FlyqError, OSError) as error:
            self.warnings.append(f"the backup is complete, but unused files were not removed: {error}")


@contextlib.asynccontextmanager
async def _worker_threads() -> AsyncIterator[Executor]:
    """Yield an executor, and wait for its work even if cancelled: no write may outlast the directory's lock."""
    with ThreadPoolExecutor(2 * CONCURRENCY) as workers:  # each copy appends to one file and finishes another
        try:
            yield workers
        finally:
            await asyncio.to_thread(workers.shutdown)


def _identity(topic: ExportedTopic) -> tuple[str, int, int]:
    return topic.name, topic.topic_id, topic.created_ms


def _compacted_and_other_topics(metadata: ClusterMetadata) -> tuple[list[ExportedTopic], list[ExportedTopic]]:
    """Split the topics. Compacted topics are copied first, so that compaction has less time to invalidate the cut."""
    default = (metadata.broker_configs | metadata.configs).get("cleanup.policy", "")
    compacted: list[ExportedTopic] = []
    other: list[ExportedTopic] = []
    for topic in metadata.topics:
        (compacted if "compact" in topic.configs.get("cleanup.policy", default) else other).append(topic)
    return compacted, other
