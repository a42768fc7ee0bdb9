"""Recompresses and timestamps produced batches, as `compression.type` and `message.timestamp.type` require."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

from flyq.broker.services.context import LogContext
from flyq.broker.services.served_partitions import Appended, Batches, ServedPartition
from flyq.model.errors import FlyqError, RecordTooLarge
from flyq.model.limits import MAX_BATCH_BYTES, MAX_REWRITTEN_BYTES
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.decoding import budget
from flyq.records.header import HEADER_SIZE, TIMESTAMP_LOG_APPEND, parse_header
from flyq.records.rewriting.stored_form import needs_rewrite, rewrite
from flyq.replica.readable import stored_read

_MAX_CONCURRENT_REWRITES = 2


class AppendedWithTimes(NamedTuple):
    """The outcome of an append (`Appended`), plus each batch's log append time, or -1 where that is unknown."""

    base_offset: int
    next_offset: int
    offsets: Sequence[int]
    has_duplicates: bool
    append_times: list[int]


class BatchRewriter:
    """Rewrites batches, with a separate limit on the memory that the results use.

    Rewritten batches are outside the request memory budget and can be far larger than their request. A new rewrite
    therefore waits while earlier results that are not yet appended total `MAX_REWRITTEN_BYTES` or more.
    """

    def __init__(self, context: LogContext) -> None:
        self._context = context
        self._jobs = asyncio.Semaphore(_MAX_CONCURRENT_REWRITES)
        self._rewritten_bytes = 0
        self._memory_freed = asyncio.Event()

    @asynccontextmanager
    async def rewritten(
        self, config: TopicConfig, data: memoryview, batches: Batches
    ) -> AsyncIterator[tuple[memoryview, Batches]]:
        """Provide the bytes and headers to append. The bytes count towards `MAX_REWRITTEN_BYTES` until the block ends.

        Enter the block only after the partition's earlier requests were appended, so that append times follow offset
        order and no request holds memory while it waits for another. Raises `RecordTooLarge` and `BrokerBusy`.
        """
        async with self._jobs:
            while self._rewritten_bytes >= MAX_REWRITTEN_BYTES:
                self._memory_freed.clear()
                await self._memory_freed.wait()
            data, batches = await self._rewrite(config, data, batches)
        self._rewritten_bytes += len(data)
        try:
            yield data, batches
        finally:
            self._rewritten_bytes -= len(data)
            self._memory_freed.set()

    async def _rewrite(self, config: TopicConfig, data: memoryview, batches: Batches) -> tuple[memoryview, Batches]:
        now_ms, result = self._context.wall_ms(), bytearray()
        headers: Batches = []
        for position, header in batches:
            batch: memoryview | bytearray = data[position : position + header.size]
            if needs_rewrite(config, header):
                batch = await budget.run(
                    self._context.workers, partial(rewrite, batch, header, config, now_ms), produce=True
                )
            if len(result) + len(batch) > max(MAX_BATCH_BYTES, len(data)):
                raise RecordTooLarge(
                    f"with the topic's compression.type={config.compression_type}, the batches for one partition "
                    f"exceed {MAX_BATCH_BYTES} bytes; send fewer in one request"
                )
            headers.append((len(result), parse_header(batch)))
            result += batch
        return memoryview(result), headers


async def with_append_times(partition: ServedPartition, batches: Batches, outcome: Appended) -> AppendedWithTimes:
    """Add the append times to the outcome of rewritten `batches`. A duplicate gets the time of the original batch."""
    times, offset = [], outcome.base_offset
    for index, (_, header) in enumerate(batches):
        offset = outcome.offsets[index] if outcome.offsets else offset
        times.append(await _stored_time(partition, offset) if outcome.has_duplicates else header.max_timestamp)
        offset += header.record_count
    return AppendedWithTimes(outcome.base_offset, outcome.next_offset, outcome.offsets, outcome.has_duplicates, times)


async def _stored_time(partition: ServedPartition, offset: int) -> int:
    try:
        header = parse_header((await stored_read(partition.read(offset, HEADER_SIZE, -1, -1, committed=False))).data)
    except FlyqError:  # the write has succeeded, even if its records are already deleted
        return -1
    return header.max_timestamp if header.attributes & TIMESTAMP_LOG_APPEND else -1
