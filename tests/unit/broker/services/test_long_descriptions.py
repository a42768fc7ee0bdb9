"""Descriptions of many partitions let other requests run meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from unittest.mock import Mock

import pytest

from flyq.broker.services.admin import indexes, partitions
from flyq.host.concurrency.pacing import ITEMS_PER_TURN
from flyq.model.messages.cluster import DescribePartitionsRequest
from flyq.model.messages.core import PartitionRef
from flyq.model.messages.index import DescribeIndexesRequest

COUNT = 2 * ITEMS_PER_TURN


async def calls_by_turn(describe: Mock, handling: Awaitable[object]) -> list[int]:
    task, counts = asyncio.ensure_future(handling), []
    while not task.done():
        await asyncio.sleep(0)
        counts.append(describe.call_count)
    await task
    return counts


async def test_describe_indexes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(indexes, "_describe", describe := Mock(return_value=[]))
    request = Mock(message=DescribeIndexesRequest([PartitionRef(1, number) for number in range(COUNT)]))
    assert await calls_by_turn(describe, indexes.describe_indexes(Mock(), request)) == [ITEMS_PER_TURN, COUNT]


async def test_describe_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitions, "_describe", describe := Mock(return_value=None))
    monkeypatch.setattr(partitions, "select_partitions", Mock(return_value=[(None, None)] * COUNT))
    request = Mock(message=DescribePartitionsRequest(unhealthy_only=True))
    assert await calls_by_turn(describe, partitions.describe_partitions(Mock(), request)) == [ITEMS_PER_TURN, COUNT]
