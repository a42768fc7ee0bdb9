"""Run secondary index lookups in a few throttled threads, so that they do not delay the event loop or log I/O."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from flyq.host.clock import Clock
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.host.descriptors import descriptor_budget
from flyq.host.filesystem import FileSystem
from flyq.model.errors import BrokerBusy, BrokerShuttingDown, FlyqError, LogClosed, StorageFailed
from flyq.model.ids import PartitionId
from flyq.model.index_fields import IndexField
from flyq.model.limits import MAX_LOOKUP_HITS, MAX_LOOKUP_SCAN_BYTES
from flyq.model.request import Peer
from flyq.registry.decoder import RecordDecoder
from flyq.replica.maintenance.io_throttle import IoThrottle, Stopped
from flyq.secondary.partition_index import PartitionIndex
from flyq.secondary.search import Query, SearchResult, search
from flyq.secondary.verification import check_field
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.log_types import IndexGap
from flyq.storage.log.log import Log

LOOKUP_SECONDS = 2.0
"""Time limit for one request. A search that reaches the limit returns the position at which to resume."""
LOOKUP_THREADS = 2
MAX_QUEUED_LOOKUPS = 64
"""The maximum number of lookups that wait for a thread. Further ones fail with `BrokerBusy`."""
_MAX_REQUEST_HITS = 16 * MAX_LOOKUP_HITS
"""No further partition is searched after this many matches, because the event loop encodes their offsets."""
VERIFY_SECONDS = 5.0
"""Approximate time limit for one request to verify an index."""


T = TypeVar("T")


class Lookups:
    """Holds the secondary indexes and runs queries on them. Use it only from the event loop."""

    def __init__(self, fs: FileSystem, clock: Clock, decoder: RecordDecoder) -> None:
        self.decoder = decoder
        self.indexes: dict[PartitionId, PartitionIndex] = {}
        self.stopping = threading.Event()
        self._fs = fs
        self._clock = clock
        self._cache = FileCache(descriptor_budget().indexes)
        self._loop = asyncio.get_running_loop()
        self._pool = ThreadPoolExecutor(max_workers=LOOKUP_THREADS, thread_name_prefix="flyq-lookup")
        self._verify_pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix="flyq-index-check")
        self._lookup_queue = ClientQueue("lookups", LOOKUP_THREADS)
        self._verify_queue = ClientQueue("index checks")
        self._in_flight = 0

    def index_of(self, log: Log) -> PartitionIndex:
        """Return a log's index, creating a new one if the partition's log was replaced."""
        partition = log.identity.partition_id
        index = self.indexes.get(partition)
        if index is None or index.log is not log:
            index = self.indexes[partition] = PartitionIndex(self._fs, log, self._cache, self._clock, self.decoder)
        return index

    def keep_only(self, partitions: set[PartitionId]) -> None:
        """Drop the indexes of all partitions except `partitions`, the ones that this broker still serves."""
        for removed in self.indexes.keys() - partitions:
            del self.indexes[removed]

    async def look_up(
        self, queries: Sequence[tuple[Log, Query]], max_bytes: int, peer: Peer
    ) -> list[SearchResult | FlyqError]:
        """Search the logs in turn, in one thread, until their batches reach `max_bytes` or another limit is reached.

        Returns the outcomes of the first queries, and at least one. An outcome may be `BrokerShuttingDown`,
        `CorruptLog`, `LogClosed`, `NotReady` or `StorageFailed`. Raises `BrokerBusy`, `BrokerShuttingDown`.
        """
        if self._in_flight >= MAX_QUEUED_LOOKUPS + LOOKUP_THREADS:
            raise BrokerBusy(f"too many lookups are in flight ({self._in_flight}); retry with backoff")
        work = partial(self._search_in_turn, [(self.index_of(log), query) for log, query in queries], max_bytes)
        self._in_flight += 1
        try:
            async with self._lookup_queue.turn(peer):
                return await self._run(self._pool, LOOKUP_SECONDS, queries[0][0], work)
        finally:
            self._in_flight -= 1

    def _search_in_turn(
        self,
        queries: list[tuple[PartitionIndex, Query]],
        bytes_left: int,
        pace: IoThrottle,
        deadline_passed: Callable[[], bool],
    ) -> list[SearchResult | FlyqError]:
        outcomes: list[SearchResult | FlyqError] = []
        scanned = hits = 0
        for index, query in queries:
            if query.max_bytes > bytes_left:
                query = replace(query, max_bytes=bytes_left)
            pace.continue_with(index.log)
            try:
                with self._client_errors(index.log):
                    pace(0)  # a search without candidates reads no batch, and so would never sleep
                    found = search(index, query, pace, deadline_passed)
            except FlyqError as error:
                outcomes.append(error)
            else:
                outcomes.append(found)
                bytes_left -= sum(map(len, found.batches))
                scanned, hits = scanned + found.scanned, hits + len(found.offsets)
            if bytes_left <= 0 or scanned >= MAX_LOOKUP_SCAN_BYTES or hits >= _MAX_REQUEST_HITS or deadline_passed():
                break
        return outcomes

    async def verify(self, log: Log, field: IndexField, offset: int, peer: Peer) -> tuple[list[IndexGap], int]:
        """Compare the index of `field` with the log, starting at `offset`. See `check_field` for the result.

        Raises `BrokerBusy`, `BrokerShuttingDown`, `CorruptLog`, `LogClosed`, `StorageFailed`.
        """
        work = partial(check_field, self.index_of(log), field, offset)
        async with self._verify_queue.turn(peer):
            with self._client_errors(log):
                return await self._run(self._verify_pool, VERIFY_SECONDS, log, work)

    async def _run(
        self, pool: Executor, seconds: float, log: Log, work: Callable[[IoThrottle, Callable[[], bool]], T]
    ) -> T:
        """Run `work` in a thread, passing it a throttle and a function that reports when `seconds` have passed."""
        clock = self._clock

        def paced() -> T:
            deadline = clock.monotonic() + seconds
            return work(IoThrottle(clock, log, self.stopping), lambda: clock.monotonic() >= deadline)

        if self.stopping.is_set():
            raise BrokerShuttingDown
        return await self._loop.run_in_executor(pool, paced)

    @contextmanager
    def _client_errors(self, log: Log) -> Iterator[None]:
        """Convert the errors of work on `log` to those that a client can be given."""
        try:
            yield
        except Stopped:
            if self.stopping.is_set():
                raise BrokerShuttingDown from None
            raise LogClosed(f"the log of {log.identity.topic_partition} is closed") from None
        except OSError as error:
            raise StorageFailed(f"reading an index of {log.identity.topic_partition} failed: {error}") from error

    async def stop(self) -> None:
        """Abandon the work in flight. Call this before closing the logs."""
        self.stopping.set()
        await asyncio.to_thread(self._pool.shutdown)
        await asyncio.to_thread(self._verify_pool.shutdown)
