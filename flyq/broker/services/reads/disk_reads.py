"""Reads of records that are not in the page cache. They outlive their fetch, which need not wait for a slow disk."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from flyq.broker.services.reads.visible_reads import Reader
from flyq.model.errors import BrokerBusy
from flyq.model.limits import MIB
from flyq.records.batch_scan import run_within
from flyq.replica.readable import ReadablePartition, StoredRead

SLOW_SECONDS = 0.2
"""A fetch waits this long for a read before it continues with its other partitions."""
MAX_READS = 4096
"""The limit on reads that are running or kept."""
KEEP_BYTES, KEEP_SECONDS = 16 * MIB, 10.0
"""The limits on the results of slow reads, which are kept for the client's next fetch. The newest may be larger."""


class DiskRead:
    """A read in a worker thread. Its receiver must await or cancel `future`, or pass the read to `DiskReads.share`."""

    __slots__ = ("_max_bytes", "done_or_slow", "future", "key", "leader_epoch", "slow")

    def __init__(
        self, future: asyncio.Future[Any], partition: ReadablePartition, reader: Reader, offset: int, max_bytes: int
    ) -> None:
        self.future = future
        self.leader_epoch = partition.leader_epoch
        self.key = partition.data_identity(offset), self.leader_epoch, reader, offset
        self.slow = False
        self.done_or_slow: asyncio.Future[None] = future.get_loop().create_future()
        self._max_bytes = max_bytes

    def result(self, max_bytes: int) -> StoredRead:
        """Return the batches that fit into `max_bytes`, but at least one. Raises the read's error."""
        read: StoredRead = self.future.result()
        if max_bytes < min(self._max_bytes, len(read.data)):
            run = run_within(read.data, max_bytes)
            return StoredRead(memoryview(read.data)[: run.size], run.next_offset, read.is_aborted)
        return read


class DiskReads:
    """The disk reads of all fetches. A repeated fetch joins its earlier read instead of taking another thread."""

    def __init__(self) -> None:
        self._reads: dict[object, DiskRead] = {}
        self._kept: dict[DiskRead, tuple[int, asyncio.TimerHandle]] = {}
        """The size and expiry timer of each finished slow read, oldest first."""
        self._kept_bytes = 0

    def share(self, read: DiskRead, may_start: bool) -> DiskRead | None:
        """Return an equal read that exists, or else `read` if it may start. Raises `BrokerBusy`."""
        known = self._reads.get(read.key)
        if known is not None or not may_start:
            read.future.cancel()
            return known
        if len(self._reads) >= MAX_READS:
            read.future.cancel()
            raise BrokerBusy("too many fetches are waiting for the disk; retry with backoff")
        self._reads[read.key] = read
        timer = read.future.get_loop().call_later(SLOW_SECONDS, _mark_slow, read)
        read.future.add_done_callback(partial(self._on_done, read, timer))
        return read

    def forget(self, read: DiskRead) -> None:
        """Drop a kept result, so that the next fetch reads again."""
        if read in self._kept:
            size, expiry = self._kept.pop(read)
            expiry.cancel()
            self._kept_bytes -= size
            del self._reads[read.key]

    def _on_done(self, read: DiskRead, timer: asyncio.TimerHandle, future: asyncio.Future[Any]) -> None:
        timer.cancel()
        size = 0 if future.cancelled() or future.exception() else len(future.result().data)
        if not read.slow:
            del self._reads[read.key]
            read.done_or_slow.set_result(None)
            return
        while self._kept and self._kept_bytes + size > KEEP_BYTES:
            self.forget(next(iter(self._kept)))
        self._kept[read] = size, future.get_loop().call_later(KEEP_SECONDS, self.forget, read)
        self._kept_bytes += size


def _mark_slow(read: DiskRead) -> None:
    read.slow = True
    read.done_or_slow.set_result(None)
