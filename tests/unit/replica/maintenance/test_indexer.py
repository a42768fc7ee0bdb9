"""The indexer's scan for partitions that have work."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

from flyq.host.pacing import ITEMS_PER_TURN
from flyq.replica.maintenance.indexer import Indexer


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
