"""Require every micro-benchmark to state how much work one round does."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from pytest_benchmark.fixture import BenchmarkFixture


@pytest.fixture(autouse=True)
def says_what_a_round_is(benchmark: BenchmarkFixture) -> Iterator[None]:
    """A time is worth nothing without what was done in it: `benchmark.extra_info["round"]`, bytes or records."""
    yield
    assert benchmark.extra_info.get("round"), "the benchmark does not say what one round is"
