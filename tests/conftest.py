"""For every run of the tests."""

from __future__ import annotations

import gc
import signal

import pytest
from hypothesis import HealthCheck, settings

from tests.support.ahead import Ahead
from tests.support.seed import SEED

settings.register_profile(
    "flyq", derandomize=not SEED, database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("flyq")


def pytest_report_header() -> str:
    return f"FLYQ_TEST_SEED={SEED}"


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if SEED:
        config.option.hypothesis_seed = SEED
    # A shell starts background jobs with SIGINT ignored, which commands that tests interrupt would inherit.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    config.pluginmanager.register(Ahead(), "ahead")


def pytest_collection_finish() -> None:
    """Ten thousand tests and their modules stay to the end: no collection of garbage needs to look through them."""
    gc.collect()
    gc.freeze()
