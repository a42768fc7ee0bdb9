"""Takes a copy of one cluster through the phases, under light traffic."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import AsyncIterator, Collection

import msgspec

from bench.aged import dashboard, http_reads, kafka_reads, native_reads
from bench.aged import sizes as names
from bench.aged.churn import churn
from bench.aged.cluster import BROKERS, HOST, PATIENCE_SECONDS, AgedCluster, Failed
from bench.aged.meter import Measurement, Meter
from bench.aged.state import State, verify_sizes
from bench.aged.subjects import Connections, Subjects, find_subjects
from bench.flyq_cluster import broker_python
from bench.options import Options
from bench.process import Child, cpu_seconds, memory_mib
from bench.soak import probe
from bench.soak.growth import Trend
from flyq.broker.monitoring.history import TREND_MS
from flyq.client.api import Client
from flyq.program.exit_codes import OK, UNHEALTHY

PHASES = "native", "kafka", "http", "dashboard", "doctor", "backup", "restart", "replace", "churn"
_FAULTS = ("restart", "replace")
_WARM_UP_SECONDS = 10.0
_IDLE_SECONDS = TREND_MS / 1000
"""One period of the most expensive background work."""
_START = "start and verification"


class Restart(msgspec.Struct):
    """The seconds that a killed broker took."""

    ready: float
    ready_cpu: float
    """Its own CPU time until it was ready."""
    settled: float
    """Until it was in sync, and led its partitions again."""


class Results(msgspec.Struct):
    """What was measured on one cluster. Memory is that of the largest broker, in MiB."""

    scale: float
    sizes: dict[str, int]
    is_compiled: bool = False
    measurements: dict[str, Measurement] = {}
    leader_changes: dict[str, int] = {}
    """By phase, for those without a fault."""
    restart: Restart | None = None
    memory_at_start: float = 0.0
    peak_memory: float = 0.0
    churn_minutes: float = 0.0
    trends: list[Trend] = []


class Run:
    """Fills `results`. Each of `PHASES` is a method with a leading underscore."""

    def __init__(self, cluster: AgedCluster, state: State, results: Results) -> None:
        self._cluster, self._state, self._results = cluster, state, results
        self._subjects: Subjects
        self._connections: Connections
        self._meter = Meter(cluster)
        results.measurements = self._meter.measurements

    async def run(self, phases: Collection[str]) -> None:
        """Raises `Failed` if the state has shrunk, or if the traffic loses or repeats a record."""
        cluster, results = self._cluster, self._results
        async with cluster.running(), cluster.connect() as client:
            results.memory_at_start = max(memory_mib(child.pid) for child in cluster.children.values())
            async with self._meter.once(_START):
                await verify_sizes(client.admin, self._state.sizes)
            if error := results.measurements[_START].error:
                raise Failed(error)
            results.is_compiled = (await client.admin.describe_brokers())[BROKERS[0]].compiled_core
            self._subjects = await find_subjects(client.admin, self._state.sizes)
            self._connections = Connections(cluster, self._subjects.broker, self._state)
            async with _light_traffic(cluster):
                for phase in ("idle", *(phase for phase in PHASES if phase in phases)):
                    await self._run_phase(phase, client)

    async def _run_phase(self, phase: str, client: Client) -> None:
        before = await _leader_epochs(client)
        await getattr(self, f"_{phase}")()
        after = await _leader_epochs(client)
        if phase not in _FAULTS:
            self._results.leader_changes[phase] = sum(after[key] - before[key] for key in before.keys() & after)
        self._results.peak_memory = self._cluster.peak_memory_mib()

    async def _idle(self) -> None:
        await asyncio.sleep(_WARM_UP_SECONDS)
        await self._meter.idle(_IDLE_SECONDS)

    async def _native(self) -> None:
        await native_reads.measure(self._meter, self._connections, self._subjects)

    async def _kafka(self) -> None:
        await kafka_reads.measure(self._meter, self._connections, self._subjects)

    async def _http(self) -> None:
        await http_reads.measure(self._meter, self._connections)

    async def _dashboard(self) -> None:
        await dashboard.measure(self._meter, self._connections)

    async def _doctor(self) -> None:
        async with self._meter.once("doctor"):
            await self._flyq("doctor", statuses=(OK, UNHEALTHY))  # abandoned groups are among its findings

    async def _backup(self) -> None:
        for name in ("backup", "backup: again"):
            async with self._meter.once(name):
                await self._flyq("admin", "backup", "create", str(self._cluster.directory / "backup"))

    async def _restart(self) -> None:
        cluster, broker = self._cluster, self._subjects.broker
        async with self._meter.once("kill -9 and restart"):
            await cluster.kill(broker)
            began = time.monotonic()
            await cluster.start(broker)
            ready, used = time.monotonic() - began, cpu_seconds(cluster.children[broker].pid)
            await cluster.settle()
            self._results.restart = Restart(ready, used, time.monotonic() - began)

    async def _replace(self) -> None:
        cluster, broker = self._cluster, self._subjects.broker
        ports = cluster.ports[broker]
        address = f"{broker}@{HOST}:{ports.client}:{ports.peer}:{ports.raft}"
        async with self._meter.once("replacement of a broker"):
            await cluster.kill(broker)
            await asyncio.to_thread(shutil.rmtree, cluster.directory / str(broker))
            options = "--dir", str(cluster.directory), "--kafka-port", str(ports.kafka)
            await self._flyq("admin", "brokers", "replace", address, *options)
            await cluster.start(broker)
            await cluster.settle()

    async def _churn(self) -> None:
        async with self._meter.once("churn"):
            self._results.trends = await churn(self._cluster, self._state, self._results.churn_minutes)

    async def _flyq(self, *arguments: str, statuses: Collection[int] = (OK,)) -> None:
        """Run a command as the superuser."""
        python, environment = broker_python(Options(self._cluster.directory))
        command = *python, "-m", "flyq", *arguments, "--config", str(self._cluster.client_file)
        log = self._cluster.directory / "commands.log"
        child = await Child.start(*command, log=log, environment=environment, log_stdout=True)
        try:
            status = await asyncio.wait_for(child.wait(), PATIENCE_SECONDS)
        finally:
            await child.kill()
        if status not in statuses:
            raise Failed(f"exit status {status}: {child.log_tail()[-400:]}")


async def _leader_epochs(client: Client) -> dict[object, int]:
    """Return the leader epoch of each partition, and the Raft term."""
    epochs: dict[object, int] = {
        (topic.topic_id, info.partition): info.leader_epoch
        for topic in await client.admin.list_topics()
        for info in topic.partitions
    }
    return epochs | {"raft": max(raft.term for raft in (await client.admin.describe_raft()).values())}


@contextlib.asynccontextmanager
async def _light_traffic(cluster: AgedCluster) -> AsyncIterator[None]:
    """The operator writes 20 records a second, which a verifying reader and a group follow."""

    async def follow_in_group() -> None:
        async with client.consumer(probe.TOPIC, group_id=names.LIVE_GROUP, auto_offset_reset="earliest") as consumer:
            async for _ in consumer:
                pass

    stop = asyncio.Event()
    async with cluster.connect(names.OPERATOR, names.OPERATOR_PASSWORD) as client, asyncio.TaskGroup() as tasks:
        traffic = probe.Probe(client)
        tasks.create_task(traffic.run(stop))
        following = tasks.create_task(follow_in_group())
        yield
        stop.set()
        following.cancel()
    checker = traffic.checker
    if (lost := checker.skipped + checker.lag(traffic.sent)) or checker.duplicated:
        raise Failed(f"the light traffic had {lost} lost and {checker.duplicated} repeated records")
