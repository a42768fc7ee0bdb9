"""What the schema registry costs a broker, for a lookup and at its start: `python -m bench.registry`."""

from __future__ import annotations

import argparse
import asyncio
import json
import signal
import tempfile
import time
from pathlib import Path
from statistics import median

import aiohttp

from bench.flyq_cluster import running_cluster
from bench.headline.command import positive
from bench.options import Options
from bench.process import cpu_seconds
from bench.table import format_number, text_table
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection

_REQUESTS_PER_TURN = 2_000
_FIELDS = 20
_TICK_SECONDS = 0.001


async def register(session: aiohttp.ClientSession, count: int) -> None:
    """Register Avro schemas of about 750 bytes, each under its own subject."""
    fields = [{"name": f"field_{number}", "type": "string"} for number in range(_FIELDS)]
    for number in range(count):
        body = {"schema": json.dumps({"type": "record", "name": f"Event{number}", "fields": fields})}
        async with session.post(f"/registry/subjects/events-{number}-value/versions", json=body) as response:
            await response.read()


async def request_microseconds(session: aiohttp.ClientSession, path: str, pid: int) -> float:
    before = cpu_seconds(pid)
    for _ in range(_REQUESTS_PER_TURN):
        async with session.get(path) as response:
            await response.read()
    return (cpu_seconds(pid) - before) / _REQUESTS_PER_TURN * 1e6


async def start(directory: Path, path: str) -> tuple[float, float, float]:
    """Start a broker in this process, until it has answered `path`.

    Return the seconds, the CPU seconds, and the most CPU milliseconds that the process used during one tick of a timer.
    """
    longest = 0.0

    async def tick() -> None:
        nonlocal longest
        while True:
            before = time.process_time()
            await asyncio.sleep(_TICK_SECONDS)
            longest = max(longest, time.process_time() - before)

    config = BrokerConfig(broker=BrokerSection(data_dir=str(directory)), listen=ListenSection(port=0))
    started, cpu_before, ticking = time.perf_counter(), time.process_time(), asyncio.create_task(tick())
    async with Broker(config) as broker, aiohttp.request("GET", f"http://{broker.address}{path}") as response:
        response.raise_for_status()
        ticking.cancel()
        return time.perf_counter() - started, time.process_time() - cpu_before, longest * 1000


async def measure(count: int, turns: int, directory: Path) -> list[tuple[str, ...]]:
    last = f"/registry/schemas/ids/{count}"
    async with (
        running_cluster(Options(directory)) as cluster,
        aiohttp.ClientSession(f"http://{cluster.address}", raise_for_status=True) as session,
    ):
        await register(session, count)
        requests = [
            [await request_microseconds(session, path, cluster.pids[0]) for path in ("/healthz", last)]
            for _ in range(turns)
        ]
        await cluster.stop()
        empty, full = directory / "empty", cluster.directory / "1"
        starts = [(await start(empty, "/healthz"), await start(full, last)) for _ in range(turns)]
    rows = [("A request, CPU µs: /healthz, a schema by id", requests)]
    for number, name in enumerate(("Start, s", "Start, CPU s", "Longest pause, CPU ms")):
        rows.append((name, [[figures[number] for figures in turn] for turn in starts]))
    return [(name, *(format_number(median(column)) for column in zip(*pairs, strict=True))) for name, pairs in rows]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--schemas", type=positive(int), default=10_000, help="schemas to register  [10000]")
    parser.add_argument("--turns", type=positive(int), default=5, help="turns of each row  [5]")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the broker, as on Ctrl-C
    with tempfile.TemporaryDirectory(prefix="flyq-bench-") as directory:
        table = asyncio.run(measure(options.schemas, options.turns, Path(directory)))
    print(text_table(("Row", "Without schemas", "With schemas"), table, right_aligned={1, 2}))


if __name__ == "__main__":
    main()
