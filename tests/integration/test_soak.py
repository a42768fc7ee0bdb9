"""The soak test's checks, and a short complete run. `make soak` runs for an hour."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import msgspec
import pytest

from bench.soak.__main__ import until_signal
from bench.soak.judge import BOUNDS, Curves, Judged, condense, judge
from bench.soak.numbers import Account, numbered
from bench.soak.page import BEGIN, write_page
from bench.soak.plot import ticks
from bench.soak.results import Records, Results
from bench.table import END

ROOT = Path(__file__).parents[2]


def hour(name: str, value: Callable[[float], float]) -> Judged:
    """What is made of a curve of an hour, with the noise that there always is."""
    noise = random.Random(1)
    minutes = [at / 12 for at in range(720)]
    curves = {"minutes": minutes, name: [value(minute) + noise.uniform(-1, 1) for minute in minutes]}
    [row] = judge(curves)
    return row


def test_a_leak_is_noticed() -> None:
    row = hour("in use broker 1", lambda minute: 100 + minute / 2)
    assert not row.is_flat
    assert row.per_hour == pytest.approx(30, abs=2)
    assert not hour("descriptors broker 2", lambda minute: 60 + minute // 6).is_flat
    assert not hour("replica lag", lambda minute: 1 + minute / 30).is_flat
    assert not hour("reader lag group", lambda minute: 1 + minute / 30).is_flat


def test_what_only_warms_up_or_jumps_for_a_moment_is_flat() -> None:
    assert hour("in use broker 1", lambda minute: min(100, 60 + 8 * minute)).is_flat
    row = hour("in use broker 1", lambda minute: 400 if 52 < minute < 55 else 100)
    assert row.is_flat
    assert row.highest > 390
    assert hour("descriptors broker 1", lambda minute: 60).per_hour == pytest.approx(0, abs=1)


def test_latency_is_told_and_not_judged() -> None:
    row = hour("acknowledged p99", lambda minute: 10 + minute)
    assert row.allowed is None
    assert row.is_flat
    assert [row.early, row.late] == pytest.approx([25, 65], abs=1)


def test_curves_are_condensed_to_medians_of_neighbours() -> None:
    curves: Curves = {
        "minutes": [float(at) for at in range(700)],
        "disk": [1.0, 900.0, 2.0, 3.0, 1.0, 2.0] * 116 + [7.0] * 4,
    }
    found = condense(curves)
    assert len(found["minutes"]) == len(found["disk"]) == 117
    assert found["minutes"][:2] == [2.5, 8.5]
    assert (found["disk"][0], found["disk"][-1]) == (2.0, 7.0)
    assert condense({"minutes": [1.0], "disk": [2.0]}) == {"minutes": [1.0], "disk": [2.0]}


def test_a_reader_notices_what_is_lost_doubled_or_out_of_order() -> None:
    values = numbered(0, [b"x"] * 10)
    right = Account(2)
    right.take(1, values[:4])
    right.take(1, values[4:])
    assert (right.next, right.count, right.skipped, right.again) == ([0, 10], 10, 0, 0)
    assert right.behind([3, 12]) == 5
    lost, doubled, swapped = Account(1), Account(1), Account(1)
    lost.take(0, values[:3] + values[5:])
    assert (lost.skipped, lost.again, lost.count) == (2, 0, 8)
    doubled.take(0, values[:3] + values[1:])
    assert (doubled.skipped, doubled.again, doubled.count) == (0, 2, 10)
    swapped.take(0, [values[1], values[0]])
    assert (swapped.skipped, swapped.again) == (1, 1)


def test_any_fault_is_told_and_nothing_else() -> None:
    disk = Judged("disk", "MiB", 900, 900, 1000, 0, None)
    good = Results({}, {}, "", 60, complete=True, account=Records(acknowledged=9), disk_allowed=1000, judged=[disk])
    assert good.faults() == []
    grown = Judged("in use broker 1", "MiB", 80, 99, 99, 28, allowed=88)
    changes: list[dict[str, Any]] = [
        {"complete": False},
        {"account": Records()},
        *({"account": Records(9, **{what: 1})} for what in ("lost", "doubled", "errors", "unlike")),
        {"isr_shrinks": 1},
        {"disk_allowed": 999},
        {"judged": [disk, grown]},
    ]
    for change in changes:
        assert len(msgspec.structs.replace(good, **change).faults()) == 1, change


def test_ticks_are_round_and_reach_the_top() -> None:
    assert ticks(83) == [0, 25, 50, 75, 100]
    assert ticks(60, 6) == [0, 10, 20, 30, 40, 50, 60]
    assert ticks(0.031)[-1] >= 0.031
    assert ticks(0) == [0, 1]


async def test_a_signal_lets_the_run_end_what_it_started() -> None:
    ended = []

    async def work(number: signal.Signals) -> None:
        try:
            os.kill(os.getpid(), number)
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(number)

    for number in (signal.SIGTERM, signal.SIGINT):
        assert not await until_signal(work(number))
    assert ended == [signal.SIGTERM, signal.SIGINT]


def test_a_slice_has_every_record_once(tmp_path: Path) -> None:
    output = tmp_path / "soak.json"
    command = ["-m", "bench.soak", "--minutes", "0.01", "--full-seconds", "0.4", "--interval", "0.1", "--output"]
    done = subprocess.run(
        [sys.executable, *command, str(output), "--directory", str(tmp_path)],
        cwd=ROOT, capture_output=True, text=True, check=False, timeout=300,
    )  # fmt: skip
    assert [path.name for path in tmp_path.iterdir()] == ["soak.json"], done.stderr[-3000:]
    results = msgspec.json.decode(output.read_bytes(), type=Results)
    assert results.complete, done.stderr[-3000:]
    assert results.account.is_right, done.stderr[-3000:]
    assert results.account.acknowledged > 0  # `make soak` measures the rate.
    assert {name.partition(" ")[0] for name in BOUNDS} <= {row.name.partition(" ")[0] for row in results.judged}
    assert all(results.highest(f"{what} broker 3") > 0 for what in ("in use", "resident", "descriptors", "threads"))
    assert done.returncode == (1 if results.faults() else 0)  # so short a time may not be flat
    assert done.stdout == results.line() + "\n"

    (tmp_path / "images").mkdir()
    (tmp_path / "soak.md").write_text(f"before\n{BEGIN}\n{END}\n")
    write_page(results, tmp_path)
    assert results.line() in (tmp_path / "soak.md").read_text()
    drawn = ElementTree.parse(tmp_path / "images" / "soak.svg").getroot()  # noqa: S314 - just written
    assert len(drawn.findall(".//{*}polyline")) == len(results.curves) - 1  # the clock


def test_the_page_has_a_place_for_results() -> None:
    page = (ROOT / "docs" / "benchmarks" / "soak.md").read_text()
    assert END in page[page.index(BEGIN) :]
