"""Run the same micro-benchmarks on two versions, alternating every few milliseconds.

Two processes share one core, and only one runs at a time. On a shared machine, the CPU time of the same work can double
from one second or core to the next, but hardly changes within milliseconds. Each turn of a comparison starts new
processes, because the memory layout of Python's objects also changes results by a few percent.
"""

from __future__ import annotations

import os
import socket
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import Popen
from typing import NamedTuple

import msgspec

from bench.micro.__main__ import Line, Outcomes
from bench.sides import CannotCompare, Side
from bench.turns import Turn, Verdict, judge

DIRECTORY = "bench/micro"
SLICE_SECONDS = 0.005
SLICES = 20
"""Of each version, in one turn of a benchmark."""


class Measured(NamedTuple):
    """Seconds of one round, and what a round is."""

    verdict: Verdict
    round: str


class Worker:
    """A process that runs micro-benchmarks of one version."""

    def __init__(self, side: Side, line: Line, process: Popen[bytes]) -> None:
        self.side = side
        self._line = line
        self._process = process

    def send(self, calls: int) -> None:
        """Order calls of the present benchmark; 0 = go on to the next."""
        self._line.send(calls)

    def receive(self) -> object:
        """What it says next. Raises `CannotCompare` when it is gone."""
        try:
            return self._line.receive()
        except ConnectionError:
            self._process.wait()
            raise CannotCompare(f"micro-benchmarks of {self.side.name} ended early:\n{self.side.printed()}") from None

    def outcomes(self, said: object) -> Outcomes:
        """Its last words. Raises `CannotCompare` when it has measured another version, one that is installed, say."""
        found = msgspec.convert(said, Outcomes)
        if not Path(found.source).is_relative_to(self.side.directory):
            raise CannotCompare(f"{found.source} was measured instead of {self.side.name}")
        return found

    def measure(self, calls: int) -> float:
        """CPU seconds of a call."""
        self.send(calls)
        seconds = self.receive()
        assert isinstance(seconds, float)
        return seconds / calls


@contextmanager
def worker(side: Side, arguments: Sequence[str], core: int = 0) -> Iterator[Worker]:
    """It runs; `arguments` are pytest's. It keeps to one of the cores that there are, if the system can do that."""
    mine, its = socket.socketpair()
    with mine, ExitStack() as stack:
        with its:
            command = ("-m", "bench.micro", str(its.fileno()), *arguments)
            process = stack.enter_context(side.running(*command, sockets=(its.fileno(),)))
            if hasattr(os, "sched_setaffinity"):
                cores = sorted(os.sched_getaffinity(0))
                os.sched_setaffinity(process.pid, {cores[core % len(cores)]})
        yield Worker(side, Line(mine), process)


def compare_micro(
    sides: tuple[Side, Side], turns: int, words: str | None, progress: Callable[[str], None]
) -> tuple[dict[str, Measured], list[str]]:
    """What all turns say of each benchmark, and which were left out because a version cannot run them, with the reason.
    `words`: only some, see pytest's `-k`. Raises `CannotCompare`."""
    trials = [try_once(side, words) for side in sides]
    left_out = [
        f"{title(name)} is left out, {side.name} cannot run it: {why}"
        for side, trial in zip(sides, trials, strict=True)
        for name, why in trial.failed.items()
    ]
    rounds = trials[1].rounds
    names = [name for name in rounds if name in trials[0].rounds and not any(name in t.failed for t in trials)]
    calls: dict[str, int] = {}
    found = []
    for turn in range(turns if names else 0):
        progress(f"micro-benchmarks, turn {turn + 1}/{turns}")
        found.append(one_turn(sides, names, calls, turn))
    return {title(name): Measured(judge([each[name] for each in found]), rounds[name]) for name in names}, left_out


def title(name: str) -> str:
    """`logs: append` for `bench/micro/test_logs.py::test_append`."""
    module, _, function = name.removeprefix(f"{DIRECTORY}/test_").partition(".py")
    return f"{module}: {function.removeprefix('::test_')}" if function else module


def try_once(side: Side, words: str | None) -> Outcomes:
    """Run each benchmark, to see which can be measured."""
    chosen = ("-k", words) if words else ()
    with worker(side, (DIRECTORY, "--continue-on-collection-errors", *chosen)) as one:
        while isinstance(said := one.receive(), str):
            one.send(0)
        return one.outcomes(said)


def one_turn(sides: tuple[Side, Side], names: Sequence[str], calls: dict[str, int], core: int) -> dict[str, Turn]:
    """Measure the benchmarks `names`. `calls` of a slice are found out the first time. Raises `CannotCompare`."""
    found = {}
    with worker(sides[0], names, core) as base, worker(sides[1], names, core) as head:
        for name in names:
            for one in (base, head):
                if one.receive() != name:
                    raise CannotCompare(f"{name} fails on {one.side.name} now and then:\n{one.side.printed()}")
            if name not in calls:
                calls[name] = calls_of_a_slice(base.measure)
            found[name] = alternate(base, head, calls[name])
            for one in (base, head):
                one.send(0)
        for one in (base, head):
            if failed := one.outcomes(one.receive()).failed:
                raise CannotCompare(f"on {one.side.name} fails now and then: {failed}")
    return found


def calls_of_a_slice(measure: Callable[[int], float]) -> int:
    """How many calls take about `SLICE_SECONDS`."""
    calls = 1
    while (seconds := measure(calls)) * calls < SLICE_SECONDS / 4:
        calls *= 2
    return max(round(SLICE_SECONDS / seconds), 1)


def alternate(base: Worker, head: Worker, calls: int) -> Turn:
    """Slices of both; who is first changes."""
    found: list[tuple[float, float]] = []
    for number in range(SLICES):
        if number % 2:
            second = head.measure(calls)
            found.append((base.measure(calls), second))
        else:
            found.append((base.measure(calls), head.measure(calls)))
    of_base, of_head = zip(*found, strict=True)
    return Turn(statistics.median(of_base), statistics.median(of_head), statistics.median(b / a for a, b in found))
