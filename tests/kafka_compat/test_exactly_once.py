"""The check of the exactly-once applications must notice wrong output."""

from __future__ import annotations

import pytest

from tests.kafka_compat.exactly_once import Output, violations

FIRST, SECOND = ("w0", 1, 0), ("w1", 1, 1)


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ([FIRST, SECOND], []),
        ([FIRST], ["1 lost"]),
        ([FIRST, SECOND, ("w1", 2, 1)], ["1 repeated or unknown"]),
        ([FIRST, ("w1", 2, 1)], ["1 miscounted"]),
    ],
)
def test_lost_repeated_and_miscounted_records_are_found(output: Output, expected: list[str]) -> None:
    assert [text.partition(":")[0] for text in violations(2, output)] == expected
