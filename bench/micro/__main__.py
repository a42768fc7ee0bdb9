"""Run the micro-benchmarks of one version under the control of `bench.compare_commits`.

`python -m bench.micro SOCKET [pytest's arguments]`. `SOCKET` is an inherited file descriptor that carries JSON lines.
For each benchmark, this process sends the name. The parent then repeatedly sends a call count and receives the CPU time
of those calls in seconds; a count of 0 ends the benchmark. Finally, this process sends the `Outcomes`.

This module also runs on older commits. Their benchmarks are matched by name, so renaming one ends its comparison.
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
    """The final message of a worker."""

    source: str
    """The path of the `flyq` package that was measured."""
    rounds: dict[str, str] = {}
    """The description of one round, by the benchmark's pytest node id."""
    failed: dict[str, str] = {}
    """The error of each failed benchmark or module, by its node id."""


class Channel:
    """Sends and receives JSON lines on a socket. Raises `ConnectionError` once the other process has closed it."""

    def __init__(self, connection: socket.socket) -> None:
        self._file = connection.makefile("rwb", buffering=0)

    def send(self, value: Any) -> None:
        self._file.write(msgspec.json.encode(value) + b"\n")

    def receive(self) -> Any:
        line = self._file.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the other process closed the socket")
        return msgspec.json.decode(line)


class Benchmark:
    """Replaces the `benchmark` fixture of pytest-benchmark."""

    def __init__(self, name: str, channel: Channel) -> None:
        self.extra_info: dict[str, str] = {}
        self._name = name
        self._channel = channel

    def __call__(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Time `function` as often as the parent requests, and return the result of one more call."""
        call = partial(function, *args, **kwargs)
        call()
        self._channel.send(self._name)
        while calls := self._channel.receive():
            begin = time.process_time()
            for _ in repeat(None, calls):
                call()
            self._channel.send(time.process_time() - begin)
        return call()

    def pedantic(self, target: Callable[..., Any], args: tuple[Any, ...] = (), **_: Any) -> Any:
        """Ignore the round options, because the parent sets the number of calls."""
        return self(target, *args)


class Plugin:
    """A pytest plugin that provides the `benchmark` fixture and collects the outcomes."""

    def __init__(self, channel: Channel) -> None:
        self.outcomes = Outcomes(str(flyq.__file__))
        self._channel = channel

    @pytest.fixture
    def benchmark(self, request: pytest.FixtureRequest) -> Any:
        fixture = Benchmark(request.node.nodeid, self._channel)
        yield fixture
        self.outcomes.rounds[request.node.nodeid] = fixture.extra_info.get("round", "")

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._record_failure(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when != "teardown":  # by then, the benchmark has been measured and its result verified
            self._record_failure(report)

    def _record_failure(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        if report.failed:
            self.outcomes.failed[report.nodeid] = error_line(report.longreprtext)


def error_line(text: str) -> str:
    """Extract the error message from pytest's failure report."""
    lines = text.splitlines() or ["unknown error"]
    return next((line[1:].strip() for line in lines if line.startswith("E  ")), lines[-1])


def main(arguments: list[str]) -> None:
    channel = Channel(socket.socket(fileno=int(arguments[0])))
    plugin = Plugin(channel)
    pytest.main(["-q", "-p", "no:benchmark", "-p", "no:cacheprovider", *arguments[1:]], plugins=[plugin])
    channel.send(plugin.outcomes)


if __name__ == "__main__":
    main(sys.argv[1:])
