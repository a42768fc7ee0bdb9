"""Build the secondary indexes of all local replicas incrementally, in a throttled background thread.

Appends never wait for indexing; lookups scan what is not indexed yet. The thread has normal priority, because a
low-priority thread preempted while holding the GIL would block the event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import NamedTuple

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptLog, FlyqError, LogClosed
from flyq.model.ids import PartitionId
from flyq.model.index_fields import index_fields
from flyq.model.limits import MIB
from flyq.model.token_bucket import Throttle
from flyq.replica.context import ReplicaContext
from flyq.replica.maintenance.lookups import IoThrottle, Lookups, Stopped
from flyq.replica.partition import Partition
from flyq.secondary.partition_index import PartitionIndex
from flyq.storage.log.log import Log

IDLE_SECONDS = 0.25
"""How often it is looked for what has been written."""
SURVEY_SECONDS = 1.0
"""How often it is looked which topics have fields: a broker may hold thousands of partitions, and most have none."""
CLEANED_AT_ONCE = 50
"""Of those that have none, so many in a survey are looked at once for files of fields that they had."""
TURN_SECONDS = 0.2
"""One log's turn while others wait."""
REST = 2.0
"""Times as long as it has worked: producing comes first, and the interpreter runs one thread at a time."""
AGAIN_SECONDS = 30.0
"""A log whose index could not be built is left alone for that long: the disk was full, say."""

_log = logging.getLogger("flyq.replica")


class IndexerSettings(NamedTuple):
    """`bytes_per_second` bounds what is read and written, 0 = no bound; `memory` what all indexes together keep in
    memory before it is written down."""

    bytes_per_second: int = 64 * MIB
    memory: int = 64 * MIB


INDEXER_DEFAULTS = IndexerSettings()


class Indexer:
    """`start` once partitions are served; `stop` before logs are closed. One owner: the event loop."""

    def __init__(self, context: ReplicaContext, fs: FileSystem, settings: IndexerSettings = INDEXER_DEFAULTS) -> None:
        self.lookups = Lookups(fs, context.clock)
        """The indexes, and look-ups in them."""
        self._context = context
        self._settings = settings
        self._throttle = Throttle(settings.bytes_per_second or None)
        self._loop = asyncio.get_running_loop()
        self._pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix="flyq-index")
        self._task: asyncio.Task[None] | None = None
        self._not_before: dict[PartitionId, float] = {}
        self._settled: dict[PartitionId, object] = {}

    def start(self, partitions: Callable[[], Iterable[Partition]]) -> None:
        """Build for these, until `stop`."""
        self._task = self._loop.create_task(self._run(partitions), name="flyq-indexer")

    async def stop(self) -> None:
        """Leave what is under way, look-ups too: the log has it."""
        self.lookups.stopping.set()
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        await asyncio.to_thread(self._pool.shutdown)
        await self.lookups.stop()

    async def _run(self, partitions: Callable[[], Iterable[Partition]]) -> None:
        chosen: list[Partition] = []
        survey_due = self._loop.time()
        while True:
            if self._loop.time() >= survey_due:
                chosen = self._survey(list(partitions()))
                survey_due = self._loop.time() + SURVEY_SECONDS
            worked = False
            for partition in chosen:
                if self._is_due(partition):
                    worked |= await self._turn(partition)
            if not worked:
                await asyncio.sleep(IDLE_SECONDS)

    def _survey(self, served: Sequence[Partition]) -> list[Partition]:
        """Those that have something to index, or to remove."""
        here = {partition.id for partition in served}
        self.lookups.keep_only(here)
        for gone in self._settled.keys() - here:
            del self._settled[gone]
        indexed = [partition for partition in served if partition.config.index_secondary]
        without = (p for p in served if not p.config.index_secondary and self._is_due(p))
        return [*indexed, *islice(without, CLEANED_AT_ONCE)]

    def _is_due(self, partition: Partition) -> bool:
        """Has anything changed since there was nothing to do?"""
        if partition.replica.damage is not None:
            return False
        if self._settled.get(partition.id) == self._state_of(partition.log):
            if partition.config.index_secondary:
                self.lookups.index_of(partition.log).caught_up()
            return False
        return self._not_before.get(partition.id, 0.0) <= self._loop.time()

    def _state_of(self, log: Log) -> object:
        fields = log.config.index_secondary
        if not fields:
            return id(log), fields
        index = self.lookups.indexes.get(log.identity.partition_id)
        changes = index.changes if index is not None else 0
        return id(log), fields, log.log_start_offset, log.high_watermark, changes

    async def _turn(self, partition: Partition) -> bool:
        """Work for one log; what goes wrong concerns no other, and no append. False = there is nothing more to do."""
        name, log = f"{partition.topic}-{partition.id.partition}", partition.log
        try:
            index = self.lookups.index_of(log)
            more, state = await self._loop.run_in_executor(self._pool, self._work, log, index)
            if not more:
                self._settled[partition.id] = state
            if not log.config.index_secondary:
                self.lookups.indexes.pop(partition.id, None)
            return more
        except (Stopped, LogClosed):
            return False
        except CorruptLog as error:
            _log.warning("indexing of %s failed: %s", name, error.message)
            partition.met_damage(error)
        except (FlyqError, OSError) as error:
            _log.warning("indexing of %s is paused for %.0f s: %s", name, AGAIN_SECONDS, error)
        except Exception:
            _log.exception("indexing of %s failed", name)
        self._not_before[partition.id] = self._loop.time() + AGAIN_SECONDS
        return False

    def _work(self, log: Log, index: PartitionIndex) -> tuple[bool, object]:
        """In the thread: (is there more to do, the state that was looked at)."""
        clock, pace = (
            self._context.clock,
            IoThrottle(self._context.clock, log, self.lookups.stopping, self._throttle, REST),
        )
        for problem in index.configure(index_fields(log.config.index_secondary)):
            _log.warning("discarding an index file, which will be rebuilt: %s", problem)
        end, more = clock.monotonic() + TURN_SECONDS, True
        while more and clock.monotonic() < end:
            state = self._state_of(log)
            more = index.step(pace)
            self._bound_memory(pace)
        index.merge(pace)
        return more, state

    def _bound_memory(self, pace: IoThrottle) -> None:
        """Write down the largest parts, whosever they are, until the rest fits."""
        while self.lookups.memory > self._settings.memory:
            max(list(self.lookups.indexes.values()), key=lambda index: index.memory).spill(pace)
