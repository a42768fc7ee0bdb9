"""The benchmark of work on single-record batches. No test checks a speed."""

from __future__ import annotations

import pytest

from bench import small_batches, small_reads
from bench.source_tree import ROOT


@pytest.mark.heavy
@pytest.mark.parametrize("row", small_batches.ROWS)
def test_a_row_has_the_cost_of_both_versions(tmp_path, capsys, row):
    options = ["--runs", "1", "--scale", "0.005", "--directory", str(tmp_path), "--rows", row]
    assert small_batches.main([str(ROOT), *options]) == 0
    name, base, head, *_ = capsys.readouterr().out.splitlines()[-1].split()
    assert name == row and all(float(cell.replace(",", "")) > 0 for cell in (base, head))


@pytest.mark.heavy
def test_reads_have_the_cost_of_both_versions(tmp_path, capsys):
    rows = ["kafka-to-flyq", "kafka-to-kafka-transactions"]
    options = ["--runs", "1", "--records", "1000", "--directory", str(tmp_path), "--rows", *rows]
    assert small_reads.main([str(ROOT), *options]) == 0
    lines = [line.split() for line in capsys.readouterr().out.splitlines()[-2:]]
    assert [line[0] for line in lines] == rows
    assert all(float(cell.replace(",", "")) > 0 for line in lines for cell in line[1:3])
