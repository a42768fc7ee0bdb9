"""The cases, sizes and verdicts of `make bench-aged`."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from bench.aged import http_reads, kafka_reads, native_reads
from bench.aged.coverage import find_mismatches
from bench.aged.meter import Measurement
from bench.aged.pause_probe import SHORTEST_SECONDS, Pause, PauseProbe, read_pauses
from bench.aged.report import format_report, judge
from bench.aged.run import Restart, Results
from bench.aged.sizes import Sizes, sizes_at
from bench.soak.growth import Trend
from flyq.model.limits import MAX_ACLS

LEVEL = Trend("in use broker 1", "MiB", 500, 510, 510, 30, 525)
SMALL = Results(0.1, {}, measurements={"metadata": Measurement(0.01)})
LARGE = Results(
    1,
    {},
    measurements={"metadata": Measurement(0.14, Pause(0, 0.09, 0.09, 0, []))},
    leader_changes={"native": 0},
    restart=Restart(19, 10, 30),
    peak_memory=1000,
    churn_minutes=20,
    trends=[LEVEL],
)


def test_every_read_only_operation_has_a_case() -> None:
    assert find_mismatches() == []


def test_an_operation_without_a_case_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(native_reads.CASES, "list_groups")
    monkeypatch.delitem(kafka_reads.CASES, "ListGroups")
    monkeypatch.delitem(http_reads.CASES, "/v1/groups")
    assert [problem.split()[1] for problem in find_mismatches()] == ["list_groups", "ListGroups", "/v1/groups"]


async def test_the_probe_records_a_pause(tmp_path: Path) -> None:
    with PauseProbe(tmp_path / "pauses"):
        end = time.thread_time() + 3 * SHORTEST_SECONDS
        while time.thread_time() < end:
            pass
        await asyncio.sleep(0)
    [pause] = read_pauses(tmp_path / "pauses")
    assert pause.seconds >= pause.in_loop_thread >= 3 * SHORTEST_SECONDS


def test_sizes_stop_at_their_limits() -> None:
    assert sizes_at(1) == Sizes()
    assert sizes_at(0.1) == tuple(size // 10 for size in Sizes())
    assert (sizes_at(2).acls, sizes_at(2).groups) == (MAX_ACLS, 2 * Sizes().groups)


@pytest.mark.parametrize(
    ("changes", "missed"),
    [
        ({}, []),
        ({"measurements": {"metadata": Measurement(error="refused")}}, ["every"]),
        ({"measurements": {"metadata": Measurement(0.16)}}, ["cost"]),
        ({"measurements": {"metadata": Measurement(0.1, Pause(0, 0.11, 0.11, 0, []))}}, ["longest"]),
        ({"leader_changes": {"native": 1}}, ["no"]),
        ({"restart": Restart(21, 10, 30)}, ["ready"]),
        ({"peak_memory": 1025}, ["memory"]),
        ({"trends": [LEVEL, replace(LEVEL, late=530)]}, ["level"]),
    ],
)
def test_each_target_can_be_missed(changes: dict[str, object], missed: list[str]) -> None:
    large = replace(LARGE, **changes)
    assert [verdict.target.split()[0] for verdict in judge(SMALL, large) if verdict.is_met is False] == missed
    assert format_report(SMALL, large).count("MISSED") == len(missed)


def test_a_phase_that_was_left_out_or_shortened_meets_no_target() -> None:
    verdicts = judge(SMALL, replace(LARGE, restart=None, churn_minutes=1))
    assert [verdict.target.split()[0] for verdict in verdicts if verdict.is_met is None] == ["ready", "level"]
