"""Which benchmark runs may be published, their order, and how the page shows them. All figures here are made up."""

from __future__ import annotations

import math
import os
import re
import sysconfig
from collections.abc import AsyncGenerator, Iterable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from bench.headline.meter import Sample
from bench.headline.plan import Row
from bench.headline.report import save_json
from bench.options import Options
from bench.published import __main__ as command
from bench.published import page, session
from bench.published.chart import draw
from bench.published.comparison import compare
from bench.published.idle_polling import idle_polling
from bench.published.other_load import OtherLoad, Process, outside, read_processes, stolen_share
from bench.published.plan import (
    LINES,
    MANY_PRODUCERS,
    MANY_PRODUCERS_ON_PLAIN_INSTALL,
    ROWS,
    SECTIONS,
    SIZING,
    STAGES,
    Group,
)
from bench.published.results import BUSY, COLD, WARM_UP, Figure, Results, Run, rejection
from bench.published.turns import Turns, allowance
from bench.published.workloads import Workloads
from bench.transactions.plan import WORKER_COPY

LINE = LINES[0]
KAFKA, OWN = LINE.rows
MACHINE = {"cpu": "A", "cores": 2, "memory_mib": 1024, "system": "Linux", "filesystem": "xfs", "fdatasync_ms": 0.5}


def make_run(value: float = 1, **changes: Any) -> Run:
    sample = {line.metric: value for line in LINES} | {"compiler_cores": 0}
    return msgspec.structs.replace(Run("abc", sample, 0.05), **changes)


def make_results(own: Iterable[float] = (), kafka: Iterable[float] = ()) -> Results:
    runs = {str(OWN): list(map(make_run, own)), str(KAFKA): list(map(make_run, kafka))}
    return Results(dict(MACHINE), {"commit": "abc", "accelerator": "on", "python": "3.11", "flyq": "1"}, runs)


def make_whole_run(values: Mapping[Row, Iterable[float]]) -> Results:
    results = make_results()
    results.runs = {str(row): list(map(make_run, values.get(row, [7, 7, 7]))) for row in ROWS}
    return results


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"error": "no broker"}, "2 of 3 runs; failed: 1"),
        ({"warm_up": True}, "2 of 3 runs; warm-up: 1"),
        ({"other_cores": 0.2}, "2 of 3 runs; busy machine: 1"),
        ({"sample": {"rate": 1, "compiler_cores": 0.2}}, "2 of 3 runs; cold JVM: 1"),
        ({"sample": {"rate": 1}}, "2 of 3 runs; cold JVM: 1"),
        ({"smoke": True}, "smoke runs"),
        ({"commit": "def"}, "several commits: abc, def"),
        ({"commit": "abc+"}, "not committed"),
        ({"commit": "-"}, "not committed"),
    ],
)
def test_an_unsound_run_is_refused(changes: dict[str, Any], reason: str) -> None:
    results = make_results(kafka=[1, 2, 3])
    assert results.refusals([KAFKA]) == []
    results.runs[str(KAFKA)][-1] = make_run(**changes)
    assert reason in "\n".join(results.refusals([KAFKA]))


def test_a_figure_ignores_rejected_runs() -> None:
    results = make_results([90, 10])
    results.add(OWN, make_run(1000, other_cores=1))
    assert results.missing_rounds([OWN]) == 1
    results.add(OWN, make_run(20))
    assert results.figure(OWN, "rate") == Figure(20, 10, 90)


def test_steal_time_rejects_no_run() -> None:
    results = make_results([10, 20])
    results.add(OWN, make_run(90, steal=0.5))
    assert results.figure(OWN, "rate") == Figure(20, 10, 90)


def test_a_row_that_was_measured_again_keeps_its_earlier_runs() -> None:
    results = make_results([90, 80, 10, 20, 30])
    assert results.figure(OWN, "rate") == Figure(30, 10, 90)
    assert results.missing_rounds([OWN]) == 0


