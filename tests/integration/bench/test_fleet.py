"""The fleet benchmark's plan, native clients and report. No test checks a speed or starts another system."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

import flyq
from bench.fleet.__main__ import SUITE
from bench.fleet.clients import NATIVE, ready_clients
from bench.fleet.job import Job
from bench.fleet.plan import is_idle, make_targets, schedule
from bench.headline.__main__ import SUITE as HEADLINE
from bench.headline.command import main
from bench.headline.plan import select
from bench.headline.report import Results, Session
from bench.machine import describe_machine
from flyq.testing import FlyqBroker

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
TARGETS = make_targets(full=False)


@pytest.mark.heavy
def test_every_workload_runs_and_a_missing_reference_fails_only_its_row(tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    patterns = ["1n-os-12p/*/native", "1n-os-12p/commit-50/kafka", "1n-os-10000p"]
    options = ["--smoke", "--seconds", "0.02", "--no-references", "--output", str(output)]
    done = subprocess.run(
        [sys.executable, "-m", "bench.fleet", *options, *patterns],
        cwd=ROOT,
        env={"PATH": str(tmp_path), "TMPDIR": str(tmp_path)},  # without Java, Kafka's rows fail
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    rows = msgspec.json.decode(output.read_bytes(), type=Results).rows
    assert "no `java`" in rows.pop("1n-os-12p/commit-50/kafka/franz-go").errors[0]
    assert (done.returncode, [(row.errors, len(row.samples)) for row in rows.values()]) == (1, [([], 1)] * 6), (
        done.stderr
    )
    assert rows["1n-os-10000p/idle-partitions/flyq"].samples[0]["large_size"] == 40
    assert list(tmp_path.iterdir()) == [output]


async def test_a_client_that_reads_other_records_fails_the_run(flyq_broker: FlyqBroker, tmp_path: Path) -> None:
    async with flyq.connect(flyq_broker.bootstrap_servers) as client, client.producer() as producer:
        await client.admin.create_topics({"input": {"num_partitions": 1}})
        await producer.send_and_wait("input", b"too short")
    job = Job("replay", flyq_broker.bootstrap_servers, "input", 1, "group-", 3600, records=1)
    async with ready_clients(NATIVE, [job], tmp_path) as clients:
        with pytest.raises(RuntimeError, match="unexpected record at offset 0"):
            await clients.run([])


def test_compared_rows_alternate_and_idle_rows_get_their_own_brokers() -> None:
    clusters = schedule(select(make_targets(full=True), []))
    groups = [set(group) for cluster in clusters for group in cluster]
    assert all(any(set(target.rows) <= group for group in groups) for target in make_targets(full=True))
    idle = [cluster for cluster in clusters if is_idle(cluster[0][0])]
    assert (len(clusters) - len(idle), [len(cluster[0]) for cluster in idle]) == (4, [1] * 5)


def test_a_pattern_selects_rows_from_any_suite(capsys: pytest.CaptureFixture[str]) -> None:
    patterns = ["1n-os-12p/produce/kafka/confluent", "1n-os-12p/produce-100/kafka"]
    assert main(["--list", *patterns], "bench", [HEADLINE, SUITE]) == 0
    assert capsys.readouterr().out.split() == [patterns[0], f"{patterns[1]}/franz-go"]
    assert main(["--list", "--output", "both.json", *patterns], "bench", [HEADLINE, SUITE]) == 2
    assert "--output needs the rows of one suite" in capsys.readouterr().err


def test_the_tables_list_every_target(tmp_path: Path) -> None:
    results = Results([Session("bench", describe_machine(tmp_path), {})])
    sizes = {"small_size": 2500, "large_size": 10_000, "small_kib": 17, "large_kib": 16, "memory": 220}
    results.add(TARGETS[-1].row, {"seconds": 10, "core_share": 25} | sizes)
    tables = SUITE.tables(results, TARGETS)
    assert "| 25% | 20% | 1 | 1.25 | ≤ 1 | **missed** |" in tables
    assert "| 0 to 2,500 | 17 | 2,500 to 10,000 | 16 | 220 |" in tables
    assert tables.count("| not measured |") == len(TARGETS) - 1
