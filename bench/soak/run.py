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
from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.options import Options
from bench.process import Child, cpu_seconds, memory_mib
from bench.soak import load, probe
from bench.soak.growth import MIN_SAMPLES, Series, downsample, find_trends
from bench.soak.load import FullLoad, Report
from bench.soak.results import RecordCounts, Results
from bench.soak.sampling import BrokerSample, logged_warnings, read_metrics, sample_broker
from flyq.client.api import Client
from flyq.model.limits import MIB

BROKERS = 3
RETENTION_MIB, SEGMENT_MIB = 192, 64
TOPIC_CONFIGS = {
    "retention.bytes": str(RETENTION_MIB * MIB),
    "segment.bytes": str(SEGMENT_MIB * MIB),
    "file.delete.delay.ms": "1000",
}
_DELETION_DELAY_SECONDS = 15.0
"""How long expired data may stay on disk: two retention checks 5 s apart, plus time for a slow disk to free it."""
_TIMEOUT_SECONDS = 180.0
_MAX_WARNINGS = 20


class Plan(NamedTuple):
    """The command-line options."""

    directory: Path
    output: Path
    minutes: float = 60.0
    full_seconds: float = 10.0
    interval: float = 5.0
    """Seconds between samples."""


def disk_limit_mib(rate: float) -> float:
    """Return the allowed disk usage of all brokers together, at `rate` records per second."""
    retained = load.PARTITIONS * (RETENTION_MIB + SEGMENT_MIB)
    return BROKERS * (retained + rate * _DELETION_DELAY_SECONDS * load.VALUE_BYTES / MIB) * 1.05  # 5% for indexes


