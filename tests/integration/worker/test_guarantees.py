"""Jobs survive killed, paused and blocked workers, quotas, and restarts of the brokers."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

import flyq
from flyq import Client, ConsumerRecord
from flyq.client.cluster import connector
from flyq.client.cluster.bootstrap import parse_bootstrap
from flyq.client.queue.locked_jobs import LockedJobs
from flyq.testing import FlyqBroker
from tests.support import forking
from tests.support.clusters.cluster import ProcessCluster
from tests.support.commands import ROOT, environment
from tests.support.groups.queue_workers import working
from tests.support.network.dropping_proxy import DroppingProxy
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

forked_python = forking.fixture(*forking.CLIENT)
pytestmark = pytest.mark.slow

LOCK_SECONDS = 3
SHORT_LOCKS: Any = {"share.record.lock.duration.ms": LOCK_SECONDS * 1000}


class Processes:
    def __init__(self, address: str, log: Path) -> None:
        self.command = [sys.executable, "-m", "tests.support.groups.queue_workers", address, str(log)]
        self.started: list[subprocess.Popen[bytes]] = []
        self.log = log
        log.touch()

    def start(self, attempts: int = 5) -> subprocess.Popen[bytes]:
        self.started.append(subprocess.Popen([*self.command, str(attempts)], cwd=ROOT, env=environment()))
        return self.started[-1]

    def close(self) -> None:
        for process in self.started:
            process.kill()
            process.wait()

    def offsets(self, event: str) -> list[int]:
        return [int(line.split()[1]) for line in self.log.read_text().split("\n")[:-1] if line.startswith(event)]


@pytest.fixture
def processes(flyq_broker: FlyqBroker, tmp_path: Path) -> Iterator[Processes]:
    with closing(Processes(flyq_broker.bootstrap_servers, tmp_path / "jobs.log")) as processes:
        yield processes


async def test_no_job_is_lost_and_no_confirmed_job_runs_again(
    client: Client, flyq_broker: FlyqBroker, processes: Processes
) -> None:
    await client.admin.alter_group("g", SHORT_LOCKS)
    await client.producer().send_many("jobs", [b"0"] * 50)
    victim = processes.start()
    await flyq_broker.aio.wait_for_group("g", "jobs", timeout=HANG_SECONDS)
    before = len(processes.offsets("start"))
    await client.producer().send_many("jobs", [b"3600"] * 50)
    await until(lambda: len(processes.offsets("start")) == before + 8)
    victim.kill()
    seen: list[int] = []
    async with working(client, lambda record: seen.append(record.offset), concurrency=1):
        await flyq_broker.aio.wait_for_group("g", "jobs", timeout=HANG_SECONDS)
    assert (set(processes.offsets("end")), set(seen)) == (set(range(50)), set(range(50, 100)))


@pytest.mark.heavy
async def test_fatal_jobs_on_three_brokers_take_no_other_to_the_dead_letters(tmp_path: Path) -> None:
    async def dead_letters() -> list[ConsumerRecord]:
        async with client.consumer("dead", auto_offset_reset="earliest") as consumer:
            letters = [await consumer.getone() for _ in range(2)]
        await until(lambda: len(set(processes.offsets("end"))) == 3)
        return letters

    async with ProcessCluster(tmp_path) as cluster, flyq.connect(cluster.bootstrap) as client:
        await client.admin.create_topics({"jobs": {"num_partitions": 3}, "dead": {"num_partitions": 1}})
        await client.admin.alter_group("g", SHORT_LOCKS)
        for partition, values in enumerate(([b"0.3"] * 3, [b"fatal"], [b"fatal"])):
            await client.producer().send_many("jobs", values, partition=partition)
        # All jobs lose one attempt together, so that every broker has a suspect for the first fetch.
        with pytest.raises(OSError, match="any job"):
            await fail_with_jobs(client, 5)
        with closing(Processes(cluster.bootstrap, tmp_path / "jobs.log")) as processes:
            done = asyncio.create_task(asyncio.wait_for(dead_letters(), 6 * HANG_SECONDS))
            while not done.done():
                processes.start(attempts=1)
                await until(lambda: done.done() or processes.started[-1].poll() is not None)
    assert [letter.value for letter in await done] == [b"fatal"] * 2
    assert len(processes.started) == 5, "each fatal job runs twice as a suspect"
    assert b"may kill or block its process" in dict(done.result()[0].headers)["flyq-error"]


async def fail_with_jobs(client: Client, count: int) -> None:
    async with client.worker("jobs", group_id="g") as worker, asyncio.timeout(HANG_SECONDS):
        for _ in range(count):
            await anext(aiter(worker))
        raise OSError("any job may be the cause")


async def test_a_loop_gets_a_last_attempt_alone(client: Client) -> None:
    await client.admin.alter_group("g", {"share.delivery.count.limit": 2})
    await client.producer().send_many("jobs", [b"v"] * 3)
    with pytest.raises(OSError, match="any job"):
        await fail_with_jobs(client, 2)
    async with client.worker("jobs", group_id="g") as worker, asyncio.timeout(HANG_SECONDS):
        suspect = await anext(aiter(worker))
        following = asyncio.ensure_future(anext(aiter(worker)))
        await asyncio.wait([following], timeout=0.3)
        assert (suspect.attempt, following.done()) == (2, False)
        await suspect.accept()
        assert (await following).record.offset != suspect.record.offset


async def test_a_resumed_worker_starts_no_job_that_another_has_finished(
    client: Client, flyq_broker: FlyqBroker, processes: Processes
) -> None:
    await client.admin.alter_group("g", SHORT_LOCKS)
    await flyq_broker.aio.send("jobs", b"0")
    paused = processes.start()
    await flyq_broker.aio.wait_for_group("g", "jobs", timeout=HANG_SECONDS)
    paused.send_signal(signal.SIGSTOP)
    await flyq_broker.aio.send("jobs", b"0")  # goes to the fetch that the paused worker left open
    async with working(client, lambda record: None, concurrency=1):
        await flyq_broker.aio.wait_for_group("g", "jobs", timeout=HANG_SECONDS)
    paused.send_signal(signal.SIGCONT)
    await flyq_broker.aio.send("jobs", b"0")
    await flyq_broker.aio.wait_for_group("g", "jobs", timeout=HANG_SECONDS)
    assert processes.offsets("start") == [0, 2]


async def test_a_job_that_outlasts_its_lock_runs_once(
    client: Client, flyq_broker: FlyqBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LockedJobs, "renewable", lambda self: [])  # as if the handler held the GIL
    await client.admin.alter_group("g", {"share.record.lock.duration.ms": 1_000})
    await flyq_broker.aio.send("jobs", b"v")
    starts = []

    async def handle(record: ConsumerRecord) -> None:
        starts.append(record.offset)
        await until(lambda: worker.stats()["returned"])  # a third delivery has replaced the second

    async with working(client, handle) as worker:
        await until(lambda: worker.stats()["accepted"])
        await flyq_broker.aio.wait_for_group("g", "jobs", timeout=HANG_SECONDS)
    assert starts == [0]


@pytest.mark.parametrize("step", ["fetcher.JobFetcher._start_fetches", "fetcher.jobs_of", "acknowledger.merge"])
async def test_a_failure_in_the_heartbeat_thread_ends_the_run(
    client: Client, flyq_broker: FlyqBroker, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def fail_once(*args: Any) -> None:
        patches.undo()
        raise MemoryError

    await flyq_broker.aio.send("jobs", b"v")
    async with client.worker("jobs", group_id="g") as worker, asyncio.timeout(HANG_SECONDS):
        with monkeypatch.context() as patches:
            patches.setattr(f"flyq.client.queue.{step}", fail_once)
            with pytest.raises(flyq.errors.FlyqError, match="failed with MemoryError"):
                await worker.run(lambda record: None, dead_letter_topic="dead", handle_sigterm=False)
        assert worker.stats()["unconfirmed"] == 0


async def test_sigterm_finishes_short_jobs_and_returns_long_ones(client: Client, processes: Processes) -> None:
    await client.producer().send_many("jobs", [b"0.5", b"3600"])
    process = processes.start()
    await until(lambda: len(processes.offsets("start")) == 2)
    process.terminate()
    assert await asyncio.to_thread(process.wait, HANG_SECONDS) == 0
    async with client.worker("jobs", group_id="g") as worker, asyncio.timeout(HANG_SECONDS):
        job = await anext(aiter(worker))
    assert (processes.offsets("end"), job.record.offset, job.attempt) == ([0], 1, 1)


async def test_no_job_waits_in_a_busy_worker(client: Client) -> None:
    await client.producer().send_many("jobs", [*[b"short"] * 200, b"long", *[b"short"] * 200])
    started, end, done = asyncio.Event(), asyncio.Event(), []

    async def handle(record: ConsumerRecord) -> None:
        if record.value == b"long":
            started.set()
            await end.wait()
        done.append(record.offset)

    await client.admin.alter_group("g", {"share.record.lock.duration.ms": 60_000})
    async with working(client, handle, concurrency=1) as busy:
        await started.wait()
        async with working(client, handle, concurrency=1):
            await until(lambda: len(done) == 400)
        assert busy.stats()["prefetched"] == 0
        end.set()
    assert sorted(done) == list(range(401))


async def test_a_blocked_loop_keeps_its_job_and_returns_the_others(client: Client, processes: Processes) -> None:
    await client.admin.alter_group("g", SHORT_LOCKS)
    await client.producer().send_many("jobs", [b"0"] * 10)

    async def block(record: ConsumerRecord) -> None:
        processes.start()
        start = time.monotonic()
        while time.monotonic() - start < (LOCK_SECONDS + 1 if len(processes.offsets("end")) >= 9 else HANG_SECONDS):
            time.sleep(0.05)  # noqa: ASYNC251

    async with working(client, block) as worker:
        await until(lambda: worker.stats()["accepted"])
    assert sorted(processes.offsets("start")) == list(range(1, 10))
    assert client.events.counts["lock_lost"] == 0


class SlowProxy(DroppingProxy):
    async def _forward_responses(self, broker_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await broker_reader.read(10_000):
            writer.write(data)
            await asyncio.sleep(len(data) / 200_000)


def route_through(proxy: DroppingProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all new connections use the proxy, whatever address the broker advertises."""
    connect, [address] = connector.open_connection, parse_bootstrap(proxy.address)
    monkeypatch.setattr(connector, "open_connection", lambda _, *args, **options: connect(address, *args, **options))


