"""The transaction benchmark's client and report. No test checks a speed or starts another system."""

from __future__ import annotations

import json
import sys
from collections import Counter
from pathlib import Path

import msgspec
import pytest

import flyq
from bench.headline.meter import Sample
from bench.headline.report import Results, Session
from bench.process import Child
from bench.transactions.__main__ import tables
from bench.transactions.job import CopyJob, verify_copy
from bench.transactions.plan import BATCH_WORKER, KAFKA_SINGLE, QUEUE, TARGETS, WAIT
from bench.transactions.records import ORDERS, input_records
from flyq.testing import FlyqBroker
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow


async def run_job(job: CopyJob, directory: Path) -> Sample:
    async with flyq.connect(job.address) as client:
        await client.admin.create_topics({name: {"num_partitions": job.partitions} for name in (job.topic, job.output)})
    command = sys.executable, "-m", "bench.transactions.worker", msgspec.json.encode(job).decode()
    child = await Child.start(*command, log=directory / "client.log")
    try:
        return msgspec.json.decode(await child.read_line("sample", 3 * HANG_SECONDS), type=Sample)
    finally:
        await child.kill()


async def test_a_run_is_verified_and_reported(flyq_broker: FlyqBroker, tmp_path: Path) -> None:
    job = CopyJob("single", "native", flyq_broker.bootstrap_servers, "in", 1, "standard", 3600, 4, [], "out")
    sample = await run_job(job, tmp_path)
    assert sample["records"] == 3  # the first transaction is not timed

    records = input_records(4)
    with pytest.raises(RuntimeError, match="1 records are missing and 1 extra"):
        verify_copy(job, [4], [4], [records[0], *records[:3]])

    results = Results([Session("command", {}, {})])
    results.add(KAFKA_SINGLE, sample)
    assert tables(results, TARGETS).count(f"`{KAFKA_SINGLE}`") == 2


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize(
    ("action", "client"), [("handle", "worker"), ("copy", "sync"), (QUEUE, "worker"), ("copy", BATCH_WORKER)]
)
async def test_a_plain_function_handles_the_whole_input(
    flyq_broker: FlyqBroker, tmp_path: Path, action, client
) -> None:
    job = CopyJob(action, client, flyq_broker.bootstrap_servers, "in", 2, ORDERS, 3600, 50, [], "out")
    assert (await run_job(job, tmp_path))["records"] == 50


@pytest.mark.parametrize("client", ["tasks", "group", "queue"])
async def test_a_waiting_handler_finishes_the_whole_input(flyq_broker: FlyqBroker, tmp_path: Path, client) -> None:
    job = CopyJob(WAIT, client, flyq_broker.bootstrap_servers, "in", 2, "standard", 3600, 150, [], "out")
    assert len({key for key, _, _ in job.input}) == 150
    assert (await run_job(job, tmp_path))["records"] == 150


def test_a_run_that_ends_early_or_sends_unasked_fails() -> None:
    job = CopyJob("handle", "worker", "", "in", 1, ORDERS, 1, 4, [], "out")
    verify_copy(job, [4], [4], [])
    with pytest.raises(RuntimeError, match="of 4 records"):
        verify_copy(job, [3], [3], [])
    with pytest.raises(RuntimeError, match="4 extra"):
        verify_copy(job, [4], [4], job.input)


def test_the_orders_are_as_the_manual_describes() -> None:
    records = input_records(5000, ORDERS)
    [(_, most_frequent)] = Counter(key for key, _, _ in records).most_common(1)
    assert most_frequent == pytest.approx(1000, rel=0.1)
    assert sum(len(value) for _, value, _ in records) / 5000 == pytest.approx(465, abs=5)
    assert len({json.loads(value)["id"] for _, value, _ in records}) == 5000
