"""Which benchmark runs may be published, their order, and how the page shows them. All figures here are made up."""

from __future__ import annotations

import math
import os
import re
import sysconfig
from collections.abc import AsyncGenerator, Iterable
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
from bench.published.plan import LINES, MANY_PRODUCERS, MANY_PRODUCERS_ON_PLAIN_INSTALL, ROWS, SECTIONS, STAGES, Group
from bench.published.results import BUSY, COLD, WARM_UP, Figure, Results, Run, rejection
from bench.published.turns import Turns, allowance
from bench.published.workloads import Workloads

LINE = LINES[0]
KAFKA, OWN = LINE.rows


def make_run(value: float = 1, **changes: Any) -> Run:
    sample = {line.metric: value for line in LINES} | {"compiler_cores": 0}
    return msgspec.structs.replace(Run("abc", sample, 0.05), **changes)


def make_results(own: Iterable[float] = (), kafka: Iterable[float] = ()) -> Results:
    runs = {str(OWN): list(map(make_run, own)), str(KAFKA): list(map(make_run, kafka))}
    return Results({}, {"commit": "abc", "accelerator": "on", "python": "3.11"}, runs)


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


def test_a_figure_needs_three_runs_and_ignores_rejected_ones() -> None:
    results = make_results([90, 10])
    results.add(OWN, make_run(1000, other_cores=1))
    assert results.figure(OWN, "rate") is None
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


def test_refused_results_are_neither_saved_nor_rendered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "RESULTS_FILE", tmp_path / "published.json")
    results, path = make_results([1, 2, 3]), tmp_path / "runs.json"
    assert command.publish(results, partial=False) == 1
    results.versions["accelerator"] = "off"
    save_json(results, path)
    assert command.main(["--report", "--partial", "--results", str(path)]) == 1
    assert list(tmp_path.iterdir()) == [path]
    with pytest.raises(ValueError, match="the accelerator is off"):
        page.load(path)


def test_a_supplement_adds_a_section_and_names_its_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "RESULTS_FILE", path := tmp_path / "published.json")
    monkeypatch.setattr(command, "ROOT", tmp_path)
    monkeypatch.setattr("subprocess.run", lambda *_, **__: SimpleNamespace(returncode=0))
    [section] = (section for section in SECTIONS if section.title == "Isolated handlers")
    full, rows = msgspec.structs.replace(page.load(), supplement=None), section.lines[0].rows
    full.runs = {str(row): [make_run(commit=full.versions["commit"])] * 3 for row in ROWS if row not in rows}
    save_json(full, path)
    added = Results(full.machine, full.versions | {"commit": "abc"})
    assert command.publish(added, partial=False, supplement=True) == 1
    added.runs = {str(row): [make_run(777)] * 3 for row in ROWS}
    assert command.publish(added, partial=False, supplement=True) == 0
    assert re.search(r"777/s.*at commit `abc`", page.table(section, page.load(path)), re.DOTALL)
    assert page.table(SECTIONS[0], page.load(path)) == page.table(SECTIONS[0], full)


@pytest.mark.parametrize("again", SECTIONS, ids=lambda section: section.title)
def test_a_supplement_does_not_change_sections_that_share_rows_with_it(again) -> None:
    published = page.load()
    full = Results(published.machine, published.versions, {str(row): [make_run(5)] * 3 for row in ROWS})
    runs = {str(row): [make_run(777)] * 3 for line in again.lines for row in line.rows}
    both = msgspec.structs.replace(full, supplement=Results(full.machine, full.versions, runs))
    assert [section for section in SECTIONS if page.table(section, both) != page.table(section, full)] == [again]
    assert {compare(both, line).ratio for line in LINES if line.reference} == {1}


