"""Retry backoff, and which errors are retriable."""

from __future__ import annotations

from random import Random

import pytest

from flyq.client.retry import Retry
from flyq.model.errors import UsageError


def test_pauses_double_up_to_the_longest() -> None:
    retry = Retry(attempts=8, backoff="1s..10s")
    for attempt, wanted in enumerate((1, 2, 4, 8, 10, 10, 10), 1):
        pauses = [retry.pause(attempt, Random(seed)) for seed in range(50)]
        assert 0.8 * wanted <= min(pauses) < wanted < max(pauses) <= 1.2 * wanted
    assert retry.pause(10**9, Random(1)) <= 12
    assert Retry(backoff="250ms").bounds() == (0.25, 0.25)


def test_retriable_errors() -> None:
    retry = Retry(attempts=2, on=(OSError, ValueError))
    assert retry.may_follow(1, ConnectionError())
    assert not retry.may_follow(2, ConnectionError())
    assert not retry.may_follow(1, KeyError())


@pytest.mark.parametrize(
    "wrong", [{"attempts": 0}, {"attempts": 1.5}, {"backoff": ""}, {"backoff": "2s..1s"}, {"backoff": "1s..x"}]
)
def test_bad_values(wrong: dict[str, object]) -> None:
    with pytest.raises(UsageError):
        Retry(**wrong)  # type: ignore[arg-type]