def test_a_jvm_must_be_warm_in_two_consecutive_runs() -> None:
    results, cold, warm = make_results(), {"compiler_cores": 1}, {"compiler_cores": 0}
    results.add(KAFKA, make_run(sample=cold))
    assert results.is_first_warm_run(KAFKA, warm) and not results.is_first_warm_run(KAFKA, cold)
    results.add(KAFKA, make_run(sample=warm))
    assert not results.is_first_warm_run(KAFKA, warm)


@pytest.mark.parametrize("missing", [ROWS[0], ROWS[-1]], ids=str)
def test_only_a_whole_run_is_published_or_rendered(missing, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "RESULTS_FILE", published := tmp_path / "published.json")
    monkeypatch.setattr(command, "ROOT", tmp_path)
    monkeypatch.setattr("subprocess.run", lambda *_, **__: SimpleNamespace(returncode=0))
    results, path = make_whole_run({missing: [1, 2]}), tmp_path / "runs.json"
    save_json(results, path)
    assert command.publish(results) == 1
    assert not published.exists()
    with pytest.raises(ValueError, match="has 2 of 3 runs"):
        page.load(path)

    results.add(missing, make_run(3))
    assert command.publish(results) == 0
    assert page.load(published) == results


def test_results_without_the_accelerator_are_refused() -> None:
    results = make_whole_run({})
    results.versions["accelerator"] = "off"
    assert results.refusals(ROWS) == ["the accelerator is off"]


def test_a_run_resumes_only_on_the_same_machine_and_versions(tmp_path: Path) -> None:
    saved, path = make_results([1, 2]), tmp_path / "runs.json"
    save_json(saved, path)
    new = make_results()
    new.machine["fdatasync_ms"] = 0.6
    assert command.resume(path, new) == saved

    new.machine["cpu"] = "B"
    new.versions["python"] = "3.13"
    with pytest.raises(ValueError, match="differ in python, cpu"):
        command.resume(path, new)


def test_each_row_of_the_readme_can_be_repeated_by_its_label(capsys: pytest.CaptureFixture[str]) -> None:
    for line in LINES:
        if line.headline:
            rows = command.rows_of(command.select_stages([line.headline]))
            assert set(line.rows) <= set(rows) < set(ROWS)
            assert command.show(make_whole_run({line.row: [3, 3, 3]}), rows) == 0
            assert re.search(rf"{re.escape(line.headline)} +3\D+ +7\D+ +2\.3×", capsys.readouterr().out)


def test_selected_rows_with_one_label_are_told_apart_by_their_table(capsys: pytest.CaptureFixture[str]) -> None:
    command.show(make_whole_run({}), command.rows_of(command.select_stages(["50 groups"])))
    tables = [re.split("  +", line)[0] for line in capsys.readouterr().out.splitlines()[2:]]
    assert tables == ["Many small clients", "Many small clients", "A plain install", "Sizing"]


def test_a_selected_row_that_lacks_runs_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.show(make_results([1, 2, 3], [1]), LINE.rows) == 1
    assert f"{KAFKA} has 1 of 3 runs" in capsys.readouterr().err


def test_the_readme_separates_brokers_from_clients_and_compares_the_builds() -> None:
    results = make_whole_run({MANY_PRODUCERS.row: [14] * 3, MANY_PRODUCERS_ON_PLAIN_INSTALL.row: [5] * 3})
    brokers, clients, build = page.headlines(results).split("\n\n")
    assert f"| {MANY_PRODUCERS.headline} | 14/s | 7/s | 2.0× faster |" in brokers
    assert LINE.headline in clients and LINE.headline not in brokers
    assert "is 1.4× slower instead of 2.0× faster" in build


def test_the_readme_shows_the_worker_even_if_it_loses() -> None:
    results = make_whole_run({WORKER_COPY: [1] * 3})
    assert re.search(r"`flyq worker`.* \| 1/s \| 7/s \| 7\.0× slower", page.headlines(results))


