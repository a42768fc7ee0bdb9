"""Creates or updates a backup.

The metadata, which includes committed offsets, is read before the records, so no offset is ahead of the copied records.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor

from flyq.client.backup.directory import MANIFEST, BackupDirectory
from flyq.client.backup.manifest import Manifest, PartitionBackup, encode_manifest
from flyq.client.backup.partition_copy import PartitionCopy
from flyq.client.backup.remote import CONCURRENCY, Remote, for_each
from flyq.model.errors import ForeignFolder, UnknownPartition, UnknownTopic
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic


class BackupRun:
    """Writes one backup to a directory that is open for writing.

    `remote` reads from the cluster. `on_progress` receives the size of each copied chunk. With `full`, no file of the
    previous backup is reused.
    """

    def __init__(
        self, remote: Remote, directory: BackupDirectory, on_progress: Callable[[int], None], *, full: bool = False
    ) -> None:
        self._remote = remote
        self._directory = directory
        self._on_progress = on_progress
        self._full = full
        self.previous = directory.read_manifest() if MANIFEST in directory.names() else None
        self._previous_topics = (
            {_identity(topic) for topic in self.previous.metadata.topics} if self.previous else set()
        )
        self._copied: dict[tuple[str, int], PartitionBackup] = {}
        self._skipped: dict[str, str] = {}
        self._losses: list[str] = []
        self.warnings: list[str] = []

    async def validate(self) -> ClusterMetadata:
        """Check that the directory can hold this cluster's backup, without writing. Raises `FlyqError`."""
        self._directory.check_destination()
        metadata = await self._remote.metadata()
        if self.previous is not None and self.previous.metadata.cluster_id != metadata.cluster_id:
            raise ForeignFolder(
                f"{self._directory.path} holds a backup of cluster {self.previous.metadata.cluster_id}, not "
                f"{metadata.cluster_id}; use another directory"
            )
        return metadata

    async def run(self, now_ms: int) -> Manifest:
        """Write the backup. Raises `FlyqError` or `OSError`, in which case the previous backup stays valid."""
        metadata = await self.validate()
        self._skipped = {topic.name: "its restore is incomplete" for topic in metadata.topics if topic.incomplete}
        self._directory.remove_unused()
        try:
            with ThreadPoolExecutor(CONCURRENCY) as workers:
                partitions = ((topic, number) for topic in metadata.topics for number in range(topic.partitions))
                await for_each(partitions, lambda item: self._copy(*item, workers))
            metadata.topics = [topic for topic in metadata.topics if topic.name not in self._skipped]
            copied = {t.name: [self._copied[t.name, number] for number in range(t.partitions)] for t in metadata.topics}
            manifest = Manifest(secrets.token_hex(8), now_ms, metadata, copied)
            self._commit(manifest)
        finally:
            self._directory.remove_unused()
        return manifest

    async def _copy(self, topic: ExportedTopic, number: int, workers: Executor) -> None:
        if topic.name in self._skipped:
            return
        previous_partitions = (
            self.previous.partitions[topic.name] if self.previous and _identity(topic) in self._previous_topics else []
        )
        previous = previous_partitions[number] if number < len(previous_partitions) else None
        copy = PartitionCopy(self._remote, self._directory, workers, topic, number)
        try:
            reuse = previous is not None and not self._full and self._has_files(previous)
            if previous is not None and not reuse:
                await copy.check_truncation(previous)
            self._copied[topic.name, number] = await copy.run(previous if reuse else None, self._on_progress)
        except (UnknownTopic, UnknownPartition):
            self._skipped[topic.name] = "it was deleted during the backup"
        if copy.truncated:
            self._losses.append(f"partition {topic.name}-{number} was truncated")

    def _has_files(self, partition: PartitionBackup) -> bool:
        problem = next(filter(None, map(self._directory.size_problem, partition.files)), "")
        if problem:
            self.warnings.append(f"{problem}; the partition was copied again")
        return not problem

    def _commit(self, manifest: Manifest) -> None:
        self.warnings += [f"topic {name} is not included: {reason}" for name, reason in self._skipped.items()]
        deleted = self._previous_topics - set(map(_identity, manifest.metadata.topics))
        losses = self._losses + [f"topic {name} was deleted" for name, _, _ in sorted(deleted)]
        # Keep the previous backup if the cluster has lost records, because that backup may hold their only copy.
        if losses and self.previous is not None:
            name = self._directory.preserve_backup(self.previous)
            losses = [f"{loss}; the previous backup is kept as {name}" for loss in losses]
        self.warnings += losses
        self._directory.replace(MANIFEST, encode_manifest(manifest))


def _identity(topic: ExportedTopic) -> tuple[str, int, int]:
    return topic.name, topic.topic_id, topic.created_ms
