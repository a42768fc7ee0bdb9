"""Compact logs one at a time in a throttled background thread (S8).

The compaction strategy selects the segments. Logs requested through `run` go first, then the dirtiest. Appends pause
only for the renames that swap in a segment.

A pass compacts one log once. An attempt is one try at a pass, whatever its outcome. A cycle makes an attempt on each
log that needs compacting.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import threading
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, ParamSpec, TypeVar

from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import report_failure, start_loop
from flyq.model.errors import BrokerShuttingDown, CorruptLog, FlyqError, LogClosed, StorageFailed
from flyq.model.ids import PartitionId
from flyq.model.limits import MIB
from flyq.model.token_bucket import Throttle
from flyq.model.units import format_size
from flyq.replica.context import ReplicaContext
from flyq.replica.maintenance.backlog_trend import BacklogTrend
from flyq.replica.maintenance.compaction_history import CompactionHistory, Pass
from flyq.replica.maintenance.io_throttle import IoThrottle, Stopped
from flyq.replica.maintenance.trimmer import Trimmer
from flyq.replica.partition import Partition
from flyq.storage.compaction.backlog import CompactionBacklog
from flyq.storage.compaction.cleaner import CompactionAborted, CompactionPass, PassReport
from flyq.storage.compaction.key_map import SALT_SIZE
from flyq.storage.compaction.strategy import (
    COMPACTION_STRATEGIES,
    CompactionView,
    segments_on_demand,
    segments_to_compact,
    tolerated_dirty_ratio,
)
from flyq.storage.log.log import Log

P = ParamSpec("P")
T = TypeVar("T")
RETRY_SECONDS = 60.0
"""Retry delay after a log's compaction has failed, for example on a full disk."""
USUAL_TIME_SHARE = 0.5
"""The share of the time for compaction while it keeps up."""

_ABANDONED_MESSAGE = (
    "compaction was abandoned because the log changed or closed, or the disk was full; it is retried in the next round"
)

_log = logging.getLogger("flyq.replica")


class CompactionSettings(NamedTuple):
    """Resource limits for compaction.

    `bytes_per_second` limits reads and writes together; 0 means unlimited. `memory` limits the key map, at 21 bytes
    per key. A log with more dirty keys than fit takes several passes.
    """

    bytes_per_second: int = 64 * MIB
    memory: int = 128 * MIB


COMPACTION_DEFAULTS = CompactionSettings()


class _Candidate(NamedTuple):
    """A log that is due for compaction, with its dirty ratio and the number of segments to compact."""

    ratio: float
    partition: Partition
    segments: int
    attempts: int
    """The log's attempt count when it was selected."""


class RunningPass(NamedTuple):
    """The pass in progress. `started_at` is monotonic time."""

    partition_id: PartitionId
    report: PassReport
    started_at: float


