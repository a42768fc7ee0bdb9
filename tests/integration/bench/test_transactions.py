"""The transaction benchmark's client and report. No test checks a speed or starts another system."""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec
import pytest

import flyq
from bench.headline.meter import Sample
from bench.headline.report import Results, Session
from bench.process import Child
from bench.transactions.__main__ import tables
from bench.transactions.job import CopyJob, input_records, verify_copy
from bench.transactions.plan import KAFKA_SINGLE
from flyq.testing import FlyqBroker
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow


async def test_a_run_is_verified_and_reported(flyq_broker: FlyqBroker, tmp_path: Path) -> None:
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ("in", "out")})
    job = CopyJob("single", "native", flyq_broker.bootstrap_servers, "in", 1, "standard", 3600, 4, [], "out")
    command = sys.executable, "-m", "bench.transactions.worker", msgspec.json.encode(job).decode()
    child = await Child.start(*command, log=tmp_path / "client.log")
    try:
        sample = msgspec.json.decode(await child.read_line("sample", 3 * HANG_SECONDS), type=Sample)
    finally:
        await child.kill()
    assert sample["records"] == 3  # the first transaction is not timed

    records = input_records(4)
    with pytest.raises(RuntimeError, match="1 records are missing and 1 extra"):
        verify_copy(job, [4], [4], [records[0], *records[:3]])

    results = Results([Session("command", {}, {})])
    results.add(KAFKA_SINGLE, sample)
    assert tables(results).count(f"`{KAFKA_SINGLE}`") == 2
