"""The benchmark of catching up, at a small size. Only its count of bytes is checked, which does not depend on speed."""

import pytest

from bench.catch_up import Row, measure
from bench.source_tree import ROOT

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize(
    "row",
    [Row(20, 20, restarts=True, flush_seconds=0.1), Row(10, 4, bytes_per_second=12.5e6, round_trip=0.01)],
    ids=["return", "move"],
)
async def test_a_broker_receives_each_missing_byte_once(row, tmp_path):
    assert 1 <= (await measure(row, ROOT, tmp_path)).received_per_byte < 1.1
