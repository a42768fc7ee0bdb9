"""Run the same micro-benchmarks on two versions, alternating every few milliseconds.

Two processes share one core, and only one runs at a time. On a shared machine, the CPU time of the same work can double
from one second or core to the next, but hardly changes within milliseconds. Each run of a comparison starts new
processes, because the memory layout of Python's objects also changes results by a few percent.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from subprocess import Popen
from typing import NamedTuple

import msgspec

from bench.micro.__main__ import Channel, Outcomes
from bench.significance import Comparison, PairedRun, compare_runs
from bench.source_tree import CannotCompare, SourceTree

DIRECTORY = "bench/micro"
SLICE_SECONDS = 0.005
SLICES_PER_RUN = 20


class BenchmarkResult(NamedTuple):
    """The CPU seconds of one round in both versions, and the work that a round does."""

    comparison: Comparison
    round_description: str


class Worker:
    """A process that runs one version's micro-benchmarks; see `bench.micro.__main__` for the protocol."""

    def __init__(self, tree: SourceTree, channel: Channel, process: Popen[bytes]) -> None:
        self.tree = tree
        self._channel = channel
        self._process = process

    def receive(self) -> object:
        try:
            return self._channel.receive()
        except ConnectionError:
            self._process.wait()
            raise CannotCompare(f"the benchmarks of {self.tree.name} exited early:\n{self.tree.output()}") from None

    def measure(self, calls: int) -> float:
        """Call the current benchmark `calls` times, and return the CPU seconds per call."""
        self._channel.send(calls)
        seconds = self.receive()
        assert isinstance(seconds, float)
        return seconds / calls

    def next_benchmark(self) -> None:
        self._channel.send(0)

    def parse_outcomes(self, message: object) -> Outcomes:
        """Parse the final message, and check that the process imported this tree's FlyQ and not the installed one."""
        outcomes = msgspec.convert(message, Outcomes)
        if not Path(outcomes.source).is_relative_to(self.tree.directory):
            raise CannotCompare(f"{outcomes.source} was measured instead of {self.tree.name}")
        return outcomes


@contextmanager
def running_worker(tree: SourceTree, pytest_arguments: Sequence[str], core: int = 0) -> Iterator[Worker]:
    """Start a worker, pinned to one core if the operating system supports that."""
    parent_socket, child_socket = socket.socketpair()
    with parent_socket, ExitStack() as stack:
        with child_socket:
            command = ("-m", "bench.micro", str(child_socket.fileno()), *pytest_arguments)
            process = stack.enter_context(tree.run_python(*command, pass_fds=(child_socket.fileno(),)))
            if hasattr(os, "sched_setaffinity"):
                cores = sorted(os.sched_getaffinity(0))
                os.sched_setaffinity(process.pid, {cores[core % len(cores)]})
        yield Worker(tree, Channel(parent_socket), process)


def compare_micro(
    trees: tuple[SourceTree, SourceTree], runs: int, expression: str | None
) -> tuple[dict[str, BenchmarkResult], list[str]]:
    """Compare the benchmarks that match a pytest `-k` expression. Returns the results, and notes on skipped ones."""
    notes: list[str] = []
    base, head = (_find_runnable(tree, expression, notes) for tree in trees)
    names = [name for name in head if name in base]
    calls_per_slice: dict[str, int] = {}
    paired_runs = []
    for run in range(runs if names else 0):
        print(f"run {run + 1}/{runs}", file=sys.stderr, flush=True)
        paired_runs.append(_run_once(trees, names, calls_per_slice, core=run))
    results = {
        _title(name): BenchmarkResult(compare_runs([run[name] for run in paired_runs]), head[name]) for name in names
    }
    return results, notes


def _title(name: str) -> str:
    """Turn `bench/micro/test_logs.py::test_append` into `logs: append`."""
    module, _, function = name.removeprefix(f"{DIRECTORY}/test_").partition(".py")
    return f"{module}: {function.removeprefix('::test_')}" if function else module


def _find_runnable(tree: SourceTree, expression: str | None, notes: list[str]) -> dict[str, str]:
    """Return the round descriptions of the benchmarks that pass, by name, and append the failures to `notes`.

    A commit falls back to its own benchmarks if the working tree's fail on it, usually because of a renamed function.
    """
    outcomes = _dry_run(tree, expression)
    if outcomes.failed and tree.commit:
        reason = next(iter(outcomes.failed.values()))
        notes.append(f"{tree.name} uses its own bench/, because the working tree's fails on it: {reason}")
        tree.use_own_benchmarks()
        outcomes = _dry_run(tree, expression)
    notes += [f"skipped {_title(name)}, which fails on {tree.name}: {error}" for name, error in outcomes.failed.items()]
    return {name: description for name, description in outcomes.rounds.items() if name not in outcomes.failed}


def _dry_run(tree: SourceTree, expression: str | None) -> Outcomes:
    selection = ("-k", expression) if expression else ()
    with running_worker(tree, (DIRECTORY, "--continue-on-collection-errors", *selection)) as worker:
        while isinstance(message := worker.receive(), str):
            worker.next_benchmark()
        return worker.parse_outcomes(message)


def _run_once(
    trees: tuple[SourceTree, SourceTree], names: Sequence[str], calls_per_slice: dict[str, int], core: int
) -> dict[str, PairedRun]:
    """Measure each benchmark on both versions. The first run fills `calls_per_slice` for the later ones."""
    results = {}
    with running_worker(trees[0], names, core) as base, running_worker(trees[1], names, core) as head:
        for name in names:
            for worker in (base, head):
                if worker.receive() != name:
                    raise CannotCompare(f"{name} fails intermittently on {worker.tree.name}:\n{worker.tree.output()}")
            if name not in calls_per_slice:
                calls_per_slice[name] = _calibrate(base)
            results[name] = _alternate(base, head, calls_per_slice[name])
            for worker in (base, head):
                worker.next_benchmark()
        for worker in (base, head):
            if failed := worker.parse_outcomes(worker.receive()).failed:
                raise CannotCompare(f"benchmarks fail intermittently on {worker.tree.name}: {failed}")
    return results


def _calibrate(worker: Worker) -> int:
    """Return the number of calls that take about `SLICE_SECONDS`."""
    calls = 1
    while (seconds := worker.measure(calls)) * calls < SLICE_SECONDS / 4:
        calls *= 2
    return max(round(SLICE_SECONDS / seconds), 1)


def _alternate(base: Worker, head: Worker, calls: int) -> PairedRun:
    """Measure pairs of time slices, swapping the order of the two versions in every other pair."""
    pairs: list[tuple[float, float]] = []
    for number in range(SLICES_PER_RUN):
        if number % 2:
            head_seconds = head.measure(calls)
            pairs.append((base.measure(calls), head_seconds))
        else:
            pairs.append((base.measure(calls), head.measure(calls)))
    base_times, head_times = zip(*pairs, strict=True)
    return PairedRun(median(base_times), median(head_times), median(b / a for a, b in pairs))
