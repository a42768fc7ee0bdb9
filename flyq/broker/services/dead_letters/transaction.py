"""The transactions of one request, with the broker as the user's producer.

All requests for a topic use one transactional ID, so each aborts what a crashed one has left open. A commit names the
stored offsets that it replaces, so two requests cannot settle the same letter or overwrite each other's progress.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from typing import NamedTuple

from flyq.broker.services.dead_letters.calls import TIMEOUT_MS, Calls
from flyq.model.dead_letters import DEAD_LETTER_GROUP, Settled, transactional_id_of
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.messages import core as m
from flyq.model.messages import transaction as t
from flyq.model.messages.dead_letters import ReplayedRecords
from flyq.model.messages.offset import OffsetCommitPartition, OffsetCommitRequest
from flyq.records.builder import BatchBuilder, mark_transactional
from flyq.records.formats.compression import codec_number
from flyq.records.header import stamp_producer
from flyq.records.message import Headers

TRANSACTION_TIMEOUT_MS = 30_000
"""If the broker dies, its open transaction delays the destination's readers this long, or until the next request."""
_ABORT_SECONDS = 2.0


class Send(NamedTuple):
    """A record to write, and the ID of the letter that supplies it."""

    letter: str
    topic: m.TopicInfo
    partition: int
    key: bytes | None
    value: bytes | None
    headers: Headers
    timestamp: int

    @property
    def target(self) -> PartitionId:
        return PartitionId(self.topic.topic_id, self.partition)


class Batch(NamedTuple):
    sends: list[Send]
    data: bytearray


def build_batches(sends: Iterable[Send]) -> list[list[Batch]]:
    """Return each partition's batches in order. It can take long, so call it in a thread."""
    by_partition: dict[tuple[str, int], list[Send]] = defaultdict(list)
    for send in sends:
        by_partition[send.topic.name, send.partition].append(send)
    return list(map(_batches, by_partition.values()))


def _batches(sends: list[Send]) -> list[Batch]:
    builder, limit = BatchBuilder(), sends[0].topic.max_message_bytes
    for send in sends:
        builder.append(send.key, send.value, send.headers, send.timestamp)
    if builder.size <= limit:
        return [Batch(sends, builder.build())]
    if len(sends) == 1:  # the original may have fitted into its topic only because it was compressed
        return [Batch(sends, builder.build(codec_number("zstd")))]
    return _batches(sends[: len(sends) // 2]) + _batches(sends[len(sends) // 2 :])


class Transaction:
    """Call `add`, `write` and then `commit` or `abort`, any number of times."""

    def __init__(self, calls: Calls, topic: str, max_timeout_ms: int) -> None:
        self._calls, self._topic, self._id = calls, topic, transactional_id_of(topic)
        self._timeout_ms = min(TRANSACTION_TIMEOUT_MS, max_timeout_ms)
        self._producer: tuple[int, int] | None = None
        self._sequences: Counter[PartitionId] = Counter()
        self._is_open = False

    async def add(self, partitions: Iterable[PartitionId]) -> None:
        """Add all partitions with one Raft command."""
        if self._producer is None:
            init = t.InitTransactionsRequest(self._id, self._timeout_ms, awaited_topic=self._topic)
            self._continue_with(await self._calls(init, t.TransactionResponse))
        assert self._producer is not None
        self._is_open = True
        refs = [m.PartitionRef(*partition) for partition in sorted(set(partitions))]
        await self._calls(t.AddPartitionsToTransactionRequest(self._id, *self._producer, refs), t.TransactionResponse)

    async def write(self, partitions: Sequence[Sequence[Batch]]) -> list[ReplayedRecords]:
        """Write the result of `build_batches`, and return the records' positions."""
        written = []
        # A request has one batch for each partition, so that a leader recognizes all of a repeated request.
        for row in zip_longest(*partitions):
            batches = [batch for batch in row if batch is not None]
            for batch, result in zip(batches, await self._produce(batches), strict=True):
                first, ids = batch.sends[0], [send.letter for send in batch.sends]
                written.append(ReplayedRecords(first.topic.name, first.partition, result.base_offset, ids))
        return written

    async def _produce(self, batches: Sequence[Batch]) -> list[m.ProduceResult]:
        assert self._producer is not None
        for sends, data in batches:
            mark_transactional(data)
            stamp_producer(data, *self._producer, self._sequences[sends[0].target])
            self._sequences[sends[0].target] += len(sends)
        partitions = [m.ProducePartition(*sends[0].target, len(data)) for sends, data in batches]
        request = m.ProduceRequest(partitions, timeout_ms=TIMEOUT_MS, transactional_id=self._id)
        payload = partial(bytearray().join, [batch.data for batch in batches])
        return (await self._calls(request, m.ProduceResponse, payload)).partitions

    async def commit(self, topic_id: int, states: Mapping[int, tuple[Settled, int]]) -> int:
        """Commit with each partition's new state and the Raft index of its old one. Return the new index."""
        offsets = [
            OffsetCommitPartition(topic_id, partition, state.offset, metadata=state.metadata(), previous=index)
            for partition, (state, index) in states.items()
        ]
        return await self._end(True, [OffsetCommitRequest(DEAD_LETTER_GROUP, secrets.token_bytes(16), 0, 1, offsets)])

    async def abort(self) -> None:
        """Abort the open transaction, if any. If that fails, its timeout or the next request does."""
        if self._is_open:
            with suppress(FlyqError, TimeoutError):
                async with asyncio.timeout(_ABORT_SECONDS):
                    await self._end(False, [])

    async def _end(self, commit: bool, offsets: list[OffsetCommitRequest]) -> int:
        assert self._producer is not None
        request = t.EndTransactionRequest(self._id, *self._producer, commit, offsets=offsets, timeout_ms=TIMEOUT_MS)
        self._continue_with(response := await self._calls(request, t.TransactionResponse))
        return response.index

    def _continue_with(self, response: t.TransactionResponse) -> None:
        self._producer, self._is_open = (response.producer_id, response.producer_epoch), False
        self._sequences.clear()
