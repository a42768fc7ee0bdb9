"""Run the micro-benchmarks of one version under the control of `bench.compare_commits`.

`python -m bench.micro SOCKET [pytest's arguments]`. `SOCKET` is an inherited file descriptor that carries JSON lines.
For each benchmark, this process sends the name. The parent then repeatedly sends a call count and receives the CPU time
of those calls in seconds; a count of 0 ends the benchmark. Finally, this process sends the `Outcomes`.
"""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import repeat
from typing import Any

import msgspec
import pytest

import flyq


class Outcomes(msgspec.Struct):
    """What one run of each was measured on, by the benchmark's node id, and why others failed (of a module that cannot
    be imported, the module's id). `source`: the package that was measured."""

    source: str
    rounds: dict[str, str] = {}
    failed: dict[str, str] = {}


class Line:
    """One end of the socket. Raises `ConnectionError` when the other is gone."""

    def __init__(self, end: socket.socket) -> None:
        self._file = end.makefile("rwb", buffering=0)

    def send(self, value: Any) -> None:
        """Any JSON value."""
        self._file.write(msgspec.json.encode(value) + b"\n")

    def receive(self) -> Any:
        """The next one."""
        line = self._file.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the other end is gone")
        return msgspec.json.decode(line)


class Benchmark:
    """Stands in for the fixture of pytest-benchmark."""

    def __init__(self, name: str, line: Line) -> None:
        self.extra_info: dict[str, str] = {}
        self._name = name
        self._line = line

    def __call__(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call it as often as the other end wants, and once more. Returns the last result."""
        call = partial(function, *args, **kwargs)
        call()
        self._line.send(self._name)
        while calls := self._line.receive():
            begin = time.process_time()
            for _ in repeat(None, calls):
                call()
            self._line.send(time.process_time() - begin)
        return call()

    def pedantic(self, target: Callable[..., Any], args: tuple[Any, ...] = (), **_: Any) -> Any:
        """The other end decides on rounds."""
        return self(target, *args)


class Plugin:
    """Gives benchmarks their fixture, and notes what comes of them."""

    def __init__(self, line: Line) -> None:
        self.outcomes = Outcomes(str(flyq.__file__))
        self._line = line

    @pytest.fixture
    def benchmark(self, request: pytest.FixtureRequest) -> Any:
        """See `Benchmark`."""
        made = Benchmark(request.node.nodeid, self._line)
        yield made
        self.outcomes.rounds[request.node.nodeid] = made.extra_info.get("round", "")

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """A module was imported, or not."""
        self._note(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """A stage of a benchmark is over."""
        self._note(report)

    def _note(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        if report.failed:
            self.outcomes.failed[report.nodeid] = reason(report.longreprtext)


def reason(text: str) -> str:
    """The error in what pytest tells of a failure."""
    lines = text.splitlines() or ["no reason was given"]
    return next((line[1:].strip() for line in lines if line.startswith("E  ")), lines[-1])


def main(arguments: list[str]) -> None:
    """Returns when all are done."""
    line = Line(socket.socket(fileno=int(arguments[0])))
    plugin = Plugin(line)
    pytest.main(["-q", "-p", "no:benchmark", "-p", "no:cacheprovider", *arguments[1:]], plugins=[plugin])
    line.send(plugin.outcomes)


if __name__ == "__main__":
    main(sys.argv[1:])
