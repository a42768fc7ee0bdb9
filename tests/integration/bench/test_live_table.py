"""The benchmark of tables runs, and checks its results. Speeds are not checked."""

import pytest

from bench.live_table import HEADER, measure


@pytest.mark.heavy
async def test_every_row_is_measured(tmp_path):
    rows = await measure(tmp_path, count=20, turns=1)
    assert [len(row) for row in rows] == [len(HEADER)] * 5
    assert all(float(row[1].replace(",", "")) > 0 for row in rows[:-1])
