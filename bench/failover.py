"""Measure write unavailability during leader failover: `make failover`.

Three brokers host 100 partitions. A default producer sends 200 single-record requests per second to one partition,
whose leader is repeatedly killed, paused, isolated (if network namespaces are allowed) or restarted cleanly. A run
reports the longest gap between acknowledgements until all replicas are in sync again. Finally, all acknowledged
records are verified and the replicas' logs are compared.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from bench.stats import percentile
from tests.support.cluster import Node, ProcessCluster
from tests.support.history_check import Report
from tests.support.netns import NetnsCluster, Network
from tests.support.traffic import Traffic

KINDS = ("kill", "pause", "cut", "planned")
LIMITS = {"kill": 4.0, "pause": 5.0, "cut": 5.0, "planned": 0.3}
"""Seconds that the 99th percentile of the gaps is to stay under."""
PARTITIONS = 100
RATE = 200.0
CALM = 40
"""Acknowledgements before a fault and after it: a gap has two ends."""
LATEST = Path(__file__).parent / "results" / "failover.json"


class Gaps(NamedTuple):
    """The runs of one kind, in seconds."""

    kind: str
    runs: int
    p50: float
    p99: float
    longest: float
    limit: float

    @property
    def is_met(self) -> bool:
        return self.p99 < self.limit


class Result(NamedTuple):
    """All that was seen."""

    gaps: dict[str, list[float]]
    report: Report
    left_out: dict[str, str]

    def summary(self) -> list[Gaps]:
        return [summarise(kind, found) for kind, found in self.gaps.items() if found]


def summarise(kind: str, found: Sequence[float]) -> Gaps:
    ordered = sorted(found)
    return Gaps(kind, len(found), percentile(ordered, 0.5), percentile(ordered, 0.99), ordered[-1], LIMITS[kind])


def longest_gap(times: Sequence[float], begin: float, end: float) -> float:
    """Between neighbours of `times` (ascending) of which the second lies in begin to end, in seconds."""
    inside = [at for at in range(1, len(times)) if begin <= times[at] <= end]
    return max((times[at] - times[at - 1] for at in inside), default=end - begin)


# -- faults -----------------------------------------------------------------------------------------------


class Fault:
    """One kind of fault, on whoever leads the partition; returns once everything is whole again."""

    def __init__(self, cluster: ProcessCluster, traffic: Traffic) -> None:
        self._cluster, self._traffic = cluster, traffic

    async def run(self, kind: str) -> float:
        """The gap in seconds."""
        await self._traffic.acknowledged(CALM)
        leader = await self._cluster.leader(self._traffic.topic)
        begin = time.monotonic()
        await getattr(self, kind)(leader)
        await self._cluster.in_sync()
        await self._traffic.acknowledged(CALM)
        return longest_gap(self._traffic.acked_at, begin, time.monotonic())

    async def _others_lead(self, leader: Node) -> None:
        await self._cluster.leader(self._traffic.topic, but=[leader])
        await self._traffic.acknowledged(CALM)

    async def kill(self, leader: Node) -> None:
        await leader.kill()
        await self._others_lead(leader)
        await leader.start()

    async def pause(self, leader: Node) -> None:
        leader.pause()
        await self._others_lead(leader)
        leader.resume()

    async def cut(self, leader: Node) -> None:
        assert isinstance(self._cluster, NetnsCluster)
        await self._cluster.cut_off(leader)
        await self._others_lead(leader)
        self._cluster.network.heal()

    async def planned(self, leader: Node) -> None:
        await leader.restart()


def why_not_cut() -> str:
    """Empty = hosts of their own can be had."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1" or os.geteuid() != 0:
        return "network namespaces need root and FLYQ_TEST_PRIVILEGED=1"
    return "" if shutil.which("ip") else "this machine has no `ip`"


@contextlib.contextmanager
def _hosts(wanted: bool) -> Iterator[Network | None]:
    if not wanted:
        yield None
        return
    with Network(3) as network, network.entered():
        yield network


@contextlib.asynccontextmanager
async def _cluster(directory: Path, network: Network | None) -> AsyncIterator[ProcessCluster]:
    made = ProcessCluster(directory) if network is None else NetnsCluster(directory, network)
    async with made:
        yield made


# -- the measurement --------------------------------------------------------------------------------------


async def measure(directory: Path, kinds: Sequence[str], runs: int, partitions: int, *, quiet: bool = False) -> Result:
    """`runs` faults of each kind, in turn. Raises `AssertionError` when a record was lost, is there twice, or out of
    order, or when the brokers' logs differ."""
    why = why_not_cut() if "cut" in kinds else ""
    left_out = {"cut": why} if why else {}
    chosen = [kind for kind in kinds if kind not in left_out]
    gaps: dict[str, list[float]] = {kind: [] for kind in chosen}
    with _hosts("cut" in chosen) as network:
        async with (
            _cluster(directory, network) as cluster,
            Traffic(cluster, partitions=partitions, senders=1, rate=RATE, send_to=[0]) as traffic,
        ):
            await cluster.in_sync()
            fault = Fault(cluster, traffic)
            for number in range(runs):
                for kind in chosen:
                    gap = await fault.run(kind)
                    gaps[kind].append(gap)
                    if not quiet:
                        print(f"{number + 1}/{runs} {kind}: {gap * 1000:.0f} ms", file=sys.stderr, flush=True)
            return Result(gaps, await traffic.verify(), left_out)


def table(result: Result) -> str:
    """For people."""
    lines = [f"{'fault':8} {'runs':>5} {'p50 ms':>8} {'p99 ms':>8} {'longest':>8} {'limit':>7}"]
    for row in result.summary():
        figures = f"{row.p50 * 1000:8.0f} {row.p99 * 1000:8.0f} {row.longest * 1000:8.0f} {row.limit * 1000:7.0f}"
        lines.append(f"{row.kind:8} {row.runs:5} {figures}{'' if row.is_met else '  over'}")
    lines += [f"{kind} is left out: {why}" for kind, why in result.left_out.items()]
    return "\n".join([*lines, str(result.report)])


def document(result: Result) -> dict[str, Any]:
    """For programs; seconds."""
    return {
        "summary": [row._asdict() | {"is_met": row.is_met} for row in result.summary()],
        "gaps": result.gaps,
        "left_out": result.left_out,
        "history": result.report._asdict(),
    }


def arguments() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(prog="python -m bench.failover", description=__doc__)
    parser.add_argument("--runs", type=int, default=200, help="faults of each kind  [200]")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="faults to inject  [all]")
    parser.add_argument("--partitions", type=int, default=PARTITIONS, help="number of partitions  [100]")
    parser.add_argument("--directory", type=Path, help="data directory, on the disk to measure  [temporary]")
    parser.add_argument("--output", type=Path, default=LATEST, help="results  [bench/results/failover.json]")
    return parser


def main(argv: Sequence[str]) -> int:
    """Returns 1 when a 99th percentile is over its limit."""
    given = arguments().parse_args(argv)
    if given.runs < 1 or given.partitions < 1:
        print("bench.failover: --runs and --partitions are at least 1", file=sys.stderr)
        return 2
    with tempfile.TemporaryDirectory(prefix="flyq-failover-", dir=given.directory) as directory:
        result = asyncio.run(measure(Path(directory) / "cluster", given.kinds, given.runs, given.partitions))
    given.output.parent.mkdir(parents=True, exist_ok=True)
    given.output.write_bytes(msgspec.json.format(msgspec.json.encode(document(result)), indent=2) + b"\n")
    print(table(result))
    return 0 if all(row.is_met for row in result.summary()) else 1


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
