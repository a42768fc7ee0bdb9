"""Verify sealed segments periodically, to find corruption while other replicas still have the data (S5).

A throttled background thread reads one segment at a time. Corruption is handled as if a fetch had found it.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, ParamSpec, TypeVar

from flyq.host.concurrency.tasks import report_failure
from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptLog, CorruptState, FlyqError, LogClosed, StorageFailed
from flyq.model.ids import PartitionId
from flyq.model.limits import MIB
from flyq.model.token_bucket import Throttle
from flyq.replica.context import ReplicaContext
from flyq.replica.maintenance.io_throttle import IoThrottle, Stopped
from flyq.replica.partition import Partition
from flyq.storage.datadir.scrub_times import ScrubTimes, SealedSegment, due, read_scrub_times, write_scrub_times
from flyq.storage.log.log import Log
from flyq.storage.segment.segment import LOG_SUFFIX, stem_of

P = ParamSpec("P")
T = TypeVar("T")
RUN_SECONDS = 60.0
"""How often due segments are listed and progress is saved. At most this much work is repeated after a crash."""
TIME_SHARE = 0.2
"""The share of the time during which the scrubber works. It is low to give other work priority."""

_log = logging.getLogger("flyq.replica")


class ScrubSettings(NamedTuple):
    """An `interval_ms` of 0 disables scrubbing. A `bytes_per_second` of 0 means unlimited."""

    interval_ms: int = 7 * 24 * 3_600_000
    bytes_per_second: int = 16 * MIB


SCRUB_DEFAULTS = ScrubSettings()


class Scrubber:
    """Verifies sealed segments. Start `run` as a task once partitions are served; cancel it before the logs close."""

    def __init__(self, context: ReplicaContext, fs: FileSystem, settings: ScrubSettings) -> None:
        self.read_bytes = 0
        """Metric: bytes read since the broker started."""
        self._context = context
        self._fs = fs
        self._settings = settings
        self._throttle = Throttle(settings.bytes_per_second or None, burst=MIB)
        self._pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix="flyq-scrub")
        self._stopping = threading.Event()
        self._times: dict[SealedSegment, int] | None = None

    def longest_unverified_seconds(self) -> float:
        """Return the longest time since any sealed segment was verified or written, or 0.0 if there is none."""
        now_ms = self._context.clock.wall_ms()
        return max(0, now_ms - min((self._times or {}).values(), default=now_ms)) / 1000

    async def run(self, partitions: Callable[[], Iterable[Partition]]) -> None:
        """Scrub the partitions until cancelled."""
        if not self._settings.interval_ms:
            return
        pause = min(RUN_SECONDS, self._settings.interval_ms / 1000)
        try:
            while True:
                try:
                    verified = await self.verify_due(partitions())
                except Exception as error:
                    report_failure("flyq-scrub", error)
                    verified = 0
                if not verified:
                    await asyncio.sleep(pause)
        except asyncio.CancelledError:  # after any other error, the restarted loop needs the thread
            self._stopping.set()
            await asyncio.to_thread(self._pool.shutdown)
            raise

    async def verify_due(self, partitions: Iterable[Partition]) -> int:
        """Verify due segments for about a minute, and return how many were verified.

        Replicas known to be damaged are skipped: they must be replicated again or, if there is no other replica,
        repaired by an operator.
        """
        served = {partition.id: partition for partition in partitions if not partition.damage}
        clock, verified = self._context.clock, 0
        deadline = clock.monotonic() + RUN_SECONDS
        logs = {partition_id: partition.log for partition_id, partition in served.items()}
        self._times = times = await self._in_thread(self._verification_times, logs)
        for segment in await self._in_thread(due, times, clock.wall_ms(), self._settings.interval_ms):
            partition = served[segment.partition_id]
            if not partition.damage and await self._verify(partition, segment):
                times[segment] = clock.wall_ms()
                verified += 1
            if clock.monotonic() >= deadline:
                break
        if verified:
            await self._in_thread(self._save, times)
        return verified

    async def _in_thread(self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._pool, lambda: job(*args, **kwargs))

    async def _verify(self, partition: Partition, segment: SealedSegment) -> bool:
        """Return whether the segment was verified as intact. Errors are handled here, so other segments proceed."""
        log = partition.log
        pace = IoThrottle(self._context.clock, log, self._stopping, self._throttle, lambda: TIME_SHARE)

        def read(size: int) -> None:
            self.read_bytes += size
            pace(size)

        try:
            return await self._in_thread(log.verify_sealed, segment.base_offset, read)
        except (Stopped, LogClosed):
            pass
        except CorruptLog as error:
            _log.warning("scrub of %s-%d: %s", partition.topic, partition.id.partition, error.message)
            if partition.log is log:  # otherwise the partition's log was replaced in the meantime
                partition.report_corruption(error)
        except StorageFailed as error:
            self._context.on_fatal(error)
        except FlyqError as error:
            _log.warning("scrub of %s-%d: %s", partition.topic, partition.id.partition, error.message)
        except Exception as error:
            report_failure("flyq-scrub", error, f"{partition.topic}-{partition.id.partition}")
        return False

    # -- in the thread ----------------------------------------------------------------------------------------

    def _verification_times(self, logs: Mapping[PartitionId, Log]) -> dict[SealedSegment, int]:
        """Return the last verification time of each sealed segment that currently exists."""
        before = self._load() if self._times is None else self._times
        now_ms, times = self._context.clock.wall_ms(), {}
        for partition_id, log in logs.items():
            for info in log.segments[:-1]:
                segment = SealedSegment(partition_id, info.base_offset)
                verified_ms = before.get(segment)
                times[segment] = min(
                    now_ms, self._written_ms(log, info.base_offset) if verified_ms is None else verified_ms
                )
        return times

    def _written_ms(self, log: Log, base_offset: int) -> int:
        """Return a segment's modification time, or 0 if unknown. A new segment counts as verified when written."""
        try:
            return max(0, self._fs.file_times(stem_of(log.directory, base_offset) + LOG_SUFFIX).modified_ms)
        except OSError:
            return 0  # makes the segment due, so that verification reports the error

    def _load(self) -> dict[SealedSegment, int]:
        try:
            return read_scrub_times(self._fs, self._context.logs.data_dir)
        except (CorruptState, OSError) as error:
            _log.warning("cannot read the scrub progress: %s", error)
            return {}

    def _save(self, times: ScrubTimes) -> None:
        try:
            write_scrub_times(self._fs, self._context.logs.data_dir, times)
        except OSError as error:
            _log.warning("cannot save the scrub progress, so a restart will verify some segments again: %s", error)
