"""Each row of the benchmark of uses runs, and checks its results. Speeds are not checked."""

from argparse import Namespace

import pytest

from bench.uses.__main__ import HEADER, ROWS, measure

RUN_IN_CI = ("outbox", "describe", "polars")
"""Each row starts a broker, so the others run nightly."""


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.slow if name in RUN_IN_CI else pytest.mark.heavy) for name in ROWS],
)
async def test_the_row_is_measured(name, tmp_path):
    row = dict(zip(HEADER, await measure(name, Namespace(scale=0.001, turns=1), tmp_path), strict=True))
    assert float(row["Ratio"].replace(",", "")) > 0