@pytest.mark.parametrize("limit", ["quota", "link"])
async def test_locks_survive_slow_fetches(
    client: Client, flyq_broker: FlyqBroker, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    await client.admin.alter_group("g", SHORT_LOCKS)
    await client.producer().send_many("jobs", [bytes(900_000), *[bytes(5_000)] * 49])  # the first outlasts its lock
    starts, all_started = [], asyncio.Barrier(50)

    async def handle(record: ConsumerRecord) -> None:
        starts.append(record.offset)
        await all_started.wait()

    async with SlowProxy(parse_bootstrap(flyq_broker.bootstrap_servers)[0].port, Random(1), chance=0) as proxy:
        if limit == "link":
            route_through(proxy, monkeypatch)
        else:
            await client.admin.alter_quota("client:w", {"bytes_out_per_second": 150_000, "requests_per_second": 2})
        async with working(client, handle) as worker:
            await until(lambda: worker.stats()["accepted"] == 50)
    assert (sorted(starts), client.events.counts["lock_lost"]) == (list(range(50)), 0)


async def test_lost_responses_repeat_no_job(
    client: Client, flyq_broker: FlyqBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.admin.alter_group("g", SHORT_LOCKS)
    await client.producer().send_many("jobs", [b"v"] * 1_000)
    seen: list[int] = []
    async with DroppingProxy(parse_bootstrap(flyq_broker.bootstrap_servers)[0].port, Random(1), chance=0.2) as proxy:
        route_through(proxy, monkeypatch)
        async with working(client, lambda record: seen.append(record.offset), concurrency=1) as worker:
            await until(lambda: proxy.cuts >= 5)
            proxy.chance = 0
            await until(lambda: worker.stats()["accepted"] == 1_000)
    assert sorted(seen) == list(range(1_000))


async def test_a_saturated_worker_serves_every_leader(tmp_path: Path) -> None:
    starts: Counter[int] = Counter()

    async def handle(record: ConsumerRecord) -> None:
        starts[record.partition] += 1
        await asyncio.sleep(0.3)  # a second job would be returned meanwhile

    async with ProcessCluster(tmp_path) as cluster, flyq.connect(cluster.bootstrap) as client:
        await client.admin.create_topics({name: {"num_partitions": 3} for name in ("jobs", "dead")})
        for partition in range(3):
            await client.producer().send_many("jobs", [b"v"] * 500, partition=partition)
        async with working(client, handle, concurrency=1):
            await until(lambda: len(starts) == 3)
            starts.clear()
            await until(lambda: starts.total() >= 18)
    assert min(starts[partition] for partition in range(3)) >= 3


@pytest.mark.extended
async def test_a_long_job_survives_a_rolling_restart_and_a_frozen_leader(tmp_path: Path) -> None:
    starts: Counter[int] = Counter()
    end = asyncio.Event()

    async def handle(record: ConsumerRecord) -> None:
        if record.value == b"long":
            starts[record.partition] += 1
            await end.wait()

    async with (
        ProcessCluster(tmp_path) as cluster,
        flyq.connect(cluster.bootstrap) as client,
        client.producer() as producer,
    ):

        async def send_to_all(value: bytes) -> None:
            for partition in range(3):
                await producer.send_and_wait("jobs", value, partition=partition)

        await client.admin.create_topics({name: {"num_partitions": 3} for name in ("jobs", "dead")})
        await client.admin.alter_group("g", {"share.record.lock.duration.ms": 8_000})
        async with working(client, handle) as worker:
            await send_to_all(b"long")
            # The confirmation of later jobs shows that the locks are stored, and then that each new leader delivers.
            for number, broker in enumerate([None, 1, 2, 3], 1):
                if broker is not None:
                    await cluster.nodes[broker].restart()
                    await cluster.in_sync()
                await send_to_all(b"short")
                await until(lambda number=number: worker.stats()["accepted"] >= 3 * number)
            frozen = await cluster.leader("jobs")
            frozen.pause()
            await send_to_all(b"short")
            await until(lambda: worker.stats()["accepted"] >= 15)
            await asyncio.sleep(9)  # the locks would now end if the last leaders got no renewals
            end.set()
            await until(lambda: worker.stats()["accepted"] >= 18 and not worker.stats()["running"])
            frozen.resume()
    assert starts == {0: 1, 1: 1, 2: 1}
    assert client.events.counts["lock_lost"] == 0