def test_a_section_can_be_measured_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "RESULTS_FILE", path := tmp_path / "published.json")
    monkeypatch.setattr(command, "ROOT", tmp_path)
    monkeypatch.setattr("subprocess.run", lambda *_, **__: SimpleNamespace(returncode=0))
    old = page.load()
    runs = {str(row): [make_run(commit=old.versions["commit"])] * 3 for row in ROWS}
    save_json(Results(old.machine, old.versions, runs), path)
    new = Results(old.machine, old.versions | {"commit": "abc"}, {name: [make_run(777)] * 3 for name in runs})
    assert command.publish(new, partial=False, supplement=True, again=["Compaction"]) == 0
    published = page.load(path)
    for text in ("777", "at commit `abc`"):
        assert [section.title for section in SECTIONS if text in page.table(section, published)] == ["Compaction"]
    assert command.supplement_rows() == command.supplement_rows(["Compaction"]), "the next supplement replaces this one"
    with pytest.raises(ValueError, match="no section"):
        command.supplement_rows(["Compression"])


def test_a_full_run_names_its_build_and_machine_once() -> None:
    old = page.load()
    new = Results(old.machine, old.versions | {"core": "compiled"}, {str(row): [make_run(7)] * 3 for row in ROWS})
    assert re.search(r"compiled core, on Python \S+ with profile", page.headlines(new))
    assert "".join([page.environment(new), *(page.table(one, new) for one in SECTIONS)]).count(" cores of ") == 1
    assert page.plain_install(new).count("| 7/s") == 10 and "A plain install" in draw(new)
    del new.versions["core"]
    assert re.search(r"interpreted core, on Python \S+ without profile", page.headlines(new))
    assert "|" not in page.plain_install(new) and "A plain install" not in draw(new)


def test_the_readme_separates_brokers_from_clients_and_compares_the_builds() -> None:
    results = make_results()
    results.versions["core"] = "compiled"
    rates = {MANY_PRODUCERS.row: 14, MANY_PRODUCERS_ON_PLAIN_INSTALL.row: 5}
    results.runs = {str(row): [make_run(rates.get(row, 7))] * 3 for row in ROWS}
    brokers, clients, build = page.headlines(results).split("\n\n")
    assert f"| {MANY_PRODUCERS.headline} | 14/s | 7/s | 2.0× faster |" in brokers
    assert LINE.headline in clients and LINE.headline not in brokers
    assert "is 1.4× slower instead of 2.0× faster" in build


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
    later = [Group((), 50), Group((), 500, optional=True)]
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

    async def measure(results: Results, commit: str = "abc") -> Results:
        order.clear()
        monkeypatch.setattr(session, "measured_commit", lambda: commit)
        stages = [[Group((KAFKA, OWN), 1)], [Group((other,), 1)]]
        await session.Session(results, path, Options(tmp_path), 3600).measure(stages)
        return page.load(path)

    monkeypatch.setattr(Workloads, "samples", samples)
    monkeypatch.setattr(OtherLoad, "cores", lambda self: 0)
    monkeypatch.setattr(OtherLoad, "steal", lambda self: 0)
    monkeypatch.setattr(session, "_QUIET_SECONDS", 0)
    monkeypatch.setitem(session.NEW_JVM_WARM_UP, 1, 1e-9)
    saved = await measure(make_results())
    assert saved.refusals([KAFKA, OWN, other]) == [f"{KAFKA} has 0 of 3 runs; failed: 4"]
    failing.clear()
    assert await measure(page.load(path), "def") == saved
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
    assert comparison and (comparison.text, comparison.overlaps) == (text, False)


def test_a_table_shows_both_figures_their_spread_and_what_is_missing() -> None:
    results = make_results([900, 1234, 2100], [2000, 2468, 3000])
    first, second = page.table(SECTIONS[0], results).splitlines()[2:4]
    assert re.sub(r"(<[a-z/]+>| )+", " ", first).endswith(
        "| 1,230/s 900–2,100 | 2,470/s 2,000–3,000 | 2.0× slower ranges overlap |"
    )
    assert "| too few valid runs | 2,470/s" in second
    assert "only FlyQ flushes) | not measured | not measured |" in page.headlines(results)
    assert "| 1,230/s | 2,470/s | 2.0× slower" in page.headlines(results)


def test_the_chart_draws_a_loss_as_large_as_the_same_gain() -> None:
    [loss] = re.findall(r'width="(\S+)" height="14" class="worse"', draw(make_results([1] * 3, [3] * 3)))
    [gain] = re.findall(r'width="(\S+)" height="14" class="better"', draw(make_results([3] * 3, [1] * 3)))
    assert math.isclose(float(loss), float(gain)) and float(loss) > 0
