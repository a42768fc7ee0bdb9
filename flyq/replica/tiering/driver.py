"""Uploads, evicts and deletes the records of the tiered partitions that this broker leads (U2 to U7, U12, U15, U18).

A partition has separate tasks for its commands, evictions, repairs and uploads, so retention never waits for the
store. The last reads the next object while earlier ones are sent, and records them in order.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack
from typing import Any, NamedTuple, TypeVar

from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import report_failure
from flyq.host.remote_store.object_store import StoreUnavailable
from flyq.metadata.commands.commands import Command
from flyq.metadata.commands.remote_commands import AddRemoteObject, RaiseRemoteStart
from flyq.metadata.image.image import TopicState
from flyq.model.errors import (
    CorruptLog,
    FlyqError,
    LogClosed,
    MetadataConflict,
    NotReady,
    OffsetOutOfRange,
    StorageFailed,
)
from flyq.model.ids import PartitionId
from flyq.model.remote_log import RemoteObject, object_name
from flyq.model.settings.tiered_config import is_tiered
from flyq.records.object_format import EncodedObject
from flyq.remote.checked_store import CheckedStore
from flyq.remote.eviction import Eviction, share_shortfalls
from flyq.remote.planner import would_reuse_offsets
from flyq.remote.upload import TooLittle
from flyq.replica.context import ReplicaContext
from flyq.replica.directory import PartitionDirectory
from flyq.replica.driver import ReplicationDriver
from flyq.replica.partition import Partition
from flyq.replica.tiering.leader import RepairJob, TieredLeader
from flyq.replica.tiering.verification import Verifier

_log = logging.getLogger("flyq.remote")

T = TypeVar("T")

POLL_SECONDS = 0.25
_BUSY_VISIT_SECONDS = 1.0
"""The interval between decisions for a partition whose only change is new records."""
_UPLOADS_AT_ONCE = 3
"""Each holds an object in memory."""
_COMMANDS_AT_ONCE = 32
_MAX_RETRY_SECONDS = 8.0
_CONFIRM_AGAIN_SECONDS = 1.0
_RESTORE_WAIT_SECONDS = 5.0
_FAILURES_TO_REPORT = 3


class _LedPartition:
    """A partition in one leader epoch."""

    def __init__(self, partition: Partition, leader: TieredLeader) -> None:
        self.partition = partition
        self.leader = leader
        self.command: asyncio.Task[None] | None = None
        self.upload: asyncio.Task[None] | None = None
        self.problem = ""
        self.eviction: asyncio.Task[None] | None = None
        self.eviction_failures = 0
        self.eviction_problem = ""
        self.repair: asyncio.Task[None] | None = None
        self.repair_problem = ""
        self.seen: tuple[object, ...] = ()
        self.seen_watermark = -1
        self.visited_at = float("-inf")

    def __str__(self) -> str:
        return f"{self.partition.topic}-{self.partition.id.partition}"


class _Sending(NamedTuple):
    """An object that is not recorded yet. `put` holds one of the broker's turns to upload."""

    command: AddRemoteObject
    put: asyncio.Task[None]


