"""Uploads, evicts and deletes the records of the tiered partitions that this broker leads (U2 to U7, U12, U15).

Each partition has a task for its commands, one for its evictions and one for its uploads, so retention never waits for
the store. The last reads the next object while earlier ones are sent, and records them in order.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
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
from flyq.model.tiered_config import is_tiered
from flyq.records.object_format import EncodedObject
from flyq.remote.checked_store import CheckedStore
from flyq.remote.planner import Eviction, would_reuse_offsets
from flyq.remote.upload import TooLittle
from flyq.replica.context import ReplicaContext
from flyq.replica.directory import PartitionDirectory
from flyq.replica.driver import ReplicationDriver
from flyq.replica.partition import Partition
from flyq.replica.tiering.leader import TieredLeader
from flyq.replica.tiering.verification import Verifier

_log = logging.getLogger("flyq.remote")

T = TypeVar("T")

ROUND_SECONDS = 0.25
_BUSY_VISIT_SECONDS = 1.0
"""The interval between decisions for a partition whose only change is new records."""
_UPLOADS_AT_ONCE = 3
"""Each holds an object in memory."""
_COMMANDS_AT_ONCE = 32
_MAX_RETRY_SECONDS = 8.0
_CONFIRM_AGAIN_SECONDS = 1.0
_RESTORE_WAIT_SECONDS = 5.0
_FAILURES_TO_REPORT = 3


class _Led:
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
        self.intact: set[RemoteObject] = set()
        """See `Comparison.confirm_objects`."""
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

    `propose` returns once this broker has applied the command, or raises `FlyqError`. `on_abandoned` is called with the
    prefix of a remote log that was retired during an upload. `idle_seconds` is the interval between retention checks.

    Attributes:
        low_disks: The other brokers whose disks are low (S7). The broker keeps it current for `followers`.
    """

    def __init__(
        self,
        context: ReplicaContext,
        driver: ReplicationDriver,
        partitions: PartitionDirectory,
        store: CheckedStore,
        propose: Callable[[Command], Awaitable[object]],
        on_abandoned: Callable[[str], None],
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
        self._led: dict[PartitionId, _Led] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._uploads, self._commands = asyncio.Semaphore(_UPLOADS_AT_ONCE), asyncio.Semaphore(_COMMANDS_AT_ONCE)
        self.led: list[PartitionId] = []
        """The tiered partitions that the metadata assigns to this broker as their leader."""
        self.followers: set[int] = set()
        self.low_disks: Collection[int] = ()

    # -- state for monitoring and restores ----------------------------------------------------------------

    def backlog_bytes(self, partition: PartitionId) -> int:
        """Return about how many bytes of a led partition are not uploaded. Up to one object's size is normal."""
        led = self._led.get(partition)
        return led.leader.backlog_bytes(self._driver.now()) if led is not None and led.leader.is_current else 0

    def upload_problems(self) -> dict[PartitionId, str]:
        """Return the reason for each led partition whose last upload failed."""
        return {key: led.problem for key, led in self._led.items() if led.problem and led.leader.is_current}

    def eviction_problems(self) -> dict[PartitionId, str]:
        """Return the reason for each led partition whose objects repeatedly could not be confirmed (U15)."""
        failing = (led for led in self._led.values() if led.eviction_failures >= _FAILURES_TO_REPORT)
        return {led.partition.id: led.eviction_problem for led in failing if led.leader.is_current}

    async def wait_for_uploads(self, partition_id: PartitionId) -> None:
        """Delay a restore's write while a replica's disk is low and uploads or evictions are due. Raises `NotReady`."""
        partition = self._partitions.get(partition_id)
        if self._is_disk_low(partition) and (led := self._current(partition)) is not None:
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

    # -- rounds -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run until cancelled. Then call `stop`."""
        while True:
            await asyncio.sleep(ROUND_SECONDS)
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

    def _current(self, partition: Partition) -> _Led | None:
        led = self._led.get(partition.id)
        if led is not None and led.leader.is_current:
            return led
        if not partition.leads or not partition.config.tiered:
            return None
        led = _Led(partition, TieredLeader(self._driver.engine, partition.replica, secrets.randbits))
        self._led[partition.id] = led
        return led

    def _is_disk_low(self, partition: Partition) -> bool:
        return self._context.disk_low or any(broker in self.low_disks for broker in partition.replica.state.replicas)

    def _is_due(self, led: _Led) -> bool:
        """A decision visits every segment, which would be wasted on most partitions in most rounds."""
        partition, remote = led.partition, led.leader.remote
        elapsed, is_low = self._context.clock.monotonic() - led.visited_at, self._is_disk_low(partition)
        store = bool(self._store.problem), self._store.is_out, self._verifier.lost_ranges(partition.id)
        seen = remote and (remote.start, remote.end), partition.config, is_low, store
        has_grown = partition.last_stable_offset != led.seen_watermark
        is_settled = remote is not None and not would_reuse_offsets(partition.log, remote)
        pause = self._idle_seconds if not has_grown else 0 if is_low else min(_BUSY_VISIT_SECONDS, self._idle_seconds)
        if is_settled and seen == led.seen and elapsed < pause:
            return False
        led.seen, led.seen_watermark = seen, partition.last_stable_offset
        return True

    def _visit(self, led: _Led) -> None:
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
        if led.eviction is None and self._next_eviction(led) is not None:
            led.eviction = self._start(led, self._evict_all(led))
        if led.upload is None and led.leader.next_upload(now, is_low) is not None:
            led.upload = self._start(led, self._upload_all(led))

    def _start(self, led: _Led, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        def done(task: asyncio.Task[None]) -> None:
            if led.command is task:
                led.command = None
            elif led.eviction is task:
                led.eviction, led.seen = None, ()  # more may have become due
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

    async def _commit(self, led: _Led, command: Command) -> None:
        """Propose a command once. If it fails, a later round decides again."""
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

    def _next_eviction(self, led: _Led) -> Eviction | None:
        """Return the eviction that is due, unless it must wait for the store."""
        lost = self._verifier.lost_ranges(led.partition.id)
        due = led.leader.next_eviction(self._driver.now(), self._is_disk_low(led.partition), lost)
        if due is None or (self._store.problem and due.rows and not (due.is_urgent and self._store.is_out)):
            led.eviction_failures, led.eviction_problem = 0, ""
            return None
        return due

    async def _evict_all(self, led: _Led) -> None:
        while (due := self._next_eviction(led)) is not None:
            try:
                if not await self._confirm(led, due):
                    await asyncio.sleep(ROUND_SECONDS)
                    continue
            except (StoreUnavailable, FlyqError) as error:
                led.eviction_failures, led.eviction_problem = led.eviction_failures + 1, str(error)
                await asyncio.sleep(_CONFIRM_AGAIN_SECONDS)
                continue
            led.eviction_failures, led.eviction_problem = 0, ""
            lost = self._verifier.lost_ranges(led.partition.id)
            led.leader.evict(due, self._driver.now(), self._is_disk_low(led.partition), lost)
            self._driver.execute_outputs()
            await self._driver.runner.idle(led.partition.id)
            self._unlink_if_low(led)

    async def _confirm(self, led: _Led, due: Eviction) -> bool:
        """Return false once the leader has changed or the store is out.

        The remaining reads would delay other partitions, and in an outage each would wait for its deadline.
        """
        confirmation = self._spawn(self._verifier.confirm(led.partition.id, due, led.intact))
        try:
            while not (await asyncio.wait((confirmation,), timeout=_CONFIRM_AGAIN_SECONDS))[0]:
                if not led.leader.is_current or self._store.is_out:
                    return False
            return confirmation.result()
        finally:
            confirmation.cancel()
            await asyncio.gather(confirmation, return_exceptions=True)

    def _unlink_if_low(self, led: _Led) -> None:
        if self._is_disk_low(led.partition) and led.partition.log.has_deleted_segments:
            self._context.maintenance_requested.set()  # which unlinks them

    # -- uploads ------------------------------------------------------------------------------------------

    async def _upload_all(self, led: _Led) -> None:
        sending: list[_Sending] = []
        pause = ROUND_SECONDS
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
                led.problem, pause = "", ROUND_SECONDS
            except (StoreUnavailable, FlyqError) as error:
                self._upload_failed(led, error)
                await asyncio.gather(*(it.put for it in sending), return_exceptions=True)
                sending.clear()
                await asyncio.sleep(pause := min(2 * pause, _MAX_RETRY_SECONDS))
        led.problem = ""

    async def _send_next(self, led: _Led, sending: list[_Sending]) -> bool:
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

    async def _put(self, led: _Led, command: AddRemoteObject, encoded: EncodedObject) -> None:
        try:
            await self._store.put(object_name(command.prefix, RemoteObject(*command.row)), encoded.data)
        finally:
            self._uploads.release()
            if (remote := led.leader.remote) is None or remote.prefix != command.prefix:
                self._on_abandoned(command.prefix)

    async def _record(self, led: _Led, command: AddRemoteObject) -> None:
        """Repeat the command until the metadata decides it. Whatever the outcome, the object stays (U5)."""
        while led.leader.can_record(command):
            try:
                await self._propose(command)
                return
            except FlyqError as error:
                led.problem = f"an uploaded object cannot be recorded: {error.message}"
                await asyncio.sleep(ROUND_SECONDS)

    def _upload_failed(self, led: _Led, error: Exception) -> None:
        if not led.leader.is_current or isinstance(error, NotReady | OffsetOutOfRange | LogClosed):
            return  # a deletion or a new leader has overtaken the read
        if isinstance(error, StorageFailed):
            self._context.on_fatal(error)
        elif isinstance(error, CorruptLog):
            led.partition.report_corruption(error)
        if not any(other.problem for other in self._led.values()):
            _log.warning("%s cannot be uploaded, so its replicas keep growing: %s", led, error)
        led.problem = str(error)
