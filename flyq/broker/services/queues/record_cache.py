"""Reads logs for share groups, and keeps the results, because many fetches take records from one batch (Q11)."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Hashable
from functools import partial
from operator import attrgetter
from typing import Any, TypeAlias

import msgspec

from flyq.broker.services.reads.converter import Converter
from flyq.broker.services.reads.disk_reads import SLOW_SECONDS, DiskRead
from flyq.broker.services.reads.visible_reads import Reader, await_read
from flyq.broker.services.served_partitions import Read, ServedPartition
from flyq.model.errors import FlyqError, OffsetOutOfRange
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB, MIB
from flyq.model.messages.core import NO_EPOCH
from flyq.records.decoding import budget
from flyq.records.header import iter_headers
from flyq.records.rewriting.selection import LocatedBatch, locate_records
from flyq.remote.cache import Download

CACHE_BYTES = 24 * MIB
"""The limit on kept reads. The newest may exceed it."""
KEEP_SECONDS = 10.0
ERROR_SECONDS = 1.0
MAX_LOADS = 16
"""The limit on reads that wait for the disk or a thread. One topic may have half of them."""
_WINDOWS_PER_SOURCE = 16
_INLINE_BYTES = 32 * KIB
_END = attrgetter("end")

_Source: TypeAlias = tuple[PartitionId, int, Reader, Hashable]
"""A partition, its leader epoch, how it is read, and its `data_identity` before the read."""


class _Window(msgspec.Struct, eq=False):
    """The result of a read, which covers the offsets from `first` up to `end`."""

    source: _Source
    first: int
    end: int
    result: list[LocatedBatch] | FlyqError
    memory: int
    expires_at: float


class RecordCache:
    """`loaded` is called with the group when a read that `get` could not wait for has ended."""

    def __init__(self, converter: Converter, loaded: Callable[[bytes], None]) -> None:
        self._converter = converter
        self._loaded = loaded
        self._loop = asyncio.get_running_loop()
        self._by_source: dict[_Source, list[_Window]] = {}
        self._windows: dict[_Window, None] = {}
        self._loads: dict[tuple[bytes, PartitionId], tuple[float, asyncio.Task[None]]] = {}
        self._deferred: set[bytes] = set()
        self.memory = 0

    def is_loading(self, group: bytes, partition: PartitionId) -> bool:
        """Whether a read for the group will probably end soon, so that a fetch should wait for it."""
        load = self._loads.get((group, partition))
        return group in self._deferred or (load is not None and self._loop.time() < load[0] + SLOW_SECONDS)

    def get(
        self, group: bytes, partition: ServedPartition, reader: Reader, offset: int, max_bytes: int
    ) -> LocatedBatch | None:
        """Return the first batch that ends after `offset`, or None if it is not read yet. Raises read errors."""
        source = partition.id, partition.leader_epoch, reader, partition.data_identity(offset)
        window = next((w for w in reversed(self._by_source.get(source, ())) if w.first <= offset < w.end), None)
        if window is None and self._may_read(group, partition.id):
            window = self._read(group, partition, source, offset, max_bytes)
        if window is None:
            return None
        if isinstance(window.result, FlyqError):
            raise window.result.with_traceback(None)
        return window.result[bisect_right(window.result, offset, key=_END)]

    def _may_read(self, group: bytes, partition: PartitionId) -> bool:
        if (group, partition) in self._loads or len(self._loads) >= MAX_LOADS:
            return False
        if self._converter.pacer.exhausted:
            if group not in self._deferred:
                self._deferred.add(group)
                self._converter.pacer.defer(partial(self._resume, group))
            return False
        return sum(other.topic_id == partition.topic_id for _, other in self._loads) < MAX_LOADS // 2

    def _resume(self, group: bytes) -> None:
        self._deferred.discard(group)
        self._loaded(group)

    def _read(
        self, group: bytes, partition: ServedPartition, source: _Source, offset: int, max_bytes: int
    ) -> _Window | None:
        read = self._converter.read(partition, source[2], offset, max_bytes, source[1], NO_EPOCH)
        if isinstance(read, Download):  # it is no load, so that a slow store takes no turn from local reads (U10)
            read.waiters[self, group] = partial(self._loop.call_soon, self._loaded, group)
            if read.error is not None:
                raise read.error.with_traceback(None)
            return None
        if not isinstance(read, DiskRead | asyncio.Future) and _is_cheap(read):
            self._converter.pacer.charge_bytes(len(read.data))
            return self._add(source, offset, locate_records(read.data, offset), len(read.data))
        task = self._loop.create_task(self._load(read, group, partition, source, offset, max_bytes))
        self._loads[group, partition.id] = self._loop.time(), task
        return None

    async def _load(
        self,
        started: Read | asyncio.Future[Any] | DiskRead,
        group: bytes,
        partition: ServedPartition,
        source: _Source,
        offset: int,
        max_bytes: int,
    ) -> None:
        try:
            if isinstance(started, DiskRead):
                await started.future
                started = self._converter.finish(started, partition, source[2], offset, max_bytes)
            data = (await await_read(started)).data
            locate = partial(locate_records, data, offset)
            window = self._add(source, offset, await budget.run(None, locate), len(data))
        except OffsetOutOfRange:  # retention overtook the read
            window = None
        except FlyqError as error:
            window = self._keep(_Window(source, offset, offset + 1, error, KIB, self._loop.time() + ERROR_SECONDS))
        finally:
            del self._loads[group, partition.id]
        if window is not None:
            self._loaded(group)

    def _add(self, source: _Source, offset: int, batches: list[LocatedBatch], size: int) -> _Window | None:
        if not batches:
            return None
        memory = size + sum([batch.memory for batch in batches])
        # A complete batch also serves the retries before `offset`.
        is_complete = len(batches[0].offsets) == batches[0].header.record_count
        first = min(offset, batches[0].header.base_offset) if is_complete else offset
        return self._keep(_Window(source, first, batches[-1].end, batches, memory, self._loop.time() + KEEP_SECONDS))

    def _keep(self, window: _Window) -> _Window:
        if len(siblings := self._by_source.get(window.source, [])) >= _WINDOWS_PER_SOURCE:
            self._remove(siblings[0])
        while self._windows and self.memory + window.memory > CACHE_BYTES:
            self._remove(next(iter(self._windows)))
        self._by_source.setdefault(window.source, []).append(window)
        self._windows[window] = None
        self.memory += window.memory
        return window

    def _remove(self, window: _Window) -> None:
        del self._windows[window]
        self.memory -= window.memory
        (siblings := self._by_source[window.source]).remove(window)
        if not siblings:
            del self._by_source[window.source]

    def expire(self) -> bool:
        """Free old reads, and return whether any are still kept or running."""
        now = self._loop.time()
        for window in [window for window in self._windows if window.expires_at <= now]:
            self._remove(window)
        return bool(self._windows or self._loads)

    async def stop(self) -> None:
        tasks = [task for _, task in self._loads.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _is_cheap(read: Read) -> bool:
    """Whether the read is small, and nothing in it must be decompressed."""
    return len(read.data) <= _INLINE_BYTES and not any(
        header.codec and (header.last_offset_delta or header.record_count > 1) for _, header in iter_headers(read.data)
    )
