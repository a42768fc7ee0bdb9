"""The benchmark of large records. No test checks a speed."""

from __future__ import annotations

import pytest

from bench import large_reads
from bench.source_tree import ROOT


@pytest.mark.heavy
@pytest.mark.parametrize("protocol", ["native", "kafka"])
def test_a_row_has_the_cost_and_the_bytes_read_of_both_versions(tmp_path, capsys, protocol):
    options = ["--runs", "1", "--megabytes", "15", "--directory", str(tmp_path), "--protocol", protocol]
    assert large_reads.main([str(ROOT), *options, "--rows", "1.1MB"]) == 0
    cost, copies = (line.split()[1:3] for line in capsys.readouterr().out.splitlines() if line.startswith("1.1MB"))
    assert all(float(cell.replace(",", "")) > 0 for cell in cost) and all(float(cell) >= 1 for cell in copies)
