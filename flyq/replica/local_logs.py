"""Recover a broker's logs, compare them with the metadata, and close them (B1, B4)."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Mapping
from functools import partial
from types import MappingProxyType

from flyq.host.concurrency.pacing import Paced
from flyq.metadata.image.delta import Delta
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.model.errors import FlyqError, StorageFailed
from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig, parse_topic_config
from flyq.replica.context import ReplicaContext
from flyq.replica.core.peer_restarts import PeerRestarts
from flyq.replica.core.replica import Replica
from flyq.replica.directory import Cause, Offline, PartitionDirectory
from flyq.replica.disk_failure import flush_all, mark_all_untrusted, mark_untrusted_replicas
from flyq.replica.log_directories import DirectoryChangeQueue, LogDirectories
from flyq.replica.opening import log_open_report, offline_errors
from flyq.replica.reconcile import reconcile
from flyq.replica.removed_replicas import PeerCall, RemovedReplicas
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log
from flyq.storage.manager import AssignedPartitions, OpenReport

_log = logging.getLogger("flyq.replica")


class LocalLogs:
    """The logs of one broker, without the replicas that use them.

    Call `open`, and then `apply` for every delta. Once the broker has registered, a `PartitionManager` takes over. If
    startup fails before that, call `stop`. `call` calls another broker, and is None on a single broker.
    """

    def __init__(
        self,
        context: ReplicaContext,
        broker_id: int,
        cluster_id: str,
        topic_defaults: Mapping[str, str],
        call: PeerCall | None,
    ) -> None:
        self.context, self.broker_id = context, broker_id
        self.directory = PartitionDirectory(broker_id, MetadataImage(cluster_id))
        self.log_dirs = LogDirectories(context)
        self.removed_replicas = RemovedReplicas(broker_id, context, self.directory, self.log_dirs, call)
        self.peer_restarts = PeerRestarts(broker_id)
        self.changes = DirectoryChangeQueue(self.directory.notify, context.on_fatal)
        self.internal_logs: dict[PartitionId, Log] = {}
        """The `__consumer_offsets` logs found at startup (O5). `OffsetsLogs` writes them, not this class."""
        self._logs, self._topic_defaults = context.logs, topic_defaults
        self._report = OpenReport()
        self._found_on_disk: list[PartitionIdentity] = []
        self._is_registered = False
        self._unstored_metadata_index = 0
        """Metadata index of the latest change to any partition, or 0 once it has been written to disk."""

    def config(self, topic: TopicState) -> TopicConfig:
        """Merge the configuration. The topic overrides the cluster, which overrides the broker's defaults."""
        return parse_topic_config({**self._topic_defaults, **self.directory.image.effective_configs(topic)})

    def assigned_partitions(self) -> dict[PartitionId, tuple[str, TopicConfig]]:
        """Return the topic name and configuration of each partition that has a replica on this broker."""
        assigned = {}
        for topic in self.directory.image.topics_by_id.values():
            config = self.config(topic)
            for state in topic.partitions:
                if self.broker_id in state.replicas:
                    assigned[state.id] = (topic.name, config)
        return assigned

    # -- start --------------------------------------------------------------------------------------------

    async def open(self, image: MetadataImage) -> OpenReport:
        """Recover every log that this broker owns, even if its topic is not in `image` yet (B1, R7)."""
        self.directory.image = image
        found = self._found_on_disk = await self.context.run(self._logs.identities)
        assigned = {it.partition_id: (it.topic, TopicConfig()) for it in found} | self.assigned_partitions()
        try:
            report = await self.context.run_freeing(partial(self._logs.open_logs, assigned), self.context.run)
        except StorageFailed:
            if self._logs.flush_failed:
                await self.context.run(mark_all_untrusted, self._logs.owned, image, self._logs)
            raise
        self._report = report
        log_open_report(report, image)
        self.peer_restarts.digests.update(report.peer_digests)
        async for identity in Paced(found):  # `apply` does not receive the changes that arrive during `open`
            self.removed_replicas.before_change(image, identity.partition_id, self.peer_restarts)
        errors = offline_errors(report, assigned, self._logs.incarnation_tracker.damaged.partitions)
        self.directory.offline = {p: Offline(Cause.DAMAGED, error.message) for p, error in errors.items()}
        return report

    async def settle(self, assigned: AssignedPartitions, deleted: Mapping[int, TopicState]) -> dict[PartitionId, Log]:
        """Delete or quarantine the logs that the metadata does not assign to this broker. Return the logs to serve.

        The metadata must include this broker's current registration. `deleted` is as for `reconcile`.
        """
        self._is_registered = True
        image, report, found, log_dirs = self.directory.image, self._report, self._found_on_disk, self.log_dirs
        self._report, self._found_on_disk = OpenReport(), []  # they would keep deleted logs in memory
        plan = reconcile(found, report.logs, image, deleted, self.broker_id)
        offline = self.directory.offline = {p: it for p, it in self.directory.offline.items() if p in assigned}
        for identity in found:
            if reason := plan.quarantine.get(partition := identity.partition_id):
                _log.error("quarantining %s (topic id %d): %s", identity.topic_partition, identity.topic_id, reason)
                report.logs.pop(partition, None)
                if partition in assigned:
                    offline[partition] = Offline(Cause.QUARANTINED, f"its directory is quarantined: {reason}")
        for partition, reason in plan.offline.items():
            offline[partition] = Offline(Cause.AHEAD_OF_METADATA, f"{reason}; see docs/runbook.md#quarantined")
        await log_dirs.purge()
        await log_dirs.quarantine(plan.quarantine)
        if plan.delete:
            _log.info("removing %d partitions that were deleted or moved to other brokers", len(plan.delete))
        # The partitions in `stale` have no directory now, but are still listed in the manifest file. Remove those
        # entries, or they would block a new topic that reuses the topic id.
        stale = [p for p in (*plan.quarantine, *report.missing) if p not in assigned]
        await self.removed_replicas.remove(plan.delete)
        await log_dirs.remove(stale)
        # Do not retry a failed removal of those entries: the retry could delete the new topic's directory.
        log_dirs.cancel_removal(stale)
        await log_dirs.record_creation_times({t.topic_id: t.created_ms for t in image.topics_by_id.values()})
        offsets_topic = image.groups.topic_id if image.groups is not None else None
        self.internal_logs = {p: log for p, log in report.logs.items() if p.topic_id == offsets_topic}
        opened = {p: log for p, log in report.logs.items() if p in assigned and p not in offline}
        # The `unflushed` marker file must list the logs whose flush.policy acknowledges writes before the flush (B3).
        await log_dirs.mark_unflushed(opened)
        await log_dirs.unmark_flushed(opened)
        return opened

    # -- metadata changes ---------------------------------------------------------------------------------

    def apply(
        self, image: MetadataImage, delta: Delta, update_replicas: Callable[[Delta], None] = lambda delta: None
    ) -> None:
        """Take a metadata change, and queue this broker's part of it, which `update_replicas` receives first."""
        previous, self.directory.image = self.directory.image, image
        local_delta = delta.on_broker(self.broker_id)
        for change in local_delta.changed:
            if change.before.replicas != change.after.replicas:
                self.removed_replicas.before_change(previous, change.after.id, self.peer_restarts)
        for entry in local_delta.deleted:
            self.directory.remove(entry.partition.id, f"topic {entry.topic.name} was deleted")
        update_replicas(local_delta)
        if local_delta.created or local_delta.deleted or local_delta.changed:
            self.changes.put(local_delta)
        # The metadata index is stored so that the next startup can detect that the metadata was rolled back. It is
        # stored after changes to other brokers' partitions too: each broker that registers on rolled-back metadata
        # advances the index, which could overtake an older stored index and so hide the rollback from this broker.
        if delta.created or delta.changed or delta.reconfigured:
            self._unstored_metadata_index = image.index
        self.directory.notify()

    async def store_metadata_index(self) -> None:
        """Store the metadata index, so that the next start can detect rolled-back metadata (B1).

        The stored index is only a lower bound, so a failed write is harmless.
        """
        index = self._unstored_metadata_index
        if not index or not self._is_registered:
            return
        try:
            await self.context.run(self._logs.record_metadata_index, index)
        except FlyqError as error:
            _log.debug("cannot store the metadata index: %s", error.message)
        else:
            if self._unstored_metadata_index == index:
                self._unstored_metadata_index = 0

    # -- stop ---------------------------------------------------------------------------------------------

    async def stop(self, clean: bool) -> None:
        """Close the logs and end the threads, if no `PartitionManager` has taken over."""
        with contextlib.closing(self.context):
            await self.close_logs(clean, {})

    async def close_logs(self, clean: bool, replicas: Mapping[PartitionId, Replica]) -> None:
        """Flush and close the logs of the stopped `replicas`, and all others. After `StorageFailed`, it is a crash."""
        failure = None
        for flusher in self.context.flushers:
            await self.context.run(flusher.close)
            failure = failure or flusher.failure
        if clean and failure is None:
            await self.store_metadata_index()
            failure = await self.context.run(flush_all, list(self._logs.logs.values()))
        if failure is not None:
            await self.record_disk_failure(replicas)
        await self.context.run(self._logs.close_all, clean and failure is None)
        if clean and failure is not None:
            raise failure

    async def record_disk_failure(self, replicas: Mapping[PartitionId, Replica] = MappingProxyType({})) -> None:
        """Durably mark the logs that cannot be trusted after a disk failure (S3). `replicas` are the running ones."""
        await self.context.run(mark_untrusted_replicas, dict(self._logs.logs), dict(replicas), self._logs)
