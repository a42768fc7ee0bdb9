"""Keep this broker's partitions consistent with the metadata.

The replication engine receives metadata changes immediately; one task then creates and deletes the partitions'
directories in the same order. A partition that cannot be served is listed in `offline` with its reason, and retried if
the cause may be temporary. `self.directory` is the in-memory lookup table of partitions, not a directory on disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import start_loop
from flyq.host.filesystem import FileSystem
from flyq.metadata.commands.commands import Command
from flyq.metadata.image.delta import Delta
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState
from flyq.model.errors import BrokerShuttingDown, FlyqError, RequestTimedOut, StorageFailed, StorageFull
from flyq.model.ids import PartitionId
from flyq.registry.decoder import RecordDecoder
from flyq.replica.core.leader import Leader
from flyq.replica.core.lease import EndlessLease, Lease
from flyq.replica.core.messages import PeerFrame
from flyq.replica.core.state import Limits, ReplicationState
from flyq.replica.directory import Cause, Offline
from flyq.replica.driver import FrameSender, ReplicationDriver
from flyq.replica.liveness.disk_state import DiskWaits
from flyq.replica.local_logs import LocalLogs
from flyq.replica.log_directories import NO_INTACT_RECORDS_ERRORS, split_in_half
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
from flyq.replica.opening import describe_truncated_batches
from flyq.replica.partition import Partition
from flyq.replica.reconcile import drop_quarantined
from flyq.storage.files.failures import is_disk_failure
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log

_log = logging.getLogger("flyq.replica")


def _is_recovered_here(state: PartitionState, broker_id: int) -> bool:
    """Return whether unclean recovery made this broker the current leader (M5)."""
    return state.leader == broker_id and state.recovery_epoch == state.leader_epoch


class ManagerSettings(NamedTuple):
    """The settings of replication and of background work on the logs."""

    limits: Limits | None = None
    housekeeping_seconds: float = HOUSEKEEPING_SECONDS
    compaction: CompactionSettings = COMPACTION_DEFAULTS
    indexing: IndexerSettings = INDEXER_DEFAULTS
    scrubbing: ScrubSettings = SCRUB_DEFAULTS


class PartitionManager:
    """Runs the replicas of a registered broker. Call `start` at once, `apply` for every delta, and finally `stop`.

    Args:
        local_logs: The recovered logs. The manager passes deltas to them, and closes them.
        image: Metadata that includes this broker's current registration.
        lease: The lease that lets this broker act as a partition leader (L9), or None if no other broker can lead.
        peers: Sends frames to other brokers. None on a single broker.
        propose: Submits a metadata command without waiting.
        on_event: Reports an event to operators. It receives the event's text and topic.
        decoder: Lets secondary indexes read records that have schemas.
    """

    def __init__(
        self,
        fs: FileSystem,
        local_logs: LocalLogs,
        image: MetadataImage,
        settings: ManagerSettings,
        *,
        lease: Lease | None,
        peers: FrameSender | None,
        propose: Callable[[Command], None],
        on_event: Callable[[str, str], None],
        decoder: RecordDecoder | None = None,
    ) -> None:
        self.local_logs, self.context, self.directory = local_logs, local_logs.context, local_logs.directory
        self.directory.image = image
        # These aliases avoid the cost of a wrapper method: every produce and fetch request looks up a partition.
        self.get, self.local = self.directory.get, self.directory.local
        self.wait_until_serving = self.directory.wait_until_serving
        self.wait_until_removed = self.directory.wait_until_removed
        self._broker_id, self._logs, self._log_dirs = local_logs.broker_id, self.context.logs, local_logs.log_dirs
        self._settings, self._propose = settings, propose
        self.compactor = Compactor(self.context, settings.compaction)
        self.indexer = Indexer(self.context, fs, settings.indexing, decoder)
        self.scrubber = Scrubber(self.context, fs, settings.scrubbing)
        self._maintainer = LogMaintainer(self.context)
        self._moved_away: set[PartitionId] = set()
        """Partitions whose log is queued for deletion after a reassignment (A7)."""
        self._tasks: list[asyncio.Task[None]] = []
        incarnation = self._logs.incarnation_tracker.incarnation
        shared = ReplicationState(
            self._broker_id,
            incarnation,
            image,
            lease=lease or EndlessLease(incarnation),
            peer_restarts=local_logs.peer_restarts,
            admit=self.context.admit,
            write_refused=self.context.write_refused,
            limits=settings.limits,
        )
        self.driver = ReplicationDriver(
            self.context,
            shared,
            peers,
            propose,
            self._on_watermark_advanced,
            self.directory.notify,
            on_event,
            self._on_log_changed,
        )

    @property
    def partitions(self) -> Collection[Partition]:
        """The partitions that this broker leads or follows."""
        return self.directory.partitions

    @property
    def offline(self) -> dict[PartitionId, Offline]:
        """The local partitions that cannot be served, and why."""
        return self.directory.offline

    def disk_waits(self) -> DiskWaits:
        """Return how long the unfinished disk operations have taken so far (B6)."""
        runner = self.driver.runner
        return DiskWaits(runner.oldest_write_age(), runner.write_queue_age(), self.context.reads.oldest_read_age())

    # -- start --------------------------------------------------------------------------------------------

    async def start(self, deleted: Mapping[int, TopicState] = MappingProxyType({})) -> None:
        """Reconcile the directories with the metadata, then start every replica and housekeeping (B1).

        `deleted` has the topics whose deletion was applied since the process started, by id. Deltas may arrive during
        the call.
        """
        assigned = self.local_logs.assigned_partitions()
        opened = await self.local_logs.settle(assigned, deleted)
        async for log in Paced(opened.values()):
            self._serve(log)
        for partition_id in [p for p in self.offline if p not in self.directory.online]:
            await self._replace_damaged(partition_id)
        await self._create([p for p in assigned if p not in self.directory.online and p not in self.offline])
        self._drop_quarantined()
        self.indexer.start(lambda: self.partitions)
        seconds = self._settings.housekeeping_seconds
        self._tasks = [
            # A restart would skip the deltas that the task had taken from its queue.
            start_loop("flyq-deltas", self.local_logs.changes.run, self._apply_delta, on_failure=self.context.on_fatal),
            start_loop("flyq-housekeeping", run_housekeeping, self.context, seconds, self.housekeeping),
            start_loop("flyq-scrub", self.scrubber.run, lambda: self.partitions),
        ]
        if self.context.flush_router is not None:
            self._tasks.append(start_loop("flyq-journal", maintain_journal, self.context.flush_router))

    def _drop_quarantined(self) -> None:
        quarantined = self.directory.offline_for(Cause.QUARANTINED)
        if command := drop_quarantined(quarantined, self.directory.image, self._broker_id):
            self._propose(command)

    def _is_assigned(self, partition_id: PartitionId) -> bool:
        """Whether the partition is assigned to this broker, and its log is not queued for deletion (A7)."""
        state = self.directory.image.partition(partition_id)
        return state is not None and self._broker_id in state.replicas and partition_id not in self._moved_away

    def _serve(self, log: Log) -> None:
        """Start the replica of an open log, in the role that the current metadata assigns."""
        partition_id, image = log.identity.partition_id, self.directory.image
        topic, state = image.topic_by_id(partition_id.topic_id), image.partition(partition_id)
        if topic is None or state is None or not self._is_assigned(partition_id):
            return  # deleted or reassigned in the meantime; its removal is queued
        if self._log_dirs.removal_pending(partition_id):
            return
        replica = self.driver.add(log, state, image.min_insync(state), self.local_logs.config(topic))
        damage = describe_truncated_batches(log)
        self.context.damaged_replicas += bool(damage)
        partition = Partition(topic.name, replica, self.driver, self.context, damage)
        self.directory.online[partition_id] = partition
        self.offline.pop(partition_id, None)
        self.directory.notify()

    async def _create(self, partition_ids: Iterable[PartitionId]) -> None:
        """Create empty logs and start their replicas."""
        assigned = [p for p in partition_ids if self._is_assigned(p)]
        # Do not create a log while its predecessor's deletion is pending: a retry would delete the new log.
        blocked = {p for p in assigned if self._log_dirs.removal_pending(p)}
        waiting = Offline(Cause.CREATION_FAILED, "its previous directory is not deleted yet")
        self.offline.update(dict.fromkeys(blocked, waiting))
        image = self.directory.image
        specs = [
            (
                PartitionIdentity(image.cluster_id, p.topic_id, topic.name, p.partition, topic.created_ms),
                self.local_logs.config(topic),
            )
            for p in assigned
            if p not in blocked and (topic := image.topic_by_id(p.topic_id)) is not None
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
        if any(p not in self.offline or self.offline[p].cause is not Cause.CREATION_FAILED for p in failed):
            _log.error("cannot create %d partitions, starting with %s: %s", len(failed), failed[0], created.message)
        self.offline.update(dict.fromkeys(failed, Offline(Cause.CREATION_FAILED, created.message)))
        self.directory.notify()

    async def _replace_damaged(self, partition_id: PartitionId) -> None:
        """Set a damaged replica aside and recreate it, once the partition no longer depends on it (S4, M1).

        If the replica was made the leader by unclean recovery, serve its intact records instead.
        """
        image, offline = self.directory.image, self.offline.get(partition_id)
        state, topic = image.partition(partition_id), image.topic_by_id(partition_id.topic_id)
        if state is None or topic is None or (offline and offline.cause not in (Cause.DAMAGED, Cause.QUARANTINED)):
            return
        if _is_recovered_here(state, self._broker_id):
            opened = await self._log_dirs.accept_loss(partition_id, topic.name, self.local_logs.config(topic))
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
        self.local_logs.apply(image, delta, self._update_replicas)

    def _update_replicas(self, delta: Delta) -> None:
        for change in delta.changed:
            if self._broker_id not in change.after.replicas:
                # `LocalLogs` does not do this (A7): before registration, the metadata may be stale, and the partition
                # may since have been assigned to this broker again.
                self._moved_away.add(change.after.id)
                name = f"{change.topic.name}-{change.after.partition}"
                self.directory.remove(change.after.id, f"{name} moved to other brokers")
            elif _is_recovered_here(change.after, self._broker_id):
                self._close_if_damaged(change.after)
        self.driver.apply(self.directory.image, delta)
        if delta.reconfigured:
            self._configure(delta.reconfigured)
        for change in delta.changed:
            if (partition := self.directory.online.get(change.after.id)) is not None:
                partition.clear_repaired_damage()
                if change.after.leader_epoch != change.before.leader_epoch or change.after.isr != change.before.isr:
                    partition.watchers.changed()

    def defaults_changed(self) -> None:
        """Apply this broker's changed topic defaults to its replicas."""
        self._configure(self.directory.image.topics_by_id.values())

    def _configure(self, topics: Iterable[TopicState]) -> None:
        for topic in topics:
            config = self.local_logs.config(topic)
            for state in topic.partitions:
                self.driver.configure(state.id, config)

    def _close_if_damaged(self, state: PartitionState) -> None:
        """Take offline a replica that was found damaged before this unclean recovery, for `_replace_damaged` to reopen.

        If it stayed in the engine, it would ask to be dropped again, and so undo the recovery (M5).
        """
        partition = self.directory.online.get(state.id)
        if partition is None or partition.leader_epoch == state.leader_epoch:
            return
        if (damage := partition.replica.damage) is not None:
            self.directory.remove(state.id, "the damaged replica is being recovered")
            self.driver.engine.remove(state.id)
            self.offline[state.id] = Offline(Cause.DAMAGED, damage.message)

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
        return self.driver.shared.lease.held(self.context.clock.monotonic())

    def reaches_cluster(self) -> bool:
        """See `ReplicationState.reaches_cluster`."""
        return self.driver.shared.reaches_cluster(self.context.clock.monotonic())

    def peer_frame(self, frame: PeerFrame) -> None:
        """Handle a frame from another broker."""
        self.driver.received(frame)

    def peer_lost(self, peer: int) -> None:
        """Handle a lost connection to another broker."""
        self.driver.peer_lost(peer)

    def peer_link_full(self, peer: int, delivered_at: float) -> None:
        """See `Link.record_full`."""
        if peer in self.driver.shared.links:
            self.driver.shared.links[peer].record_full(delivered_at)

    async def wait_applied(self, timeout: float) -> None:
        """Wait until all deltas so far have taken effect, including configurations. Raises `RequestTimedOut`."""
        try:
            async with asyncio.timeout(timeout):
                if self._broker_id in self.directory.image.impaired:
                    return  # M12: this broker's disk may be stalled, and other brokers lead its partitions
                await self.local_logs.changes.all_done()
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
            await self.local_logs.removed_replicas.remove(deleted)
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
        await self.driver.runner.idle(partition_id)
        self.driver.runner.forget_flush(partition_id)

    @property
    def backlogs(self) -> dict[str, BacklogTrend]:
        """The backlog of each kind of background work that must keep up with writes."""
        return {"compaction": self.compactor.backlog, "indexing": self.indexer.backlog}

    async def housekeeping(self) -> None:
        """Run the log maintenance once, and retry failed directory changes."""
        self._drop_quarantined()
        await self._maintainer.run_pass(self.directory.online.values())
        await self.compactor.maybe_start_cycle(list(self.partitions))
        try:
            await self._log_dirs.retry()
            await self._log_dirs.clear_redundant_tails(self.directory.online.values())
            await self.local_logs.removed_replicas.compare_logs()
            await self._retry_creation(self.directory.offline_for(Cause.CREATION_FAILED))
        except StorageFailed as error:
            self.context.on_fatal(error)
        await self.local_logs.store_metadata_index()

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
        driver = self.driver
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
        with contextlib.closing(self.context):
            error = BrokerShuttingDown("the broker is stopping; the outcome of the write is unknown")
            await stop_driver(self.driver, error)
            await self.local_logs.close_logs(clean, self.driver.engine.replicas)

    async def record_disk_failure(self) -> None:
        """Durably mark the replicas that cannot be trusted after a disk failure (S3)."""
        await self.local_logs.record_disk_failure(self.driver.engine.replicas)


async def stop_driver(driver: ReplicationDriver, error: FlyqError) -> None:
    """Stop accepting input, wait for running steps, and fail pending requests with `error`."""
    driver.stop_inputs()
    await driver.runner.stop()
    driver.end_roles(error)
    await driver.peer_digests.finish()
