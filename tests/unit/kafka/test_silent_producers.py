"""When a coordinator wakes producers that may have stalled."""

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from flyq.kafka.silent_producers import SilentProducers
from flyq.metadata.image.group_image import OffsetsPartition
from flyq.metadata.image.transaction_image import Ending, PendingOffset, TransactionState

OPEN = TransactionState(b"id", 7, 0, 10_000, opened=5)
ALL_ATTEMPTS = [2, 6, 14, 30, 62]


def image(coordinator: int = 1, **changes: Any) -> Mock:
    state, partition = replace(OPEN, **changes), OffsetsPartition(0, coordinator, 1)
    return Mock(
        groups=Mock(partitions=[partition], partition_of=lambda _: partition),
        transactions=Mock(get=lambda _: state, open_transactions=lambda: [state] if state.opened else []),
    )


def wake_times(first: Mock, later: Mock) -> list[int]:
    producers = SilentProducers(1)
    return [now for now in range(300) if producers.due(later if now else first, now)]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ALL_ATTEMPTS),
        ({"opened": 0, "ended": Ending("timeout", 7, 0)}, ALL_ATTEMPTS),
        ({"opened": 0, "ended": Ending("commit", 7, 0)}, []),
        ({"opened": 9}, []),
        ({"offsets": {(b"g", 1, 0): PendingOffset(1, 0, b"", 6, 0)}}, []),
    ],
)
def test_attempts_end_when_the_producer_continues(changes: dict[str, Any], expected: list[int]) -> None:
    assert wake_times(image(), image(**changes)) == expected


def test_only_inherited_transactions_are_watched() -> None:
    assert wake_times(image(2), image(1)) == [1 + time for time in ALL_ATTEMPTS]
    assert not wake_times(image(2), image(2))
    assert not wake_times(image(opened=0), image())
