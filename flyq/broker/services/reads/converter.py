"""Converts the batches of fetch and lookup responses to a format that the client reads.

Cheap conversions run on the event loop, within a time budget per loop iteration. The others run in dedicated threads,
so that they delay neither the loop nor the broker's other workers. A fetch that must wait for a thread drops its data,
and reads it again once a thread is free. Readers of the same batches share the results through an LRU cache, except
that a fetch converts runs of small batches again. A large batch may be converted into several smaller batches. Each
batch or run of a result is a `Part`.

Decompressing a big batch needs one of the two locks of the memory budget, `budget.MEDIUM` or `budget.LARGE`. Instead of
waiting for that lock, `budget.attempt` aborts the conversion and returns the lock (a `budget.BudgetLock`), and the
conversion is run again while holding that lock.
"""

from __future__ import annotations

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, TypeAlias, TypeVar, cast

from msgspec.structs import replace

from flyq.broker.services.reads.disk_reads import DiskRead
from flyq.broker.services.reads.read_pacer import ReadPacer
from flyq.broker.services.reads.visible_reads import Reader, check_not_truncated, read_visible, visible_part
from flyq.broker.services.served_partitions import Read
from flyq.host import accelerator
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy, CorruptLog, InvalidRequest
from flyq.model.ids import PartitionId
from flyq.model.limits import MIB
from flyq.model.request import Peer
from flyq.records.batch_scan import scan_run
from flyq.records.decoding import budget
from flyq.records.header import ALL_FORMATS, CODEC_MASK, MAGIC, BatchHeader, iter_headers, parse_header
from flyq.records.rewriting.conversion import (
    SMALL_BATCH_BYTES,
    Part,
    convert,
    convert_run,
    is_mislabeled,
    needs_conversion,
)
from flyq.records.rewriting.lz4_checksums import without_block_checksums
from flyq.remote.cache import Download
from flyq.replica.readable import ReadablePartition, RemoteRead, StoredRead
from flyq.secondary.search import Query, SearchResult

RESPONSE_BYTES = accelerator.estimate(compiled=4 * MIB, interpreted=MIB)
"""Conversion for one response stops after about this many uncompressed bytes."""
CACHE_BYTES = 16 * MIB
CACHE_BATCHES = 4096
"""`CACHE_BYTES` could hold over 20,000 small batches, whose objects would lengthen garbage collection pauses."""
_MAX_SHARED_BYTES = 4 * MIB
"""The total size of the reads that `sharing_reads` keeps. A single read may exceed it."""
_CACHED_PART_OVERHEAD = 600
_THREADS = 2
_MAX_JOBS = 4
"""The limit on jobs that are running, or queued with their data."""
_MAX_WAITING_BYTES = 32 * MIB
"""The limit on the memory of backward reads and lookups, which keep their data while they wait for a thread."""

# Estimated costs in nanoseconds.
_INLINE_BUDGET = 500_000
_PART_COST = 10_000
_BATCH_COST = accelerator.estimate(compiled=400, interpreted=2 * _PART_COST)
_BYTE_COST = accelerator.estimate(compiled=2, interpreted=200)

_Key: TypeAlias = tuple[PartitionId, int, int, int]
_Batch: TypeAlias = tuple[BatchHeader, memoryview]
_T = TypeVar("_T")


class ConvertedRead(NamedTuple):
    """Whole batches and the offset after them. `plain_size` is the uncompressed size of the converted batches."""

    data: Buffer
    next_offset: int
    plain_size: int


class ConversionCache:
    """A thread-safe LRU cache that is bounded in bytes and in batches."""

    def __init__(self, limit: int = CACHE_BYTES) -> None:
        self.size = 0
        self._limit = limit
        self._entries: OrderedDict[_Key, tuple[list[Part], int]] = OrderedDict()
        self._lock = threading.Lock()

    def convert(
        self,
        partition: PartitionId,
        batch: Buffer,
        header: BatchHeader,
        magic: int,
        start: int | None = None,
        descending: bool = False,
    ) -> list[Part]:
        """Like `conversion.convert`, but return cached parts if they cover `start`."""
        # The CRC is part of the key because compaction rewrites a batch without changing its offset or epoch.
        key = partition, header.base_offset, header.leader_epoch, header.crc
        start = header.base_offset if start is None else start
        with self._lock:
            if key in self._entries:
                self._entries.move_to_end(key)
                parts = self._entries[key][0]
                if parts[0].base_offset <= start < parts[-1].next_offset:
                    return parts
                self.size -= self._entries.pop(key)[1]
        parts = convert(batch, header, magic, start=start, descending=descending)
        size = sum([len(part.data) + _CACHED_PART_OVERHEAD for part in parts])
        with self._lock:
            if size <= self._limit and key not in self._entries:
                self._entries[key] = parts, size
                self.size += size
                while self.size > self._limit or len(self._entries) > CACHE_BATCHES:
                    self.size -= self._entries.popitem(last=False)[1][1]
        return parts


