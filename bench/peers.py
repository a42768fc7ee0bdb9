"""Measure the inter-broker transport between two local processes: `python -m bench.peers`.

Send replication frames of 1 MiB and 16 KiB, with and without TLS, on asyncio and uvloop, then RPCs with 1 and 64 in
flight. Report MB/s, combined CPU seconds per GB, calls per second and median latency.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import uvloop

from flyq.host.allocator import reuse_freed_memory
from flyq.host.filesystem import Buffer
from flyq.net.peer.tls import Address
from flyq.replica.core.messages import OK, PartitionAck, PartitionPush, PeerFrame
from flyq.replica.peers.network import PeerNetwork
from flyq.security.tls.peer_tls import PeerTls, PeerTlsFiles, load_peer_tls
from tests.support.raft_pki import TestAuthority

CLUSTER = "cluster-1"
ROOT = Path(__file__).parents[1]
KIB, MB = 1024, 1_000_000
SIZES = {"1 MiB": 1024 * KIB, "16 KiB": 16 * KIB}
WINDOW = 8 * 1024 * KIB
"""Bytes under way: about what a leader has pushed to one follower and not seen acknowledged."""
ACK_BYTES = 512 * KIB
"""The receiver acknowledges that often."""


def cpu_seconds() -> float:
    """Of this process so far."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


class End:
    """One side: counts what comes, and echoes calls."""

    def __init__(self) -> None:
        self.connected = asyncio.Event()
        self.network: PeerNetwork | None = None
        self.received = 0
        self.reported = 0
        self.acknowledged = 0
        self.progress = asyncio.Event()

    def peer_connected(self, peer: int) -> None:
        self.connected.set()

    def peer_lost(self, peer: int) -> None:
        return

    def peer_refused(self, peer: int) -> None:
        return

    def peer_frame(self, peer: int, frame: PeerFrame) -> None:
        for push in frame.pushes:
            self.received += len(push.data)
        for ack in frame.acks:
            self.acknowledged = ack.matched
            self.progress.set()
        if self.network is not None and self.received - self.reported >= ACK_BYTES:
            self.reported = self.received
            ack = PartitionAck(1, 0, 1, 0, OK, self.received, self.received)
            self.network.send_frame(peer, PeerFrame(2, 1, self.received, 0, (), (ack,)))

    async def peer_call(
        self, peer: int, method: int, body: bytes, payload: memoryview
    ) -> tuple[bytes, Sequence[Buffer]]:
        if body == b"usage":
            return json.dumps([self.received, cpu_seconds()]).encode(), []
        return body, []


async def receive(port: int, tls: PeerTls | None) -> None:
    """The other process, until its standard input ends."""
    end = End()
    network = PeerNetwork(2, CLUSTER, Address("127.0.0.1", 0), {1: Address("127.0.0.1", port)}, tls)
    end.network = network
    await network.start(end)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await network.stop()


async def usage(network: PeerNetwork) -> tuple[int, float]:
    """What the other side has received, and its CPU time. It stands behind all frames that were sent before."""
    answer, _ = await network.call(2, 1, b"usage", timeout=60)
    received, cpu = json.loads(answer)
    return received, cpu


async def stream(network: PeerNetwork, end: End, size: int, seconds: float) -> dict[str, float]:
    """Frames of `size` bytes for so long."""
    data = bytes(range(256)) * (size // 256)
    before, cpu_there = await usage(network)
    cpu, began, seq = cpu_seconds(), time.perf_counter(), 0
    while time.perf_counter() - began < seconds:
        while before + seq * size - end.acknowledged < WINDOW:
            seq += 1
            push = PartitionPush(1, 0, 1, 0, seq, 1, seq, 0, seq, 1, 0, data)
            network.send_frame(2, PeerFrame(1, 1, seq, 0, (push,)))
        end.progress.clear()
        await end.progress.wait()
    after, cpu_there_after = await usage(network)
    took = time.perf_counter() - began
    total = after - before
    assert total == seq * size, "frames were dropped"
    spent, spent_there = cpu_seconds() - cpu, cpu_there_after - cpu_there
    return {
        "MB/s": total / took / MB,
        "CPU s/GB": (spent + spent_there) / (total / 1e9),
        "sender": spent / (total / 1e9),
        "receiver": spent_there / (total / 1e9),
    }


async def calls(network: PeerNetwork, width: int, seconds: float) -> dict[str, float]:
    """Calls of 100 B, `width` at once."""
    ends, times = time.perf_counter() + seconds, list[float]()

    async def ask() -> None:
        while (at := time.perf_counter()) < ends:
            await network.call(2, 1, bytes(100), timeout=10)
            times.append(time.perf_counter() - at)

    await asyncio.gather(*(ask() for _ in range(width)))
    return {"calls/s": len(times) / seconds, "p50 ms": statistics.median(times) * 1000}


async def measure(directory: Path, secure: bool, fast: bool, seconds: float) -> list[dict[str, Any]]:
    """All rows of one kind of link, on the running loop."""
    authority = TestAuthority(directory)
    files = authority.files(2)
    tls = authority.tls(1) if secure else None
    end = End()
    network = PeerNetwork(1, CLUSTER, Address("127.0.0.1", 0), {2: Address("127.0.0.1", 1)}, tls)
    await network.start(end)
    arguments = [str(network.port), "uvloop" if fast else "asyncio", *(files if secure else ())]
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bench.peers", "--receive", *arguments, cwd=ROOT, stdin=asyncio.subprocess.PIPE
    )
    try:
        await asyncio.wait_for(end.connected.wait(), 10)
        kind = {"loop": "uvloop" if fast else "asyncio", "TLS": "on" if secure else "off"}
        rows = [
            {**kind, "what": f"frames of {name}", **await stream(network, end, size, seconds)}
            for name, size in SIZES.items()
        ]
        rows += [
            {**kind, "what": f"{width} calls at once", **await calls(network, width, seconds)} for width in (1, 64)
        ]
        return rows
    finally:
        assert child.stdin is not None
        child.stdin.close()
        await child.wait()
        await network.stop()


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--receive", nargs="+", help=argparse.SUPPRESS)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each case")
    parser.add_argument("--loop", choices=["asyncio", "uvloop"], action="append")
    parser.add_argument("--tls", choices=["on", "off"], action="append")
    options = parser.parse_args()
    reuse_freed_memory()
    if options.receive:
        port, loop, *files = options.receive
        tls = load_peer_tls(PeerTlsFiles(*files)) if files else None
        run(receive(int(port), tls), loop == "uvloop")
        return
    for loop in options.loop or ["uvloop", "asyncio"]:
        for tls_mode in options.tls or ["off", "on"]:
            with tempfile.TemporaryDirectory() as directory:
                rows = run(
                    measure(Path(directory), tls_mode == "on", loop == "uvloop", options.seconds), loop == "uvloop"
                )
            for row in rows:
                cells = [f"{key} {value:.3g}" if isinstance(value, float) else value for key, value in row.items()]
                print(f"{cells[0]:8} TLS {cells[1]:4} {cells[2]:18}", "  ".join(cells[3:]), flush=True)


def run(work: Any, fast: bool) -> Any:
    """On the loop that is asked for."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop if fast else None) as runner:
        return runner.run(work)


if __name__ == "__main__":
    main()
