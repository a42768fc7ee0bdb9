"""For every run of the tests."""

from __future__ import annotations

import gc
import os
import signal

import pytest

from tests.support.ahead import Ahead
from tests.support.part_times import PartTimes


def pytest_configure(config: pytest.Config) -> None:
    """Time is taken where reports come together: not in the processes that a run may be spread over. A shell lets what
    it starts in the background ignore Ctrl-C, and with it every command that tests start and interrupt."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if "PYTEST_XDIST_WORKER" not in os.environ:
        config.pluginmanager.register(PartTimes(), "part-times")
    config.pluginmanager.register(Ahead(), "ahead")


def pytest_collection_finish() -> None:
    """Ten thousand tests and their modules stay to the end: no collection of garbage needs to look through them."""
    gc.collect()
    gc.freeze()
