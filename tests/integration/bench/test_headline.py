"""The main benchmark's plan, reports and failure handling. No test checks a speed or starts another system."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from bench.headline.__main__ import SUITE
from bench.headline.plan import NATIVE, Row, Setup, Target, make_targets, schedule, select
from bench.headline.report import Results, RowResult, Session, target_line

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
TARGETS = make_targets(full=False)
OWN, KAFKA = Row(Setup(), "produce", "flyq", "send"), Row(Setup(), "produce", "kafka", "confluent")


@pytest.mark.heavy
def test_a_rerun_merges_its_rows_and_continues_after_a_failure(tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    old = RowResult(1, [{"rate": 1.0}])
    Results([Session("earlier", {}, {})], {"other": old, str(OWN): old}).save(output)
    patterns = [f"{OWN}$", "1n-os-12p/produce/flyq/sync", "1n-os-12p/consume/flyq/[ars]"]
    patterns += ["broker-16KiB", "1n-os-1p/start/flyq"]
    done = subprocess.run(
        [sys.executable, "-m", "bench.headline", "--smoke", "--seconds", "0.02", "--output", str(output), *patterns],
        cwd=ROOT,
        # Without Java, Kafka's rows fail. The empty prefix selects the existing bytecode.
        env={"PATH": str(tmp_path), "TMPDIR": str(tmp_path), "PYTHONPYCACHEPREFIX": ""},
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )
    rows = msgspec.json.decode(output.read_bytes(), type=Results).rows
    assert (done.returncode, rows.pop("other"), len(rows)) == (1, old, 11), done.stderr
    for name, row in rows.items():
        if "/kafka" in name:
            assert "no `java`" in row.errors[0]
        else:
            assert (row.session, row.errors, len(row.samples)) == (2, [], 1), done.stderr
            assert "/start/" in name or row.samples[0]["records"] >= (16 if "/broker-" in name else 1000)
    assert list(tmp_path.iterdir()) == [output]


def test_selected_rows_include_their_references() -> None:
    assert select(TARGETS, [f"{OWN}$"]) == [OWN, KAFKA]
    assert select(TARGETS, [f"{OWN}$"], references=False) == [OWN]
    with pytest.raises(ValueError, match="no row matches 'sqlite'"):
        select(TARGETS, ["sqlite"])


def test_validation_is_compared_with_kafka_in_interleaved_runs() -> None:
    rows = select(TARGETS, ["1n-os*/produce/[fp]*/confluent"])
    assert [[str(row) for row in group] for group in schedule(rows, 1)] == [
        [f"{setup}/produce/{system}/confluent" for system in systems]
        for setup, systems in (("1n-os-12p", ("kafka", "flyq", "pure")), ("1n-os-12p-zstd", ("flyq", "kafka", "pure")))
    ]


def test_other_systems_are_compared_on_the_same_setup() -> None:
    full = make_targets(full=True)
    assert set(TARGETS) < set(full)
    assert all(row.setup == each.row.setup for each in full for row in each.rows if row.system != "flyq")


def test_every_row_runs_once_before_any_is_repeated() -> None:
    rows = select(TARGETS, [])
    order = [row for group in schedule(rows, 3) for row in group]
    assert set(order[: len(rows)]) == set(rows)
    assert [row for row in order if row in (OWN, KAFKA)] == [OWN, KAFKA] * 3


@pytest.mark.parametrize(
    ("metric", "own", "expected"),
    [
        ("rate", 600, ["3.00", "≥ 3", "met"]),
        ("rate", 598, ["2.99", "≥ 3", "**missed**"]),
        ("p50", 600, ["3.00", "≤ 3", "met"]),
        ("p50", 602, ["3.01", "≤ 3", "**missed**"]),
    ],
)
def test_a_target_uses_the_medians(metric: str, own: float, expected: list[str]) -> None:
    results = Results()
    target = Target(NATIVE, "send", OWN, KAFKA, 3, metric)
    assert target_line(results, target)[-1] == "not measured"
    for row, value in ((OWN, 1), (OWN, own), (OWN, 9999), (KAFKA, 200)):
        results.add(row, {metric: value})
    assert target_line(results, target)[-3:] == expected
    results.sessions.append(Session("rerun", {}, {}))
    results.add(KAFKA, {metric: 200})
    results.add(KAFKA, "it failed")
    assert target_line(results, target)[-1].endswith("separate sessions, incomplete")


def test_a_session_is_dropped_when_its_last_row_is_replaced() -> None:
    results = Results()
    for command, row in (("first", OWN), ("second", KAFKA), ("third", OWN), ("fourth", OWN)):
        results.sessions.append(Session(command, {}, {}))
        results.add(row, {"rate": 1})
    assert [session.command for session in results.sessions] == ["second", "fourth"]
    assert [results.rows[str(row)].session for row in (KAFKA, OWN)] == [1, 2]


def test_the_tables_list_every_target() -> None:
    results = Results([Session("bench", {}, {})])
    results.add(OWN, {"rate": 1_234_568, "client_cpu": 0.5, "broker_cpu": 0.25})
    results.add(KAFKA, {"rate": 308_642})
    tables = SUITE.tables(results, TARGETS)
    assert "| 1n-os-12p | 1,230,000 | 309,000 | 1 / 1 | 4.00 | ≥ 3 | met |" in tables
    assert tables.count("| not measured |") == len(TARGETS) - 1
    assert "| 0.5 | 0.25 |" in tables
