"""Extends a FlyQ client's read to the next record if the read found only empty batches.

Compaction leaves empty batches behind, and so does hiding transaction markers and aborted records (T10). For Kafka
clients, see `gaps.py`.
"""

from __future__ import annotations

import asyncio
from functools import partial

from flyq.broker.services.fetch.source import FetchSource
from flyq.broker.services.reads.converter import ConvertedRead
from flyq.broker.services.reads.disk_reads import DiskRead
from flyq.broker.services.reads.visible_reads import Reader, await_read
from flyq.broker.services.served_partitions import Read
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy, FlyqError
from flyq.model.limits import KIB
from flyq.model.messages.core import NO_EPOCH
from flyq.model.request import Peer
from flyq.records.header import HEADER_SIZE, NO_PRODUCER, BatchHeader, iter_headers
from flyq.records.isolation.visibility import MAX_SPAN
from flyq.records.rewriting.rewrite import emptied_batch
from flyq.remote.cache import Download
from flyq.replica.readable import ReadablePartition

_SCAN_BYTES = 64 * KIB
_MAX_SCANS = 64
"""Limits the reads, because the request would otherwise time out in a large aborted transaction."""
_MAX_UNMERGED_BATCHES = 4
"""Empty batches beyond this count are merged, so that they take little of the response."""
_NO_RECORDS = bytes(4)
"""A record count of zero. The count is the last field of a batch header."""


def has_no_records(data: Buffer) -> bool:
    """Return whether `data` holds at least one batch and all of its batches are empty."""
    if data[HEADER_SIZE - 4 : HEADER_SIZE] != _NO_RECORDS:
        return False
    return not any(header.record_count for _, header in iter_headers(data))


async def read_to_records(
    first: Read, source: FetchSource, partition: ReadablePartition, reader: Reader, max_bytes: int, peer: Peer
) -> Read:
    """Extend `first`, a read that found only empty batches, up to and including the next batch that has records.

    That batch is included even if it exceeds `max_bytes`; later batches are included if they fit.
    If a read fails or is slow, only empty batches are returned, and the next fetch gets its error or its records.
    """
    read = partial(_read, source, partition, reader, peer)
    empty: list[BatchHeader] = []
    result, scans = first, 0
    try:
        while len(result.data):
            for _, header in iter_headers(result.data):
                if header.record_count:
                    empty_bytes = _encoded(empty)
                    result = await read(header.base_offset, max(max_bytes - len(empty_bytes), 0))
                    plain_size = result.plain_size if isinstance(result, ConvertedRead) else 0
                    return ConvertedRead(b"".join((empty_bytes, result.data)), result.next_offset, plain_size)
                _append(empty, header)
            if (scans := scans + 1) > _MAX_SCANS:
                break
            await asyncio.sleep(0)
            result = await read(result.next_offset, _SCAN_BYTES)
    except FlyqError:
        pass
    return ConvertedRead(_encoded(empty), empty[-1].next_offset, 0)


async def _read(
    source: FetchSource, partition: ReadablePartition, reader: Reader, peer: Peer, offset: int, size: int
) -> Read:
    converter = source.converter
    result = await converter.pacer.run(
        partial(converter.read, partition, reader, offset, size, NO_EPOCH, NO_EPOCH, peer)
    )
    if isinstance(result, Download):
        raise BrokerBusy("the records are being downloaded")
    if isinstance(result, DiskRead):
        if (shared := source.disk_reads.share(result, may_start=True)) is not None:
            await asyncio.shield(shared.done_or_slow)
        if shared is None or not shared.future.done():
            raise BrokerBusy("the disk is slow")
        result = await converter.pacer.run(partial(converter.finish, shared, partition, reader, offset, size, peer))
    return await await_read(result)


def _append(empty: list[BatchHeader], header: BatchHeader) -> None:
    if len(empty) >= _MAX_UNMERGED_BATCHES and header.next_offset - empty[-1].base_offset <= MAX_SPAN:
        base = empty.pop().base_offset
        header = header._replace(
            base_offset=base,
            last_offset_delta=header.last_offset - base,
            producer_id=NO_PRODUCER,
            producer_epoch=-1,
            base_sequence=-1,
        )
    empty.append(header)


def _encoded(empty: list[BatchHeader]) -> bytes:
    return b"".join(map(emptied_batch, empty))
