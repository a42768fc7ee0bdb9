"""Runs collected tests in a fork of the pytest process, so that no run pays for imports or affects the next."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import tempfile
import time
import traceback
from collections.abc import Iterator, Sequence
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import pytest
from _pytest.runner import runtestprotocol

from tests.runners.guards.clauses import Switch


class Outcome(NamedTuple):
    """`problem` is empty if the test passed. `differing` has the mutants that changed a value, or would have."""

    problem: str
    differing: frozenset[int] = frozenset()
    cpu_seconds: float = 0.0
    seconds: float = 0.0


TIMED_OUT = Outcome("timed out")


def run_forked(switch: Switch, mutant: int | None, tests: Sequence[tuple[pytest.Item, float]]) -> list[Outcome]:
    """Run each test with its time limit, up to and including the first that does not pass."""
    receiver, sender = Pipe(duplex=False)
    directory = tempfile.mkdtemp(prefix="guard-")
    if (pid := os.fork()) == 0:
        try:
            receiver.close()
            os.setpgid(0, 0)
            switch.active = mutant
            _Child(switch, sender).run([item for item, _ in tests], directory)
        except BaseException:
            sender.send(Outcome(traceback.format_exc()))
        finally:
            os._exit(0)
    sender.close()
    try:
        return list(_receive(receiver, [limit for _, limit in tests]))
    finally:
        receiver.close()
        os.kill(pid, signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError, PermissionError):  # the tests have left no process
            os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        shutil.rmtree(directory, ignore_errors=True)


def _receive(receiver: Connection, limits: list[float]) -> Iterator[Outcome]:
    for limit in limits:
        try:
            outcome = receiver.recv() if receiver.poll(limit) else TIMED_OUT
        except EOFError:
            outcome = Outcome("the process ended")
        yield outcome
        if outcome.problem:
            return


class _Child:
    """A pytest plugin that sends the outcomes. It ends the process at a failure, because a report costs CPU time."""

    def __init__(self, switch: Switch, sender: Connection) -> None:
        self._switch, self._sender = switch, sender

    def run(self, items: list[pytest.Item], directory: str) -> None:
        config = items[0].config
        config.pluginmanager.register(self)
        config._tmp_path_factory._given_basetemp = Path(directory)
        for item, following in zip(items, [*items[1:], None], strict=True):
            self._switch.differing.clear()
            cpu, wall = time.process_time(), time.monotonic()
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
            costs = time.process_time() - cpu, time.monotonic() - wall
            self._sender.send(Outcome("", frozenset(self._switch.differing), *costs))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        runtestprotocol(item, log=False, nextitem=nextitem)
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.excinfo is not None and not call.excinfo.errisinstance(pytest.skip.Exception):
            self._sender.send(Outcome(call.excinfo.typename, frozenset(self._switch.differing)))
            os._exit(0)