class Compactor:
    """Schedules and runs the compaction of a broker's logs. Use this class only from the event loop.

    Call `maybe_start_cycle` after each periodic log housekeeping run, and `stop` before closing the logs.
    """

    def __init__(self, context: ReplicaContext, settings: CompactionSettings) -> None:
        self.passes = 0
        """The number of completed passes."""
        self.history = CompactionHistory()
        self.running: RunningPass | None = None
        self.backlog = BacklogTrend(USUAL_TIME_SHARE)
        self._context = context
        self._settings = settings
        self._throttle = Throttle(settings.bytes_per_second or None)
        self._loop = asyncio.get_running_loop()
        self._pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix="flyq-compact")
        self._task: asyncio.Task[None] | None = None
        self._retry_at: dict[PartitionId, float] = {}
        self._planned: set[PartitionId] = set()
        self._postponed: set[PartitionId] = set()
        """The logs whose strategy chose nothing in the latest cycle, although they exceeded the tolerated ratio."""
        self._current_pass: CompactionPass | None = None
        self._requested: dict[PartitionId, Partition] = {}
        self._current_partition: PartitionId | None = None
        self._stopping = threading.Event()
        self._trimmer = Trimmer(context, self._run, self._pace)

    # -- cycles -------------------------------------------------------------------------------------------

    @property
    def settings(self) -> CompactionSettings:
        """The resource limits for all passes."""
        return self._settings

    async def backlogs(self, partitions: Sequence[Partition]) -> list[CompactionBacklog | FlyqError]:
        """Return each log's compaction backlog, or the error that prevented computing it."""
        now_ms = self._context.clock.wall_ms()
        logs = [partition.log for partition in partitions]  # only the event loop may read a replica's state

        def compute_backlogs() -> list[CompactionBacklog | FlyqError]:
            return [_backlog_or_error(log, now_ms) for log in logs]

        return await self._context.reads.scan("", compute_backlogs)  # counts towards no topic's share

    def is_queued(self, partition_id: PartitionId) -> bool:
        """Return whether the log is being compacted or is queued in the current cycle."""
        return (
            partition_id in self._requested or partition_id in self._planned or partition_id == self._current_partition
        )

    def retry_seconds(self, partition_id: PartitionId) -> float:
        """Return the remaining retry delay after a failed compaction, or 0.0."""
        return max(0.0, self._retry_at.get(partition_id, 0.0) - self._loop.time())

    def seconds_since(self, started_at: float) -> float:
        """Return the seconds elapsed since a `RunningPass.started_at` time."""
        return self._context.clock.monotonic() - started_at

    def bandwidth_is_used_up(self) -> bool:
        """Return whether passes are currently waiting for the bandwidth limit."""
        return self._throttle.is_exhausted(self._context.clock.monotonic())

    def run(self, partition: Partition) -> int:
        """Request compaction of all eligible segments of a log, regardless of its strategy.

        The request goes before scheduled passes, but obeys the bandwidth limit. Return the attempt count that the
        log will have in `history` once the request is done. Raises `BrokerShuttingDown`.
        """
        if self._stopping.is_set():
            raise BrokerShuttingDown
        self._requested[partition.id] = partition
        if self._task is None or self._task.done():
            self._task = start_loop("flyq-compaction", self._cycle, ())
        return self.history.of(partition.id).attempts + 1 + (self._current_partition == partition.id)

    async def maybe_start_cycle(self, partitions: Collection[Partition]) -> None:
        """Start a cycle for the logs that may need compacting or trimming, unless a cycle is already running.

        Trimming removes the records below the log start offset from the oldest segment.
        """
        self.history.keep_only({partition.id for partition in partitions})
        await self._observe_backlog(partitions)
        if not self._may_start_cycle():
            return
        now = self._loop.time()
        self._retry_at = {p: retry_at for p, retry_at in self._retry_at.items() if retry_at > now}
        compactable = [
            partition
            async for partition in Paced(partitions)
            if partition.config.compacts
            and (len(partition.log.segments) > 1 or _strategy_fails(partition.log))
            and partition.id not in self._retry_at
            and not partition.is_replicating_to_new_replica
        ]
        to_trim = await self._trimmer.select(partitions)
        if (compactable or to_trim) and self._may_start_cycle():
            self._task = start_loop("flyq-compaction", self._cycle, compactable, to_trim)

    async def _observe_backlog(self, partitions: Collection[Partition]) -> None:
        """Sum the excess dirty bytes of all logs, except those that wait for their strategy."""
        clock, size = self._context.clock, 0
        async for partition in Paced(partitions):
            if partition.config.compacts and partition.id not in self._postponed:
                running = self._current_pass if partition.id == self._current_partition else None
                size += partition.log.compaction.excess_bytes(clock.wall_ms(), running)
        self.backlog.observe(size, clock.monotonic())

    def _may_start_cycle(self) -> bool:
        return not self._stopping.is_set() and (self._task is None or self._task.done())

    async def idle(self) -> None:
        """Wait for the current cycle to end."""
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    async def stop(self) -> None:
        """Abandon the current pass. This is safe because its output is not part of a log until it is swapped in."""
        self._stopping.set()
        if self._task is not None:
            self._task.cancel()
        await self.idle()
        await asyncio.to_thread(self._pool.shutdown)

    async def _cycle(self, partitions: Iterable[Partition], to_trim: Iterable[Partition] = ()) -> None:
        await self._trimmer.trim(to_trim)
        await self._run_requested()
        candidates: list[_Candidate] = []
        postponed: set[PartitionId] = set()
        for partition in partitions:
            attempts = self.history.of(partition.id).attempts
            ratio, segments = await self._catch_errors(partition, self._measure_backlog(partition)) or (0.0, 0)
            if segments:
                candidates.append(_Candidate(ratio, partition, segments, attempts))
            elif ratio > tolerated_dirty_ratio(partition.config):
                postponed.add(partition.id)
        self._planned = {candidate.partition.id for candidate in candidates}
        self._postponed = postponed
        try:
            for _, partition, segments, attempts in sorted(candidates, key=lambda w: -w.ratio):
                await self._run_requested()
                self._planned.discard(partition.id)
                # Skip the log if a requested pass has run on it since it was selected.
                if attempts == self.history.of(partition.id).attempts:
                    await self._attempt(partition, self._compact(partition, segments))
            await self._run_requested()
        finally:
            self._planned = set()

    async def _run_requested(self) -> None:
        while self._requested:
            partition = self._requested.pop(next(iter(self._requested)))
            await self._attempt(partition, self._on_demand(partition))

    async def _attempt(self, partition: Partition, work: Awaitable[None]) -> None:
        """Run one attempt, which is counted in the log's history whatever its outcome."""
        self._current_partition = partition.id
        try:
            await self._catch_errors(partition, work)
        finally:
            self._current_partition = self._current_pass = self.running = None

    async def _on_demand(self, partition: Partition) -> None:
        view = await self._view(partition, self._context.clock.wall_ms())
        if segments := segments_on_demand(view) if partition.config.compacts else 0:
            await self._compact(partition, segments)
        else:
            self.history.nothing_to_do(partition.id)

    async def _catch_errors(self, partition: Partition, work: Awaitable[T]) -> T | None:
        """Return the result of `work`. If it fails, record the error and return None, so that other logs proceed."""
        name = f"{partition.topic}-{partition.id.partition}"
        try:
            return await work
        except (CompactionAborted, LogClosed, Stopped):
            self._failed(partition, _ABANDONED_MESSAGE)
            return None
        except StorageFailed as error:
            self._context.on_fatal(error)
            reason = error.message
        except CorruptLog as error:
            partition.report_corruption(error)
            reason = error.message
        except FlyqError as error:
            _log.warning("compaction of %s failed: %s", name, error.message)
            reason = error.message
        except Exception as error:
            report_failure("flyq-compaction", error, name)
            reason = repr(error)
        self._failed(partition, reason)
        self._retry_at[partition.id] = self._loop.time() + RETRY_SECONDS
        return None

    def _failed(self, partition: Partition, reason: str) -> None:
        attempt = self._current_partition == partition.id
        self.history.failed(partition.id, reason, self._context.clock.wall_ms(), attempt=attempt)

    async def _run(self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._loop.run_in_executor(self._pool, lambda: job(*args, **kwargs))

    # -- one log ------------------------------------------------------------------------------------------

    async def _view(self, partition: Partition, now_ms: int) -> CompactionView:
        view = await self._run(partition.log.compaction.view, now_ms)
        return view._replace(tombstones_due=False) if partition.keeps_tombstones else view

    async def _measure_backlog(self, partition: Partition) -> tuple[float, int]:
        """Return a log's dirty ratio and the number of segments to compact now."""
        log, now_ms = partition.log, self._context.clock.wall_ms()
        view = await self._view(partition, now_ms)
        return view.dirty_ratio, segments_to_compact(view, log.config, now_ms, log.plugin_status)

    async def _compact(self, partition: Partition, segments: int) -> None:
        log, clock = partition.log, self._context.clock
        started_at = clock.monotonic()
        compaction = await self._run(
            log.compaction.begin_pass,
            segments,
            clock.wall_ms(),
            budget=self._settings.memory,
            salt=secrets.token_bytes(SALT_SIZE),
            pace=self._pace(log),
            keep_tombstones=partition.keeps_tombstones,
        )
        self.running = RunningPass(partition.id, compaction.report, started_at)
        self._current_pass = compaction
        await self._run(compaction.build_key_map)
        rewritten = compaction.rewrite()
        while (prepared := await self._run(next, rewritten, None)) is not None:
            if not await partition.swap(prepared):
                raise CompactionAborted
        await self._run(log.compaction.save_progress, compaction, clock.wall_ms())
        self.passes += 1
        seconds = clock.monotonic() - started_at
        self.history.finished(partition.id, Pass(clock.wall_ms(), seconds, compaction.report))
        _log_pass(partition, compaction, seconds)

    def _pace(self, log: Log) -> IoThrottle:
        """Return the throttling callback that a pass calls in its thread after every read or write."""
        return IoThrottle(self._context.clock, log, self._stopping, self._throttle, lambda: self.backlog.time_share)


def _strategy_fails(log: Log) -> bool:
    """Return whether the strategy's latest call failed. Only another call can show that it works again."""
    return COMPACTION_STRATEGIES.kind in log.plugin_status.failures


def _backlog_or_error(log: Log, now_ms: int) -> CompactionBacklog | FlyqError:
    try:
        return log.compaction.backlog(now_ms)
    except FlyqError as error:
        return error


def _log_pass(partition: Partition, compaction: CompactionPass, seconds: float) -> None:
    report: PassReport = compaction.report
    _log.info(
        "compacted %s-%d up to offset %d: kept %d of %d records, rewrote %d segments (%s) as %d (%s) in %.1f s",
        partition.topic,
        partition.id.partition,
        compaction.end_offset,
        report.records_after,
        report.records_before,
        report.segments_before,
        format_size(report.size_before),
        report.segments_after,
        format_size(report.size_after),
        seconds,
    )
