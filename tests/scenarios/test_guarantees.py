"""One scenario for each row about data loss in docs/reference/guarantees.md (S6); see `driver`.

Acknowledged records are named `a`, `b` and so on. A record that the row allows to be lost is named `x`.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.scenarios.driver import Scenario

ROOT = Path(__file__).parents[2]
THREE_BROKERS = "brokers 3\n"

KILL_ALL = """
send a
send b
run 0.5
expect acked a b
kill 1
kill 2
kill 3
start 1 2 3
run 5
expect isr 1 2 3
expect same
expect log 1 a b
"""
POWER_ONE = """
send a
run 0.5
expect acked a
power 1
run 3
expect leader 2
expect reads 2 a
send b
run 0.5
expect acked b
start 1
run 5
expect isr 1 2 3
expect same
expect log 1 a b
"""
BEHIND_AND_KILLED = """
send a
run 0.5
expect acked a
raft 2
cut 1 2
cut 1 3
send x acks={acks}
run 0.05
{expectation}
kill 1
heal
run 4
expect leader 2
expect reads 2 a
start 1
run 5
expect same
expect log 1 a
"""

SCENARIOS = {
    # acks=all, M = 2
    "all-group-kill": "topic rf=3 m=2 flush=group" + KILL_ALL,
    "all-interval-kill": "topic rf=3 m=2 flush=interval" + KILL_ALL,
    "all-os-kill": "topic rf=3 m=2 flush=os" + KILL_ALL,
    "all-group-power-one": "topic rf=3 m=2 flush=group" + POWER_ONE,
    "all-interval-power-one": "topic rf=3 m=2 flush=interval" + POWER_ONE,
    "all-os-power-one": "topic rf=3 m=2 flush=os" + POWER_ONE,
    "all-group-power-all": """topic rf=3 m=2 flush=group
send a
run 0.5
expect acked a
power 1 2 3
start 1 2 3
run 5
expect isr 1 2 3
expect same
expect log 1 a
""",
    "all-interval-power-all": """topic rf=3 m=2 flush=interval
send a
run 3                        # longer than flush.ms
send x
run 0.1
expect acked a x
power 1 2 3
start 1 2 3
run 5
expect leader none           # data is never lost silently
recover 1
run 5
expect isr 1 2 3
expect same
expect log 1 a
""",
    "all-os-power-all": """topic rf=3 m=2 flush=os
send x
run 0.5
expect acked x
power 1 2 3
start 1 2 3
run 5
expect leader none
recover 1
run 5
expect isr 1 2 3
expect same
expect log 1
""",
    "all-disk": """topic rf=3 m=2 flush=group
send a
run 0.5
expect acked a
damage 1
scrub 1
run 5
expect isr 1 2 3
expect same
expect log 1 a
""",
    "all-min-isr": """topic rf=2 m=2 flush=group
send a
run 0.5
kill 2
run 4
send b
expect refused b NotEnoughReplicas
expect reads 1 a
start 2
run 5
send c
run 0.5
expect acked c
expect log 1 a c
""",
    # acks=all, min.insync.replicas = 1: a record may be on only one broker
    "m1-kill": """topic rf=2 m=1 flush=os
send a
run 0.5
kill 2
run 4
send b
run 0.5
expect acked a b
kill 1
start 2
run 5
expect leader none           # offline, not lost: only broker 1 has everything
start 1
run 5
expect isr 1 2
expect same
expect log 2 a b
""",
    "m1-os-power": """topic rf=2 m=1 flush=os
kill 2
run 4
send x
run 0.5
expect acked x
power 1
start 1 2
run 5
expect leader none
recover 2
run 5
expect leader 2
expect same
expect log 1
""",
    "m1-group-power": """topic rf=2 m=1 flush=group
kill 2
run 4
send a
run 0.5
expect acked a
power 1
start 1 2
run 5
expect leader 1
expect same
expect log 2 a
""",
    # fewer acknowledgements
    "1-failover": "topic rf=3 m=2 flush=group" + BEHIND_AND_KILLED.format(acks=1, expectation="expect acked x"),
    "0-failover": "topic rf=3 m=2 flush=group" + BEHIND_AND_KILLED.format(acks=0, expectation=""),
    "all-failover": "topic rf=3 m=2 flush=group" + BEHIND_AND_KILLED.format(acks="all", expectation="expect pending x"),
    # one replica
    "one-group-power": """topic rf=1 m=1 flush=group
send a
run 0.5
expect acked a
power 1
start 1
run 3
expect leader 1
expect reads 1 a
""",
    "one-os-kill": """topic rf=1 m=1 flush=os
send a
run 0.5
expect acked a
kill 1
start 1
run 3
expect leader 1
expect reads 1 a
""",
    "one-os-power": """topic rf=1 m=1 flush=os
send x
run 0.5
expect acked x
power 1
start 1
run 3
expect leader 1
expect reads 1
""",
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_row(name: str, tmp_path: Path) -> None:
    script = tmp_path / f"{name}.txt"
    script.write_text(THREE_BROKERS + SCENARIOS[name])
    Scenario().play(script)


TEST_REFERENCE = re.compile(r"(tests/[\w/.]+\.py)::(\w+)(?:\[([^\]]+)\])?")


def documented_tests() -> list[tuple[str, str, str]]:
    """Return (file, test, parameter) for every test that the document's comments name."""
    return TEST_REFERENCE.findall((ROOT / "docs" / "reference" / "guarantees.md").read_text())


def test_every_row_names_tests_that_exist() -> None:
    assert len(documented_tests()) > 20
    for file, test, parameter in documented_tests():
        path = ROOT / file
        assert path.exists(), file
        assert re.search(rf"^(async )?def {test}\(", path.read_text(), re.MULTILINE), f"{file}::{test}"
        if file.endswith("test_guarantees.py") and test == "test_row":
            assert parameter in SCENARIOS, parameter


def test_every_scenario_is_in_the_document() -> None:
    documented = {parameter for file, test, parameter in documented_tests() if test == "test_row"}
    assert documented == set(SCENARIOS)


def test_no_row_or_promise_is_without_a_test() -> None:
    heads = ("| `acks` |", "| producer |")
    text = (ROOT / "docs" / "reference" / "guarantees.md").read_text()
    rows = [line for line in text.splitlines() if line.startswith("| ") and not line.startswith(heads)]
    lists = re.findall(r"<!-- promises -->\n\n((?:.+\n)+)", text)
    promises = [item for items in lists for item in items.split("\n- ")]
    assert len(rows) > 20 and len(promises) > 15
    for row in rows + promises:
        assert TEST_REFERENCE.search(row), row
