"""Reads partitions to their present end."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import flyq
from flyq.model.ids import TopicPartition


async def read_to_end(
    consumer: flyq.Consumer, tps: Collection[TopicPartition], timeout: float
) -> list[flyq.ConsumerRecord]:
    """Return the records from the consumer's positions to at least the present end. Raises `TimeoutError`."""
    records: list[flyq.ConsumerRecord] = []
    async with asyncio.timeout(timeout):
        ends = await consumer.end_offsets(tps)
        while any([await consumer.position(tp) < end for tp, end in ends.items()]):
            for polled in (await consumer.getmany(timeout_ms=100)).values():
                records += polled
    return records
