"""Measure how abusive clients affect a normal client: `python -m bench.neighbours`.

One client sends 200 records per second, one at a time, to a broker with TLS and authentication. For each load in
`bench.hostile`, report p99 latency with and without it, broker memory growth and recovery time.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.hostile import ATTACKS, prepare
from bench.process import memory_mib
from bench.secure_broker import secure_broker
from bench.stats import percentile
from flyq.client.producer.producer import Producer

ROOT = Path(__file__).parents[1]
RATE = 200.0
TOPIC = "orders"
SETTLE_SECONDS = 3.0
"""A burden has begun, and is felt, by then."""
WINDOW = 100
"""Records by which one sees whether all is as before."""
PATIENCE = 60.0


class Felt(NamedTuple):
    """One burden, once. Latencies in ms, memory in MiB, `back` in seconds."""

    before: list[float]
    beside: list[float]
    grown: float
    back: float


class Summary(NamedTuple):
    """All rounds of one burden."""

    name: str
    p50_before: float
    p50: float
    p99_before: float
    p99: float
    grown: float
    back: float


def summarise(name: str, rounds: Sequence[Felt]) -> Summary:
    """Medians of the rounds' percentiles (a disk that is slow for a moment spoils one round), the most memory, the
    longest way back."""

    def middle(records: Callable[[Felt], list[float]], fraction: float) -> float:
        return statistics.median(percentile(sorted(records(felt)), fraction) for felt in rounds)

    return Summary(
        name,
        middle(lambda felt: felt.before, 0.5), middle(lambda felt: felt.beside, 0.5),
        middle(lambda felt: felt.before, 0.99), middle(lambda felt: felt.beside, 0.99),
        max(felt.grown for felt in rounds), max(felt.back for felt in rounds),
    )  # fmt: skip


async def latencies(producer: Producer, count: int) -> list[float]:
    """Of records that are sent at a steady pace; one that waits for the one before has waited too."""
    found = []
    due = time.perf_counter()
    for _ in range(count):
        due += 1 / RATE
        await asyncio.sleep(due - time.perf_counter())
        await producer.send_and_wait(TOPIC, b"x" * 100)
        found.append((time.perf_counter() - due) * 1000)
    return found


@contextlib.asynccontextmanager
async def burden(name: str, directory: Path, ports: Sequence[int]) -> AsyncIterator[None]:
    """It is there; then it is gone."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bench.hostile", name, str(directory), *map(str, ports),
        stdin=asyncio.subprocess.PIPE, cwd=ROOT,
    )  # fmt: skip
    assert process.stdin is not None
    try:
        yield
        if process.returncode is not None:
            raise RuntimeError(f"{name} ended by itself with {process.returncode}")
    finally:
        process.stdin.close()
        await process.wait()


async def feel(
    name: str, producer: Producer, broker: int, directory: Path, ports: Sequence[int], seconds: float
) -> Felt:
    """One round."""
    count = int(seconds * RATE)
    before = await latencies(producer, count)
    memory = memory_mib(broker)
    async with burden(name, directory, ports):
        await latencies(producer, int(SETTLE_SECONDS * RATE))
        beside = await latencies(producer, count)
        grown = memory_mib(broker) - memory
    ended = time.perf_counter()
    usual = 2 * percentile(sorted(before), 0.99)
    while True:
        began = time.perf_counter() - ended
        if percentile(sorted(await latencies(producer, WINDOW)), 0.95) <= usual or began > PATIENCE:
            return Felt(before, beside, grown, began)


async def measure(directory: Path, names: Sequence[str], rounds: int, seconds: float) -> list[Summary]:
    """Every burden once, then every one again."""
    found: dict[str, list[Felt]] = {name: [] for name in names}
    async with secure_broker(directory) as (there, broker):
        await prepare(there)
        async with there.connect() as client:
            await client.admin.create_topics([TOPIC])
            async with client.producer() as producer:
                await latencies(producer, int(RATE))
                for number in range(rounds):
                    for name in names:
                        felt = await feel(name, producer, broker, directory, there.ports, seconds)
                        found[name].append(felt)
                        print(line(summarise(f"{name} {number + 1}/{rounds}", [felt])), file=sys.stderr, flush=True)
    return [summarise(name, felt) for name, felt in found.items()]


def line(row: Summary) -> str:
    """For people."""
    return (
        f"{row.name:<22} p50 {row.p50_before:6.2f} -> {row.p50:6.2f} ms   p99 {row.p99_before:6.2f} -> {row.p99:6.2f}"
        f" ms (x {row.p99 / row.p99_before:.2f})   memory {row.grown:+6.1f} MiB   as before after {row.back:.1f} s"
    )


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("burdens", nargs="*", metavar="BURDEN", help=f"{', '.join(ATTACKS)}  [all]")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each phase, with and without the load")
    options = parser.parse_args()
    unknown = set(options.burdens) - set(ATTACKS)
    if unknown:
        parser.error(f"there is no {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory(prefix="flyq-neighbours-") as directory:
        rows = asyncio.run(
            measure(Path(directory) / "cluster", options.burdens or list(ATTACKS), options.rounds, options.seconds)
        )
    print()
    for row in rows:
        print(line(row))


if __name__ == "__main__":
    main()
