"""The benchmark of `flyq produce` and `flyq consume`. No test checks a speed."""

from __future__ import annotations

import pytest

from bench import commands


@pytest.mark.slow
def test_both_commands_are_measured(tmp_path, capsys):
    options = ["--runs", "1", "--lines", "50", "--keyed", "--without-kcat", "--directory", str(tmp_path)]
    assert commands.main(options) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[-2:]]
    assert [row[:2] for row in rows] == [["produce", "flyq"], ["consume", "flyq"]]
    assert all(float(row[2]) > 0 and float(row[4]) > 0 for row in rows)


@pytest.mark.parametrize(("output", "is_same"), [(b"b\na\n", True), (b"a\n", False), (b"a\na\n", False)])
def test_only_the_order_of_lines_may_change(tmp_path, output, is_same):
    (tmp_path / "in").write_bytes(b"a\nb\n")
    (tmp_path / "out").write_bytes(output)
    assert (commands.fingerprint(tmp_path / "in") == commands.fingerprint(tmp_path / "out")) is is_same