def test_the_sizing_table_has_a_column_for_each_flush_time() -> None:
    values = {"": 900, "2ms": 400, "8ms": 100}
    results = make_whole_run({line.row: [values[line.row.setup.disk]] * 3 for lines in SIZING for line in lines})
    header, _, *rows = page.sizing(results).splitlines()
    assert header == "| Clients | Flushes of 0.5 ms | 2 ms | 8 ms |"
    assert rows == [f"| {lines[0].label} | 900/s | 400/s | 100/s |" for lines in SIZING]


def test_one_workload_has_one_row() -> None:
    def workload(row: Row) -> Row:
        if row.system != "kafka" and row.setup.durability == "default":
            return row._replace(setup=row.setup._replace(durability="fsync"))
        return row

    assert len(set(map(workload, ROWS))) == len(ROWS)


def test_a_python_without_pgo_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    monkeypatch.setattr("flyq._build.NO_EXTENSIONS", False)
    monkeypatch.setattr("flyq._build.COMPILED_CORE", False)
    (python := tmp_path / "python").write_text(f"#!/bin/sh\necho {sysconfig.get_python_version()} --enable-shared\n")
    python.chmod(0o700)
    assert command.main(["--smoke", f"--python={python}"]) == 2
    assert "profile-guided optimization" in capsys.readouterr().err


def test_every_row_is_measured_once_and_beside_its_reference() -> None:
    groups = [group.rows for stage in STAGES for group in stage]
    assert sorted(row for rows in groups for row in rows) == sorted(ROWS)
    assert all(any(set(line.rows) <= set(rows) for rows in groups) for line in LINES)
    assert all(len({row.setup.nodes for group in stage for row in group.rows}) == 1 for stage in STAGES)


def test_a_rejected_run_is_repeated_before_the_next_row() -> None:
    turns = Turns([KAFKA, OWN], 2, repeat_until=10)
    for row, reason in ((KAFKA, WARM_UP), (KAFKA, COLD), (KAFKA, ""), (OWN, BUSY), (OWN, ""), (KAFKA, ""), (OWN, "")):
        assert turns.next() == row
        turns.record(reason, 0)
    assert turns.next() is None


def test_a_jvm_that_stays_cold_leaves_time_for_the_other_rows() -> None:
    later = [Group((), 50)]
    assert [allowance(Group((), 10), later, remaining) for remaining in (100, 20)] == [30, 10]
    turns = Turns([KAFKA, OWN], 3, repeat_until=30)
    for now in range(36):
        assert turns.next() == KAFKA
        turns.record(COLD, now)
    assert turns.next() == OWN


@pytest.mark.slow
async def test_a_session_survives_a_failing_row_and_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    other, path, failing, order = LINES[-1].row, tmp_path / "runs.json", {KAFKA}, []

    async def samples(self: Workloads, row: Row) -> AsyncGenerator[Sample, None]:
        yield {}
        while row not in failing:
            order.append(row)
            yield make_run().sample
        raise RuntimeError("no broker")

    def read() -> Results:
        return msgspec.json.decode(path.read_bytes(), type=Results)

    async def measure(results: Results, commit: str = "abc") -> Results:
        order.clear()
        monkeypatch.setattr(session, "measured_commit", lambda: commit)
        stages = [[Group((KAFKA, OWN), 1)], [Group((other,), 1)]]
        await session.Session(results, path, Options(tmp_path), 3600).measure(stages)
        return read()

    monkeypatch.setattr(Workloads, "samples", samples)
    monkeypatch.setattr(OtherLoad, "cores", lambda self: 0)
    monkeypatch.setattr(OtherLoad, "steal", lambda self: 0)
    monkeypatch.setattr(session, "_QUIET_SECONDS", 0)
    monkeypatch.setitem(session.NEW_JVM_WARM_UP, 1, 1e-9)
    saved = await measure(make_results())
    assert saved.refusals([KAFKA, OWN, other]) == [f"{KAFKA} has 0 of 3 runs; failed: 4"]
    failing.clear()
    assert await measure(read(), "def") == saved
    resumed = await measure(saved)
    assert order == [KAFKA, *[KAFKA, OWN] * 3]
    assert [rejection(KAFKA, run) for run in resumed.runs[str(KAFKA)][4:]] == [WARM_UP, "", "", ""]


