"""Every way to move records delivers its whole input, under every condition that a healthy cluster can impose.

Other checkers count from the acknowledged records, so they cannot see a program that ends before it has sent them all.
"""

import asyncio
import contextlib
import math
import re
import signal
import sys
from operator import itemgetter
from random import Random

import pytest

import flyq
from flyq.client.settings import DEFAULT_CLOSE_TIMEOUT_MS, ConsumerSettings, ProducerSettings
from flyq.host.ports import reserved_ports
from tests.support.clients import record_movers as ways
from tests.support.clusters.cluster import ProcessCluster
from tests.support.commands import environment
from tests.support.network.slow_link import DOWN, UP, SlowLink
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PAST_CLOSE_TIMEOUT, PAST_REQUEST_TIMEOUT = 10, 45


class Site:
    """A cluster that the program reaches through `link`, and that the test's `client` reaches directly."""

    def __init__(self, directory, way, condition):
        self.directory, self.condition = directory, condition
        self.direction, self.seconds, _ = WAYS[way]
        count, size = (4000, 25_000) if condition is more_than_the_buffer else (1500, 3000)
        padding = Random(0).randbytes(size // 2).hex().encode()
        self.records = [(b"key-%d" % (number % 200), b"%06d" % number + padding) for number in range(count)]
        self.size = count * size
        self.link = SlowLink()
        self.cluster = ProcessCluster(directory / "cluster", 3 if condition is failover else 1, shim=False)

    @contextlib.asynccontextmanager
    async def started(self):
        with reserved_ports(len(self.cluster.nodes)) as ports:
            async with self.link:
                self.node_at = dict(zip(ports, self.cluster.nodes.values(), strict=True))
                self.addresses = [await self.link.to(port) for port in ports]
                for (port, node), address in zip(self.node_at.items(), self.addresses, strict=True):
                    node.settings = {"FLYQ_LISTENERS__FAR__PORT": str(port), "FLYQ_LISTENERS__FAR__ADVERTISE": address}
                async with self.cluster, flyq.connect(self.cluster.bootstrap) as self.client:
                    yield self

    async def run(self, *arguments, is_service=False):
        """Run Python under the condition, and return its output. A service is stopped when its output is complete."""
        async with self.condition(self):
            return await self._execute(arguments, self.addresses, is_service)

    async def run_unhindered(self, *arguments):
        await self._execute(arguments, [node.address for node in self.cluster.nodes.values() if node.running], False)

    async def _execute(self, arguments, addresses, is_service):
        output = self.directory / "output"
        with output.open("wb") as file:
            process = await asyncio.create_subprocess_exec(
                sys.executable, *arguments, stdin=asyncio.subprocess.DEVNULL, stdout=file, cwd=self.directory,
                env=environment(FLYQ_BOOTSTRAP_SERVERS=",".join(addresses)),
            )  # fmt: skip
        try:
            async with asyncio.timeout(300):
                if is_service:
                    await self._stop_when_complete(process)
                assert await process.wait() == 0
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        return output.read_bytes()

    async def _stop_when_complete(self, process):
        missing = set(self.records)
        async with self.client.consumer("out", auto_offset_reset="earliest") as consumer:
            while missing:
                assert process.returncode is None, f"the service ended with {len(missing)} records missing"
                for records in (await consumer.getmany(timeout_ms=200)).values():
                    missing.difference_update((record.key, record.value) for record in records)
        process.terminate()

    async def stored(self, topic="out"):
        found = []
        async with self.client.consumer(topic, auto_offset_reset="earliest") as consumer:
            # The end of the log, because a transaction's markers are written after its commit.
            ends = await self.client.admin.list_offsets(dict.fromkeys(consumer.assignment, "log_end"))
            while [tp for tp, end in ends.items() if await consumer.position(tp) < end.offset]:
                for records in (await consumer.getmany(timeout_ms=100)).values():
                    found += [(record.key, record.value) for record in records]
        return found


@contextlib.asynccontextmanager
async def defaults(site):
    yield
    assert site.link.carried[site.direction] >= site.size


@contextlib.asynccontextmanager
async def more_than_the_buffer(site):
    site.link.rate = site.size / 3  # slower than a send loop, so that the buffer fills
    yield
    assert site.link.carried[site.direction] > max(ProducerSettings().buffer_memory, ConsumerSettings().prefetch_bytes)


@contextlib.asynccontextmanager
async def quota(site):
    limit = "bytes_in_per_second" if site.direction == UP else "bytes_out_per_second"
    rate, progress = site.size // site.seconds, asyncio.Event()

    async def was_throttled():
        _, metrics = await site.cluster.nodes[1].get("/metrics", timeout=30)
        throttled = re.findall(r"^flyq_quota_throttle_seconds_total(\S*) (\S+)", metrics, re.MULTILINE)
        return sum(float(seconds) for labels, seconds in throttled if "memory" not in labels) > 1

    async def on_data(port, direction, data):
        progress.set()

    async def lower_until_throttled(rate):
        """On a busy machine, the program may be slower than the quota."""
        for share in (0.4, 0.7):
            while site.link.carried[site.direction] < share * site.size:
                await progress.wait()
                progress.clear()
            if not await was_throttled():
                rate //= 3
                await site.client.admin.alter_quota("default", {limit: rate})

    site.link.on_data = on_data
    await site.client.admin.alter_quota("default", {limit: rate})
    async with asyncio.TaskGroup() as tasks:
        lowering = tasks.create_task(lower_until_throttled(rate))
        yield
        lowering.cancel()
    await site.client.admin.alter_quota("default", remove=[limit])
    assert await was_throttled()


@contextlib.asynccontextmanager
async def slow_link(site):
    site.link.rate = site.size / site.seconds
    yield
    assert site.link.delayed[site.direction] >= site.seconds


@contextlib.asynccontextmanager
async def failover(site):
    """After a third of the records, kill a leader while some of its records are on the link."""
    killed = []
    padding = site.records[0][1][-32:]

    async def kill(port, direction, data):
        if direction == site.direction and site.link.carried[direction] > site.size / 3 and padding in data:
            site.link.on_data = None
            killed.append((site.node_at[port].node_id, await site.cluster.partitions()))
            await site.node_at[port].kill()
            raise ConnectionResetError  # drops the data that the proxy has buffered

    site.link.on_data = kill
    yield
    [(broker, before)], after = killed, await site.cluster.partitions()
    moved = [tp for tp, partition in before.items() if partition.leader == broker and tp.topic in ("in", "out")]
    assert moved and all(after[tp].leader not in (broker, None) for tp in moved)


WAYS = {
    # The direction of the records, the seconds that a quota or a slow link makes them take, and the condition in CI.
    ways.asyncio_client: (UP, PAST_CLOSE_TIMEOUT, quota),
    ways.sync_client: (UP, PAST_CLOSE_TIMEOUT, slow_link),
    ways.unclosed_client: (UP, PAST_CLOSE_TIMEOUT, more_than_the_buffer),
    ways.shared_producer: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.produce: (UP, PAST_REQUEST_TIMEOUT, failover),
    ways.consume: (DOWN, PAST_REQUEST_TIMEOUT, defaults),
    ways.group_worker: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.threaded_worker: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.sync_run: (UP, PAST_CLOSE_TIMEOUT, None),
    ways.queue_worker: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.transactional_worker: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.batch_worker: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.waiting_batch_worker: (UP, PAST_CLOSE_TIMEOUT, None),
    ways.transactional_batch_worker: (UP, PAST_CLOSE_TIMEOUT, None),
    ways.outbox_relay: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.replay: (DOWN, PAST_CLOSE_TIMEOUT, defaults),  # the command reads the letters, and a broker writes them
    ways.backup: (DOWN, PAST_REQUEST_TIMEOUT, defaults),
    ways.restore: (UP, PAST_REQUEST_TIMEOUT, failover),
    ways.kafka_import: (UP, PAST_REQUEST_TIMEOUT, defaults),
}
AT_LEAST_ONCE = (
    ways.group_worker,
    ways.threaded_worker,
    ways.sync_run,
    ways.batch_worker,
    ways.waiting_batch_worker,
    ways.queue_worker,
    ways.shared_producer,
)
CASES = [
    pytest.param(way, condition, marks=() if condition is in_ci else pytest.mark.heavy)
    for condition in (defaults, failover, more_than_the_buffer, quota, slow_link)
    for way, (_, _, in_ci) in WAYS.items()
]


@pytest.mark.parametrize(("way", "condition"), CASES)
async def test_the_whole_input_arrives(tmp_path, way, condition):
    async with Site(tmp_path, way, condition).started() as site:
        output = await way(site)
    if condition is failover and way in AT_LEAST_ONCE:
        output = list(dict.fromkeys(output))
    order = None if way is ways.queue_worker else itemgetter(0)  # a stable sort keeps the order of each key
    sent, arrived = len(site.records), len(output)
    assert arrived == sent
    is_equal = sorted(output, key=order) == sorted(site.records, key=order)  # too large for pytest's diff
    assert is_equal, "records were changed or reordered"


_BATCH_WORKER = """
import os, sys, flyq
def copy(records, producer):
    for record in records:
        if record.value.startswith(b"000700"):
            raise ValueError("a bad record")
        producer.send("out", record.value, key=record.key)
mode, name = sys.argv[1:]
with flyq.sync.connect(os.environ["FLYQ_BOOTSTRAP_SERVERS"], client_id="copier") as client:
    producer = client.producer(transactional_id=name if mode == "exactly_once" else None)
    options = {"exactly_once": producer} if mode == "exactly_once" else {}
    options |= {"producer": producer, "retry": flyq.Retry(2, "10ms"), "dead_letter_topic": "dead"}
    group = {"group_id": "g", "auto_commit_interval_ms": 500}
    with client.consumer("in", **group) as consumer:
        consumer.run(copy, batch_size=20, batch_wait_ms=50, **options)
"""


@pytest.mark.parametrize("mode", ["exactly_once", pytest.param("attempt", marks=pytest.mark.heavy)])
async def test_batches_arrive_through_rebalances_a_kill_a_quota_and_a_bad_record(tmp_path, mode):
    async def start(name):
        servers = environment(FLYQ_BOOTSTRAP_SERVERS=",".join(site.addresses))
        workers.append(
            await asyncio.create_subprocess_exec(sys.executable, "-c", _BATCH_WORKER, mode, name, env=servers)
        )

    async def progress(count):
        """Wait until the group has committed `count` records."""

        async def is_reached():
            assert all(worker.returncode in (None, 0, -signal.SIGKILL) for worker in workers)
            with contextlib.suppress(flyq.errors.UnknownGroup):
                return sum(each.offset for each in (await admin.group_offsets("g")).values()) >= count
            return False

        await until(is_reached, seconds=120)

    workers = []
    async with Site(tmp_path, ways.batch_worker, quota).started() as site:
        admin = site.client.admin
        await admin.create_topics({topic: {"num_partitions": ways.PARTITIONS} for topic in ("in", "out", "dead")})
        assert (await site.client.producer().send_many("in", site.records)).first_error is None
        await admin.alter_group("g", {"session.timeout.ms": "4s", "heartbeat.interval.ms": "200ms"})
        await admin.alter_quota("client:copier", {"bytes_in_per_second": site.size // site.seconds})
        try:
            await start("first")
            await progress(100)
            await start("second")
            await progress(600)
            workers[0].kill()
            await start("first")  # aborts the open transaction of its predecessor
            await progress(1_000)
            workers[1].terminate()
            await progress(len(site.records))
        finally:
            for worker in workers:
                with contextlib.suppress(ProcessLookupError):
                    worker.kill()
                await worker.wait()
        output, letters = await site.stored(), await site.stored("dead")
    if mode != "exactly_once":
        assert len(output) < 1.5 * len(site.records), "too much output was repeated"
        output, letters = list(dict.fromkeys(output)), list(dict.fromkeys(letters))
    assert letters == [site.records.pop(700)]
    is_equal = sorted(output, key=itemgetter(0)) == sorted(site.records, key=itemgetter(0))
    assert is_equal, f"{len(output)} of {len(site.records)} records arrived, or they were changed or reordered"


_DATABASE_HANDLERS = """
import os
def copy(record, producer):
    if os.path.exists("down"):
        with open("failures", "a") as file:
            file.write(os.environ["WORKER"] + " ")
        raise ConnectionError("the database is down")
    if record.value[:6].endswith(b"77"):
        raise ValueError("a bad record")
    producer.send("out", record.value, key=record.key)
def copy_batch(records, producer):
    for record in records:
        copy(record, producer)
"""
_OUTAGE_WAYS = {
    "group": "copy -t in",
    "queue": "copy -q in",
    "exactly_once_batches": "copy_batch -t in --batch-size 20 --transactional-id {name}",
    "isolated_group": "copy -t in --isolate --concurrency 1",
}


@pytest.mark.parametrize(
    "way", [pytest.param(way, marks=[pytest.mark.heavy] * (way in ("group", "isolated_group"))) for way in _OUTAGE_WAYS]
)
async def test_records_arrive_through_a_database_outage_with_a_rebalance_and_a_stop(tmp_path, way):
    async def start(name):
        command = f"-m flyq worker handlers:{_OUTAGE_WAYS[way].format(name=name)} -g g --dead-letter-topic dead"
        retries = "--attempts 2 --backoff 10ms..2s --outage-on ConnectionError"
        env = environment(FLYQ_BOOTSTRAP_SERVERS=",".join(site.addresses), WORKER=name)
        with (tmp_path / f"{name}.log").open("wb") as log:
            arguments = f"{command} {retries}".split()
            workers.append(
                await asyncio.create_subprocess_exec(sys.executable, *arguments, env=env, cwd=tmp_path, stderr=log)
            )

    async def fails_repeatedly(name):
        await until(lambda: (tmp_path / "failures").read_text().split().count(name) >= 5)

    async def progress(count):
        async def is_reached():
            with contextlib.suppress(flyq.errors.UnknownGroup):
                return sum(each.offset for each in (await admin.group_offsets("g")).values()) >= count
            return False

        await until(is_reached, seconds=120, pause=0.1)

    workers = []
    (tmp_path / "handlers.py").write_text(_DATABASE_HANDLERS)
    (tmp_path / "failures").touch()
    async with Site(tmp_path, ways.group_worker, defaults).started() as site:
        admin, records = site.client.admin, site.records[:400]
        await admin.create_topics({topic: {"num_partitions": ways.PARTITIONS} for topic in ("in", "out", "dead")})
        if way != "queue":
            await admin.alter_group("g", {"heartbeat.interval.ms": "200ms"})
        try:
            assert (await site.client.producer().send_many("in", records[:200])).first_error is None
            await start("first")
            await progress(200)
            (tmp_path / "down").touch()
            assert (await site.client.producer().send_many("in", records[200:])).first_error is None
            await fails_repeatedly("first")
            await start("second")
            await fails_repeatedly("second")
            workers[0].terminate()
            assert await workers[0].wait() == 0
            (tmp_path / "down").unlink()
            await progress(len(records))
        finally:
            for worker in workers:
                with contextlib.suppress(ProcessLookupError):
                    worker.kill()
                await worker.wait()
        output, letters = await site.stored(), await site.stored("dead")
    bad = records[77::100]
    assert sorted(letters) == sorted(bad)
    order = None if way == "queue" else itemgetter(0)
    is_equal = sorted(output, key=order) == sorted((each for each in records if each not in bad), key=order)
    assert is_equal, f"{len(output)} of {len(records) - len(bad)} records arrived, or they were changed or reordered"


_PLAIN_PROGRAMS = """
import os, sys, flyq
def copy(record):
    producer.send("out", record.value, key=record.key)
with flyq.sync.connect(os.environ["FLYQ_BOOTSTRAP_SERVERS"]) as client, client.producer() as producer:
    if sys.argv[1] == "load":
        for line in open("input", "rb"):
            key, value = line.split()
            producer.send("in", value, key=key)
        print("closing", flush=True)
    elif sys.argv[1] == "queue":
        with client.worker("in", group_id="g") as worker:
            worker.run(copy, dead_letter_topic=None)
    else:
        with client.consumer("in", group_id="g") as consumer:
            if sys.argv[1] == "run":
                consumer.run(copy)
            for record in consumer:
                copy(record)
"""


@pytest.mark.parametrize("way", ["loop", *(pytest.param(way, marks=pytest.mark.heavy) for way in ("run", "queue"))])
async def test_default_arguments_lose_nothing_to_a_restart_a_rebalance_and_refused_output(tmp_path, way):
    async def start(name):
        env, pipe = environment(FLYQ_BOOTSTRAP_SERVERS=",".join(site.addresses)), asyncio.subprocess.PIPE
        with (tmp_path / "errors").open("ab") as log:
            command = sys.executable, "-c", _PLAIN_PROGRAMS, name
            programs.append(
                await asyncio.create_subprocess_exec(*command, env=env, cwd=tmp_path, stdout=pipe, stderr=log)
            )
        return programs[-1]

    async def has_members(count):
        with contextlib.suppress(flyq.errors.UnknownGroup):
            [group] = (await admin.describe_groups(["g"])).values()
            return len(group.members) == count
        return False

    async def has_committed(count):
        return sum(each.offset for each in (await admin.group_offsets("g")).values()) >= count

    programs = []
    async with Site(tmp_path, ways.sync_client, defaults).started() as site, asyncio.timeout(200):
        admin, node, loaded = site.client.admin, site.cluster.nodes[1], site.records[:200]
        later = [*site.records[200:300], (b"key-0", bytes(20_000)), *site.records[300:400]]
        await admin.create_topics({topic: {"num_partitions": ways.PARTITIONS} for topic in ("in", "out")})
        await admin.alter_configs("out", {"validators": "record-size:10000"})
        if way != "queue":
            await admin.alter_group("g", {"heartbeat.interval.ms": "200ms"})
        (tmp_path / "input").write_bytes(b"".join(b"%s %s\n" % record for record in loaded))
        try:
            site.link.rate = 20_000  # the records are still undelivered when the program begins to close
            loader = await start("load")
            await loader.stdout.readline()
            await node.kill()
            site.link.rate = math.inf
            await asyncio.sleep(DEFAULT_CLOSE_TIMEOUT_MS / 1000 + 1)  # longer than best effort waits
            await node.start()
            assert await loader.wait() == 0

            first = await start(way)
            await until(lambda: has_members(1), seconds=60)
            second = await start(way)
            await until(lambda: has_members(2), seconds=60)
            assert (await site.client.producer().send_many("in", later)).first_error is None
            # Each member gets the refused record in turn, because the other does not commit it.
            assert [await first.wait(), await second.wait()] == [1, 1]
            assert (tmp_path / "errors").read_text().count("flyq.model.errors.DeliveryFailed") >= 2

            await admin.alter_configs("out", {"validators": "record-size:100000"})
            await start(way)
            await until(lambda: has_committed(len(loaded) + len(later)), seconds=60)
        finally:
            for program in programs:
                with contextlib.suppress(ProcessLookupError):
                    program.kill()
                await program.communicate()
        output = set(await site.stored())
    is_equal = output == {*loaded, *later}
    assert is_equal, f"{len(output)} of {len(loaded) + len(later)} records arrived"
