"""Keep this broker's partitions consistent with the metadata.

The replication engine receives metadata changes immediately; one task then creates and deletes the partitions'
directories in the same order. A partition that cannot be served is listed in `offline` with its error, and retried if
the cause may be temporary. `self.directory` is the in-memory lookup table of partitions, not a directory on disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.host.pacing import Paced
from flyq.host.tasks import start_loop
from flyq.metadata.commands.commands import Command
from flyq.metadata.image.delta import Delta
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState
from flyq.model.errors import (
    BrokerShuttingDown,
    FlyqError,
    PartitionOffline,
    RequestTimedOut,
    StorageFailed,
    StorageFull,
)
from flyq.model.ids import PartitionId
from flyq.model.topic_config import TopicConfig, parse_topic_config
from flyq.replica.context import ReplicaContext
from flyq.replica.core.leader import Leader
from flyq.replica.core.lease import EndlessLease, Lease
from flyq.replica.core.messages import PeerFrame
from flyq.replica.core.peer_restarts import PeerRestarts
from flyq.replica.core.state import Limits, ReplicationState
from flyq.replica.directory import PartitionDirectory
from flyq.replica.disk_failure import flush_all, mark_all_untrusted, mark_untrusted_replicas
from flyq.replica.driver import FrameSender, ReplicationDriver
from flyq.replica.liveness.disk_state import DiskWaits
from flyq.replica.log_directories import NO_INTACT_RECORDS_ERRORS, DirectoryChangeQueue, LogDirectories, split_in_half
from flyq.replica.maintenance.backlog_trend import BacklogTrend
from flyq.replica.maintenance.compactor import COMPACTION_DEFAULTS, CompactionSettings, Compactor
from flyq.replica.maintenance.housekeeping import (
    HOUSEKEEPING_SECONDS,
    LogMaintainer,
    maintain_journal,
    run_housekeeping,
)
from flyq.replica.maintenance.indexer import INDEXER_DEFAULTS, Indexer, IndexerSettings
from flyq.replica.maintenance.scrubber import SCRUB_DEFAULTS, Scrubber, ScrubSettings
from flyq.replica.opening import describe_truncated_batches, log_open_report, offline_errors
from flyq.replica.partition import Partition
from flyq.replica.reconcile import drop_quarantined, reconcile
from flyq.replica.removed_replicas import RemovedReplicas
from flyq.storage.datadir.disk_reserve import DiskReserve
from flyq.storage.files.failures import is_disk_failure
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.flusher import Flusher
from flyq.storage.log.log import Log
from flyq.storage.manager import AssignedPartitions, LogManager, OpenReport

_log = logging.getLogger("flyq.replica")


def _is_recovered_here(state: PartitionState, broker_id: int) -> bool:
    """Return whether unclean recovery made this broker the current leader (M5)."""
    return state.leader == broker_id and state.recovery_epoch == state.leader_epoch


class PartitionManager:
    """Owns the partitions of one broker.

    Call `open`, `start`, `apply` for every delta, and finally `stop`. `peers` sends frames to other brokers, and
    `propose` submits metadata commands without waiting. A single broker needs neither. `on_event` reports an event to
    operators, and receives the event's text and topic.
    """

    def __init__(
        self,
        fs: FileSystem,
        logs: LogManager,
        clock: Clock,
        broker_id: int,
        cluster_id: str,
        on_fatal: Callable[[FlyqError], None],
        *,
        topic_defaults: Mapping[str, str] = MappingProxyType({}),
        flush_threads: int = 2,
        journal_bytes: int = 0,
        on_sync: Callable[[float], None] | None = None,
        disk_reserve: DiskReserve | None = None,
        housekeeping_seconds: float = HOUSEKEEPING_SECONDS,
        peers: FrameSender | None = None,
        propose: Callable[[Command], None] | None = None,
        compaction: CompactionSettings = COMPACTION_DEFAULTS,
        indexing: IndexerSettings = INDEXER_DEFAULTS,
        scrubbing: ScrubSettings = SCRUB_DEFAULTS,
        limits: Limits | None = None,
        on_event: Callable[[str, str], None] = lambda text, topic: None,
    ) -> None:
        self.directory = PartitionDirectory(broker_id, MetadataImage(cluster_id))
        self._bind_lookups()
        self._broker_id, self._loop = broker_id, asyncio.get_running_loop()
        flusher = self._make_flusher(fs, logs, flush_threads, clock, on_sync)
        catch_up = None if peers is None else self._make_flusher(fs, logs, flush_threads, clock, on_sync)
        self.context = ReplicaContext(
            logs, flusher, clock, on_fatal, journal_bytes, disk_reserve=disk_reserve, catch_up_flusher=catch_up
        )
        self.compactor = Compactor(self.context, compaction)
        self.indexer = Indexer(self.context, fs, indexing)
        self.scrubber = Scrubber(self.context, fs, scrubbing)
        self.report = OpenReport()
        self.internal_logs: dict[PartitionId, Log] = {}
        """The `__consumer_offsets` logs found at startup (O5). `OffsetsLogs` writes them, not this class."""
        self.driver: ReplicationDriver | None = None
        """None until `start` is called."""
        self._logs, self._cluster_id = logs, cluster_id
        self._maintainer = LogMaintainer(self.context)
        self._log_dirs = LogDirectories(self.context)
        self.removed_replicas = RemovedReplicas(broker_id, self.context, self.directory, self._log_dirs)
        self._peer_restarts = PeerRestarts(broker_id)
        self._found_on_disk: list[PartitionIdentity] = []
        self._ahead_of_metadata: set[PartitionId] = set()
        """Offline partitions whose log has a newer leader epoch than the metadata."""
        self._quarantined: set[PartitionId] = set()
        self._creation_failed: set[PartitionId] = set()
        """Offline partitions whose creation failed and is retried."""
        self._moved_away: set[PartitionId] = set()
        """Partitions whose log is queued for deletion after a reassignment (A7)."""
        self._unstored_metadata_index = 0
        """Metadata index of the latest change to any partition, or 0 once it has been written to disk."""
        self._changes = DirectoryChangeQueue(self._apply_delta, self.directory.notify, self.context.on_fatal)
        self._tasks: list[asyncio.Task[None]] = []
        self._housekeeping_seconds = housekeeping_seconds
        self._topic_defaults = topic_defaults
        self._peers, self._limits, self._on_event = peers, limits, on_event
        self._propose = propose or (lambda _: None)

    def _bind_lookups(self) -> None:
        """These aliases avoid the cost of a wrapper method: every produce and fetch request looks up a partition."""
        self.get, self.local = self.directory.get, self.directory.local
        self.wait_until_serving = self.directory.wait_until_serving
        self.wait_until_removed = self.directory.wait_until_removed

    def _make_flusher(
        self, fs: FileSystem, logs: LogManager, threads: int, clock: Clock, on_sync: Callable[[float], None] | None
    ) -> Flusher:
        return Flusher(
            fs,
            logs.data_dir,
            threads,
            lambda error: self.context.call_soon(self.context.on_fatal, error),
            clock=clock,
            on_sync=None if on_sync is None else lambda seconds: self.context.call_soon(on_sync, seconds),
        )

    @property
    def partitions(self) -> Collection[Partition]:
        """The partitions that this broker leads or follows."""
        return self.directory.partitions

    @property
    def offline(self) -> dict[PartitionId, FlyqError]:
        """The local partitions that cannot be served, and why."""
        return self.directory.offline

    @property
    def quarantined(self) -> Sequence[str]:
        """Quarantined directories, relative to the data directory."""
        return self._log_dirs.quarantined

    @property
    def removal_errors(self) -> Sequence[str]:
        """Why directories of deleted partitions are still on disk."""
        return self._log_dirs.removal_errors

    @property
    def disk_full(self) -> bool:
        """Whether records are refused for lack of space (S7)."""
        return bool(self.context.disk_full)

    @property
    def replication(self) -> ReplicationState | None:
        """The state that the replicas share, or None before `start`."""
        return None if self.driver is None else self.driver.shared

    def disk_waits(self) -> DiskWaits:
        """Return how long the unfinished disk operations have taken so far (B6)."""
        if self.driver is None:
            return DiskWaits()
        runner = self.driver.runner
        return DiskWaits(runner.oldest_write_age(), runner.write_queue_age(), self.context.reads.oldest_read_age())

    # -- start --------------------------------------------------------------------------------------------

    async def open(self, image: MetadataImage) -> OpenReport:
        """Recover every log that this broker owns, even if its topic is not in `image` yet (B1, R7).

        `start` later compares the directories with the metadata and serves the partitions.
        """
        self.directory.image = image
        found = self._found_on_disk = await self.context.run(self._logs.identities)
        assigned = {
            identity.partition_id: (identity.topic, TopicConfig()) for identity in found
        } | self._assigned_partitions(image)
        try:
            self.report = await self.context.run_freeing(partial(self._logs.open_logs, assigned), self.context.run)
        except StorageFailed:
            if self._logs.flush_failed:
                await self.context.run(mark_all_untrusted, self._logs.owned, image, self._logs)
            raise
        log_open_report(self.report, image)
        self._peer_restarts.digests.update(self.report.peer_digests)
        async for identity in Paced(found):  # `apply` does not receive the changes that arrive during `open`
            self.removed_replicas.before_change(image, identity.partition_id, self._peer_restarts)
        self.offline.update(offline_errors(self.report, assigned, self._logs.incarnation_tracker.damaged.partitions))
        return self.report

    async def start(
        self, image: MetadataImage, lease: Lease | None = None, deleted: Mapping[int, TopicState] = MappingProxyType({})
    ) -> None:
        """Reconcile the directories with the metadata, then start every replica and housekeeping (B1).

        Args:
            image: Metadata that includes this broker's current registration. Deltas may arrive during the call.
            lease: The lease that lets this broker act as a partition leader (L9), or None if no other broker can lead.
            deleted: Topics whose deletion was applied since the process started, by id.
        """
        self.directory.image = image
        shared = ReplicationState(
            self._broker_id, self._logs.incarnation_tracker.incarnation, image, limits=self._limits
        )
        shared.admit = self.context.admit
        shared.peer_restarts = self._peer_restarts
        shared.lease = lease or EndlessLease(shared.incarnation)
        self.driver = ReplicationDriver(
            self.context,
            shared,
            self._peers,
            self._propose,
            self._on_watermark_advanced,
            self.directory.notify,
            self._on_event,
            self._on_log_changed,
        )
        assigned = self._assigned_partitions(image)
        await self._reconcile(image, assigned, deleted)
        opened = {p: log for p, log in self.report.logs.items() if p in assigned and p not in self.offline}
        # The `unflushed` marker file must list the logs whose flush.policy acknowledges writes before the flush (B3).
        await self._log_dirs.mark_unflushed(opened)
        await self._log_dirs.unmark_flushed(opened)
        async for log in Paced(opened.values()):
            self._serve(log)
        for partition_id in [p for p in self.offline if p not in self.directory.online]:
            await self._replace_damaged(partition_id)
        await self._create([p for p in assigned if p not in self.directory.online and p not in self.offline])
        self._drop_quarantined()
        self.report, self._found_on_disk = OpenReport(), []  # they would keep deleted logs in memory
        self.indexer.start(lambda: self.partitions)
        self._tasks = [
            # A restart would skip the deltas that the task had taken from its queue.
            start_loop("flyq-deltas", self._changes.run, on_failure=self.context.on_fatal),
            start_loop(
                "flyq-housekeeping", run_housekeeping, self.context, self._housekeeping_seconds, self.housekeeping
            ),
            start_loop("flyq-scrub", self.scrubber.run, lambda: self.partitions),
        ]
        if self.context.flush_router is not None:
            self._tasks.append(start_loop("flyq-journal", maintain_journal, self.context.flush_router))

    async def _reconcile(
        self, image: MetadataImage, assigned: AssignedPartitions, deleted: Mapping[int, TopicState]
    ) -> None:
        plan = reconcile(self._found_on_disk, self.report.logs, image, deleted, self._broker_id)
        self.directory.offline = {p: error for p, error in self.offline.items() if p in assigned}
        for identity in self._found_on_disk:
            if reason := plan.quarantine.get(identity.partition_id):
                _log.error("quarantining %s (topic id %d): %s", identity.topic_partition, identity.topic_id, reason)
                self.report.logs.pop(identity.partition_id, None)
                if identity.partition_id in assigned:
                    self.offline[identity.partition_id] = PartitionOffline(f"its directory is quarantined: {reason}")
        self._ahead_of_metadata, self._quarantined = set(plan.offline), set(plan.quarantine)
        for partition, reason in plan.offline.items():
            self.offline[partition] = PartitionOffline(f"{reason}; see docs/runbook.md#quarantined")
        await self._log_dirs.purge()
        await self._log_dirs.quarantine(plan.quarantine)
        if plan.delete:
            _log.info("removing %d partitions that were deleted or moved to other brokers", len(plan.delete))
        # The partitions in `stale` have no directory now, but are still listed in the manifest file. Remove those
        # entries, or they would block a new topic that reuses the topic id.
        stale = [p for p in (*plan.quarantine, *self.report.missing) if p not in assigned]
        await self.removed_replicas.remove(plan.delete)
        await self._log_dirs.remove(stale)
        # Do not retry a failed removal of those entries: the retry could delete the new topic's directory.
        self._log_dirs.cancel_removal(stale)
        await self._log_dirs.record_creation_times({t.topic_id: t.created_ms for t in image.topics_by_id.values()})
        offsets_topic = image.groups.topic_id if image.groups is not None else None
        self.internal_logs = {p: log for p, log in self.report.logs.items() if p.topic_id == offsets_topic}

    def _drop_quarantined(self) -> None:
        self._quarantined.intersection_update(self.offline)
        if command := drop_quarantined(self._quarantined, self.directory.image, self._broker_id):
            self._propose(command)

    def _assigned_partitions(self, image: MetadataImage) -> dict[PartitionId, tuple[str, TopicConfig]]:
        assigned = {}
        for topic in image.topics_by_id.values():
            config = self._config(topic)
            for state in topic.partitions:
                if self._broker_id in state.replicas:
                    assigned[state.id] = (topic.name, config)
        return assigned

    def _config(self, topic: TopicState) -> TopicConfig:
        """Merge the configuration. The topic overrides the cluster, which overrides the broker's defaults."""
        return parse_topic_config({**self._topic_defaults, **self.directory.image.effective_configs(topic)})

    def _is_assigned(self, partition_id: PartitionId) -> bool:
        """Whether the partition is assigned to this broker, and its log is not queued for deletion (A7)."""
        state = self.directory.image.partition(partition_id)
        return state is not None and self._broker_id in state.replicas and partition_id not in self._moved_away

    def _serve(self, log: Log) -> None:
        """Start the replica of an open log, in the role that the current metadata assigns."""
        partition_id = log.identity.partition_id
        topic, state = (
            self.directory.image.topic_by_id(partition_id.topic_id),
            self.directory.image.partition(partition_id),
        )
        if topic is None or state is None or self.driver is None or not self._is_assigned(partition_id):
            return  # deleted or reassigned in the meantime; its removal is queued
        if self._log_dirs.removal_pending(partition_id):
            return
        replica = self.driver.add(log, state, self.directory.image.min_insync(state), self._config(topic))
        damage = describe_truncated_batches(log)
        self.context.damaged_replicas += bool(damage)
        partition = Partition(topic.name, replica, self.driver, self.context, damage)
        self.directory.online[partition_id] = partition
        self.offline.pop(partition_id, None)
        self._creation_failed.discard(partition_id)
        self.directory.notify()

    async def _create(self, partition_ids: Iterable[PartitionId]) -> None:
        """Create empty logs and start their replicas."""
        assigned = [p for p in partition_ids if self._is_assigned(p)]
        # Do not create a log while its predecessor's deletion is pending: a retry would delete the new log.
        blocked = {p for p in assigned if self._log_dirs.removal_pending(p)}
        self._creation_failed.update(blocked)
        self.offline.update(dict.fromkeys(blocked, PartitionOffline("its previous directory is not deleted yet")))
        specs = [
            (
                PartitionIdentity(self._cluster_id, p.topic_id, topic.name, p.partition, topic.created_ms),
                self._config(topic),
            )
            for p in assigned
            if p not in blocked and (topic := self.directory.image.topic_by_id(p.topic_id)) is not None
        ]
        if not specs:
            return
        # S7: new directories must not use the space that is kept for metadata.
        disk_full_message = self.context.disk_full
        created = StorageFull(disk_full_message) if disk_full_message else await self._log_dirs.create(specs)
        if not isinstance(created, FlyqError):
            async for log in Paced(created.values()):
                self._serve(log)
            return
        failed = [i.partition_id for i, _ in specs if self._is_assigned(i.partition_id)]
        # If a log is open, it was created, and only adding it to the `unflushed` marker file failed.
        opened = any(p in self._logs.logs for p in failed)
        if len(failed) > 1 and not opened and not isinstance(created, StorageFull | StorageFailed):
            for half in split_in_half(failed):
                await self._create(half)
            return
        if not self._creation_failed.issuperset(failed):
            _log.error("cannot create %d partitions, starting with %s: %s", len(failed), failed[0], created.message)
        self._creation_failed.update(failed)
        self.offline.update(dict.fromkeys(failed, created))
        self.directory.notify()

    async def _replace_damaged(self, partition_id: PartitionId) -> None:
        """Set a damaged replica aside and recreate it, once the partition no longer depends on it (S4, M1).

        If the replica was made the leader by unclean recovery, serve its intact records instead.
        """
        state, topic = (
            self.directory.image.partition(partition_id),
            self.directory.image.topic_by_id(partition_id.topic_id),
        )
        if (
            state is None
            or topic is None
            or partition_id in self._creation_failed
            or partition_id in self._ahead_of_metadata
        ):
            return
        if _is_recovered_here(state, self._broker_id):
            opened = await self._log_dirs.accept_loss(partition_id, topic.name, self._config(topic))
            if isinstance(opened, Log):
                self._serve(opened)
            if not isinstance(opened, NO_INTACT_RECORDS_ERRORS):
                return
        elif state.is_sole_replica(self._broker_id) or self._broker_id in state.isr or self._broker_id in state.elr:
            return
        if await self._log_dirs.set_aside(partition_id, topic.name):
            self.offline.pop(partition_id, None)
            await self._create([partition_id])

    # -- while running ------------------------------------------------------------------------------------

    def apply(self, image: MetadataImage, delta: Delta) -> None:
        """Apply a metadata change to the replicas immediately, and queue the directory changes."""
        previous, self.directory.image = self.directory.image, image
        local_delta = delta.on_broker(self._broker_id)
        for change in local_delta.changed:
            if change.before.replicas != change.after.replicas:
                self.removed_replicas.before_change(previous, change.after.id, self._peer_restarts)
        for entry in local_delta.deleted:
            self._close(entry.partition.id, f"topic {entry.topic.name} was deleted")
        if self.driver is not None:
            # Reassigned partitions are deleted only after `start` (A7). Before that, the metadata may be stale, and the
            # partition may since have been assigned to this broker again.
            for change in local_delta.changed:
                if self._broker_id not in change.after.replicas:
                    self._moved_away.add(change.after.id)
                    self._close(change.after.id, f"{change.topic.name}-{change.after.partition} moved to other brokers")
                elif _is_recovered_here(change.after, self._broker_id):
                    self._close_if_damaged(change.after)
            self.driver.apply(image, local_delta)
            for topic in local_delta.reconfigured:
                config = self._config(topic)
                for state in topic.partitions:
                    self.driver.configure(state.id, config)
        for change in local_delta.changed:
            if (partition := self.directory.online.get(change.after.id)) is not None:
                partition.clear_repaired_damage()
                if change.after.leader_epoch != change.before.leader_epoch or change.after.isr != change.before.isr:
                    partition.watchers.changed()
        if local_delta.created or local_delta.deleted or local_delta.changed:
            self._changes.put(local_delta)
        # The metadata index is stored so that the next startup can detect that the metadata was rolled back. It is
        # stored after changes to other brokers' partitions too: each broker that registers on rolled-back metadata
        # advances the index, which could overtake an older stored index and so hide the rollback from this broker.
        if delta.created or delta.changed or delta.reconfigured:
            self._unstored_metadata_index = image.index
        self.directory.notify()

    def _close(self, partition_id: PartitionId, reason: str) -> None:
        """Stop serving a partition."""
        self._ahead_of_metadata.discard(partition_id)
        self._creation_failed.discard(partition_id)
        self.offline.pop(partition_id, None)
        partition = self.directory.online.pop(partition_id, None)
        if partition is not None:
            partition.close(reason)

    def _close_if_damaged(self, state: PartitionState) -> None:
        """Take offline a replica that was found damaged before this unclean recovery, for `_replace_damaged` to reopen.

        If it stayed in the engine, it would ask to be dropped again, and so undo the recovery (M5).
        """
        partition = self.directory.online.get(state.id)
        if self.driver is None or partition is None or partition.leader_epoch == state.leader_epoch:
            return
        if (damage := partition.replica.damage) is not None:
            self._close(state.id, "the damaged replica is being recovered")
            self.driver.engine.remove(state.id)
            self.offline[state.id] = damage

    def _on_watermark_advanced(self, partition_id: PartitionId) -> None:
        partition = self.directory.online.get(partition_id)
        if partition is not None:
            partition.on_watermark_advanced()

    def _on_log_changed(self, partition_id: PartitionId) -> None:
        partition = self.directory.online.get(partition_id)
        if partition is not None:
            partition.watchers.changed()

    def lease_held(self) -> bool:
        """Return whether this broker holds its leader lease (L9)."""
        return self.driver is not None and self.driver.shared.lease.held(self.context.clock.monotonic())

    def reaches_cluster(self) -> bool:
        """See `ReplicationState.reaches_cluster`."""
        return self.driver is not None and self.driver.shared.reaches_cluster(self.context.clock.monotonic())

    def peer_frame(self, frame: PeerFrame) -> None:
        """Handle a frame from another broker. Frames are dropped until this broker has registered (B1)."""
        if self.driver is not None:
            self.driver.received(frame)

    def peer_lost(self, peer: int) -> None:
        """Handle a lost connection to another broker."""
        if self.driver is not None:
            self.driver.peer_lost(peer)

    def peer_link_full(self, peer: int, delivered_at: float) -> None:
        """See `Link.record_full`."""
        if self.driver is not None and peer in self.driver.shared.links:
            self.driver.shared.links[peer].record_full(delivered_at)

    async def wait_applied(self, timeout: float) -> None:
        """Wait until all deltas so far have taken effect, including configurations. Raises `RequestTimedOut`."""
        try:
            async with asyncio.timeout(timeout):
                if self._broker_id in self.directory.image.impaired:
                    return  # M12: this broker's disk may be stalled, and other brokers lead its partitions
                await self._changes.all_done()
                await self.directory.until(lambda: all(p.replica.configured for p in self.directory.online.values()))
        except TimeoutError:
            raise RequestTimedOut("the change was accepted, but is not fully applied yet") from None

    async def _apply_delta(self, delta: Delta) -> None:
        deleted = [entry.partition.id for entry in delta.deleted]
        moved_away = sorted(self._moved_away)
        deleted += [p for p in moved_away if not self._log_dirs.removal_pending(p)]
        for partition_id in deleted:
            await self._finish_steps(partition_id)
        if deleted:
            await self.removed_replicas.remove(deleted)
        self._moved_away.difference_update(moved_away)
        added = [entry.partition.id for entry in delta.created]
        added += [change.after.id for change in delta.changed if self._broker_id not in change.before.replicas]
        await self._create(p for p in dict.fromkeys(added) if p not in self.directory.online and p not in self.offline)
        for change in delta.changed:
            if change.after.id in self.offline:
                await self._finish_steps(change.after.id)
                await self._replace_damaged(change.after.id)

    async def _finish_steps(self, partition_id: PartitionId) -> None:
        """Wait for the disk operations of a replica that has left the engine."""
        if self.driver is not None:
            await self.driver.runner.idle(partition_id)
            self.driver.runner.forget_flush(partition_id)

    @property
    def backlogs(self) -> dict[str, BacklogTrend]:
        """The backlog of each kind of background work that must keep up with writes."""
        return {"compaction": self.compactor.backlog, "indexing": self.indexer.backlog}

    async def housekeeping(self) -> None:
        """Run one round of log maintenance, and retry failed directory changes."""
        self._drop_quarantined()
        await self._maintainer.run_pass(self.directory.online.values())
        await self.compactor.maybe_start_round(list(self.partitions))
        try:
            await self._log_dirs.retry()
            await self._log_dirs.clear_redundant_tails(self.directory.online.values())
            await self.removed_replicas.compare_logs()
            await self._retry_creation(sorted(self._creation_failed))
        except StorageFailed as error:
            self.context.on_fatal(error)
        await self._store_metadata_index()

    async def _store_metadata_index(self) -> None:
        """Store the metadata index, so that the next start can detect rolled-back metadata (B1).

        The stored index is only a lower bound, so a failed write is harmless.
        """
        index = self._unstored_metadata_index
        if not index or self.driver is None:
            return
        try:
            await self.context.run(self._logs.record_metadata_index, index)
        except FlyqError as error:
            _log.debug("cannot store the metadata index: %s", error.message)
        else:
            if self._unstored_metadata_index == index:
                self._unstored_metadata_index = 0

    async def _retry_creation(self, wanted: Sequence[PartitionId]) -> None:
        """Retry failed creations. A log may already be open, and only be missing from the `unflushed` marker file."""
        opened = {p: self._logs.logs[p] for p in wanted if p in self._logs.logs}
        try:
            await self._log_dirs.mark_unflushed(opened)
            for log in opened.values():
                self._serve(log)
        except FlyqError as error:
            if is_disk_failure(error):
                raise
            _log.warning("%d partitions are still offline: %s", len(opened), error.message)
        await self._create([p for p in wanted if p not in opened])

    # -- stop ---------------------------------------------------------------------------------------------

    async def resign_all(self, timeout: float) -> None:
        """Resign as leader of each partition with other replicas, and wait up to `timeout` for new leaders (B4)."""
        if (driver := self.driver) is None:
            return
        replicated = [r for r in driver.engine.replicas.values() if not r.state.is_sole_replica(self._broker_id)]
        for replica in replicated:
            if isinstance(replica.role, Leader):
                replica.role.resign(driver.now())
        driver.execute_outputs()
        try:
            async with asyncio.timeout(timeout):
                await self.directory.until(
                    lambda: all(r.state.leader != self._broker_id or driver.replica(r.id) is not r for r in replicated)
                )
        except TimeoutError:
            _log.warning("this broker still leads some partitions: no other replica could become the leader in time")

    async def stop(self, clean: bool) -> None:
        """Stop serving, then flush and close all logs (B4). After `StorageFailed`, the stop counts as a crash."""
        self.directory.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._maintainer.stop()
        await self.compactor.stop()
        await self.indexer.stop()
        for partition in self.directory.online.values():
            partition.close("the broker is stopping")
        self.directory.online.clear()
        try:
            if self.driver is not None:
                await stop_driver(
                    self.driver, BrokerShuttingDown("the broker is stopping; the outcome of the write is unknown")
                )
            failure = None
            for flusher in self.context.flushers:
                await self.context.run(flusher.close)
                failure = failure or flusher.failure
            if clean and failure is None:
                await self._store_metadata_index()
                failure = await self.context.run(flush_all, list(self._logs.logs.values()))
            if failure is not None:
                await self.record_disk_failure()
            await self.context.run(self._logs.close_all, clean and failure is None)
            if clean and failure is not None:
                raise failure
        finally:
            self.context.close()

    async def record_disk_failure(self) -> None:
        """Durably mark the replicas that cannot be trusted after a disk failure (S3)."""
        replicas = self.driver.engine.replicas if self.driver is not None else {}
        await self.context.run(mark_untrusted_replicas, dict(self._logs.logs), dict(replicas), self._logs)


async def stop_driver(driver: ReplicationDriver, error: FlyqError) -> None:
    """Stop accepting input, wait for running steps, and fail pending requests with `error`."""
    driver.stop_inputs()
    await driver.runner.stop()
    driver.end_roles(error)
    await driver.peer_digests.finish()
