"""Run a soak test: start three brokers, the load and the latency probe, and sample them every few seconds."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http.client import HTTPException
from pathlib import Path
from typing import NamedTuple

import msgspec

import flyq
from bench.flyq_cluster import FlyqCluster, made
from bench.options import Options
from bench.process import Child, cpu_seconds, memory_mib
from bench.soak import load, probe
from bench.soak.judge import LEAST, Curves, condense, judge
from bench.soak.load import Full, Report
from bench.soak.look import Seen, complaints, look, read_metrics
from bench.soak.results import Records, Results
from flyq.client.api import Client
from flyq.model.limits import MIB

BROKERS = 3
RETENTION_MIB, SEGMENT_MIB = 192, 64
TOPIC_CONFIGS = {
    "retention.bytes": str(RETENTION_MIB * MIB),
    "segment.bytes": str(SEGMENT_MIB * MIB),
    "file.delete.delay.ms": "1000",
}
_LATE_SECONDS = 15.0
"""Two rounds of housekeeping, 5 s apart, and a disk that is slow to give space back: what is written meanwhile is there
on top of what retention keeps."""
_PATIENCE = 180.0
_TOLD = 20
"""Troubles that the results name; more say nothing new."""


class Plan(NamedTuple):
    """What the user chose."""

    directory: Path
    output: Path
    minutes: float = 60.0
    full_seconds: float = 10.0
    interval: float = 5.0
    """Between two samples, in seconds."""


def disk_allowed(rate: float) -> float:
    """MiB that all brokers may have on their disks at so many records a second."""
    kept = load.PARTITIONS * (RETENTION_MIB + SEGMENT_MIB)
    return BROKERS * (kept + rate * _LATE_SECONDS * load.SHAPE.value / MIB) * 1.05  # headers and indexes


class Soak:
    """One run. `results` are always those so far."""

    def __init__(self, plan: Plan, results: Results) -> None:
        self.plan = plan
        self.results = results
        self._curves: Curves = {}
        self._began = 0.0
        self._looks = 0
        self._before: dict[str, tuple[float, float]] = {}
        """Of figures that only grow, what they were at the last sample."""

    async def run(self) -> None:
        """All of it. What it has found is written at the end however it ends."""
        async with made(Options(self.plan.directory, nodes=BROKERS, peer_tls=True)) as cluster:
            try:
                await cluster.launch(apart=True)
                await cluster.serving()
                await asyncio.wait_for(all_take_part(cluster), _PATIENCE)
                async with flyq.connect(cluster.address, client_id="soak-probe") as client:
                    await client.admin.create_topics(
                        {
                            load.TOPIC: {"num_partitions": load.PARTITIONS, "configs": TOPIC_CONFIGS},
                            probe.TOPIC: {"num_partitions": probe.PARTITIONS},
                        }
                    )
                    before = await leader_epochs(client)
                    await self._watch(cluster, probe.Probe(client))
                    self.results.leader_changes = await leader_epochs(client) - before
            finally:
                for broker in cluster.brokers:
                    found = complaints(cluster.directory / f"{broker}.log")
                    self._trouble(*(f"broker {broker}: {line}" for line in found))
                self.save()

    async def _watch(self, cluster: FlyqCluster, prober: probe.Probe) -> None:
        """From the first record to the account of all."""
        stop = asyncio.Event()
        async with self._load(cluster) as loading, asyncio.TaskGroup() as tasks:
            tasks.create_task(prober.run(stop))
            self.results.full = msgspec.json.decode(await loading.line("full ", _PATIENCE), type=Full)
            self.results.rate = self.results.full.rate / 2
            self.results.disk_allowed = disk_allowed(self.results.rate)
            say(f"full load {self.results.full.rate:,.0f} records/s, half of it from now on")
            prober.take()
            self._began, told = time.perf_counter(), 0
            while self.results.minutes < self.plan.minutes or self._looks <= LEAST:
                report = msgspec.json.decode(await loading.line("now ", _PATIENCE), type=Report)
                self._account(report, prober)
                await self._sample(cluster, loading, report, prober)
                if self._curves and self.results.minutes >= told + 1:
                    told = int(self.results.minutes)
                    self.save()
                    say(self._minute(report))
            os.kill(loading.pid, signal.SIGTERM)
            report = msgspec.json.decode(await loading.line("end ", _PATIENCE), type=Report)
            stop.set()
            await loading.wait()
        self._account(report, prober, last=True)
        self.results.complete = True

    @asynccontextmanager
    async def _load(self, cluster: FlyqCluster) -> AsyncIterator[Child]:
        times = "--full-seconds", str(self.plan.full_seconds), "--interval", str(self.plan.interval)
        command = sys.executable, "-m", "bench.soak.load", cluster.address, *times
        log = cluster.directory / "load.log"
        child = await Child.start(*command, log=log, apart=True)
        try:
            yield child
        finally:
            if not child.ended:
                await child.kill()
            self._trouble(*(f"load: {line}" for line in log.read_text(errors="replace").splitlines()[-_TOLD:]))

    # -- samples --------------------------------------------------------------------------------------------

    async def _sample(self, cluster: FlyqCluster, loading: Child, report: Report, prober: probe.Probe) -> None:
        """A point of every curve. A broker that does not answer is a trouble, and this sample has no point; nor has
        the first one, from which on is counted what only grows."""
        self._looks += 1
        times, rate = prober.take(), self.results.rate
        self.results.minutes = (time.perf_counter() - self._began) / 60
        seen: dict[int, Seen] = {}
        for (broker, address), pid in zip(cluster.brokers.items(), cluster.pids, strict=True):
            try:
                seen[broker] = await asyncio.to_thread(look, pid, address, cluster.directory / str(broker))
            except (OSError, HTTPException) as error:
                self._trouble(f"minute {self.results.minutes:.1f}: broker {broker} cannot be looked at: {error!r}")
                return
        self.results.isr_shrinks = int(sum(one.isr_shrinks for one in seen.values()))
        written = self._each_second("written", report.acknowledged, report.at)
        point = {"minutes": self.results.minutes, "written": written}
        for broker, one in seen.items():
            name = f"broker {broker}"
            point |= {f"in use {name}": one.in_use, f"resident {name}": one.resident}
            point |= {f"descriptors {name}": one.descriptors}
            point |= {f"threads {name}": one.threads, f"cpu {name}": self._each_second(name, one.cpu_seconds)}
        resident = memory_mib(loading.pid)
        point |= {
            "in use clients": resident - report.freed_mib,
            "resident clients": resident,
            "cpu clients": self._each_second("clients", cpu_seconds(loading.pid)),
            "disk": sum(one.disk_mib for one in seen.values()),
            "replica lag": max(one.replica_lag for one in seen.values()),
            "reader lag plain": report.behind["plain"] / rate,
            "reader lag group": report.behind["group"] / rate,
            "commit lag": sum(one.group_lag for one in seen.values()) / rate,
            "acknowledged p50": times.ack_p50,
            "acknowledged p99": times.ack_p99,
            "received p50": times.read_p50,
            "received p99": times.read_p99,
        }
        if self._looks > 1:
            for name, value in point.items():
                self._curves.setdefault(name, []).append(value)

    def _each_second(self, name: str, total: float, at: float = 0.0) -> float:
        """How much a figure that only grows has grown since the last sample, by the second. `at`: when it was read, if
        not now."""
        now = at or time.monotonic()
        before, then = self._before.get(name, (total, now - 1.0))
        self._before[name] = (total, now)
        return (total - before) / (now - then)

    def _account(self, report: Report, prober: probe.Probe, *, last: bool = False) -> None:
        """`last`: what was not read by now is lost."""
        read, acknowledged = prober.account, report.acknowledged
        self.results.held_seconds, self.results.retries = report.held_seconds, report.retries
        self.results.account = Records(
            acknowledged=acknowledged + sum(prober.sent),
            lost=sum(report.skipped.values()) + read.skipped
            + (sum(report.behind.values()) + read.behind(prober.sent) if last else 0),
            doubled=sum(report.again.values()) + read.again,
            errors=report.errors,
            unlike=abs(report.in_log - acknowledged) + abs(report.committed - acknowledged) if last else 0,
        )  # fmt: skip

    # -- telling --------------------------------------------------------------------------------------------

    def save(self) -> None:
        """Write what there is."""
        if self._curves:
            self.results.judged = judge(self._curves)
            self.results.curves = condense(self._curves)
        self.results.write(self.plan.output)

    def _trouble(self, *lines: str) -> None:
        self.results.troubles += lines[: max(0, _TOLD - len(self.results.troubles))]

    def _minute(self, report: Report) -> str:
        now = {name: values[-1] for name, values in self._curves.items()}
        memory = "/".join(f"{value:.0f}" for name, value in now.items() if name.startswith("resident broker"))
        descriptors = "/".join(f"{value:.0f}" for name, value in now.items() if name.startswith("descriptors broker"))
        found = self.results.account
        return (
            f"minute {self.results.minutes:.0f}: {report.acknowledged:,} records, {now['written']:,.0f}/s, "
            f"{found.lost} lost, {found.doubled} doubled, {found.errors} errors; memory {memory} MiB, descriptors "
            f"{descriptors}, disk {now['disk']:,.0f} MiB; acknowledged p50 {now['acknowledged p50']:.1f} p99 "
            f"{now['acknowledged p99']:.1f} ms; lag: replicas {now['replica lag']:.1f}, readers "
            f"{max(now['reader lag plain'], now['reader lag group']):.1f} s"
        )


async def all_take_part(cluster: FlyqCluster) -> None:
    """Until every broker has heard that all live: a new topic then has its leaders where they are to stay."""
    for address in cluster.brokers.values():
        while (await asyncio.to_thread(read_metrics, address))["flyq_cluster_brokers"] != [BROKERS]:  # noqa: ASYNC110 - no event of theirs comes here
            await asyncio.sleep(0.1)


async def leader_epochs(client: Client) -> int:
    """Grows by one whenever a partition gets another leader."""
    topics = await client.admin.describe_topics([load.TOPIC, probe.TOPIC])
    return sum(partition.leader_epoch for topic in topics.values() for partition in topic.partitions)


def say(line: str) -> None:
    """For who watches."""
    print(line, file=sys.stderr, flush=True)
