"""The benchmark of typed records runs. Speeds are not checked."""

from bench.typed_records import measure, records


def test_every_row_is_measured() -> None:
    results = [measure(record, library, 1) for _, record, library in records(1)]
    assert len(results) == 5 and all(figure > 0 for row in results for figure in row)