class Soak:
    """One run of the soak test. `results` is updated as the run proceeds."""

    def __init__(self, plan: Plan, results: Results) -> None:
        self.plan = plan
        self.results = results
        self._series: Series = {}
        self._began = 0.0
        self._sample_count = 0
        self._previous_totals: dict[str, tuple[float, float]] = {}
        """The value and time of each counter at the previous sample."""

    async def run(self) -> None:
        """Run the test. The results are saved even if it fails or is cancelled."""
        options = Options(self.plan.directory, nodes=BROKERS, peer_tls=True)
        async with running_cluster(options, new_session=True) as cluster:
            try:
                await asyncio.wait_for(wait_for_all_brokers(cluster), _TIMEOUT_SECONDS)
                async with flyq.connect(cluster.address, client_id="soak-probe") as client:
                    await client.admin.create_topics(
                        {
                            load.TOPIC: {"num_partitions": load.PARTITIONS, "configs": TOPIC_CONFIGS},
                            probe.TOPIC: {"num_partitions": probe.PARTITIONS},
                        }
                    )
                    before = await sum_leader_epochs(client)
                    await self._run_load(cluster, probe.Probe(client))
                    self.results.leader_changes = await sum_leader_epochs(client) - before
            finally:
                for broker in cluster.addresses:
                    lines = logged_warnings(cluster.directory / f"{broker}.log")
                    self._add_warnings(*(f"broker {broker}: {line}" for line in lines))
                self.save()

    async def _run_load(self, cluster: FlyqCluster, latency_probe: probe.Probe) -> None:
        """Run the load and the probe for the planned time, sampling after each progress report."""
        stop = asyncio.Event()
        async with self._load_process(cluster) as load_process, asyncio.TaskGroup() as tasks:
            tasks.create_task(latency_probe.run(stop))
            self.results.full = msgspec.json.decode(
                await load_process.read_line("full ", _TIMEOUT_SECONDS), type=FullLoad
            )
            self.results.rate = self.results.full.rate / 2
            self.results.disk_limit_mib = disk_limit_mib(self.results.rate)
            log_progress(f"full load {self.results.full.rate:,.0f} records/s, continuing at half that rate")
            latency_probe.take_latencies()
            self._began, reported_minute = time.perf_counter(), 0
            while self.results.minutes < self.plan.minutes or self._sample_count <= MIN_SAMPLES:
                report = msgspec.json.decode(await load_process.read_line("now ", _TIMEOUT_SECONDS), type=Report)
                self._count_records(report, latency_probe)
                await self._sample(cluster, load_process, report, latency_probe)
                if self._series and self.results.minutes >= reported_minute + 1:
                    reported_minute = int(self.results.minutes)
                    self.save()
                    log_progress(self._progress_line(report))
            os.kill(load_process.pid, signal.SIGTERM)
            report = msgspec.json.decode(await load_process.read_line("end ", _TIMEOUT_SECONDS), type=Report)
            stop.set()
            await load_process.wait()
        self._count_records(report, latency_probe, final=True)
        self.results.complete = True

    @asynccontextmanager
    async def _load_process(self, cluster: FlyqCluster) -> AsyncIterator[Child]:
        options = "--full-seconds", str(self.plan.full_seconds), "--interval", str(self.plan.interval)
        command = sys.executable, "-m", "bench.soak.load", cluster.address, *options
        log = cluster.directory / "load.log"
        child = await Child.start(*command, log=log, new_session=True)
        try:
            yield child
        finally:
            if not child.exited:
                await child.kill()
            self._add_warnings(
                *(f"load: {line}" for line in log.read_text(errors="replace").splitlines()[-_MAX_WARNINGS:])
            )

    # -- samples --------------------------------------------------------------------------------------------

    async def _sample(
        self, cluster: FlyqCluster, load_process: Child, report: Report, latency_probe: probe.Probe
    ) -> None:
        """Add a point to every series.

        The first sample only initialises the counters. If a broker does not respond, the sample becomes a warning.
        """
        self._sample_count += 1
        latencies, rate = latency_probe.take_latencies(), self.results.rate
        self.results.minutes = (time.perf_counter() - self._began) / 60
        samples: dict[int, BrokerSample] = {}
        for (broker, address), pid in zip(cluster.addresses.items(), cluster.pids, strict=True):
            try:
                samples[broker] = await asyncio.to_thread(sample_broker, pid, address, cluster.directory / str(broker))
            except (OSError, HTTPException) as error:
                self._add_warnings(f"minute {self.results.minutes:.1f}: cannot sample broker {broker}: {error!r}")
                return
        self.results.isr_shrinks = int(sum(sample.isr_shrinks for sample in samples.values()))
        written = self._rate("written", report.acknowledged, report.monotonic_time)
        point = {"minutes": self.results.minutes, "written": written}
        for broker, sample in samples.items():
            name = f"broker {broker}"
            point |= {f"in use {name}": sample.in_use, f"resident {name}": sample.resident}
            point |= {f"descriptors {name}": sample.descriptors}
            point |= {f"threads {name}": sample.threads, f"cpu {name}": self._rate(name, sample.cpu_seconds)}
        resident = memory_mib(load_process.pid)
        point |= {
            "in use clients": resident - report.freed_mib,
            "resident clients": resident,
            "cpu clients": self._rate("clients", cpu_seconds(load_process.pid)),
            "disk": sum(sample.disk_mib for sample in samples.values()),
            "replica lag": max(sample.replica_lag for sample in samples.values()),
            "reader lag standalone": report.lag["standalone"] / rate,
            "reader lag group": report.lag["group"] / rate,
            "commit lag": sum(sample.group_lag for sample in samples.values()) / rate,
            "acknowledged p50": latencies.ack_p50,
            "acknowledged p99": latencies.ack_p99,
            "received p50": latencies.read_p50,
            "received p99": latencies.read_p99,
        }
        if self._sample_count > 1:
            for name, value in point.items():
                self._series.setdefault(name, []).append(value)

    def _rate(self, name: str, total: float, read_time: float = 0.0) -> float:
        """Return a counter's increase per second since the previous sample. `read_time` defaults to now."""
        now = read_time or time.monotonic()
        before, previous_time = self._previous_totals.get(name, (total, now - 1.0))
        self._previous_totals[name] = (total, now)
        return (total - before) / (now - previous_time)

    def _count_records(self, report: Report, latency_probe: probe.Probe, *, final: bool = False) -> None:
        """Update the record counts. In the `final` report, unread records count as lost."""
        acknowledged = report.acknowledged
        self.results.paused_seconds, self.results.retries = report.paused_seconds, report.retries
        records = self.results.records = RecordCounts(
            acknowledged=acknowledged + sum(latency_probe.sent),
            lost=sum(report.skipped.values()) + latency_probe.checker.skipped,
            duplicated=sum(report.duplicated.values()) + latency_probe.checker.duplicated,
            errors=report.errors,
        )
        if final:
            records.lost += sum(report.lag.values()) + latency_probe.checker.lag(latency_probe.sent)
            records.offset_mismatch = abs(report.end_offsets - acknowledged) + abs(report.committed - acknowledged)

    # -- reporting ------------------------------------------------------------------------------------------

    def save(self) -> None:
        if self._series:
            self.results.trends = find_trends(self._series)
            self.results.series = downsample(self._series)
        self.results.write(self.plan.output)

    def _add_warnings(self, *lines: str) -> None:
        self.results.warnings += lines[: max(0, _MAX_WARNINGS - len(self.results.warnings))]

    def _progress_line(self, report: Report) -> str:
        now = {name: values[-1] for name, values in self._series.items()}
        memory = "/".join(f"{value:.0f}" for name, value in now.items() if name.startswith("resident broker"))
        descriptors = "/".join(f"{value:.0f}" for name, value in now.items() if name.startswith("descriptors broker"))
        records = self.results.records
        return (
            f"minute {self.results.minutes:.0f}: {report.acknowledged:,} records, {now['written']:,.0f}/s, "
            f"{records.lost} lost, {records.duplicated} duplicated, {records.errors} errors; memory {memory} MiB, "
            f"descriptors {descriptors}, disk {now['disk']:,.0f} MiB; "
            f"acknowledged p50 {now['acknowledged p50']:.1f} p99 {now['acknowledged p99']:.1f} ms; "
            f"lag: replicas {now['replica lag']:.1f}, "
            f"readers {max(now['reader lag standalone'], now['reader lag group']):.1f} s"
        )


async def wait_for_all_brokers(cluster: FlyqCluster) -> None:
    """Wait until every broker reports all brokers as alive, so that new topics get their permanent leaders."""
    for address in cluster.addresses.values():
        while (await asyncio.to_thread(read_metrics, address))["flyq_cluster_brokers"] != [BROKERS]:  # noqa: ASYNC110 - polls another process
            await asyncio.sleep(0.1)


async def sum_leader_epochs(client: Client) -> int:
    """Return a number that increases by one with each leader change."""
    topics = await client.admin.describe_topics([load.TOPIC, probe.TOPIC])
    return sum(partition.leader_epoch for topic in topics.values() for partition in topic.partitions)


def log_progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
