"""Require every micro-benchmark to state how much work one round does."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from pytest_benchmark.fixture import BenchmarkFixture


@pytest.fixture(autouse=True)
def require_round_description(benchmark: BenchmarkFixture) -> Iterator[None]:
    """`benchmark.extra_info["round"]` must give the bytes or records that one timed call handles."""
    yield
    assert benchmark.extra_info.get("round"), 'set benchmark.extra_info["round"] to describe one round'
