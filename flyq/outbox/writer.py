"""Writes rows and their checkpoint in one FlyQ transaction, without waiting for partitions that cannot take them."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Self

from flyq.client import tracing
from flyq.client.api import Client
from flyq.client.producer.batch import Delivery
from flyq.client.producer.transactions.writer import TransactionalWriter
from flyq.model.errors import DeliveryTimeout
from flyq.model.ids import TopicPartition
from flyq.outbox.checkpoint import Checkpoint, checkpoint_key
from flyq.outbox.rows import DecodedRow

_CHECK_MS = 500


class PartitionsUnavailable(Exception):
    """The transaction was aborted, because writes to these partitions failed."""

    def __init__(self, reasons: dict[TopicPartition, str]) -> None:
        self.reasons = reasons


class BatchWriter:
    """Entering it fences the previous relay, and waits until that relay's last checkpoint is readable."""

    def __init__(self, client: Client, name: str) -> None:
        self._name = name
        self._producer = client.producer(transactional_id=name)
        assert isinstance(self._producer._writer, TransactionalWriter)
        self._writer = self._producer._writer
        self._writer.driver.awaited_topic = name  # the last transaction may include a partition that is now offline

    async def __aenter__(self) -> Self:
        await self._producer.__aenter__()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._producer.aclose()

    async def commit(self, checkpoint: Checkpoint, rows: Sequence[tuple[DecodedRow, int | None]] = ()) -> None:
        """Write rows, each with its partition or None. Raises `PartitionsUnavailable` or `FlyqError`."""
        producer, tracer = self._producer, tracing.active()
        key = checkpoint_key(checkpoint.location)
        async with producer.transaction():
            with tracer.suppressed() if tracer else contextlib.nullcontext():
                first = await producer.send(
                    self._name, checkpoint.value(), key=key, headers=checkpoint.headers(), partition=0
                )
            for (row, _, headers), partition in rows:
                await producer.send(row.topic, row.value, key=row.key, headers=headers, partition=partition)
            await self._flush(first)

    async def _flush(self, checkpoint: Delivery) -> None:
        """Wait for slow writes, as under a quota. Wait for failing writes only as long as the checkpoint fails too."""
        while True:
            had_checkpoint = checkpoint.done
            with contextlib.suppress(DeliveryTimeout):
                return await self._producer.flush(_CHECK_MS)
            if had_checkpoint and (reasons := self._writer.accumulator.failing_partitions()):
                raise PartitionsUnavailable(reasons)
