"""The outbox workload's checker finds each anomaly."""

import pytest

from tests.chaos.outbox.check import KEYLESS, check


@pytest.mark.parametrize(
    ("key", "values", "kinds"),
    [
        ("k", [1, 2], []),
        ("k", [1], ["lost"]),
        ("k", [1, 1, 2], ["duplicate"]),
        ("k", [0, 1, 2], ["uncommitted"]),
        ("k", [2, 1], ["reordered"]),
        (KEYLESS, [2, 1], []),
    ],
)
def test_anomalies(key, values, kinds):
    assert [line.partition(":")[0] for line in check({("t", key): 2}, {("t", key): values})] == kinds