class Converter:
    """Converts the results of reads and lookups.

    A result stops before the first records that cannot be converted. If it would be empty, `CorruptLog` is raised.
    For `peer`, see `ClientQueue`.
    """

    def __init__(self, response_size_limit: Callable[[], int]) -> None:
        self._response_size_limit = response_size_limit
        self.pacer = ReadPacer()
        self._cache = ConversionCache()
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="flyq-convert")
        self._jobs = ClientQueue("format conversions", _MAX_JOBS)
        self._large_jobs = ClientQueue("large format conversions")
        self._waiting_bytes = 0
        self._inline_cost = 0
        self._shared_reads: dict[tuple[object, ...], Read] | None = None
        self._shared_bytes = 0

    @contextmanager
    def sharing_reads(self) -> Iterator[None]:
        """Return a context in which equal reads are read, verified and converted only once.

        It must not span an `await`. If a partition grows within the context, a read may lack the newest records.
        """
        self._shared_reads, self._shared_bytes = {}, 0
        try:
            yield
        finally:
            self._shared_reads = None

    def join(self) -> None:
        """Refuse further jobs, and block until the threads have exited."""
        self._threads.shutdown()

    @property
    def is_busy(self) -> bool:
        """Whether another job would have to wait."""
        return self._jobs.is_busy

    def read(
        self,
        partition: ReadablePartition,
        reader: Reader,
        offset: int,
        max_bytes: int,
        leader_epoch: int,
        last_epoch: int,
        peer: Peer | None = None,
    ) -> Read | asyncio.Future[Any] | DiskRead | Download[Any]:
        """Like `ReadablePartition.read`, but filtered and converted for `reader`. The caller must obey `pacer`.

        Returns a future if the conversion needs a thread, and a `DiskRead`, for `finish`, if the read does. After a
        `Download` has ended, the caller must read again.
        """
        shared, key = self._shared_reads, (partition.id, reader, offset, max_bytes, leader_epoch, last_epoch)
        if shared is not None and (known := shared.get(key)) is not None:
            return known
        stored = partition.read(offset, max_bytes, leader_epoch, last_epoch, reader.committed)
        if not isinstance(stored, StoredRead):
            if isinstance(stored, RemoteRead):
                return stored.download
            return DiskRead(stored, partition, reader, offset, max_bytes)
        if not len(stored.data):  # if this were shared, a fetch could sleep although there are records
            return stored
        visible = visible_part(self.pacer, stored, reader, max_bytes)
        result = self._convert(visible, partition, reader, offset, max_bytes, peer)
        # An oversized read is not shared, because it may be discarded.
        if shared is not None and not isinstance(result, asyncio.Future) and 0 < len(result.data) <= max_bytes:
            self._shared_bytes += len(result.data)
            if self._shared_bytes <= _MAX_SHARED_BYTES or not shared:
                shared[key] = result
        return result

    def finish(
        self,
        read: DiskRead,
        partition: ReadablePartition,
        reader: Reader,
        offset: int,
        max_bytes: int,
        peer: Peer | None = None,
    ) -> Read | asyncio.Future[Any]:
        """Filter and convert a disk read that has ended, or raise its error."""
        stored = read.result(max_bytes)
        check_not_truncated(partition, read.leader_epoch)
        visible = visible_part(self.pacer, stored, reader, max_bytes)
        return self._convert(visible, partition, reader, offset, max_bytes, peer)

    def _convert(
        self, read: Read, partition: ReadablePartition, reader: Reader, offset: int, max_bytes: int, peer: Peer | None
    ) -> Read | asyncio.Future[Any]:
        if not needs_conversion(read.data, reader.formats):
            return read
        # This is as cheap as a copy, so it needs no thread.
        if MAGIC not in reader.formats and (plain := without_block_checksums(read.data)) is not read.data:
            read = ConvertedRead(plain, read.next_offset, 0)
            if not needs_conversion(plain, reader.formats):
                return read
        work = partial(self._convert_forwards, partition.id, reader.formats, offset)
        if self._fits_inline(read.data):
            converted = budget.attempt(partial(work, read.data, max_bytes))
            if not isinstance(converted, budget.BudgetLock):
                return converted
        size = min(max_bytes, RESPONSE_BYTES)
        epoch = partition.leader_epoch
        reread = partial(read_visible, self.pacer, partition, reader, offset, size, epoch, awaits_store=False)
        return asyncio.create_task(self._convert_in_thread(read, reread, work, max_bytes, peer))

    async def backwards(
        self,
        partition: PartitionId,
        buffers: list[Buffer],
        before: int,
        max_bytes: int,
        formats: tuple[int, ...],
        peer: Peer,
    ) -> list[Buffer]:
        """Convert the result of `read_visible_backwards`, keeping its newest batches."""
        if not any(needs_conversion(data, formats) for data in buffers):
            return buffers

        def work() -> list[Buffer]:
            parts = self._parts(partition, reversed(list(_batches(buffers))), formats, before - 1, descending=True)
            selected = _leading_parts((part for part in parts if part.base_offset < before), max_bytes)
            return [part.data for part in reversed(selected)]

        return await self._run_keeping_input(buffers, work, peer)

    async def lookup(
        self, partition: PartitionId, result: SearchResult, query: Query, formats: tuple[int, ...], peer: Peer
    ) -> SearchResult:
        """Convert the batches of a lookup. Matches that no longer fit are left for the next page."""
        if not any(needs_conversion(data, formats) for data in result.batches):
            return result

        def has_match(part: Part) -> bool:
            return any(part.base_offset <= offset < part.next_offset for offset in result.offsets)

        def work() -> SearchResult:
            batches = _batches(result.batches)
            parts = self._parts(partition, batches, formats, result.offsets[0], descending=query.newest_first)
            selected = _leading_parts(filter(has_match, parts), query.max_bytes)
            covered = range(min(part.base_offset for part in selected), max(part.next_offset for part in selected))
            offsets = [offset for offset in result.offsets if offset in covered]
            rest = result.offsets[len(offsets) :]
            next_start = rest[0] + int(query.newest_first) if rest else result.next
            return replace(result, offsets=offsets, batches=[part.data for part in selected], next=next_start)

        return await self._run_keeping_input(result.batches, work, peer)

    def _fits_inline(self, data: Buffer) -> bool:
        run = scan_run(data, max_batches=_INLINE_BUDGET // _BATCH_COST + 1)
        parts = min(run.batches, 1 + 2 * (run.size // SMALL_BATCH_BYTES))  # a run may follow each larger batch
        cost = self._inline_cost + len(data) * _BYTE_COST + max(parts * _PART_COST, run.batches * _BATCH_COST)
        if cost > _INLINE_BUDGET or run.attributes & CODEC_MASK:  # the cost of a compressed batch is unknown
            return False
        if not self._inline_cost:
            asyncio.get_running_loop().call_soon(self._reset_inline_cost)
        self._inline_cost = cost
        return True

    def _reset_inline_cost(self) -> None:
        self._inline_cost = 0

    async def _convert_in_thread(
        self,
        read: Read | None,
        reread: Callable[[], Awaitable[Read]],
        work: Callable[[Buffer, int], Read],
        max_bytes: int,
        peer: Peer | None,
    ) -> Read:
        # Free the data while waiting for a job slot. It is read again afterwards.
        if self.is_busy:
            read = None
        async with self._jobs.turn(peer):
            if read is None:
                read = await reread()
            if not len(read.data):
                return read
            converted = await self._run(partial(work, read.data, min(max_bytes, self._response_size_limit())))
        if not isinstance(converted, budget.BudgetLock):
            return converted
        read = None
        # A large job takes no slot of `_jobs`, so that other conversions can continue.
        async with self._large_jobs.turn(peer):
            read = await reread()
            if not len(read.data):
                return read
            return await _run_large(partial(work, read.data, min(max_bytes, self._response_size_limit())))

    async def _run_keeping_input(self, input_buffers: Sequence[Buffer], work: Callable[[], _T], peer: Peer) -> _T:
        """Run `work` in a thread. Its input buffers count towards `_MAX_WAITING_BYTES` until it ends."""
        if self._waiting_bytes >= _MAX_WAITING_BYTES:
            raise BrokerBusy("too many responses are waiting for format conversion; retry with backoff")
        size = sum(map(len, input_buffers))
        self._waiting_bytes += size
        try:
            async with self._jobs.turn(peer):
                converted = await self._run(work)
            return await _run_large(work) if isinstance(converted, budget.BudgetLock) else converted
        finally:
            self._waiting_bytes -= size

    async def _run(self, work: Callable[[], _T]) -> _T | budget.BudgetLock:
        """Run `work` in a thread. Returns the lock `budget.LARGE` if the caller must rerun `work` under that lock."""
        try:
            future = asyncio.get_running_loop().run_in_executor(self._threads, budget.attempt, work)
        except RuntimeError as error:  # after `join`, or if no thread can be started
            raise BrokerBusy(f"records cannot be converted now: {error}") from None
        converted = await future
        return await budget.run_holding(budget.MEDIUM, work) if converted is budget.MEDIUM else converted

    def _convert_forwards(
        self, partition: PartitionId, formats: tuple[int, ...], offset: int, data: Buffer, max_bytes: int
    ) -> ConvertedRead:
        selected = _leading_parts(self._parts_and_runs(partition, data, formats, offset, max_bytes), max_bytes)
        combined = selected[0].data if len(selected) == 1 else b"".join([part.data for part in selected])
        return ConvertedRead(combined, selected[-1].next_offset, sum([part.plain_size for part in selected]))

    def _parts_and_runs(
        self, partition: PartitionId, data: Buffer, formats: tuple[int, ...], start: int, max_bytes: int
    ) -> Iterator[Part]:
        """Like `_parts`, but combine small batches as far as the output fits into `max_bytes`."""
        rest, magic = memoryview(data), _output_format(formats)
        while len(rest):
            parts: Iterable[Part]
            if (run := convert_run(rest, magic, max_bytes)) is not None:
                size, parts = run[0], [run[1]]
            else:
                header = parse_header(rest)
                size, parts = header.size, self._parts_of(partition, header, rest[: header.size], magic, start)
            for part in parts:
                max_bytes -= len(part.data)
                yield part
            rest = rest[size:]

    def _parts(
        self,
        partition: PartitionId,
        batches: Iterable[_Batch],
        formats: tuple[int, ...],
        start: int,
        *,
        descending: bool = False,
    ) -> Iterator[Part]:
        """Convert batches as they are consumed, beginning with the part that has offset `start`."""
        magic = _output_format(formats)
        for header, batch in batches:
            yield from self._parts_of(partition, header, batch, magic, start, descending)

    def _parts_of(
        self,
        partition: PartitionId,
        header: BatchHeader,
        batch: memoryview,
        magic: int,
        start: int,
        descending: bool = False,
    ) -> Iterator[Part]:
        if header.magic == magic:
            error = "the body is not in the format that its header names" if is_mislabeled(batch, header) else ""
            yield Part(header.base_offset, header.next_offset, without_block_checksums(batch), error)
            return
        cursor = min(start, header.last_offset) if descending else max(start, header.base_offset)
        while header.base_offset <= cursor < header.next_offset:
            parts = self._cache.convert(partition, batch, header, magic, cursor, descending)
            if descending:
                yield from [part for part in reversed(parts) if part.base_offset <= cursor]
            else:
                yield from [part for part in parts if part.next_offset > cursor]
            cursor = parts[0].base_offset - 1 if descending else parts[-1].next_offset


def _output_format(formats: tuple[int, ...]) -> int:
    """Return the format of a client that needs conversion, and so reads only one."""
    magic = next((magic for magic in ALL_FORMATS if magic in formats), None)
    if magic is None:
        raise InvalidRequest(f"formats must include 2 or 3, got {list(formats)}")
    return magic


async def _run_large(work: Callable[[], _T]) -> _T:
    return cast(_T, await budget.run_holding(budget.LARGE, work))


def _batches(buffers: Iterable[Buffer]) -> Iterator[_Batch]:
    for data in buffers:
        view = memoryview(data)
        for position, header in iter_headers(view):
            yield header, view[position : position + header.size]


def _leading_parts(parts: Iterable[Part], max_bytes: int) -> list[Part]:
    """Return the leading parts that fit into `max_bytes` and `RESPONSE_BYTES`, but at least one part."""
    selected: list[Part] = []
    plain_size = 0
    for part in parts:
        max_bytes -= len(part.data)
        if selected and (part.error or max_bytes < 0):
            break
        if part.error:
            # The error must be `CorruptLog`: only after that error do FlyQ clients skip to the offset "next".
            raise CorruptLog(
                f"offsets {part.base_offset} to {part.next_offset - 1} cannot be converted to the client's record "
                f"format: {part.error}",
                {"offset": part.base_offset, "next": part.next_offset, "conversion": True}
                | ({"valid": True} if part.exceeds_format else {}),
            )
        selected.append(part)
        plain_size += part.plain_size
        if plain_size >= RESPONSE_BYTES:
            break
    return selected
