"""The cluster benchmark's distant brokers and counters. No test checks a speed."""

from __future__ import annotations

import time

import pytest

from bench.cluster.runner import read_counters
from bench.flyq_cluster import produce_first_record, running_cluster
from bench.options import Options

pytestmark = pytest.mark.slow


async def test_replication_passes_the_proxies_and_is_counted(tmp_path):
    async with running_cluster(Options(tmp_path, nodes=3, round_trip=0.05)) as brokers:
        await produce_first_record(brokers.address, "t", 3)
        async with brokers.connect() as client, client.producer() as producer:
            for _ in range(3):
                begin = time.perf_counter()
                await producer.send_and_wait("t", b"x")
                assert time.perf_counter() - begin > 0.04
        counters = await read_counters(brokers)
        assert min(counters[name] for name in ("flushes", "pushes", "acks")) >= 4
        await brokers.kill()
