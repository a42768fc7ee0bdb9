"""The pytest plugin. Every pytest run loads it, so the fixtures import the broker only when they are used."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from flyq.testing.broker import FlyqBroker
    from flyq.testing.failover import FlyqCluster

_LOG_LINES = 300
_LOGS = pytest.StashKey[dict[str, Callable[[], str]]]()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Stop pytest from recompiling all of FlyQ to rewrite its assertions. There is no public option for this."""
    with contextlib.suppress(AttributeError):
        pluginmanager.rewrite_hook._must_rewrite.discard("flyq")  # type: ignore[attr-defined]


@pytest.fixture
def flyq_settings() -> Mapping[str, object]:
    """Settings for `flyq_broker` and `flyq_cluster`. Override or parametrize this fixture to change them."""
    return {}


@pytest.fixture
def flyq_broker(request: pytest.FixtureRequest, flyq_settings: Mapping[str, object]) -> Iterator[FlyqBroker]:
    """A new, empty FlyQ broker for native and Kafka clients."""
    import flyq.kafka.listener  # noqa: F401  # creates the Kafka logger before `_capture_logs` patches the loggers
    from flyq.testing.broker import FlyqBroker

    with _capture_logs() as lines:
        request.node.stash.setdefault(_LOGS, {})["FlyQ broker log"] = lambda: "\n".join(lines)
        with FlyqBroker(flyq_settings) as broker:
            yield broker


@pytest.fixture
def flyq_cluster(request: pytest.FixtureRequest, flyq_settings: Mapping[str, object]) -> Iterator[FlyqCluster]:
    """A new, empty cluster of three FlyQ brokers that can be killed, paused and restarted."""
    from flyq.testing.failover import FlyqCluster

    with FlyqCluster(flyq_settings) as cluster:
        request.node.stash.setdefault(_LOGS, {})["FlyQ cluster log"] = cluster.logs
        yield cluster


@pytest.hookimpl(hookwrapper=True)  # `wrapper=True` would break every run with an older pluggy
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Add the brokers' logs to the report of a failure."""
    outcome = yield
    if _LOGS in item.stash and outcome.excinfo is None:
        report = outcome.get_result()
        if report.failed:
            report.sections += [(title, read()) for title, read in item.stash[_LOGS].items()]
        if report.when == "teardown":
            del item.stash[_LOGS]


@contextlib.contextmanager
def _capture_logs() -> Iterator[deque[str]]:
    """Collect the broker's log from INFO up, without changing log levels or what the application's handlers get."""
    from flyq.telemetry.logs import TextFormatter

    lines: deque[str] = deque(maxlen=_LOG_LINES)
    formatter = TextFormatter()

    def is_enabled(logger: logging.Logger, level: int) -> bool:
        return level >= logging.INFO or type(logger).isEnabledFor(logger, level)

    def handle(logger: logging.Logger, record: logging.LogRecord) -> None:
        lines.append(formatter.format(record))
        if type(logger).isEnabledFor(logger, record.levelno):
            type(logger).handle(logger, record)

    with pytest.MonkeyPatch.context() as patch:
        for name, logger in list(logging.root.manager.loggerDict.items()):
            if name.startswith("flyq.") and name != "flyq.client" and isinstance(logger, logging.Logger):
                patch.setitem(vars(logger), "isEnabledFor", functools.partial(is_enabled, logger))
                patch.setitem(vars(logger), "handle", functools.partial(handle, logger))
        yield lines