class Tiering:
    """The driver of `TieredLeader`.

    `propose` returns once this broker has applied the command, or raises `FlyqError`. `on_abandoned` is
    `Remover.abandoned`, for an object that was deleted during its upload. `idle_seconds` is the interval between
    retention checks.
    """

    def __init__(
        self,
        context: ReplicaContext,
        driver: ReplicationDriver,
        partitions: PartitionDirectory,
        store: CheckedStore,
        propose: Callable[[Command], Awaitable[object]],
        on_abandoned: Callable[[str, int | None], None],
        idle_seconds: float,
        verifier: Verifier,
    ) -> None:
        self._context = context
        self._driver = driver
        self._partitions = partitions
        self._store = store
        self._propose = propose
        self._on_abandoned = on_abandoned
        self._idle_seconds = idle_seconds
        self._verifier = verifier
        self._topics: Mapping[int, TopicState] | None = None
        self._led: dict[PartitionId, _LedPartition] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._uploads, self._commands = asyncio.Semaphore(_UPLOADS_AT_ONCE), asyncio.Semaphore(_COMMANDS_AT_ONCE)
        self.led: list[PartitionId] = []
        """The tiered partitions that the metadata assigns to this broker as their leader."""
        self.followers: set[int] = set()
        self._shortfalls: Mapping[int, int] = {}

    # -- state for monitoring and restores ----------------------------------------------------------------

    def backlog_bytes(self, partition: PartitionId) -> int:
        """Return about how many bytes of a led partition are not uploaded. Up to one object's size is normal."""
        led = self._led.get(partition)
        return led.leader.backlog_bytes(self._driver.now()) if led is not None and led.leader.is_current else 0

    def upload_problems(self) -> dict[PartitionId, str]:
        """Return the reason for each led partition whose last upload or repair failed."""
        current = (led for led in self._led.values() if led.leader.is_current)
        return {led.partition.id: problem for led in current if (problem := led.problem or led.repair_problem)}

    def blocked_evictions(self) -> list[str]:
        """U18: describe each led partition whose evictions stop at a lost object, until an operator acts."""
        found = []
        for key, led in self._led.items():
            lost = self._verifier.lost_objects(key)
            if lost and (row := led.leader.blocking_object(lost)) is not None:
                found.append(
                    f"{led} cannot free its disks, because the object of offsets {row.base} to {row.end - 1} is lost "
                    "and cannot be rebuilt from them; if you cannot put it back, `flyq admin partitions delete-records "
                    f"{led.partition.topic} -p {key.partition} --before {row.end}` lets eviction continue, but gives "
                    f"up all records from offset {led.partition.log_start_offset} to {row.end - 1}, also intact ones"
                )
        return found

    def eviction_problems(self) -> dict[PartitionId, str]:
        """Return the reason for each led partition whose objects repeatedly could not be confirmed (U15)."""
        failing = (led for led in self._led.values() if led.eviction_failures >= _FAILURES_TO_REPORT)
        return {led.partition.id: led.eviction_problem for led in failing if led.leader.is_current}

    async def wait_for_uploads(self, partition_id: PartitionId) -> None:
        """Delay a restore's write while a replica's disk is low and uploads or evictions are due. Raises `NotReady`."""
        partition = self._partitions.get(partition_id)
        if self._is_disk_low(partition) and (led := self._current(partition)) is not None:
            # A restore can fill a disk between two measurements, and its source still has the records.
            led.leader.low_disk_offset = partition.high_watermark
            self._visit(led)
            if led.upload is not None:
                await asyncio.wait((led.upload,), timeout=_RESTORE_WAIT_SECONDS)
            if led.upload is not None or led.leader.remote is None:
                reason = led.problem or "its uploads are behind"
                raise NotReady(f"a disk is low, and partition {led} cannot evict records: {reason}")
            if led.eviction is not None and (await asyncio.wait((led.eviction,), timeout=_RESTORE_WAIT_SECONDS))[1]:
                reason = led.eviction_problem or "the remote store has yet to confirm them"
                raise NotReady(f"a disk is low, and partition {led} cannot evict records: {reason}")

    # -- DeleteRecords ------------------------------------------------------------------------------------

    async def raise_start(self, partition_id: PartitionId, offset: int) -> int:
        """U7: delete the records below `offset`, and return the log start. The caller then moves the local start.

        Raises `NotLeader`, `NotReady`, `OffsetOutOfRange`, or the errors of a proposal.
        """
        partition = self._partitions.get(partition_id)
        partition.replica.leader.check_epoch(-1)
        led = self._current(partition)
        if led is not None and led.leader.remote is None:
            self._visit(led)
            if led.command is not None:
                await asyncio.wait((led.command,))
        if led is None or (remote := led.leader.remote) is None:
            raise NotReady(f"topic {partition.topic} is still being prepared for tiered storage; retry shortly")
        watermark = partition.high_watermark
        if offset > max(watermark, remote.start):
            raise OffsetOutOfRange(
                f"cannot delete up to {offset}: the high watermark of partition {led} is {watermark}",
                {"start": remote.start, "end": watermark},
            )
        if (offset := watermark if offset < 0 else offset) > remote.start:
            try:
                await self._propose(led.leader.deletion(remote, offset))
            except MetadataConflict as error:
                raise NotReady(f"{error.message}; retry") from None
            partition.watchers.changed()
        return max(offset, remote.start)

    # -- polling ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run until cancelled. Then call `stop`."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            self._find_led()
            async for key in Paced(self.led):
                partition = self._partitions.online.get(key)
                if partition is not None and (led := self._current(partition)) and self._is_due(led):
                    self._visit(led)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _find_led(self) -> None:
        topics, me = self._driver.shared.image.topics_by_id, self._driver.shared.me
        if topics is not self._topics:
            self._topics = topics
            states = [s for t in topics.values() if is_tiered(t.configs) for s in t.partitions if s.leader == me]
            self.led = [state.id for state in states]
            self.followers = {broker for state in states for broker in state.replicas} - {me}
            self._led = {key: self._led[key] for key in self.led if key in self._led}

    def _current(self, partition: Partition) -> _LedPartition | None:
        led = self._led.get(partition.id)
        if led is not None and led.leader.is_current:
            return led
        if not partition.leads or not partition.config.tiered:
            return None
        led = _LedPartition(partition, TieredLeader(self._driver.engine, partition.replica, secrets.randbits))
        self._led[partition.id] = led
        return led

    def _is_disk_low(self, partition: Partition) -> bool:
        return self._context.disk_low or not self._shortfalls.keys().isdisjoint(partition.replica.state.replicas)

    def _is_due(self, led: _LedPartition) -> bool:
        """A decision visits every segment, which would be wasted on most partitions in most polls."""
        partition, remote = led.partition, led.leader.remote
        elapsed, is_low = self._context.clock.monotonic() - led.visited_at, self._is_disk_low(partition)
        store = self._store.status, self._verifier.lost_objects(partition.id)
        seen = remote and (remote.start, remote.end), partition.config, is_low, led.leader.low_disk_offset, store
        has_grown = partition.last_stable_offset != led.seen_watermark
        is_settled = remote is not None and not would_reuse_offsets(partition.log, remote)
        pause = self._idle_seconds if not has_grown else 0 if is_low else min(_BUSY_VISIT_SECONDS, self._idle_seconds)
        if is_settled and seen == led.seen and elapsed < pause:
            return False
        led.seen, led.seen_watermark = seen, partition.last_stable_offset
        return True

    def _visit(self, led: _LedPartition) -> None:
        now, is_low = self._driver.now(), self._is_disk_low(led.partition)
        led.visited_at = now.seconds
        try:
            command = led.leader.advance(now, is_low)
        except FlyqError as error:  # holes cannot be appended now
            command = None
            _log.debug("%s cannot skip its uploaded offsets: %s", led, error.message)
        self._driver.execute_outputs()
        self._unlink_if_low(led)
        if command is not None and led.command is None:
            led.command = self._start(led, self._commit(led, command))
        if led.eviction is None and self._next_eviction(led).reason.evicts:
            led.eviction = self._start(led, self._evict_all(led))
        if led.repair is None and self._next_repair(led) is not None:
            led.repair = self._start(led, self._repair_all(led))
        if led.upload is None and led.leader.next_upload(now, is_low) is not None:
            led.upload = self._start(led, self._upload_all(led))

    def _start(self, led: _LedPartition, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        def done(task: asyncio.Task[None]) -> None:
            if led.command is task:
                led.command = None
            elif led.eviction is task:
                led.eviction, led.seen = None, ()  # more may have become due
            elif led.repair is task:
                led.repair = None
            else:
                led.upload = None
            if not task.cancelled() and (error := task.exception()) is not None:
                report_failure("flyq-tiering", error, str(led))

        task = self._spawn(work)
        task.add_done_callback(done)
        return task

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        # Not `create_task`: an eager task factory would run the work before the caller has stored the task.
        task = asyncio.Task(work, loop=asyncio.get_running_loop(), name="flyq-tiering")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # -- commands -----------------------------------------------------------------------------------------

    async def _commit(self, led: _LedPartition, command: Command) -> None:
        """Propose a command once. If it fails, a later poll decides again."""
        config, notify, report = led.partition.config, self._context.before_retention, None
        async with self._commands:
            if isinstance(command, RaiseRemoteStart) and notify is not None:
                report = await notify(led.partition.id, command.start)
            if not led.leader.is_current or not led.partition.replica.still_uses(config):
                return  # the decision is out of date
            try:
                await self._propose(command)
            except FlyqError as error:
                _log.debug("%s of %s was not confirmed: %s", type(command).__name__, led, error.message)
                return
        if report is not None:
            report()
        if isinstance(command, RaiseRemoteStart):
            led.partition.watchers.changed()
        if isinstance(command, AddRemoteObject):
            base, end = command.row[:2]
            _log.error("the metadata has lost the remote objects of %s from offset %d to %d", led, base, end - 1)

    # -- evictions ----------------------------------------------------------------------------------------

    async def free_space(self, shortfalls: Mapping[int, int]) -> None:
        """U6: select what to evict for low disks. `shortfalls` has the bytes that each such broker has just lacked."""
        self._shortfalls = shortfalls
        # A partition whose evictions fail keeps trying, but others must free the space meanwhile.
        partitions = {key: led for key, led in self._led.items() if not (shortfalls and led.eviction_failures)}
        now = self._driver.now()
        logs = [
            led.leader.evictable(now, self._verifier.lost_objects(key))
            async for key, led in Paced(partitions.items() if shortfalls else ())
        ]
        offsets = share_shortfalls(shortfalls, logs)
        for key, led in partitions.items():
            led.leader.low_disk_offset = offsets.get(key, 0)

    def _next_eviction(self, led: _LedPartition) -> Eviction:
        lost = self._verifier.lost_objects(led.partition.id)
        return led.leader.next_eviction(self._driver.now(), self._is_disk_low(led.partition), self._store.status, lost)

    async def _evict_all(self, led: _LedPartition) -> None:
        while (due := self._next_eviction(led)).reason.evicts:
            try:
                if due.rows and not await self._confirm(led, due):
                    await asyncio.sleep(POLL_SECONDS)
                    continue
            except (StoreUnavailable, FlyqError) as error:
                led.eviction_failures += 1
                led.eviction_problem = str(error)
                await asyncio.sleep(_CONFIRM_AGAIN_SECONDS)
                continue
            led.eviction_failures, led.eviction_problem = 0, ""
            led.leader.evict(due, self._next_eviction(led), self._driver.now())
            self._driver.execute_outputs()
            await self._driver.runner.idle(led.partition.id)
            self._unlink_if_low(led)
        led.eviction_failures, led.eviction_problem = 0, ""

    async def _confirm(self, led: _LedPartition, due: Eviction) -> bool:
        """Return false once the leader has changed or the store is unreachable.

        The remaining reads would delay other partitions, and in an outage each would wait for its deadline.
        """
        confirmation = self._spawn(self._verifier.confirm(led.partition.id, due.prefix, due.rows))
        try:
            while not (await asyncio.wait((confirmation,), timeout=_CONFIRM_AGAIN_SECONDS))[0]:
                if not led.leader.is_current or self._store.is_unreachable:
                    return False
            return confirmation.result()
        finally:
            confirmation.cancel()
            await asyncio.gather(confirmation, return_exceptions=True)

    def _unlink_if_low(self, led: _LedPartition) -> None:
        if self._is_disk_low(led.partition) and led.partition.log.has_deleted_segments:
            self._context.maintenance_requested.set()  # which unlinks them

    # -- repairs ------------------------------------------------------------------------------------------

    def _next_repair(self, led: _LedPartition) -> RepairJob | None:
        lost = self._verifier.lost_objects(led.partition.id)
        return led.leader.next_repair(lost) if lost else None

    async def _repair_all(self, led: _LedPartition) -> None:
        pause = POLL_SECONDS
        while (job := self._next_repair(led)) is not None:
            try:
                await self._repair(led, job)
                led.repair_problem, pause = "", POLL_SECONDS
            except (StoreUnavailable, FlyqError) as error:
                led.repair_problem = self._upload_problem(led, error)
                await asyncio.sleep(pause := min(2 * pause, _MAX_RETRY_SECONDS))
        led.repair_problem = ""

    async def _repair(self, led: _LedPartition, job: RepairJob) -> None:
        """U18. It writes the same bytes under the same name, so it does no harm if it takes effect late."""
        if await self._verifier.is_intact(led.partition.id, job.prefix, job.row):
            return
        async with self._uploads:
            rebuilt = await self._context.run_maintenance(job.read)
            if rebuilt is None:
                led.leader.not_rebuildable.add(job.row)
                return
            try:
                await self._store.replace(job.prefix, job.row, rebuilt.data)
            finally:
                self._report_if_deleted(led, job.prefix, job.row)
        name = object_name(job.prefix, job.row)
        if not await self._verifier.is_intact(led.partition.id, job.prefix, job.row):
            raise StoreUnavailable(f"{name} was uploaded again, but is still missing, damaged or unreadable")
        fields = {"event": "remote_object_repaired"}
        _log.warning(
            "the remote store had lost %s of %s, which was uploaded again", name, led, extra={"fields": fields}
        )

    # -- uploads ------------------------------------------------------------------------------------------

    async def _upload_all(self, led: _LedPartition) -> None:
        sending: list[_Sending] = []
        pause = POLL_SECONDS
        while True:
            try:
                # After a failure, objects go one at a time, because each that follows a failed one is an orphan.
                may_overlap = not led.problem and not self._uploads.locked()
                if (not sending or (may_overlap and not sending[0].put.done())) and await self._send_next(led, sending):
                    continue
                if not sending:
                    break
                await sending[0].put
                await self._record(led, sending.pop(0).command)
                self._visit(led)
                led.problem, pause = "", POLL_SECONDS
            except (StoreUnavailable, FlyqError) as error:
                led.problem = self._upload_problem(led, error) or led.problem
                await asyncio.gather(*(it.put for it in sending), return_exceptions=True)
                sending.clear()
                await asyncio.sleep(pause := min(2 * pause, _MAX_RETRY_SECONDS))
        led.problem = ""

    async def _send_next(self, led: _LedPartition, sending: list[_Sending]) -> bool:
        """Read the next object, and start to send it. Return false if none is due."""
        async with AsyncExitStack() as held:
            await held.enter_async_context(self._uploads)
            commands = [it.command for it in sending]
            if (job := led.leader.next_upload(self._driver.now(), self._is_disk_low(led.partition), commands)) is None:
                return False
            await self._store.check()
            encoded = await self._context.run_maintenance(job.read)
            if isinstance(encoded, TooLittle):
                job.too_little(*encoded)
            else:
                command = led.leader.addition(job.remote, encoded, self._driver.now())
                sending.append(_Sending(command, self._spawn(self._put(led, command, encoded))))
                held.pop_all()
            return True

    async def _put(self, led: _LedPartition, command: AddRemoteObject, encoded: EncodedObject) -> None:
        row = RemoteObject(*command.row)
        try:
            await self._store.put(object_name(command.prefix, row), encoded.data)
        finally:
            self._uploads.release()
            self._report_if_deleted(led, command.prefix, row)

    def _report_if_deleted(self, led: _LedPartition, prefix: str, row: RemoteObject) -> None:
        if (remote := led.leader.remote) is None or remote.prefix != prefix:
            self._on_abandoned(prefix, None)
        elif row.end <= remote.start:
            self._on_abandoned(prefix, remote.start)

    async def _record(self, led: _LedPartition, command: AddRemoteObject) -> None:
        """Repeat the command until the metadata decides it. Whatever the outcome, the object stays (U5)."""
        while led.leader.can_record(command):
            try:
                await self._propose(command)
                return
            except FlyqError as error:
                led.problem = f"an uploaded object cannot be recorded: {error.message}"
                await asyncio.sleep(POLL_SECONDS)

    def _upload_problem(self, led: _LedPartition, error: Exception) -> str:
        """Handle the error of an upload or a repair. Return the text for health, if any."""
        if not led.leader.is_current or isinstance(error, NotReady | OffsetOutOfRange | LogClosed):
            return ""  # a deletion or a new leader has overtaken the read
        if isinstance(error, StorageFailed):
            self._context.on_fatal(error)
        elif isinstance(error, CorruptLog):
            led.partition.report_corruption(error)
        if not any(other.problem or other.repair_problem for other in self._led.values()):
            _log.warning("%s cannot be uploaded, so its replicas keep growing: %s", led, error)
        return str(error)
