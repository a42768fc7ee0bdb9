"""`flyq_broker` works in suites that restore `sys.modules`, measure coverage or mock the clock, in every build."""

import subprocess
import sys

import pytest

from flyq._build import COMPILED_CORE
from tests.support.commands import environment

pytestmark = pytest.mark.slow

APPLICATION = f"""
import asyncio

import flyq.sync
from flyq._build import COMPILED_CORE
from flyq.testing import FlyqCluster  # loads a part of the compiled core

assert COMPILED_CORE == {COMPILED_CORE}
"""

ORDERS = """
import asyncio
import sys

import msgspec
import pytest

import flyq
from flyq.errors import UnknownTopic


async def send(address):
    async with flyq.connect(address) as client, client.producer() as producer:
        await producer.send_and_wait("orders", b"lamp")


def place_orders(broker):
    broker.create_topic("orders")
    broker.send("orders", b"book")
    asyncio.run(send(broker.bootstrap_servers))
    records = broker.read_records("orders", 2)
    assert [record.value for record in records] == [b"book", b"lamp"]
    assert isinstance(records[0], flyq.ConsumerRecord) and isinstance(records[0], msgspec.Struct)
    assert sys.modules["flyq.client.api"].asyncio is asyncio
    with pytest.raises(flyq.errors.TopicExists):
        broker.create_topic("orders")
    with pytest.raises(UnknownTopic):
        broker.read_records("missing")
"""

PATCHED_MODULES = """
import sys
from unittest import mock

import pytest


@pytest.fixture(autouse=True)
def without_payment_provider():
    with mock.patch.dict(sys.modules, {"payment_provider": mock.Mock()}):
        yield


@pytest.mark.parametrize("repetition", range(3))
def test_order(flyq_broker, repetition):
    from shop.orders import place_orders

    place_orders(flyq_broker)


def test_other_modules_run_again():
    import colorsys
    import flyq.sync

    del sys.modules["colorsys"]
    assert __import__("colorsys") is not colorsys
"""

COVERED = """
from shop.orders import place_orders


def test_order(flyq_broker):
    place_orders(flyq_broker)
"""

MOCKED_CLOCKS = """
import time
from unittest import mock

import pytest
from freezegun import freeze_time

from flyq.testing import FlyqBroker

SECONDS = int(time.time()) - 3600
CLOCKS = {
    "int": (lambda: mock.patch("time.time_ns", return_value=SECONDS * 10**9), True),
    "float": (lambda: mock.patch("time.time_ns", return_value=SECONDS * 1e9), True),
    "MagicMock": (lambda: mock.patch("time.time_ns"), False),
    "time float": (lambda: mock.patch("time.time", return_value=float(SECONDS)), False),
    "time MagicMock": (lambda: mock.patch("time.time"), False),
    "monotonic float": (lambda: mock.patch("time.monotonic", return_value=1.0), False),
    "monotonic MagicMock": (lambda: mock.patch("time.monotonic"), False),
    "freezegun": (lambda: freeze_time(time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(SECONDS))), True),
}


@pytest.fixture(scope="session")
def shared_broker():
    with FlyqBroker() as broker:
        yield broker


@pytest.fixture(params=CLOCKS)
def is_followed(request, shared_broker):
    patch, is_followed = CLOCKS[request.param]
    with patch():
        yield is_followed
    topic = request.param.replace(" ", "-")
    shared_broker.create_topic(topic)
    shared_broker.send(topic, b"after")
    assert len(shared_broker.read_records(topic, 1)) == 1


def test_order(is_followed, flyq_broker):
    flyq_broker.create_topic("orders")
    flyq_broker.send("orders", b"book")
    [record] = flyq_broker.read_records("orders", 1)
    assert (record.timestamp == SECONDS * 1000) if is_followed else (record.timestamp > SECONDS * 1000)
    with pytest.raises(TimeoutError):
        flyq_broker.read_records("orders", 2, timeout=0.05)
"""


OTHER_IMPORTS = """
import colorsys
import importlib.util
import sys
from unittest import mock

import flyq

with mock.patch.dict(sys.modules):
    import sched
    import flyq.errors
"""


@pytest.mark.parametrize(
    "check",
    [
        "del sys.modules['colorsys']; assert __import__('colorsys') is not colorsys",
        "assert __import__('sched') is sched",
        "spec = importlib.util.find_spec('sched'); module = importlib.util.module_from_spec(spec);"
        "spec.loader.exec_module(module); module.scheduler()",
    ],
    ids=["removed-alone", "removed-with-flyq", "loaded-from-its-spec"],
)
def test_other_imports_while_modules_of_flyq_are_missing(check):
    subprocess.run([sys.executable, "-c", OTHER_IMPORTS + check], env=environment(), check=True, timeout=240)


def run_pytest(directory, tests, *arguments, application=""):
    (directory / "shop").mkdir()
    (directory / "shop/__init__.py").write_text(application)
    (directory / "shop/orders.py").write_text(ORDERS)
    (directory / "test_user.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", "-p", "flyq.testing.pytest_plugin", "--tb=short", "-x", *arguments]
    env = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize("preloaded", ["", "import shop"], ids=["nothing-loaded", "core-partly-loaded"])
def test_patched_sys_modules(tmp_path, preloaded):
    assert "4 passed" in run_pytest(tmp_path, preloaded + PATCHED_MODULES, application=APPLICATION)


UNRELATED = """
import sys


def test_hooks():
    def count():
        return [type(finder).__name__ for finder in sys.meta_path].count("ModuleRestorer")

    assert "flyq" in sys.modules and count() == 0
    import flyq.sync

    assert count() == 1
"""


def test_only_a_suite_that_uses_flyq_gets_the_import_hook(tmp_path):
    assert "1 passed" in run_pytest(tmp_path, UNRELATED)


@pytest.mark.extended
def test_coverage_of_a_module_whose_package_imports_flyq(tmp_path):
    report = run_pytest(tmp_path, COVERED, "-p", "pytest_cov", "--cov=shop.orders", application=APPLICATION)
    assert "1 passed" in report and "100%" in report


def test_mocked_clocks(tmp_path):
    assert "8 passed" in run_pytest(tmp_path, MOCKED_CLOCKS)
