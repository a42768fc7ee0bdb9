"""Start and stop offsets of `flyq consume -o`, with a fake consumer."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import Any, cast

import pytest

from flyq.cli.common.offset_spec import From, OffsetSpec
from flyq.cli.consume.bounds import find_bounds
from flyq.client.records import ConsumerRecord
from flyq.model.errors import CorruptBatch, OffsetOutOfRange
from flyq.model.ids import TopicPartition

TP = TopicPartition("t", 0)


class FakeConsumer:
    """Logs from 10 to 100, 20 to 200; of the first these records; reading backwards fails below `damage`."""

    def __init__(self, offsets: Iterable[int], damage: int = 0) -> None:
        self.offsets = list(offsets)
        self.damage = damage

    async def beginning_offsets(self, tps: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        return {tp: 10 * (tp.partition + 1) for tp in tps}

    async def end_offsets(self, tps: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        return {tp: 100 * (tp.partition + 1) for tp in tps}

    async def backwards(self, count: int, *tps: TopicPartition) -> AsyncIterator[ConsumerRecord]:
        for offset in self.offsets[::-1][:count]:
            if offset < self.damage:
                raise CorruptBatch("damaged")
            yield ConsumerRecord("t", 0, offset, 0, None, None)


@pytest.mark.parametrize(
    ("offsets", "damage", "expected"),
    [
        (range(10, 100), 0, (95, 100)),
        ([12, 40, 50, 70, 90, 91], 0, (40, 100)),
        ([50, 90], 0, (50, 100)),
        ([], 0, (100, 100)),
        ([40, 50, 99, 100, 101, 102], 0, (50, 103)),  # three arrived after the end offset was requested
        (range(10, 100), 98, (95, 100)),
        ([20, 30, 80, 90], 50, (77, 100)),
        ([11, 12], 12, (10, 100)),
    ],
)
async def test_the_last_five_records(offsets: Iterable[int], damage: int, expected: tuple[int, int]) -> None:
    consumer = cast(Any, FakeConsumer(offsets, damage))
    starts, stops = await find_bounds(consumer, [TP], OffsetSpec(From.LAST, 5), until_end=True)
    assert (starts[TP], stops[TP]) == expected


@pytest.mark.parametrize("until_end", [True, False])
@pytest.mark.parametrize(
    ("offset", "partitions", "wrong"),
    [
        (10, [0], None),
        (100, [0], None),
        (101, [0], 0),
        (9, [0], 0),
        (50, [0, 1], None),
        (15, [0, 1], 1),  # what was there is deleted
        (201, [0, 1], 0),
    ],
)
async def test_an_offset_out_of_range(offset: int, partitions: list[int], wrong: int | None, until_end: bool) -> None:
    tps = [TopicPartition("t", number) for number in partitions]
    finding = find_bounds(cast(Any, FakeConsumer([])), tps, OffsetSpec(From.OFFSET, offset), until_end=until_end)
    if wrong is None:
        assert (await finding)[0] == dict.fromkeys(tps, offset)
        return
    with pytest.raises(
        OffsetOutOfRange, match=f"t-{wrong}: offset {offset} is not in the log, which begins at"
    ) as caught:
        await finding
    assert caught.value.details == {"start": 10 * (wrong + 1), "end": 100 * (wrong + 1)}


async def test_a_start_beyond_the_end_is_an_error_unless_reading_until_the_end() -> None:
    tps, spec = [TP, TopicPartition("t", 1)], OffsetSpec(From.OFFSET, 150)
    starts, stops = await find_bounds(cast(Any, FakeConsumer([])), tps, spec, until_end=True)
    assert (starts[TP], stops[TP]) == (150, 100)  # nothing is read of it
    with pytest.raises(OffsetOutOfRange, match="t-0: offset 150"):
        await find_bounds(cast(Any, FakeConsumer([])), tps, spec, until_end=False)
