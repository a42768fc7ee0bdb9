"""The memory limit of all secondary indexes together."""

from __future__ import annotations

from flyq.replica.maintenance.index_memory import IndexMemory


class Index:
    def __init__(self, size: int) -> None:
        self.size, self.measured, self.spills = size, 0, 0

    @property
    def memory(self) -> int:
        self.measured += 1
        return self.size

    def spill(self, pace: object) -> None:
        self.size, self.spills = 0, self.spills + 1


def counted(sizes: list[int], limit: int) -> tuple[IndexMemory, dict[int, Index]]:
    indexes = dict(enumerate(map(Index, sizes)))
    memory = IndexMemory(indexes, limit)
    for partition in indexes:
        memory.measure(partition)
    return memory, indexes


def test_the_largest_indexes_are_written_and_no_other_is_visited() -> None:
    memory, indexes = counted([10, 50, 20, 40], limit=30)
    memory.enforce_limit(id)
    assert [index.spills for index in indexes.values()] == [0, 1, 0, 1]
    assert indexes[0].measured == indexes[2].measured == 1


def test_memory_that_was_freed_otherwise_causes_no_write() -> None:
    memory, indexes = counted([10, 50, 40, 5], limit=11)
    indexes[1].size = 1
    del indexes[2], indexes[3]
    memory.keep_only({0, 1, 2})
    memory.enforce_limit(id)
    assert [index.spills for index in indexes.values()] == [0, 0]