def test_only_processes_outside_the_benchmark_count_as_load() -> None:
    parents = {1: 0, 5: 1, 3: 7, 7: 5, 8: 1}
    assert list(outside({pid: Process("", parent, 0) for pid, parent in parents.items()}, 5)) == [1, 8]
    before, own, after = sum(os.times()[:4]), read_processes()[os.getpid()], sum(os.times()[:4])
    assert own.parent == os.getppid()
    assert before - 0.001 <= own.seconds <= after + 0.001


def test_idle_polling_has_the_lowest_priority_on_each_core_and_ends() -> None:
    with idle_polling() as pids:
        assert [os.sched_getaffinity(pid) for pid in pids] == [{core} for core in sorted(os.sched_getaffinity(0))]
        assert set(map(os.sched_getscheduler, pids)) == {os.SCHED_IDLE}
    assert not read_processes().keys() & pids


def test_steal_time_is_a_share_of_all_cpu_time() -> None:
    before, after = "cpu  1 1 1 1 1 1 1 1 1 1\ncpu0 5", "cpu  41 1 11 21 1 1 6 26 31 1\ncpu0 9"
    assert (stolen_share(before, after), stolen_share(after, after)) == (0.25, 0)


@pytest.mark.parametrize(("metric", "text"), [("rate", "2.0× slower"), ("p50", "2.0× faster"), ("memory", "2.0× less")])
def test_the_direction_depends_on_the_metric(metric: str, text: str) -> None:
    comparison = compare(make_results([9, 10, 11], [19, 20, 21]), LINE._replace(metric=metric))
    assert (comparison.text, comparison.overlaps) == (text, False)


def test_a_table_shows_both_figures_and_their_spread() -> None:
    results = make_whole_run({OWN: [900, 1234, 2100], KAFKA: [2000, 2468, 3000]})
    first = page.table(SECTIONS[0], results).splitlines()[2]
    assert re.sub(r"(<[a-z/]+>| )+", " ", first).endswith(
        "| 1,230/s 900–2,100 | 2,470/s 2,000–3,000 | 2.0× slower ranges overlap |"
    )
    assert "| 1,230/s | 2,470/s | 2.0× slower" in page.headlines(results)


def test_the_chart_draws_a_loss_as_large_as_the_same_gain() -> None:
    [loss] = re.findall(r'width="(\S+)" height="14" class="worse"', draw(make_whole_run({OWN: [1] * 3})))
    [gain] = re.findall(r'width="(\S+)" height="14" class="better"', draw(make_whole_run({OWN: [49] * 3})))
    assert math.isclose(float(loss), float(gain)) and float(loss) > 0


def test_the_manual_leaves_out_only_new_rows_that_have_no_run(tmp_path, monkeypatch) -> None:
    results, path = make_whole_run({}), tmp_path / "results.json"
    section = next(section for section in SECTIONS if MANY_PRODUCERS in section.lines)
    new = next(line for line in section.lines if line.headline.startswith("50 groups"))
    whole = page.table(section, results).splitlines()
    del results.runs[str(new.reference)]
    path.write_bytes(msgspec.json.encode(results))
    with pytest.raises(ValueError, match="cannot be published"):
        page.load(path)
    monkeypatch.setattr(page, "NEW_ROWS", (new.reference,))
    assert len(page.table(section, page.load(path)).splitlines()) == len(whole) - 1
    assert new.headline not in page.headlines(page.load(path))
    assert results.refusals(ROWS)  # a new run must have every row
