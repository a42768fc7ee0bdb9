"""The check of the compacted table detects each anomaly. No cluster is needed."""

from __future__ import annotations

import pytest

from tests.chaos.table import Expected


@pytest.mark.parametrize(
    ("final", "violations"),
    [
        pytest.param({b"a": b"2", b"b": None}, 0, id="correct"),
        pytest.param({b"a": b"3"}, 0, id="a failed write took effect"),
        pytest.param({}, 1, id="lost"),
        pytest.param({b"a": b"1"}, 1, id="stale"),
        pytest.param({b"a": b"2", b"b": b"1"}, 1, id="not deleted"),
        pytest.param({b"a": b"2", b"c": b"1"}, 1, id="aborted"),
    ],
)
def test_each_key_must_have_its_last_value(final: dict[bytes, bytes | None], violations: int) -> None:
    expected = Expected()
    expected.unknown(b"a", b"3")
    for key, value in [(b"a", b"1"), (b"a", b"2"), (b"b", b"1"), (b"b", None)]:
        expected.acknowledged(key, value)
    assert len(expected.violations(final)) == violations
