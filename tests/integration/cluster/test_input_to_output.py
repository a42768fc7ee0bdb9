"""Every way to move records delivers its whole input, under every condition that a healthy cluster can impose.

Other checkers count from the acknowledged records, so they cannot see a program that ends before it has sent them all.
"""

import asyncio
import contextlib
import re
import sys
from operator import itemgetter
from random import Random

import pytest

import flyq
from flyq.client.settings import ConsumerSettings, ProducerSettings
from flyq.host.ports import reserved_ports
from tests.support.clients import record_movers as ways
from tests.support.clusters.cluster import ProcessCluster
from tests.support.commands import environment
from tests.support.network.slow_link import DOWN, UP, SlowLink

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

    async def stored(self):
        found = []
        async with self.client.consumer("out", auto_offset_reset="earliest") as consumer:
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
    ways.confirm_at_commit: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.confirm_at_commit_sync: (UP, PAST_CLOSE_TIMEOUT, None),
    ways.queue_worker: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.transactional_worker: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.outbox_relay: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.replay: (UP, PAST_CLOSE_TIMEOUT, defaults),
    ways.backup: (DOWN, PAST_REQUEST_TIMEOUT, defaults),
    ways.restore: (UP, PAST_REQUEST_TIMEOUT, failover),
    ways.kafka_import: (UP, PAST_REQUEST_TIMEOUT, defaults),
}
AT_LEAST_ONCE = (
    ways.group_worker,
    ways.confirm_at_commit,
    ways.confirm_at_commit_sync,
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
