"""A short run of the benchmark harness completes and writes the expected output. Speeds are not checked."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

from bench.__main__ import WITH_TLS_TOO, stages
from bench.options import Options
from bench.rows import (
    CLUSTER_WORKLOADS,
    WORKLOADS,
    BadResults,
    Figure,
    Key,
    Row,
    check_row,
    find,
    make_rows,
    parse_document,
)
from bench.runner import Case, Provider, Unavailable, interleave, run_workload
from bench.stats import latency, percentile

ROOT = Path(__file__).parents[2]


def bench(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "bench", *arguments], cwd=ROOT, capture_output=True, text=True, check=False, timeout=300
    )


class QuickRun(NamedTuple):
    """What a run has printed, and all that it has left."""

    printed: str
    results: bytes


@pytest.fixture(scope="module")
def quick_runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], QuickRun]]:
    """Of one broker and of a cluster, at the same time: no figure counts."""

    def run(directory: Path, *arguments: str) -> QuickRun:
        output = directory / "results.json"
        done = bench("--quick", "--output", str(output), "--directory", str(directory), *arguments)
        assert done.returncode == 0, done.stderr[-3000:]
        assert [path.name for path in directory.iterdir()] == ["results.json"]  # nothing else is left behind
        return QuickRun(done.stdout, output.read_bytes())

    cluster = "--nodes", "3", "--peer-tls", "on", "latency-produce", "cpu-produce-16KiB", "topics-create"
    with ThreadPoolExecutor(2) as pool:
        of = {
            "broker": pool.submit(run, tmp_path_factory.mktemp("broker")),
            "cluster": pool.submit(run, tmp_path_factory.mktemp("cluster"), *cluster),
        }
        yield lambda which: of[which].result()


def test_a_quick_run_writes_every_row(quick_runs: Callable[[str], QuickRun]) -> None:
    run = quick_runs("broker")
    document = parse_document(run.results)
    assert set(msgspec.json.decode(run.results)) == {"machine", "versions", "command", "rows"}
    assert document.command == "python -m bench --quick"
    assert document.machine["cores"] >= 1
    assert document.machine["fdatasync_ms"] > 0
    assert {row.workload for row in document.rows} == set(WORKLOADS)
    assert all(row.median > 0 for row in document.rows)
    both = {(row.client, row.durability) for row in find(document, workload="produce-100B", system="flyq").values()}
    assert both == {(api, flush) for api in ("send_many", "send_nowait") for flush in ("os", "fsync")}
    ways = {row.client for row in find(document, workload="produce-1KiB", system="limit").values()}
    assert ways == {"crc32c", "loopback", "append", "receive-append"}
    metrics = {row.metric for row in find(document, workload="latency-produce", client="fdatasync").values()}
    assert metrics == {"p50", "p99", "p99.9"}
    assert document.rows[0].workload in run.printed


def test_a_quick_run_of_a_cluster_writes_rows_of_its_own(quick_runs: Callable[[str], QuickRun]) -> None:
    rows = parse_document(quick_runs("cluster").results).rows
    mine = {(row.workload, row.client, row.nodes) for row in rows if row.system == "flyq"}
    assert mine == {
        ("latency-produce", "send_and_wait, peer TLS", 3),
        ("cpu-produce-16KiB", "protocol, leader, peer TLS", 3),
        ("cpu-produce-16KiB", "protocol, follower, peer TLS", 3),
        ("topics-create", "create_topics, peer TLS", 3),
    }
    limits = {(row.client, row.nodes) for row in rows if row.system == "limit"}
    assert limits == {("fdatasync", 1), ("receive-append", 1), ("receive-append-send-to-two", 3)}


def test_a_wrong_call_says_what_there_is(tmp_path: Path) -> None:
    run = bench("produce-2GiB", "--output", str(tmp_path / "none.json"))
    assert run.returncode == 2
    assert "there is no workload 'produce-2GiB'" in run.stderr
    assert "latency-end-to-end" in run.stderr


KEY = Key("produce-100B", "flyq", "send_many", 1, "all", "os")


def test_rows_are_medians_with_spread() -> None:
    repetitions = [[Figure("records/s", value), Figure("MB/s", value / 10)] for value in (5.0, 1.0, 30.0)]
    first, second = make_rows(KEY, repetitions)
    assert first == Row(*KEY, "records/s", "records/s", 5.0, 1.0, 30.0, 3)
    assert (second.metric, second.median, second.min, second.max) == ("MB/s", 0.5, 0.1, 3.0)


@pytest.mark.parametrize(
    "change",
    [
        {"workload": "produce-1B"},
        {"system": "sqlite"},
        {"acks": "2"},
        {"durability": "group"},
        {"metric": "p95"},
        {"unit": "kB/s"},
        {"client": ""},
        {"nodes": 0},
        {"runs": 0},
        {"min": 0.0},
        {"median": -1.0},
        {"median": float("nan")},
        {"max": float("inf")},
        {"max": 0.5},
        {"metric": "us", "unit": "us"},
    ],
)
def test_a_bad_row_is_refused(change: dict[str, object]) -> None:
    good = Row(*KEY, "MB/s", "MB/s", 2.0, 1.0, 3.0, 5)
    check_row(good)
    with pytest.raises(BadResults):
        check_row(msgspec.structs.replace(good, **change))


def test_a_bad_document_is_refused() -> None:
    row = msgspec.to_builtins(Row(*KEY, "MB/s", "MB/s", 2.0, 1.0, 3.0, 5))
    good = {"machine": {}, "versions": {}, "command": "x", "rows": [row]}
    assert len(parse_document(msgspec.json.encode(good)).rows) == 1
    for bad in (
        good | {"rows": []},
        good | {"rows": [row, row]},
        good | {"rows": [row | {"speed": 1}]},
        good | {"note": ""},
        {"rows": [row]},
    ):
        with pytest.raises(BadResults):
            parse_document(msgspec.json.encode(bad))


def test_percentiles_are_nearest_ranks() -> None:
    ordered = [float(n) for n in range(1, 1001)]
    assert [percentile(ordered, share) for share in (0.5, 0.99, 0.999, 1.0)] == [500, 990, 999, 1000]
    assert percentile([7.0], 0.999) == 7
    assert latency([0.002, 0.001])[0] == Figure("p50", 1.0)


def case(name: str, log: list[str]) -> Case:
    async def run() -> Sequence[Figure]:
        log.append(name)
        return [Figure("ms", 1.0)]

    return Case(Key("start", "flyq", name), run, warm_up=name != "C")


async def test_repetitions_are_interleaved() -> None:
    log: list[str] = []
    found = await interleave([case(name, log) for name in "ABC"], 2, lambda line: None)
    assert log == ["A", "B", "A", "B", "C", "A", "B", "C"]  # a warm-up for those that want one
    assert [len(repetitions) for repetitions in found] == [2, 2, 2]


class Cases:
    """What a provider gives: cases, or a reason why not."""

    def __init__(self, log: list[str], reason: str = "") -> None:
        self.log = log
        self.reason = reason

    async def __aenter__(self) -> list[Case]:
        if self.reason:
            raise Unavailable(self.reason)
        return [case("A", self.log)]

    async def __aexit__(self, *error: object) -> None:
        self.log.append("end")


async def test_a_system_that_cannot_be_had_is_left_out_with_a_reason(tmp_path: Path) -> None:
    log: list[str] = []
    said: list[str] = []

    def provider(system: str, reason: str = "") -> Provider:
        make: Callable[[Options], Cases] = lambda options: Cases(log, reason)  # noqa: E731
        return Provider("start", system, make)

    options = Options(tmp_path, runs=1, quick=True, systems=frozenset({"flyq", "kafka"}))
    providers = [provider("kafka", "no Java here"), provider("flyq"), provider("limit")]
    rows = [row async for row in run_workload("start", providers, options, said.append)]
    assert [(row.system, row.client) for row in rows] == [("flyq", "A")]
    assert log == ["A", "end"]
    assert "kafka is left out: no Java here" in said[0]


async def test_a_limit_that_was_measured_beside_one_broker_is_not_measured_again(tmp_path: Path) -> None:
    log: list[str] = []
    providers = [Provider("start", "flyq", lambda options: Cases(log))]
    rows = run_workload("start", providers, Options(tmp_path), log.append, {Key("start", "flyq", "A")})
    assert [row async for row in rows] == [] and log == ["end"]


def test_a_whole_run_has_one_broker_then_three() -> None:
    whole = stages((), (1, 3), "both")
    assert [stage.workload for stage in whole if not stage.peer_tls] == [*WORKLOADS, *CLUSTER_WORKLOADS]
    assert [stage[:2] for stage in whole if stage.peer_tls] == [(each, 3) for each in WITH_TLS_TOO]
    assert stages(["outage"], (1, 3), "both") == [("outage", 1, False), ("outage", 3, False), ("outage", 3, True)]


def test_every_workload_is_documented() -> None:
    page = (ROOT / "docs" / "benchmarks" / "method.md").read_text()
    for workload in (*WORKLOADS, *CLUSTER_WORKLOADS):
        assert workload in page
