"""Measure Raft across three local processes: `python -m bench.raft`.

Compare throughput and latency of FlyQ (fdatasync before each acknowledgement, mutual TLS) and stock PySyncObj (no
fsync or TLS, both modes) with 1, 16, 64 and 256 commands of 100 B in flight. Then measure the time from killing or
pausing the leader to the next committed command.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import signal
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.raft_cluster import NodeGone, NodeProcess, RaftCluster

ROOT = Path(__file__).parents[1]
WIDTHS = (1, 16, 64, 256)


def free_ports(count: int) -> list[int]:
    """Ports that were free just now; stock PySyncObj finds its peers on one address only."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [int(one.getsockname()[1]) for one in sockets]


class StockCluster:
    """Three processes of stock PySyncObj."""

    def __init__(self, directory: Path, batch: bool) -> None:
        self.directory, self.batch = directory, batch
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.processes: list[asyncio.subprocess.Process] = []

    async def start(self) -> None:
        self.directory.mkdir()
        for number, own in enumerate(self.addresses):
            options = {
                "own": own,
                "others": [other for other in self.addresses if other != own],
                "journal": str(self.directory / f"journal-{number}"),
                "batch": self.batch,
            }
            self.processes.append(
                await asyncio.create_subprocess_exec(
                    sys.executable,
                    "-m",
                    "bench.raft_stock",
                    json.dumps(options),
                    cwd=ROOT,
                    stdin=asyncio.subprocess.PIPE,
                    stdout=asyncio.subprocess.PIPE,
                )
            )
        for process in self.processes:
            assert process.stdout is not None
            await process.stdout.readline()

    async def load(self, width: int, seconds: float) -> dict[str, Any]:
        for _ in range(200):
            for process in self.processes:
                assert process.stdin is not None and process.stdout is not None
                process.stdin.write(json.dumps({"width": width, "seconds": seconds}).encode() + b"\n")
                answer = json.loads(await process.stdout.readline())
                if answer["leads"] and answer["count"]:
                    return dict(answer)
            await asyncio.sleep(0.1)
        raise TimeoutError("stock PySyncObj found no leader")

    async def close(self) -> None:
        for process in self.processes:
            process.kill()
            await process.wait()


async def throughput(directory: Path, runs: int, seconds: float, widths: Sequence[int]) -> list[dict[str, Any]]:
    """Each width on each system, `runs` times, interleaved; medians with the lowest and the highest."""
    flyq = RaftCluster(directory / "flyq")
    stock = {
        "stock, batch": StockCluster(directory / "batch", True),
        "stock": StockCluster(directory / "single", False),
    }
    seen: dict[tuple[str, int], list[dict[str, Any]]] = {}
    first = 1
    try:
        await flyq.start(initialise=True)
        for cluster in stock.values():
            await cluster.start()
        for run in range(runs + 1):
            for width in widths:
                leader = await flyq.leader()
                answer = await leader.call("load", width=width, seconds=seconds, first=first)
                first += 10_000_000
                answers = {"flyq": answer}
                for name, cluster in stock.items():
                    answers[name] = await cluster.load(width, seconds)
                if run:  # the first warms up
                    for name, answer in answers.items():
                        seen.setdefault((name, width), []).append(answer)
                print(f"{run}/{runs} {width}: " + ", ".join(f"{n} {a['per_second']:.0f}/s" for n, a in answers.items()))
    finally:
        await flyq.close()
        for cluster in stock.values():
            await cluster.close()
    return [
        {
            "system": name,
            "in_flight": width,
            **{
                key: [round(pick([run[key] for run in results]), 3) for pick in (statistics.median, min, max)]
                for key in ("per_second", "p50_ms", "p99_ms")
            },
        }
        for (name, width), results in sorted(seen.items())
    ]


class Failover:
    """Loses leaders and waits for the next commit."""

    def __init__(self, cluster: RaftCluster) -> None:
        self.cluster = cluster
        self.number = 1

    async def once(self, how: str) -> float:
        """Seconds from the loss to the first command committed after it."""
        leader = await self.cluster.leader()
        await self._propose(leader)
        others = [node for node in self.cluster.nodes if node is not leader]
        await asyncio.sleep(random.uniform(0.1, 0.4))  # any moment between two heartbeats
        started = time.monotonic()
        leader.signal(signal.SIGKILL if how == "kill" else signal.SIGSTOP)
        while True:
            done = await asyncio.gather(*(self._propose(node) for node in others))
            if any(done):
                spent = time.monotonic() - started
                break
            if time.monotonic() - started > 60:
                raise TimeoutError(f"no commit after {how}\n{self.cluster.logs()}")
            await asyncio.sleep(0.005)
        if how == "kill":
            await leader.kill()
            await leader.start()
        else:
            leader.signal(signal.SIGCONT)
        await self._settled()
        return spent

    async def _propose(self, node: NodeProcess) -> bool:
        self.number += 1
        with contextlib.suppress(NodeGone, TimeoutError):
            return "index" in await node.call("propose", command=self.number, timeout=5.0)
        return False

    async def _settled(self) -> None:
        """All three have applied the same."""
        leader = await self.cluster.leader()
        while True:
            with contextlib.suppress(NodeGone, TimeoutError):
                await leader.call("barrier", timeout=5.0)
                states = [await node.call("state", timeout=5.0) for node in self.cluster.nodes]
                if all(state == states[0] for state in states):
                    if states[0]["twice"]:
                        raise AssertionError(f"applied twice: {states[0]['twice']}")
                    return
            leader = await self.cluster.leader()
            await asyncio.sleep(0.02)


async def failovers(directory: Path, runs: int) -> list[dict[str, Any]]:
    """`runs` of each kind, in turn."""
    cluster = RaftCluster(directory / "failover")
    seen: dict[str, list[float]] = {"kill": [], "stop": []}
    try:
        await cluster.start(initialise=True)
        failover = Failover(cluster)
        for run in range(runs):
            for how, times in seen.items():
                times.append(await failover.once(how))
            if run % 10 == 9:
                print(
                    f"{run + 1}/{runs}: " + ", ".join(f"{h} p50 {statistics.median(t):.3f} s" for h, t in seen.items())
                )
    finally:
        await cluster.close()
    return [{"how": how, **spread(times)} for how, times in seen.items()]


def spread(times: list[float]) -> dict[str, Any]:
    """Of seconds."""
    times = sorted(times)
    at = {name: round(times[min(len(times) - 1, int(len(times) * share))], 3) for name, share in SHARES.items()}
    return {"runs": len(times), "min": round(times[0], 3), **at, "max": round(times[-1], 3)}


SHARES = {"p50": 0.5, "p90": 0.9, "p99": 0.99}


async def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Everything that was asked for."""
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        result: dict[str, Any] = {}
        if options.runs:
            result["throughput"] = await throughput(Path(directory), options.runs, options.seconds, WIDTHS)
        if options.failovers:
            result["failover"] = await failovers(Path(directory), options.failovers)
        return result


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.raft", description=__doc__)
    parser.add_argument("--runs", type=int, default=5, help="runs per throughput case; 0 = skip")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of a throughput run")
    parser.add_argument("--failovers", type=int, default=200, help="failovers of each kind; 0 = skip")
    parser.add_argument("--directory", help="data directory, on the disk to measure  [temporary]")
    parser.add_argument("--output", type=Path, help="results file")
    options = parser.parse_args()
    result = asyncio.run(measure(options))
    text = json.dumps(result, indent=1)
    print(text)
    if options.output:
        options.output.write_text(text + "\n")


if __name__ == "__main__":
    main()
