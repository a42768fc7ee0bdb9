"""The benchmark of browsing runs. Speeds are not checked."""

from argparse import Namespace
from pathlib import Path

import pytest

from bench.browsing import HEADER, measure


@pytest.mark.slow
async def test_every_row_is_measured(tmp_path: Path) -> None:
    rows = await measure(Namespace(records=200, turns=1), tmp_path)
    assert [len(row) for row in rows] == [len(HEADER)] * 4
    assert all(float(row[-1].replace(",", "")) > 0 for row in rows)
