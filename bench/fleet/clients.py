"""Starts client processes, times them together, and measures the brokers meanwhile."""

from __future__ import annotations

import asyncio
import itertools
import os
import shlex
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from time import perf_counter
from typing import NamedTuple

import msgspec

from bench.fleet.job import Job, Outcome
from bench.options import Options
from bench.process import Child, CompilerClock, cpu_seconds
from bench.systems.programs import built, need_program

FRANZ_GO = "franz-go"
NATIVE = "native"
NATIVE_PROCESSES = 2
MAX_CLIENTS_PER_PROCESS = 100
"""Each of FlyQ's group consumers has a heartbeat thread, and many hundreds of threads starve on the GIL."""
_HUNG_SECONDS = 240
_process_numbers = itertools.count(1)


def franz_go() -> str:
    """Return the path of the Go program, building it on first use. Raises `Unavailable`."""
    command = need_program("go", "golang-go"), "build", "-o", "fleet", "."
    return str(built("fleet-go", Path(__file__).parent / "go", command) / "fleet")


def split(job: Job, client: str) -> list[Job]:
    """Divide a job's clients among processes. One Go process can use every core."""
    count = min(max(NATIVE_PROCESSES, job.clients // MAX_CLIENTS_PER_PROCESS) if client == NATIVE else 1, job.clients)
    bounds = [job.clients * index // count for index in range(count + 1)]
    return [msgspec.structs.replace(job, first=bounds[n], clients=bounds[n + 1] - bounds[n]) for n in range(count)]


class Timed(NamedTuple):
    """The sum of the processes' outcomes, and the CPU seconds that were used in the timed section."""

    outcome: Outcome
    seconds: float
    broker_cpu: list[float]
    compiler_cpu: float
    """The part of `broker_cpu` that JVMs spent compiling."""
    client_cpu: float


class Clients:
    """Client processes that are ready to start."""

    def __init__(self, jobs: Sequence[Job], children: Sequence[Child]) -> None:
        self._jobs = jobs
        self._children = children

    async def wait_for(self, word: str) -> None:
        lines = [child.read_line(word, _HUNG_SECONDS + self._jobs[0].seconds) for child in self._children]
        tasks = [asyncio.ensure_future(line) for line in lines]
        try:
            await asyncio.gather(*tasks)
        finally:  # after one failure, the others may wait for records that never come
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _continue_until(self, word: str) -> None:
        for child in self._children:
            os.kill(child.pid, signal.SIGUSR1)
        await self.wait_for(word)

    async def run(self, broker_pids: Sequence[int]) -> Timed:
        """Run the timed section and the checks. Raises `RuntimeError` if a process fails."""
        pids = [*broker_pids, *(child.pid for child in self._children)]
        compilers = CompilerClock(broker_pids)
        begin, before = perf_counter(), [cpu_seconds(pid) for pid in pids]
        await self._continue_until("done")
        seconds, used = perf_counter() - begin, [cpu_seconds(pid) - old for pid, old in zip(pids, before, strict=True)]
        compiled = compilers.seconds()
        await self._continue_until("checked")
        return Timed(self._total(), seconds, used[: len(broker_pids)], compiled, sum(used[len(broker_pids) :]))

    def _total(self) -> Outcome:
        parts = [msgspec.json.decode(Path(job.output).read_bytes(), type=Outcome) for job in self._jobs]
        return Outcome(
            sum(part.operations for part in parts),
            sum(part.written for part in parts),
            max(part.seconds for part in parts),
            [age for part in parts for age in part.ages],
        )


@asynccontextmanager
async def ready_clients(client: str, jobs: Sequence[Job], directory: Path) -> AsyncIterator[Clients]:
    """Start the jobs' processes, wait until all their clients are prepared, and kill them on exit."""
    command = (sys.executable, "-m", "bench.fleet.native") if client == NATIVE else (franz_go(),)
    parts = [part for job in jobs for part in split(job, client)]
    parts = [msgspec.structs.replace(job, output=f"{directory}/client-{next(_process_numbers)}.json") for job in parts]
    async with AsyncExitStack() as stack:
        children = []
        for job in parts:
            log = Path(job.output).with_suffix(".log")
            children.append(await Child.start(*command, msgspec.json.encode(job).decode(), log=log))
            stack.push_async_callback(children[-1].kill)
        clients = Clients(parts, children)
        await clients.wait_for("ready")
        yield clients


async def run_clients(client: str, job: Job, directory: Path) -> None:
    """Run a job without measuring it."""
    async with ready_clients(client, [job], directory) as clients:
        await clients.run([])


@asynccontextmanager
async def profiling(options: Options, pid: int) -> AsyncIterator[None]:
    """Run `options.profiler`, if there is one, on a process for the duration of the block."""
    if not options.profiler:
        yield
        return
    process = await asyncio.create_subprocess_exec(*shlex.split(options.profiler.replace("{pid}", str(pid))))
    try:
        yield
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGINT)
        await process.wait()
