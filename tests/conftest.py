"""pytest and Hypothesis configuration shared by all tests."""

from __future__ import annotations

import ast
import gc
import os
import signal
import sys
from collections.abc import Generator
from multiprocessing import forkserver

import pytest
from hypothesis import HealthCheck, settings

from flyq.host import ports
from flyq.host.console.last_flush import keep_exit_status
from flyq.testing import pytest_plugin
from tests.support.plugins import collection, compiled, costs, once, skips, tiers, time_limit, unclosed
from tests.support.plugins.failures import FailurePrinter
from tests.support.plugins.port_rotation import PortRotation
from tests.support.seed import SEED

settings.register_profile(
    "flyq", derandomize=not SEED, database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("flyq")


def _parse_without_gc(*args, _parse=ast.parse, **kwargs):
    """A finalizer that logs a traceback reenters the parser, which then raises SystemError (CPython gh-106905)."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        return _parse(*args, **kwargs)
    finally:
        if enabled:
            gc.enable()


if sys.version_info < (3, 12):  # later versions collect only between bytecodes
    ast.parse = _parse_without_gc


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(tiers)


def pytest_report_header() -> str:
    return f"FLYQ_TEST_SEED={SEED}"


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if SEED:
        config.option.hypothesis_seed = SEED
    # A shell starts background jobs with SIGINT ignored, which commands that tests interrupt would inherit.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if worker := getattr(config, "workerinput", None):
        # A port that is free while its broker is down must not be given to a test in another worker.
        size = 10_000 // worker["workercount"]
        ports.LOWEST = 10_000 + size * int(worker["workerid"].removeprefix("gw"))
        ports.HIGHEST = ports.LOWEST + size
    elif os.environ.get("CI"):
        config.pluginmanager.register(FailurePrinter(config))
    ports._random = PortRotation()
    config.pluginmanager.register(collection)
    config.pluginmanager.register(compiled)
    config.pluginmanager.register(costs)
    config.pluginmanager.register(once)
    config.pluginmanager.register(skips)
    config.pluginmanager.register(time_limit)
    config.pluginmanager.register(unclosed)
    if not config.pluginmanager.is_registered(pytest_plugin):  # the installed FlyQ may lack the entry point
        config.pluginmanager.register(pytest_plugin)


def pytest_unconfigure() -> None:
    keep_exit_status()  # many tests lose records on purpose


@pytest.fixture(scope="session", autouse=True)
def _fork_server() -> None:
    """Start the fork server now, or it would keep the network namespace and variables of the first test to use it."""
    forkserver.ensure_running()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Escape lone surrogates in captured output, because pytest-xdist cannot send them."""
    report = yield
    report.sections = [(name, text.encode(errors="backslashreplace").decode()) for name, text in report.sections]
    return report
