"""The benchmark of records with schemas runs. Speeds are not checked."""

import pytest

from bench.schema_records import measure


@pytest.mark.slow
def test_both_rows_are_measured() -> None:
    results = measure(1, 1)
    assert list(results) == ["decode", "encode"] and all(figure > 0 for row in results.values() for figure in row)
