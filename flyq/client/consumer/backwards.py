"""Reads records newest first. Only one fetch response per partition is in memory at a time."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Sequence
from functools import partial
from itertools import chain, dropwhile, pairwise

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, list_offsets, raise_first_error, request_leaders
from flyq.client.consumer.decode import read_run
from flyq.client.consumer.formats import request_records
from flyq.client.consumer.merge import Stream, merged
from flyq.client.records import ConsumerRecord
from flyq.client.settings import ConsumerSettings
from flyq.model.errors import CorruptBatch, FlyqError, NotAvailable
from flyq.model.ids import TopicPartition
from flyq.model.limits import KIB
from flyq.model.log_start import overtaking_start
from flyq.model.messages.core import (
    AT_EARLIEST,
    AT_LATEST,
    ONE_BATCH,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchResult,
    error_fields,
)
from flyq.protocol import apis
from flyq.records.header import iter_headers

_MIN_FIRST_FETCH_BYTES, _MAX_FIRST_FETCH_BYTES = 64 * KIB, 256 * KIB
"""The size of a partition's first own fetch, which depends on the wanted records. It doubles with each further one."""
_ASSUMED_RECORD_BYTES = KIB
_MAX_SHARED_PARTITIONS = 64
"""The partitions that are fetched together. A broker reads them in turn, and must respond within one time limit."""
_MAX_SHARED_FETCHES = 2
"""How often a partition gets one batch in a shared fetch. The newest batch is often only a transaction marker."""


class _BackwardReader(Stream):
    """Reads one partition from `end` (exclusive) down to `start`."""

    def __init__(self, settings: ConsumerSettings, tp: TopicPartition, start: int, end: int, count: int) -> None:
        """`count` is the number of records that this partition is expected to supply."""
        super().__init__(tp)
        self.end = end
        self.is_complete = end <= start
        self.fetches = 0
        self._settings = settings
        self._start = start
        self._fetch_bytes = min(max(count * _ASSUMED_RECORD_BYTES, _MIN_FIRST_FETCH_BYTES), _MAX_FIRST_FETCH_BYTES)

    def next_fetch_bytes(self) -> int:
        size = min(self._fetch_bytes, self._settings.max_partition_fetch_bytes)
        self._fetch_bytes = 2 * size
        return size

    def accept(self, data: memoryview) -> None:
        """Take the batches before `end`. Raises `CorruptBatch` unless they are valid, contiguous and reach `end`."""
        headers, end = [header for _, header in iter_headers(data)], self.end
        contiguous = all(previous.next_offset == following.base_offset for previous, following in pairwise(headers))
        if not headers or not contiguous or not headers[-1].base_offset < end <= headers[-1].next_offset:
            raise CorruptBatch(f"{self.tp}: the batches before offset {end} are not contiguous")
        data, runs = data[: sum(header.size for header in headers)], []
        while data:
            records, size, _ = read_run(self.tp, data, self._start, sys.maxsize, self._settings)
            runs.append(records)
            data = data[size:]
        newest_first = chain.from_iterable(map(reversed, reversed(runs)))
        self.put(dropwhile(lambda record: record.offset >= end, newest_first))
        self.end = headers[0].base_offset
        self.is_complete = self.end <= self._start
        self.fetches += 1


async def read_backwards(
    cluster: Cluster, settings: ConsumerSettings, tps: Sequence[TopicPartition], count: int
) -> AsyncIterator[ConsumerRecord]:
    """Yield the last `count` records, newest first: by offset within a partition, by timestamp across partitions.

    Raises `CorruptBatch`, and any error of the offset lookups or fetches.
    """
    ends = await list_offsets(cluster, dict.fromkeys(tps, AT_LATEST), read_uncommitted=settings.read_uncommitted)
    raise_first_error(ends)
    starts = await list_offsets(cluster, dict.fromkeys(tps, AT_EARLIEST))
    raise_first_error(starts)
    readers = []
    for tp in dict.fromkeys(tps):
        start, end = starts[tp], ends[tp]
        if not isinstance(start, FlyqError) and not isinstance(end, FlyqError):
            readers.append(_BackwardReader(settings, tp, start.offset, end.offset, count // len(tps)))
    async for record in merged(readers, partial(_fill, cluster, settings), count, newest_first=True):
        yield record


async def _fill(cluster: Cluster, settings: ConsumerSettings, readers: Sequence[_BackwardReader]) -> None:
    """Fetch until each reader has a record or is complete."""
    for first in range(0, len(readers), _MAX_SHARED_PARTITIONS):
        group = readers[first : first + _MAX_SHARED_PARTITIONS]
        while group := [reader for reader in group if reader.needs_fetch]:
            shared = [reader for reader in group if reader.fetches < _MAX_SHARED_FETCHES]
            await _fetch(cluster, settings, {reader.tp: reader for reader in shared or group[:1]})


async def _fetch(cluster: Cluster, settings: ConsumerSettings, readers: dict[TopicPartition, _BackwardReader]) -> None:
    """Send one request to each leader. A reader for which its response has no room stays unchanged."""
    # To start, the merge needs only the newest record of each partition.
    sizes = {tp: ONE_BATCH if len(readers) > 1 else reader.next_fetch_bytes() for tp, reader in readers.items()}
    batches: dict[TopicPartition, memoryview] = {}

    async def send_request(connection: Connection, leaders: list[LeaderRef]) -> list[FetchResult]:
        parts = [
            FetchPartition(ref.topic_id, ref.tp.partition, readers[ref.tp].end, sizes[ref.tp], ref.leader_epoch)
            for ref in leaders
        ]
        request = FetchRequest(parts, 0, 1, settings.fetch_max_bytes, backwards=True)
        request.read_uncommitted = settings.read_uncommitted
        response, payloads = await request_records(cluster, connection, apis.FETCH, request, FetchResponse)
        results = []
        for ref, result, data in zip(leaders, response.partitions, payloads, strict=True):
            reader = readers[ref.tp]
            if overtaking_start(result, reader.end, backwards=True) is not None:
                reader.is_complete, result = True, FetchResult()
            elif data:
                batches[ref.tp] = data
            elif not result.error and not any(payloads):  # C2
                error = NotAvailable(f"offset {reader.end - 1} is not yet readable on the new leader")
                result = FetchResult(**error_fields(error))
            results.append(result)
        return results

    raise_first_error(await request_leaders(cluster, readers, send_request))
    for tp, data in batches.items():
        readers[tp].accept(data)
