"""The mapping of errors to exit codes."""

from __future__ import annotations

import pytest

from flyq.model import errors as e
from flyq.program.exit_codes import MEANINGS, exit_code_of, exit_code_of_many


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (e.UnknownTopic(), 4), (e.UnknownPartition(), 4), (e.UnknownTopicId(), 4), (e.UnknownGroup(), 4),
        (e.UnknownMember(), 4), (e.GroupHasMembers(), 1),
        (e.BrokerUnreachable(), 5), (e.ConnectionLost(), 5), (e.RequestTimedOut(), 5), (e.DeliveryTimeout(), 5),
        (e.NotUpgraded(), 5), (e.ConfigError(), 2), (e.UsageError(), 2), (e.InvalidName(), 2), (e.InvalidConfig(), 2),
        (e.TopicExists(), 1), (e.StorageFull(), 1), (e.CorruptBatch(), 1), (e.FlyqError(), 1),
    ],
)  # fmt: skip
def test_codes_are_stable(error: e.FlyqError, code: int) -> None:
    assert exit_code_of(error) == code


def test_every_error_of_the_table_has_a_listed_code() -> None:
    assert {exit_code_of(cls()) for cls in e.error_table().values()} <= set(MEANINGS)
    assert list(MEANINGS) == [0, 1, 2, 3, 4, 5, 10, 130]


def test_several_items() -> None:
    assert exit_code_of_many([None, None]) == 0
    assert exit_code_of_many([]) == 0
    assert exit_code_of_many([None, e.UnknownTopic()]) == 3
    assert exit_code_of_many([e.UnknownTopic(), e.TopicExists()]) == 4
