"""How `flyq consume -g -e` detects the end of its partitions."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from flyq.cli.common.offset_spec import From, OffsetSpec
from flyq.cli.consume.group import GroupEnd, check_spec
from flyq.client.consumer.lag import OffsetLag
from flyq.model.errors import UsageError
from flyq.model.ids import TopicPartition

A, B, C = (TopicPartition("t", n) for n in range(3))


class FakeConsumer:
    """Has the positions of its assigned partitions, and the offsets that other members have committed."""

    def __init__(self) -> None:
        self.owned: dict[TopicPartition, int] = {}
        self.others: dict[TopicPartition, int] = {}
        self.next_records: dict[TopicPartition, int] = {}
        self.gone: set[TopicPartition] = set()
        self.requests: list[tuple[TopicPartition, ...]] = []

    @property
    def assignment(self) -> frozenset[TopicPartition]:
        return frozenset(self.owned)

    async def position(self, tp: TopicPartition) -> int:
        if tp in self.gone:
            raise UsageError(f"{tp} is not assigned to this consumer")
        return self.owned[tp]

    async def committed(self, *tps: TopicPartition) -> dict[TopicPartition, Any]:
        self.requests.append(tps)
        return {tp: SimpleNamespace(offset=self.others[tp]) if tp in self.others else None for tp in tps}

    async def measure_lag(self, offsets: Any) -> dict[TopicPartition, OffsetLag]:
        return {tp: OffsetLag(0, 20, 20 - self.next_records.get(tp, offset)) for tp, offset in offsets.items()}


def end_of(consumer: FakeConsumer) -> GroupEnd:
    return GroupEnd(cast(Any, consumer), {A: 0, B: 0, C: 7}, {A: 10, B: 5, C: 7}, consumer.measure_lag)


async def test_another_member_need_not_commit_past_a_final_marker() -> None:
    consumer = FakeConsumer()
    end = end_of(consumer)
    consumer.owned, consumer.others, consumer.next_records = {A: 10}, {B: 2}, {B: 4}
    assert [await end.is_reached() for _ in range(2)] == [False, False]
    consumer.next_records[B] = 5
    assert await end.is_reached()


async def test_progress_of_other_members_comes_from_their_commits() -> None:
    consumer = FakeConsumer()
    end = end_of(consumer)
    assert not await end.is_reached()  # nothing is assigned yet
    consumer.owned = {A: 9}
    consumer.others = {B: 4}
    assert not await end.is_reached()
    consumer.owned[A] = 10
    assert not await end.is_reached()
    consumer.others[B] = 5
    assert await end.is_reached()
    assert consumer.requests[-1] == (B,)  # an empty partition is never waited for


async def test_a_revoked_partition_that_reached_its_end_stays_finished() -> None:
    consumer = FakeConsumer()
    consumer.owned = {A: 10, B: 0}
    end = end_of(consumer)
    assert not await end.is_reached()
    consumer.owned = {B: 5}
    assert await end.is_reached()


async def test_a_partition_that_goes_to_another_member_meanwhile() -> None:
    consumer = FakeConsumer()
    consumer.owned, consumer.gone = {A: 10, B: 5}, {B}
    end = end_of(consumer)
    assert not await end.is_reached()
    consumer.gone.clear()
    assert await end.is_reached()


@pytest.mark.parametrize("kind", list(From))
def test_start_positions_of_a_group(kind: From) -> None:
    if kind in (From.STORED, From.START, From.END):
        check_spec(OffsetSpec(kind))
    else:
        with pytest.raises(UsageError, match="reset-offsets"):
            check_spec(OffsetSpec(kind, 5))
