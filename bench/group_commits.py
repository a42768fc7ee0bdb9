"""Measure offset commit throughput and latency: `python -m bench.group_commits`.

200 consumers, each with its own connection and partition, commit to three brokers on the same machine. A closed loop
measures throughput, then a fixed total rate measures latency. Slow results do not fail the run.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

import flyq
from bench.stats import percentile
from flyq.model.errors import LeaseExpired
from flyq.net.client import ClientConnection
from tests.support.cluster import ProcessCluster
from tests.support.group_rig import PlayedMember, fetch_offsets, settle

TOPIC = "work"
BEAT_SECONDS = 3.0
LATEST = Path(__file__).parent / "results" / "group_commits.json"


class Figures(msgspec.Struct):
    """Of one run. Milliseconds for p50, p99."""

    kind: str
    consumers: int
    groups: int
    commits: int
    seconds: float
    per_second: float
    p50: float
    p99: float
    longest: float
    broker_cpu: float
    """Seconds of CPU of all brokers, for each second."""
    load_cpu: float


class Load:
    """The consumers. Their commits are counted and timed."""

    def __init__(self, members: Sequence[PlayedMember]) -> None:
        self.members = members
        self.times: list[float] = []

    async def closed(self, seconds: float) -> None:
        """Each commits again when it is answered."""
        end = time.perf_counter() + seconds
        await asyncio.gather(*(self._again(member, end) for member in self.members))

    async def _again(self, member: PlayedMember, end: float) -> None:
        while time.perf_counter() < end:
            await self._one(member)

    async def paced(self, seconds: float, rate: float) -> None:
        """All together `rate` a second; a late commit counts from when it was due."""
        each = len(self.members) / rate
        start = time.perf_counter() + 0.1
        await asyncio.gather(
            *(
                self._at(member, start + each * n / len(self.members), each, seconds)
                for n, member in enumerate(self.members)
            )
        )

    async def _at(self, member: PlayedMember, due: float, each: float, seconds: float) -> None:
        end = due + seconds
        while due < end:
            await asyncio.sleep(max(0.0, due - time.perf_counter()))
            await self._one(member, due)
            due += each

    async def _one(self, member: PlayedMember, began: float = 0.0) -> None:
        began = began or time.perf_counter()
        offset = member.commits + 1
        results = await member.commit(*((topic_id, number, offset) for topic_id, number in member.owned))
        assert not any(result.error for result in results), results
        self.times.append(time.perf_counter() - began)


async def beat(members: Sequence[PlayedMember]) -> None:
    """Keep all sessions, a heartbeat each every three seconds."""

    async def one(member: PlayedMember, wait: float) -> None:
        await asyncio.sleep(wait)
        while True:
            answer = await member.beat()
            assert answer.error in (0, LeaseExpired.code), answer
            await asyncio.sleep(BEAT_SECONDS if not answer.error else 0.1)

    await asyncio.gather(*(one(member, BEAT_SECONDS * n / len(members)) for n, member in enumerate(members)))


def cpu_of(pid: int) -> float:
    """Seconds of CPU that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def start_consumers(cluster: ProcessCluster, consumers: int, groups: int) -> list[list[PlayedMember]]:
    """Groups of members, each with as many partitions as members; heartbeats go to coordinators, commits anywhere."""
    each = consumers // groups
    async with flyq.connect(cluster.bootstrap) as client:
        await client.admin.create_topics({TOPIC: {"num_partitions": each}})
    nodes = list(cluster.nodes.values())

    async def group(number: int) -> list[PlayedMember]:
        members = []
        for n in range(each):
            node = nodes[(number * each + n) % len(nodes)]
            connection = await ClientConnection.open(node.host, node.port, client_id="bench")
            members.append(PlayedMember(connection, b"bench-%d" % number, TOPIC))
        await to_coordinator(members)
        await settle(members, each, 60)
        return members

    return await asyncio.gather(*map(group, range(groups)))


async def to_coordinator(members: Sequence[PlayedMember]) -> None:
    """Heartbeats by one connection to the coordinator, shared by the group."""
    host, port = await members[0].coordinator()
    shared = await ClientConnection.open(host, port, client_id="bench")
    for member in members:
        member.heart = shared


async def run(directory: Path, args: argparse.Namespace) -> list[Figures]:
    """All runs."""
    found = []
    async with ProcessCluster(
        directory, 3, {"FLYQ_TELEMETRY__LOG_LEVEL": "warning"}, peer_tls=args.peer_tls, shim=False
    ) as cluster:
        groups = await start_consumers(cluster, args.consumers, args.groups)
        members = [member for group in groups for member in group]
        hearts = asyncio.get_running_loop().create_task(beat(members))
        load = Load(members)
        await load.closed(1.0)
        kinds = [("closed", 0.0)] * args.runs + [("paced", args.rate)] * args.runs
        for kind, rate in kinds:
            load.times.clear()
            pids = [node.pid for node in cluster.nodes.values()]
            before, own = [cpu_of(pid) for pid in pids], time.process_time()
            began = time.perf_counter()
            await (load.paced(args.seconds, rate) if rate else load.closed(args.seconds))
            took = time.perf_counter() - began
            times = sorted(load.times)
            found.append(
                Figures(
                    kind, args.consumers, args.groups, len(times), took, len(times) / took,
                    percentile(times, 0.5) * 1000, percentile(times, 0.99) * 1000, times[-1] * 1000,
                    sum(cpu_of(pid) - b for pid, b in zip(pids, before, strict=True)) / took,
                    (time.process_time() - own) / took,
                )
            )  # fmt: skip
            show(found[-1])
        assert not hearts.done(), hearts.exception()
        hearts.cancel()
        await check(groups)
    return found


async def check(groups: Sequence[Sequence[PlayedMember]]) -> None:
    """What was acknowledged is committed."""
    for members in groups:
        offsets = await fetch_offsets(members[0].connection, members[0].group)
        for member in members:
            assert all(offsets[key] == member.commits for key in member.owned), (member.group, offsets)


def show(f: Figures) -> None:
    """One line."""
    print(
        f"{f.kind:7} {f.consumers} consumers, {f.groups} groups: {f.per_second:6.0f} commits/s   p50 {f.p50:5.1f} ms   "
        f"p99 {f.p99:5.1f} ms   longest {f.longest:5.1f} ms   CPU: brokers {f.broker_cpu:.2f}, load {f.load_cpu:.2f}",
        flush=True,
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run; the exit code."""
    parser = argparse.ArgumentParser(prog="python -m bench.group_commits", description=__doc__)
    parser.add_argument("--consumers", type=int, default=200)
    parser.add_argument("--groups", type=int, default=20, help="number of consumer groups")
    parser.add_argument("--rate", type=float, default=5_000.0, help="commits per second in paced runs")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--peer-tls", action="store_true")
    parser.add_argument("--directory", type=Path, default=None, help="directory for broker data")
    parser.add_argument("--keep", action="store_true", help=f"write {LATEST.name}")
    args = parser.parse_args(arguments)
    directory = Path(tempfile.mkdtemp(prefix="flyq-bench-", dir=args.directory))
    try:
        try:
            import uvloop

            found = uvloop.run(run(directory / "cluster", args))
        except ImportError:
            found = asyncio.run(run(directory / "cluster", args))
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    if args.keep:
        LATEST.write_bytes(msgspec.json.format(msgspec.json.encode(found), indent=1) + b"\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
