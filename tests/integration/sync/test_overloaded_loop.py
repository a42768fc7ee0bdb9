"""A normal end delivers every record, however long one step of the background thread takes."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

from flyq import sync
from flyq.records.partitioner import PARTITIONERS, KeyHash
from flyq.sync.flush_watch import FlushWatch
from tests.support.clients.sync import Program, read
from tests.support.timeouts import HANG_SECONDS


class Turnstile:
    """Holds up the loop in a partitioner. Each expiry of the closing thread's limit may let one record pass."""

    def __init__(self) -> None:
        self.passes = threading.Semaphore(0)
        self.entered = threading.Semaphore(0)
        self.expiries = 0


@pytest.fixture
def turnstile(monkeypatch: pytest.MonkeyPatch) -> Iterator[Turnstile]:
    class Slow(KeyHash):
        def for_key(self, key: bytes, count: int) -> int:
            turnstile.entered.release()
            turnstile.passes.acquire(timeout=HANG_SECONDS)
            return 0

    turnstile = Turnstile()
    monkeypatch.setattr(PARTITIONERS, "get", lambda name: Slow)
    for module in ("api", "settings"):
        monkeypatch.setattr(f"flyq.client.{module}.DEFAULT_CLOSE_TIMEOUT_MS", 50)
    monkeypatch.setattr("flyq.sync.writer._CLOSE_GRACE_SECONDS", 0.05)
    monkeypatch.setattr("flyq.sync.flush_watch._WARNING_SECONDS", 0.0)
    yield turnstile
    turnstile.passes.release(100)


def send_three(producer: sync.Producer, topic: str, turnstile: Turnstile) -> list[sync.Delivery]:
    deliveries = [producer.send(topic, b"v", key=b"k") for _ in range(3)]
    assert turnstile.entered.acquire(timeout=HANG_SECONDS)
    return deliveries


@pytest.mark.parametrize(("raise_errors", "expiries_per_record"), [(True, 3), (False, 1)])
def test_close_outlasts_a_long_step(
    address: str,
    topic: str,
    turnstile: Turnstile,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    raise_errors: bool,
    expiries_per_record: int,
) -> None:
    def active_at(watch: FlushWatch) -> float:
        result = plain(watch)
        turnstile.expiries += 1
        if turnstile.expiries % expiries_per_record == 0:
            turnstile.passes.release()
            if turnstile.expiries < 3 * expiries_per_record:
                turnstile.entered.acquire(timeout=HANG_SECONDS)
        # The tiny limit is only for the long step, and not for the delivery after it.
        return result if turnstile.expiries < 3 * expiries_per_record else result + HANG_SECONDS

    plain = FlushWatch.active_at
    monkeypatch.setattr(FlushWatch, "active_at", active_at)
    with sync.connect(address) as client:
        producer = client.producer(raise_errors=raise_errors)
        monkeypatch.setattr("flyq.client.cluster.silence.Silence.exceeds", lambda *_: False)
        deliveries = send_three(producer, topic, turnstile)
        producer.close()
        assert [delivery.result(0).offset for delivery in deliveries] == [0, 1, 2]
    assert caplog.text.count("blocked or overloaded") == 1


@pytest.mark.parametrize(("raise_errors", "timeout_ms"), [(False, None), (True, 10)], ids=["best effort", "timeout"])
def test_a_blocked_loop_ends_a_limited_close(
    address: str, topic: str, turnstile: Turnstile, raise_errors: bool, timeout_ms: int | None
) -> None:
    with sync.connect(address) as client:
        producer = client.producer(raise_errors=raise_errors)
        send_three(producer, topic, turnstile)
        with pytest.raises(TimeoutError, match="blocked or overloaded"):
            producer.close(timeout_ms)
        turnstile.passes.release(3)


@pytest.mark.slow
def test_the_exit_outlasts_a_long_step(client: sync.Client, topic: str, program: Program) -> None:
    text = """
import logging, threading
import flyq.sync.flush_watch
from flyq.records.partitioner import PARTITIONERS, KeyHash

class Slow(KeyHash):
    def for_key(self, key, count):
        warned.wait()
        return 0

warned = threading.Event()
logging.getLogger("flyq").addHandler(handler := logging.Handler())
handler.emit = lambda record: "blocked or overloaded" in record.getMessage() and warned.set()
PARTITIONERS.get = lambda name: Slow
flyq.client.api.DEFAULT_CLOSE_TIMEOUT_MS = flyq.client.settings.DEFAULT_CLOSE_TIMEOUT_MS = 100
flyq.sync.flush_watch._WARNING_SECONDS = 2.0
producer = flyq.sync.connect(address).producer()
producer.send(argv[0], b"v", key=b"k")
"""
    running = program(text, topic)
    assert running.communicate(timeout=2 * HANG_SECONDS) == ("", "") and running.returncode == 0
    assert len(read(client, topic, 1)) == 1
