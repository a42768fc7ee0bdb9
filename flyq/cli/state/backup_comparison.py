"""Compares a cluster with a backup that it made or was restored from, to show that a switch leaves nothing behind."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Literal, NamedTuple

import msgspec

from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import Manifest, PartitionBackup
from flyq.client.bulk.concurrency import for_each
from flyq.client.bulk.remote import Remote
from flyq.model.ids import TopicPartition
from flyq.model.messages.backup import ClusterMetadata, ExportedOffset, ExportedTopic, ExportRecordsRequest
from flyq.model.names import group_text
from flyq.protocol import apis
from flyq.records.header import iter_headers
from flyq.records.markers import COMMIT, decision_index, is_marker

if TYPE_CHECKING:
    from flyq.client.api import Client

_ACCESS = {"users": "users", "tokens": "tokens", "acls": "ACLs", "quotas": "quotas"}


class Difference(NamedTuple):
    """One way in which a cluster differs from a backup."""

    kind: Literal["cluster", "topic", "partition", "group"]
    name: str
    message: str


class BackupComparison:
    """Compares offsets, not the records themselves. `client` must be connected to the cluster."""

    def __init__(self, client: Client, directory: BackupDirectory, manifest: Manifest) -> None:
        self._admin, self._remote = client.admin, Remote(client)
        self._directory, self._manifest = directory, manifest
        self._saved = {topic.name: topic for topic in manifest.metadata.topics}

    async def run(self) -> list[Difference]:
        """Return the differences in sorted order. Raises `FlyqError`, for example if a partition is offline."""
        cluster = await self._remote.metadata()
        missing = self._saved.keys() - {topic.name for topic in cluster.topics}
        found = [Difference("topic", name, "is not in the cluster") for name in missing]
        matching = []
        for topic in cluster.topics:
            if problem := self._topic_problem(topic):
                found.append(Difference("topic", topic.name, problem))
            else:
                matching.append(topic)

        async def compare(topic: ExportedTopic, number: int) -> None:
            if problem := await self._partition_problem(topic, number):
                found.append(Difference("partition", f"{topic.name}-{number}", problem))

        partitions = ((topic, number) for topic in matching for number in range(topic.partitions))
        await for_each(partitions, lambda item: compare(*item))
        # A restore adapts settings and access to its cluster, so only those of the source must be equal.
        is_source = any(map(self._is_original, cluster.topics))
        if is_source:
            found += _changed_settings(cluster, self._manifest.metadata)
        return sorted([*found, *self._changed_offsets(cluster, {topic.name for topic in matching}, is_source)])

    def _is_original(self, topic: ExportedTopic) -> bool:
        saved = self._saved.get(topic.name)
        return saved is not None and (saved.topic_id, saved.created_ms) == (topic.topic_id, topic.created_ms)

    def _topic_problem(self, topic: ExportedTopic) -> str:
        if (saved := self._saved.get(topic.name)) is None:
            return "is not in the backup"
        if topic.incomplete:
            return "is closed, because its restore has not finished"
        if not self._is_original(topic) and topic.restored_from != self._manifest.backup_id:
            return "is neither the backup's source nor restored from it"
        if topic.partitions != saved.partitions:
            return f"has {topic.partitions} partition(s), but {saved.partitions} in the backup"
        return ""

    async def _partition_problem(self, topic: ExportedTopic, number: int) -> str:
        saved = self._manifest.partitions[topic.name][number]
        request = ExportRecordsRequest(topic.topic_id, number, max_bytes=1, cut=self._remote.index)
        log, _ = await self._remote.call_leader(topic.name, apis.EXPORT_RECORDS, request)
        if log.log_end_offset != saved.end_offset:
            return f"ends at offset {log.log_end_offset}, but at {saved.end_offset} in the backup"
        if saved.transactional and self._is_original(topic):
            tp = TopicPartition(topic.name, number)
            stable = (await self._admin.list_offsets({tp: "latest"}, isolation_level="read_committed"))[tp].offset
            if stable < saved.end_offset:
                return f"has an open transaction at offset {stable}"
            if await asyncio.to_thread(self._has_late_commit, saved):
                return "has a transaction that committed during the backup, and would not be restored"
        return ""

    def _has_late_commit(self, saved: PartitionBackup) -> bool:
        """Markers are in the order of their decisions, so the files before one from before the cut have none (T12)."""
        for file in reversed(saved.files):
            has_earlier = False
            for chunk in self._directory.read_files([file]):
                for marker in (header for _, header in iter_headers(chunk.data) if is_marker(header)):
                    if decision_index(marker) <= self._manifest.cut:
                        has_earlier = True
                    elif marker.attributes & COMMIT:
                        return True
            if has_earlier:
                break
        return False

    def _changed_offsets(self, cluster: ClusterMetadata, topics: set[str], is_source: bool) -> Iterator[Difference]:
        current, saved = _offsets(cluster, topics), _offsets(self._manifest.metadata, topics)
        for key in current.keys() | saved.keys():
            group, topic, number = key
            end = self._manifest.partitions[topic][number].end_offset
            now, before = current.get(key), saved.get(key)
            # A restore moves an offset that is past the log end back to it.
            if now is None or before is None or now.offset not in (before.offset, min(before.offset, end)):
                message = f"has {_offset_text(now)} in {topic}-{number}, but {_offset_text(before)} in the backup"
                yield Difference("group", group_text(group), message)
            elif is_source and _jobs(now) != _jobs(before):
                yield Difference("group", group_text(group), f"has handled jobs of {topic}-{number} since the backup")


def _changed_settings(cluster: ClusterMetadata, saved: ClusterMetadata) -> Iterator[Difference]:
    message = "has other settings than in the backup"
    if cluster.configs != saved.configs:
        yield Difference("cluster", cluster.cluster_id, message)
    topics = {topic.name: topic.configs for topic in saved.topics}
    for topic in cluster.topics:
        if topic.configs != topics.get(topic.name, topic.configs):
            yield Difference("topic", topic.name, message)
    groups = {group.group: group.configs for group in saved.groups}
    for group in cluster.groups:
        if group.configs != groups.get(group.group, {}):
            yield Difference("group", group_text(group.group), message)
    for field, words in _ACCESS.items():
        if _unordered(getattr(cluster, field)) != _unordered(getattr(saved, field)):
            yield Difference("cluster", cluster.cluster_id, f"has other {words} than in the backup")


def _unordered(items: list[object]) -> set[bytes]:
    return {msgspec.json.encode(item, order="sorted") for item in items}


def _offsets(metadata: ClusterMetadata, topics: set[str]) -> dict[tuple[bytes, str, int], ExportedOffset]:
    names = {topic.topic_id: topic.name for topic in metadata.topics if topic.name in topics}
    return {
        (group.group, names[entry.topic_id], entry.partition): entry
        for group in metadata.groups
        for entry in group.offsets
        if entry.topic_id in names
    }


def _offset_text(entry: ExportedOffset | None) -> str:
    return "no offset" if entry is None else f"offset {entry.offset}"


def _jobs(entry: ExportedOffset) -> tuple[int, int] | None:
    """Return a queue's first undelivered offset and its number of unfinished jobs. An expiring lock changes neither."""
    state = entry.share
    return None if state is None else (state.next, state.running + state.retrying + state.dead)
