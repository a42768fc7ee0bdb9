"""Each row of the benchmark of uses runs, and checks its results. Speeds are not checked."""

from argparse import Namespace

import pytest

from bench.uses.__main__ import HEADER, ROWS, measure

WITH_SCHEMAS = ("send-", "consume-", "produce-")


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.heavy if name.startswith(WITH_SCHEMAS) else pytest.mark.slow)
        for name in ROWS
    ],
)
async def test_the_row_is_measured(name, tmp_path):
    row = dict(zip(HEADER, await measure(name, Namespace(scale=0.001, turns=1), tmp_path), strict=True))
    assert float(row["Ratio"].replace(",", "")) > 0
