"""The indexer's scan for partitions that have work."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flyq.host.concurrency.pacing import ITEMS_PER_TURN
from flyq.host.os_filesystem import OsFileSystem
from flyq.replica.maintenance import indexer as indexer_module
from flyq.replica.maintenance.indexer import Indexer
from tests.support.replica.partitions import Bench, produce


async def test_a_scan_of_many_partitions_lets_other_tasks_run() -> None:
    visited: set[int] = set()

    class Damaged:
        """A partition that is never due."""

        replica = SimpleNamespace(damage="corrupt")

        def __init__(self, number: int) -> None:
            self.id = number

        @property
        def config(self) -> SimpleNamespace:
            visited.add(self.id)
            return SimpleNamespace(index_secondary="")

    partitions = [Damaged(number) for number in range(3 * ITEMS_PER_TURN)]
    indexer = Indexer(Mock(), Mock())
    indexer.start(lambda: partitions)
    counts = []
    try:
        while len(visited) < len(partitions):
            await asyncio.sleep(0)
            counts.append(len(visited))
    finally:
        await indexer.stop()
    assert ITEMS_PER_TURN in counts


async def test_only_partitions_with_new_records_are_visited(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(indexer_module, "IDLE_SECONDS", 0.001)
    monkeypatch.setattr(indexer_module, "SCAN_SECONDS", 3600)
    idle, busy = partitions = [await bench.partition(index_secondary="key") for _ in range(2)]
    indexer = Indexer(bench.context, OsFileSystem())

    async def write_and_index() -> None:
        produce(busy, [b"value"], acks=0)
        while indexer.lookups.index_of(busy.log).indexed_to("key") < busy.log_end_offset:  # noqa: ASYNC110
            await asyncio.sleep(0.001)

    indexer.start(lambda: partitions)
    try:
        for _ in range(3):
            await write_and_index()
        indexer.lookups.indexes[idle.id] = spy = Mock(log=idle.log, discard_count=0, memory=0)
        for _ in range(3):
            await write_and_index()
    finally:
        await indexer.stop()
    assert not spy.mock_calls
