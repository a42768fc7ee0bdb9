"""`flyq admin cluster init`, and that `flyq serve` can use what it makes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from flyq.cli.root import run

pytestmark = pytest.mark.slow

BROKERS = "1@127.0.0.1:7171:7172:7173,2@127.0.0.1:7271:7272:7273,3@127.0.0.1:7371:7372:7373"


def test_init(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "c"

    def init(*more: str) -> dict[str, Any]:
        assert (
            run(["admin", "cluster", "init", "--brokers", BROKERS, "--dir", str(directory), "--format", "json", *more])
            == 0
        )
        document: dict[str, Any] = json.loads(capsys.readouterr().out)
        return document

    tried = init("--dry-run", "--cluster-id", "blue")
    assert (tried["dry_run"], directory.exists()) == (True, False)
    made = init("--cluster-id", "blue")
    assert made == {**tried, "dry_run": False}
    assert [broker["config"] for broker in made["brokers"]] == [
        str(directory / str(n) / "flyq.toml") for n in (1, 2, 3)
    ]
    assert run(["serve", "-c", str(directory / "1" / "flyq.toml"), "--check-config"]) == 0
    assert run(["admin", "cluster", "init", "--brokers", BROKERS, "--dir", str(directory)]) == 2
    assert "already contains" in (err := capsys.readouterr().err) and "nothing was changed" in err


def test_init_prints_a_table_and_next_steps(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["admin", "cluster", "init", "--brokers", "7@127.0.0.1", "--dir", str(tmp_path / "c")]) == 0
    shown = capsys.readouterr()
    assert shown.out.split("\n")[1].split() == ["7", "127.0.0.1:7171", "7172", "7173", f"{tmp_path}/c/7/flyq.toml"]
    assert f"--config {tmp_path}/c/client.toml" in shown.err
