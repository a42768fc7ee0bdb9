"""Uploads and cold reads of tiered topics: `python -m bench.tiered`. See "Tiered storage" in bench/README.md."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import os
import secrets
import signal
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.aged.pause_probe import SHORTEST_SECONDS, read_pauses
from bench.delay_proxy import Bottleneck, delay_proxy
from bench.flyq_cluster import FlyqCluster, broker_python, request_metadata
from bench.options import Options
from bench.process import Child, cpu_seconds, memory_mib
from bench.transactions.replay_readers import Replay, read_all
from deploy.cluster_help import free_ports
from flyq.client.api import Client
from flyq.host.ports import reserved_ports
from flyq.host.remote_store.object_store import open_store
from flyq.model.errors import error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.limits import GIB, KIB, MIB
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.builder import encode_batch
from tests.support import waiting
from tests.support.backup.object_stores import BUCKET, cloud_environment, seaweedfs
from tests.support.programs import conda

TOPIC = "history"
TIERING = {"remote.storage.enable": "true", "local.retention.ms": "1"}
MIN_PARTITION_BYTES = 5 * MIB
"""A partition with less than 4 MiB stays local."""
SLOW_LINK_BYTES_PER_SECOND = 1_250_000
_TIMEOUT_SECONDS = 7200


class Shape(NamedTuple):
    partitions: int
    size: int
    records_per_batch: int = 64
    value_bytes: int = 1000


SHAPES = {
    "one": Shape(1, GIB),
    "hundred": Shape(100, GIB),
    "thousand": Shape(1000, 1000 * MIN_PARTITION_BYTES),
    "single-record": Shape(1, 256 * MIB, 1, 100),
}


class Site(NamedTuple):
    """`sent` and `received` are the directions of the link to the store. `direct_port` bypasses that link."""

    directory: Path
    scale: float
    received: Bottleneck
    sent: Bottleneck
    direct_port: int


class TieredCluster(FlyqCluster):
    """Brokers with a remote store, whose event loops record their pauses."""

    def __init__(self, options: Options, url: str) -> None:
        super().__init__(options)
        self.url = url
        self.pauses = self.directory / "pauses"
        self.addresses = self.addresses or {1: f"127.0.0.1:{free_ports(1)[0]}"}

    async def start(self, *, new_session: bool = False) -> None:
        """A single broker also runs `flyq serve`, which the probe needs."""
        if self._options.nodes > 1:
            await super().start()
            return

        async def is_ready() -> bool:
            if self._children[1].exited:
                raise RuntimeError(f"the broker exited: {self._children[1].log_tail()}")
            return await self._count_known_brokers(self.address) == 1

        await self._launch(1, new_session, "serve")
        await until(is_ready, pause=0.02)

    async def _launch(self, broker: int, new_session: bool, *arguments: str) -> None:
        python, environment = broker_python(self._options)
        environment |= {"FLYQ_STORAGE__REMOTE_URL": self.url, "FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS": "250"}
        if self._options.nodes == 1:
            port = self.address.rpartition(":")[2]
            environment |= {"FLYQ_BROKER__DATA_DIR": str(self.directory / "1"), "FLYQ_LISTEN__PORT": port}
        command = *python, "-m", "bench.aged.pause_probe", str(self.pauses), *arguments
        log = self.directory / f"{broker}.log"
        self._children[broker] = await Child.start(*command, log=log, environment=environment)


@contextlib.asynccontextmanager
async def brokers(site: Site, nodes: int = 1, url: str = "") -> AsyncIterator[tuple[TieredCluster, Client]]:
    with tempfile.TemporaryDirectory(dir=site.directory) as directory:
        cluster = TieredCluster(Options(Path(directory), nodes=nodes), url or f"s3://{BUCKET}/{secrets.token_hex(4)}")
        try:
            await cluster.start()
            async with cluster.connect() as client:
                yield cluster, client
        finally:
            await cluster.kill()


async def until(condition: Callable[[], Awaitable[bool]], pause: float = 0.1) -> None:
    await waiting.until(condition, seconds=_TIMEOUT_SECONDS, pause=pause)


def reset_peak_memory(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


async def create(client: Client, partitions: int) -> int:
    configs = {"flush.policy": "os", "retention.ms": "-1"}
    await client.admin.create_topics({TOPIC: {"num_partitions": partitions, "configs": configs}})
    return (await client.admin.describe_topics([TOPIC]))[TOPIC].topic_id


async def fill(address: str, topic_id: int, shape: Shape) -> int:
    """Append about `shape.size` bytes through the leader of all partitions. Return their end offset."""
    count, now_ms = shape.records_per_batch, time.time_ns() // 10**6
    batch = bytes(encode_batch([now_ms] * count, [None] * count, [os.urandom(shape.value_bytes)] * count))
    total, step = math.ceil(shape.size / shape.partitions / len(batch)), max(1, min(MIB // 2 // len(batch), 500))
    host, _, port = address.rpartition(":")
    async with contextlib.aclosing(await ClientConnection.open(host, int(port), client_id="bench")) as connection:
        for written in range(0, total, step):
            data = batch * min(step, total - written)
            for partition in range(shape.partitions):
                request = m.ProduceRequest([m.ProducePartition(topic_id, partition, len(data))])
                response, _ = await connection.start_call(apis.PRODUCE, request, [data])
                assert isinstance(response, m.ProduceResponse)
                if (result := response.partitions[0]).error:
                    raise error_from_code(result.error, result.message)
    await asyncio.to_thread(os.sync)
    return result.next_offset


async def logs(client: Client) -> list[m.LogInfo]:
    return [it.log for it in await client.admin.describe_logs([TOPIC]) if not it.log.error]


def longest_pause(cluster: TieredCluster, began: float) -> str:
    pause = max((it.seconds for it in read_pauses(cluster.pauses) if it.ended > began), default=0)
    return f"longest pause {'' if pause else 'under '}{(pause or SHORTEST_SECONDS) * 1000:.0f} ms"


@contextlib.asynccontextmanager
async def measured(name: str, cluster: TieredCluster, size: float) -> AsyncIterator[None]:
    """Print the rate of `size` bytes, and what the block has cost the only broker."""
    [pid] = cluster.pids
    reset_peak_memory(pid)
    began, cpu, memory = time.monotonic(), cpu_seconds(pid), memory_mib(pid)
    yield
    seconds, cpu = time.monotonic() - began, cpu_seconds(pid) - cpu
    print(
        f"  {name}: {size / MIB / seconds:.1f} MiB/s, {cpu * GIB / size:.1f} s of CPU per GiB, "
        f"{memory_mib(pid, 'VmHWM') - memory:.0f} MiB more memory, {longest_pause(cluster, began)}",
        flush=True,
    )


async def transfer(site: Site, shape: Shape) -> None:
    """Read a topic from the page cache, upload and evict all of it, and read it again."""
    partitions = max(1, min(shape.partitions, int(shape.size * site.scale // MIN_PARTITION_BYTES)))
    shape = shape._replace(partitions=partitions, size=max(int(shape.size * site.scale), MIN_PARTITION_BYTES))
    async with brokers(site) as (cluster, client):
        topic_id = await create(client, partitions)
        end = await fill(cluster.address, topic_id, shape)
        size = sum(log.size for log in await logs(client))
        print(f"  {size / MIB:.0f} MiB in {partitions} partition(s)")

        async def read(name: str, stop: int) -> None:
            replay = Replay("native", True, cluster.address, "", TOPIC, topic_id, partitions, [range(stop)], math.inf)
            async with measured(name, cluster, size * stop / end):
                if (await read_all(replay)).records != stop * partitions:
                    raise SystemExit("records are missing")

        async def reached(field: str) -> bool:
            """A remainder below 4 MiB is not uploaded."""
            return all((end - getattr(log, field)) * size / partitions / end < 4 * MIB for log in await logs(client))

        await read("local read", end)
        async with measured("upload", cluster, size):
            await client.admin.alter_configs(TOPIC, TIERING)
            await until(lambda: reached("remote_end_offset"), 0.1 + partitions / 1000)
        await until(lambda: reached("local_start_offset"))
        evicted, site.received.carried = min(log.local_start_offset for log in await logs(client)), 0
        await read("cold read", evicted)
        print(f"  {site.received.carried / (size * evicted / end):.2f} bytes downloaded per byte read")


async def store_limit(site: Site) -> None:
    """Transfer objects and blocks of the same sizes without a broker."""
    store, data, count = open_store(f"s3://{BUCKET}/limit"), os.urandom(16 * MIB), math.ceil(32 * site.scale)

    async def rate(name: str, concurrency: int, requests: list[Callable[[], Awaitable[object]]]) -> None:
        async def work() -> None:
            while requests:
                await requests.pop()()

        began = time.monotonic()
        await asyncio.gather(*(work() for _ in range(concurrency)))
        print(f"  {name}, {concurrency} at a time: {count * 16 / (time.monotonic() - began):.1f} MiB/s", flush=True)

    await rate("uploads", 4, [partial(store.put, f"p/{n}", data) for n in range(count)])
    for concurrency in (16, 64):
        blocks = [partial(store.get, f"p/{n // 16}", n % 16 * MIB, MIB) for n in range(count * 16)]
        await rate("downloads", concurrency, blocks)


async def replacement(site: Site) -> None:
    """Time a new replica of the same local records, with one and with ten times the history."""
    seconds, size = [], max(int(256 * MIB * site.scale), MIN_PARTITION_BYTES)
    for history in (1, 10):
        async with brokers(site, nodes=3) as (cluster, client):
            topic_id, tp = await create(client, 1), TopicPartition(TOPIC, 0)
            await client.admin.reassign_partitions({tp: [1]})
            await client.admin.wait_for_reassignments()
            await client.admin.alter_configs(TOPIC, {"remote.storage.enable": "true", "local.retention.bytes": size})
            await fill(cluster.addresses[1], topic_id, Shape(1, size * history + size))

            async def is_evicted(client: Client = client) -> bool:
                return all(log.size < size * 1.3 for log in await logs(client))

            async def is_in_sync(address: str = cluster.addresses[1]) -> bool:
                return 2 in (await request_metadata(address, [TOPIC], timeout=30)).topics[0].partitions[0].isr

            await until(is_evicted)
            [log], began = await logs(client), time.monotonic()
            await client.admin.reassign_partitions({tp: [1, 2]})
            await until(is_in_sync, 0.02)
            seconds.append(time.monotonic() - began)
            print(f"  {log.size / MIB:.0f} MiB local, {log.remote_size / MIB:.0f} MiB remote: {seconds[-1]:.2f} s")
    print(f"  ten times the history: {seconds[1] / seconds[0]:.2f} times as long")


async def many_objects(site: Site) -> None:
    """Upload 100,000 objects of one batch each to a directory, and then restart and read them."""
    count, root = math.ceil(100_000 * site.scale), Path(tempfile.mkdtemp(dir=site.directory))
    shape = Shape(min(20, count), count * (4 * KIB + 100), 1, 4 * KIB)
    async with brokers(site, url=str(root)) as (cluster, client):
        topic_id = await create(client, shape.partitions)
        end = await fill(cluster.address, topic_id, shape)

        async def reached(field: str) -> bool:
            return all(getattr(log, field) >= end for log in await logs(client))

        async with measured("upload", cluster, shape.size):
            await client.admin.alter_configs(TOPIC, TIERING | {"segment.bytes": 4 * KIB, "segment.ms": 1000})
            await until(lambda: reached("remote_end_offset"))
        await until(lambda: reached("local_start_offset"))
        await cluster.stop()
        metadata = sum(it.stat().st_size for it in cluster.directory.rglob("*") if it.is_file() and "raft" in it.parts)
        objects = sum(name.count("-") == 2 for *_, names in os.walk(root) for name in names)
        print(f"  {objects} objects, {metadata / MIB:.1f} MiB of Raft files")
        began = time.monotonic()
        await cluster.start()
        print(f"  restart: {time.monotonic() - began:.2f} s")
        replay = Replay("native", True, cluster.address, "", TOPIC, topic_id, shape.partitions, [range(end)], math.inf)
        async with measured("cold read", cluster, shape.size):
            if (await read_all(replay)).records != end * shape.partitions:
                raise SystemExit("records are missing")


async def comparison(site: Site) -> None:
    """Compare 100,000 objects in 100 partitions. They go to a directory first, because the delay would take an hour."""
    count, root = max(100, math.ceil(100_000 * site.scale)), Path(tempfile.mkdtemp(dir=site.directory))
    async with brokers(site, url=str(root)) as (cluster, client):
        end = await fill(cluster.address, await create(client, 100), Shape(100, count * (4 * KIB + 70), 1, 4 * KIB))
        await client.admin.alter_configs(TOPIC, TIERING | {"segment.bytes": 4 * KIB})

        async def is_uploaded() -> bool:
            return all(log.remote_end_offset >= end for log in await logs(client))

        await until(is_uploaded, 0.5)
        await cluster.stop()
        cluster.url = f"s3://{BUCKET}/{secrets.token_hex(4)}"
        files = [Path(directory, name) for directory, _, names in os.walk(root) for name in names]
        with cloud_environment(site.direct_port, site.directory):
            bucket = open_store(cluster.url)

            async def copy() -> None:
                while files:
                    file = files.pop()
                    await bucket.put(str(file.relative_to(root)), file.read_bytes())

            await asyncio.gather(*(copy() for _ in range(16)))
        await cluster.start()
        states, began = await client.admin.describe_partitions([TOPIC]), time.monotonic()
        checks = await client.admin.verify_remote_store(states)
        seconds = time.monotonic() - began
        if failed := [check for check in checks if check.faults or check.error]:
            raise SystemExit(f"the comparison failed: {failed[0]}")
        print(f"  {sum(check.objects for check in checks)} objects: {seconds:.1f} s, {longest_pause(cluster, began)}")


async def restore(site: Site) -> None:
    """Restore the same records from the store and from a backup, three times each."""
    shape = Shape(8, max(int(GIB * site.scale), 8 * MIN_PARTITION_BYTES))
    async with brokers(site) as (cluster, client):
        end = await fill(cluster.address, await create(client, shape.partitions), shape)
        await client.admin.alter_configs(TOPIC, TIERING)

        async def is_uploaded() -> bool:
            remainder = end * 4 * MIB * shape.partitions / shape.size
            return all(end - log.remote_end_offset < remainder for log in await logs(client))

        await until(is_uploaded)
    store, backup = cluster.url, f"s3://{BUCKET}/{secrets.token_hex(4)}"
    seconds: dict[str, list[float]] = {store: [], backup: []}
    ends: list[int] = []
    for location in (store, backup, backup, store, store, backup):
        async with brokers(site) as (_, client):
            began = time.monotonic()
            await client.admin.restore_backup(location, [TOPIC], configs={"remote.storage.enable": False})
            seconds[location].append(time.monotonic() - began)
            restored = await logs(client)
            if not ends:  # the store lacks each partition's remainder, so the backup is of this copy
                ends = sorted(log.log_end_offset for log in restored)
                await client.admin.create_backup(backup)
            if not ends[0] or sorted(log.log_end_offset for log in restored) != ends:
                raise SystemExit("records are missing")
    size = sum(log.size for log in restored)
    from_store, from_backup = (size / MIB / statistics.median(it) for it in seconds.values())
    print(f"  store: {from_store:.1f} MiB/s, backup: {from_backup:.1f} MiB/s, ratio {from_store / from_backup:.2f}")


async def slow_link(site: Site) -> None:
    """Upload and then replay 64 partitions at 10 Mbit/s, for four minutes each. Only what has arrived counts."""
    shape, seconds = Shape(64, 64 * max(int(17 * MIB * site.scale), MIN_PARTITION_BYTES)), max(240 * site.scale, 60)

    @contextlib.contextmanager
    def limited() -> Iterator[None]:
        site.sent.bytes_per_second = site.received.bytes_per_second = SLOW_LINK_BYTES_PER_SECOND
        yield
        site.sent.bytes_per_second = site.received.bytes_per_second = math.inf

    def report(name: str, size: float, began: float) -> None:
        print(f"  {name}: {size / (time.monotonic() - began) / SLOW_LINK_BYTES_PER_SECOND:.2f} of the link", flush=True)

    async with brokers(site) as (cluster, client):
        topic_id = await create(client, shape.partitions)
        end = await fill(cluster.address, topic_id, shape)
        with limited():
            began = time.monotonic()
            await client.admin.alter_configs(TOPIC, TIERING)
            await asyncio.sleep(seconds)
            report("upload", sum(max(log.remote_size, 0) for log in await logs(client)), began)

        async def is_evicted() -> bool:
            return all(log.local_start_offset > end // 2 for log in await logs(client))

        await until(is_evicted)
        replay = Replay("native", True, cluster.address, "", TOPIC, topic_id, 64, [range(end // 2)], seconds)
        with limited():
            began = time.monotonic()
            report("replay", (await read_all(replay)).records * shape.value_bytes, began)


ROWS: dict[str, Callable[[Site], Awaitable[None]]] = {
    "store": store_limit,
    **{name: partial(transfer, shape=shape) for name, shape in SHAPES.items()},
    "replacement": replacement,
    "objects": many_objects,
    "comparison": comparison,
    "restore": restore,
    "slow-link": slow_link,
}


async def run(directory: Path, port: int, options: argparse.Namespace) -> None:
    site = Site(directory, options.scale, Bottleneck(), Bottleneck(), port)
    with reserved_ports(1) as (delayed_port,), cloud_environment(delayed_port, directory):
        async with delay_proxy(delayed_port, port, options.round_trip_ms / 2000, site.sent, site.received):
            for name in options.rows or ROWS:
                print(f"{name}:", flush=True)
                await ROWS[name](site)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(ROWS)}; all by default")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes and the number of objects")
    parser.add_argument("--round-trip-ms", type=float, default=80)
    parser.add_argument("--directory", help="data directory")
    options = parser.parse_args()
    if unknown := set(options.rows) - ROWS.keys():
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    with (
        tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=options.directory) as directory,
        seaweedfs(conda.program("weed"), Path(directory, "seaweedfs")) as port,
    ):
        asyncio.run(run(Path(directory), port, options))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers and the store, as on Ctrl-C
    main()
