"""For every run of the tests."""

from __future__ import annotations

import gc
import signal

import pytest

from tests.support.ahead import Ahead


def pytest_configure(config: pytest.Config) -> None:
    # A shell starts background jobs with SIGINT ignored, which commands that tests interrupt would inherit.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    config.pluginmanager.register(Ahead(), "ahead")


def pytest_collection_finish() -> None:
    """Ten thousand tests and their modules stay to the end: no collection of garbage needs to look through them."""
    gc.collect()
    gc.freeze()
