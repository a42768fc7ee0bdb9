"""A partition in memory, for tests of request handlers."""

from __future__ import annotations

import asyncio
from typing import Any

from flyq.model.errors import OffsetOutOfRange
from flyq.model.ids import PartitionId
from flyq.model.reports.retention_notice import size_from
from flyq.model.settings.topic_config import TopicConfig
from flyq.replica.core.outputs import WriteOutcome
from flyq.replica.readable import StoredBatches, StoredRead
from flyq.replica.waiters import Watchers


class FakePartition:
    """Its log is a list of byte strings, one record each."""

    def __init__(self, topic_id: int = 1, number: int = 0, topic: str = "orders", **config: Any) -> None:
        self.id = PartitionId(topic_id, number)
        self.topic = topic
        self.config = TopicConfig(**config)
        self.leader_epoch = 1
        self.damage = ""
        self.has_transactions = False
        self.is_aborted: Any = None
        self.lease_held = True
        self.records: list[bytes] = []
        self.high_watermark = 0
        self.log_start_offset = self.local_start_offset = 0
        self.remote_log = None
        self.segments: list[Any] = []
        self.produced: list[tuple[bytes, int]] = []
        self.pending: list[asyncio.Future[Any]] = []
        self.responds_later = False
        self.cold: asyncio.Future[Any] | None = None
        self.reads: list[tuple[int, int]] = []
        self.watchers = Watchers()

    @property
    def log_end_offset(self) -> int:
        return len(self.records)

    @property
    def last_stable_offset(self) -> int:
        return self.high_watermark

    def data_identity(self, offset: int) -> object:
        return self

    def size_from(self, offset: int) -> float:
        return size_from(self.segments, offset)

    def check_restored(self) -> None:
        pass

    def latest_offset(self, committed: bool = True) -> int:
        return self.high_watermark

    def check_produce(self, size: int, batches: Any, acks: int, leader_epoch: int) -> None:
        pass

    def produce(
        self, data: memoryview, batches: Any, acks: int, epoch: int, may_defer: bool = False, receiver: Any = None
    ) -> Any:
        base = len(self.produced)
        self.produced.append((bytes(data), acks))
        if not self.responds_later:
            outcome = WriteOutcome(None, base, base + 1)
            return outcome if receiver is None else receiver.complete(outcome)
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.pending.append(future)
        if receiver is None:
            return future
        future.add_done_callback(lambda _: receiver.complete(_as_outcome(future)))
        return None

    def append(self, *records: bytes) -> None:
        self.records += records
        self.high_watermark = len(self.records)
        self.watchers.advanced(self.last_stable_offset, self.high_watermark)

    def check_read(self, offset: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> int:
        if not self.log_start_offset <= offset <= len(self.records):
            raise OffsetOutOfRange(f"{offset}")
        return self.last_stable_offset if committed else self.high_watermark

    def large_batch_size(self, offset: int) -> int:
        return 0

    def read(self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> Any:
        self.reads.append((offset, max_bytes))
        self.check_read(offset, leader_epoch, last_epoch, committed)
        if self.cold is not None:
            cold, self.cold = self.cold, None
            return cold
        data, at = b"", offset
        while at < self.high_watermark and (not data or len(data) + len(self.records[at]) <= max_bytes):
            data += self.records[at]
            at += 1
        return StoredRead(data, at, self.is_aborted)

    async def read_backwards(
        self, before: int, max_bytes: int, leader_epoch: int, committed: bool = True, peer: Any = None
    ) -> Any:
        self.reads.append((before, max_bytes))
        if not self.log_start_offset <= before <= len(self.records):
            raise OffsetOutOfRange(f"{before}")
        batches = StoredBatches(self.records[max(0, before - 2) : before])
        batches.is_aborted = self.is_aborted
        return batches


def _as_outcome(done: asyncio.Future[Any]) -> WriteOutcome:
    if (error := done.exception()) is not None:
        return WriteOutcome(None, error=error)
    return WriteOutcome(None, done.result().base_offset, done.result().next_offset)
