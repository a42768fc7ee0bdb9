"""The benchmark of work on single-record batches. No test checks a speed."""

from __future__ import annotations

import pytest

from bench import small_batches
from bench.source_tree import ROOT


@pytest.mark.heavy
@pytest.mark.parametrize("row", small_batches.ROWS)
def test_a_row_has_the_cost_of_both_versions(tmp_path, capsys, row):
    options = ["--runs", "1", "--scale", "0.005", "--directory", str(tmp_path), "--rows", row]
    assert small_batches.main([str(ROOT), *options]) == 0
    name, base, head, *_ = capsys.readouterr().out.splitlines()[-1].split()
    assert name == row and all(float(cell.replace(",", "")) > 0 for cell in (base, head))
