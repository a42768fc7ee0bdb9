"""Run CPU-bound test work in the background, while broker tests wait for I/O.

A test marked `ahead(*calls)` receives their results through the `ahead` fixture, or the first exception. The calls
start after collection, in processes of idle priority.
"""

from __future__ import annotations

import os
import signal
from concurrent.futures import Future, ProcessPoolExecutor
from multiprocessing import get_context
from typing import Any

import pytest

PROCESSES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


class Ahead:
    """The pytest plugin, instantiated once per run."""

    def __init__(self) -> None:
        self._pool = ProcessPoolExecutor(PROCESSES, get_context("spawn"), _give_way)
        self._begun: dict[str, list[Future[Any]]] = {}

    @pytest.hookimpl(trylast=True)
    def pytest_collection_finish(self, session: pytest.Session) -> None:
        """Submit the calls of all selected tests."""
        for item in [] if session.config.option.collectonly else session.items:
            mark = item.get_closest_marker("ahead")
            if mark is not None:
                self._begun[item.nodeid] = [self._pool.submit(call) for call in mark.args]

    @pytest.fixture
    def ahead(self, request: pytest.FixtureRequest) -> list[Any]:
        """Wait for the results of the calls in this test's `ahead` mark."""
        return [future.result() for future in self._begun[request.node.nodeid]]

    def pytest_sessionfinish(self) -> None:
        """Terminate the workers, which may still be busy if the run was interrupted."""
        workers = [*(self._pool._processes or {}).values()]
        self._pool.shutdown(wait=False, cancel_futures=True)
        for worker in workers:
            worker.terminate()


def _give_way() -> None:
    """Initialize a worker process with idle priority."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The main process handles Ctrl-C.
    if hasattr(os, "SCHED_IDLE"):
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    else:
        os.nice(19)
