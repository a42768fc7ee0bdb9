"""Callbacks and logging run outside the event loop, so they may block and use the client."""

from __future__ import annotations

import logging
import re
import socket
import threading

import pytest

from flyq import sync
from flyq.model import errors as e
from flyq.sync.background import current
from tests.support.clients.sync import end_of, read, run
from tests.support.commands import ROOT
from tests.support.timeouts import HANG_SECONDS


@pytest.fixture
def blocked():
    """Blocks the callback thread until the event is set."""
    started, resume = threading.Event(), threading.Event()
    current().callbacks.submit(lambda: (started.set(), resume.wait(HANG_SECONDS)))
    started.wait()
    yield resume
    resume.set()
    assert current().callbacks.wait(HANG_SECONDS)


@pytest.mark.slow
def test_callbacks_may_block_and_fail_and_have_run_after_flush(client, topic, caplog):
    calls = []

    def callback(delivery):
        producer.flush()
        other.send_and_wait(topic, b"from a callback")
        calls.append((delivery.result().offset, threading.current_thread().name))
        raise SystemExit

    with sync.timeout(HANG_SECONDS), client.producer(linger_ms=60_000) as producer, client.producer() as other:
        for _ in range(20):
            producer.send(topic, b"v").add_done_callback(callback)
        producer.flush()
        assert calls == [(offset, "flyq-callbacks") for offset in range(20)]
    assert caplog.text.count("a callback failed") == 20


def test_failures_have_been_reported_after_flush(address):
    events = []

    def on_state(event):
        client.admin.list_topics()
        events.append(event.kind)

    client = sync.connect(address, on_state=on_state)
    with client, client.producer(raise_errors=False) as producer:
        producer.send("missing", b"v")
        producer.flush()
        assert events[-1] == "delivery_failed"


def test_a_blocked_callback_stops_neither_records_nor_time_limits(client, topic, blocked):
    with client.producer() as producer:
        assert producer.send_and_wait(topic, b"v").offset == 0
        with pytest.raises(e.DeliveryTimeout, match="callbacks are still running"):
            producer.flush(2000)
        with pytest.raises(TimeoutError), sync.timeout(0.05):
            producer.flush()
        blocked.set()


def test_waiting_callbacks_slow_the_producer_and_none_is_dropped(client, topic, blocked):
    called = []
    with client.producer(linger_ms=60_000) as producer:
        producer._writer._max_callbacks = 10
        for _ in range(11):
            producer.send_nowait(topic, b"v").add_done_callback(called.append)
        producer.send_many(topic, [b"v"])
        with pytest.raises(e.BufferFull, match="callbacks"):
            for _ in range(100_000):  # the compiled path checks once a millisecond
                producer.send_nowait(topic, b"v")
        with pytest.raises(TimeoutError, match="was not sent"), sync.timeout(0.05):
            producer.send(topic, b"v")
        with pytest.raises(TimeoutError), sync.timeout(0.3):
            producer.room()
        blocked.set()
        producer.room()
        producer.send_nowait(topic, b"v")
    assert len(called) == 11


@pytest.mark.slow
def test_callbacks_that_make_progress_are_waited_for(address, topic):
    called = []
    with sync.connect(address, close_timeout_ms=2000) as client, client.producer(transactional_id=topic) as producer:
        with producer.transaction():
            delivery = producer.send(topic, b"v")
            for _ in range(30):  # longer than the close timeout in all
                current().callbacks.submit(lambda: (threading.Event().wait(0.1), called.append(delivery)))
        assert len(called) == 30


def test_log_records_beyond_the_limit_are_counted(client, caplog, monkeypatch, blocked):
    monkeypatch.setattr("flyq.sync.callbacks._MAX_REPORTS", 10)
    log = logging.getLogger("flyq.client")
    client._connection.run("test", lambda: [log.warning("line %d", number) for number in range(25)])
    blocked.set()
    assert current().callbacks.wait(HANG_SECONDS)
    assert caplog.messages[:10] == [f"line {number}" for number in range(10)]
    assert caplog.messages[10].startswith("15 log records and events were dropped")


def test_failed_deliveries_are_reported_beyond_the_limit(address, topic, monkeypatch, blocked):
    monkeypatch.setattr("flyq.sync.callbacks._MAX_REPORTS", 0)
    events = []
    with (
        sync.connect(address, on_state=events.append) as client,
        client.producer(raise_errors=False, max_request_bytes=10_000) as producer,
    ):
        for _ in range(20):
            producer.send(topic, bytes(20_000))
        blocked.set()
        producer.flush()
        assert sum(event.facts["records"] for event in events) == 20


def test_time_limits_hold_while_a_deserializer_blocks_the_loop(client, topic):
    started, resume = threading.Event(), threading.Event()
    with client.producer() as producer:
        producer.send_and_wait(topic, b"first")
        consumer = client.consumer(
            topic, auto_offset_reset="earliest", value_deserializer=lambda _: (started.set(), resume.wait())
        )
        reader = threading.Thread(target=consumer.getone)
        reader.start()
        try:
            assert started.wait(HANG_SECONDS)
            with pytest.raises(TimeoutError, match="was not sent"), sync.timeout(0.05):
                producer.send_and_wait(topic, b"withdrawn")
            assert producer.buffered_bytes == 0
            with pytest.raises(e.DeliveryTimeout):
                producer.flush(50)
        finally:
            resume.set()
        reader.join()
        consumer.close()
    assert end_of(client, topic) == 1


@pytest.fixture
def guides_logging_program(address):
    [example] = re.findall(r"```python\n(import logging.*?)```", (ROOT / "docs/guides/client.md").read_text(), re.S)
    example += "\nfor number in range(50):\n    logging.warning('line %d', number)"
    return example.replace("localhost:7171", address)


@pytest.mark.slow
def test_the_guides_logging_handler(client, program, guides_logging_program):
    client.admin.create_topics(["logs"])
    assert run(program, guides_logging_program) == ("", "")
    assert [record.value for record in read(client, "logs", 50)] == [b"line %d" % number for number in range(50)]


@pytest.mark.slow
def test_the_guides_logging_handler_reports_lost_lines(program, guides_logging_program):
    _, errors = run(program, guides_logging_program.replace('"logs"', '"missing-logs"'))
    assert "the delivery of 50 records failed" in errors and "there is no topic 'missing-logs'" in errors
    assert "Traceback" not in errors


SHIPPER = """
import logging, logging.config, threading
calls = 0
class Shipper(logging.Handler):
    def __init__(self):
        super().__init__()
        self.client = flyq.sync.connect(argv[1] if argv[1:] else address)
        self.producer = self.client.producer(raise_errors=False)
    def emit(self, record):
        global calls
        calls += 1
        try:
            delivery = self.producer.send(argv[0], record.name.encode())
            delivery.add_done_callback(lambda _: self.acquire() or self.release())
            self.producer.flush()
        except flyq.FlyqError:
            pass
    def close(self):
        self.client.close()
        super().close()
CONFIG = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"ship": {"()": Shipper}},
    "root": {"handlers": ["ship"], "level": "DEBUG"},
}
"""


@pytest.mark.slow
def test_a_handler_may_connect_flush_and_close_under_the_locks_of_logging(client, topic, program):
    """Its callback needs the handler's lock too, and the heartbeat thread starts while that is held."""
    text = """
for _ in range(3):
    logging.config.dictConfig(CONFIG)
    logging.getLogger("app").info("line")
with logging.root.handlers[0].lock, logging._lock:
    logging.root.manager._clear_cache()
    consumer = logging.root.handlers[0].client.consumer(argv[0], group_id=argv[0])
    consumer.start()
"""
    assert run(program, SHIPPER + text, topic) == ("", "")
    assert [record.value for record in read(client, topic, end_of(client, topic))].count(b"app") == 3


@pytest.mark.slow
def test_a_finalizer_may_log_in_the_background_thread_while_a_handler_waits(client, topic, program):
    text = """
import gc
class Garbage:
    def __del__(self):
        logging.getLogger("finalizer").warning("collected")
class Collecting(Shipper):
    def emit(self, record):
        if record.name == "app":
            gc.disable()
            garbage = Garbage()
            garbage.cycle = garbage
            del garbage
            self.client._connection.run("test", gc.collect)
        super().emit(record)
logging.getLogger().addHandler(Collecting())
logging.getLogger("app").warning("line")
"""
    assert run(program, SHIPPER + text, topic) == ("", "")
    assert [record.value for record in read(client, topic, 2)] == [b"app", b"finalizer"]


@pytest.mark.slow
def test_asyncio_may_log_while_a_handler_connects(client, topic, program):
    """In debug mode, asyncio logs each new connection in the background thread."""
    text = """
import logging, os
os.environ["PYTHONASYNCIODEBUG"] = "1"
class Lazy(logging.Handler):
    producer = flyq.sync.connect(address).producer()
    def emit(self, record):
        if record.name == "app" or record.msg.startswith("Using selector"):
            self.producer.send_and_wait(argv[0], record.name.encode())
logging.basicConfig(handlers=[Lazy()], level="DEBUG")
logging.getLogger("app").info("line")
"""
    assert run(program, text, topic) == ("", "")
    assert [record.value for record in read(client, topic, 2)] == [b"app", b"asyncio"]


@pytest.mark.slow
@pytest.mark.parametrize("lock", ["handler", "global"])
def test_a_wait_that_a_lock_of_logging_makes_endless_is_refused(client, topic, program, lock):
    """The background thread logs before the handler has a filter, or asks for a logger during `dictConfig`."""
    text = """
import logging, logging.config, threading
producer = flyq.sync.connect(address).producer()
producer.send_and_wait(argv[0], b"first")
passed_filters = threading.Event()
def wait_behind(function):
    flyq.sync.background.current().call_soon(function)
    passed_filters.wait()
    try:
        producer.send_nowait(argv[0], b"second")
        producer.flush()
    except flyq.errors.UsageError as error:
        print("lock of `logging`" in str(error))
class Handler(logging.Handler):
    def __init__(self):
        super().__init__()
        if argv[1] == "global":
            wait_behind(lambda: (passed_filters.set(), logging.getLogger("finalizer")))
    def filter(self, record):
        result = super().filter(record)
        if record.msg == "collected":
            passed_filters.set()
        return result
    def emit(self, record):
        if record.msg == "line" and argv[1] == "handler":
            wait_behind(lambda: logging.warning("collected"))
logging.config.dictConfig({"version": 1, "handlers": {"h": {"()": Handler}}, "root": {"handlers": ["h"]}})
logging.warning("line")
"""
    assert run(program, text, topic, lock) == ("True\n", "")
    assert end_of(client, topic) == 2


@pytest.mark.slow
def test_the_exit_waits_for_slow_callbacks_and_reports_a_blocked_one(topic, program):
    text = """
import threading
producer = flyq.sync.connect(address, close_timeout_ms=2000).producer(linger_ms=60_000)
for seconds in [0.1] * 50 + [600, 0]:
    delivery = producer.send(argv[0], b"v")
    delivery.add_done_callback(lambda _, s=seconds: (threading.Event().wait(s), print(s, flush=True)))
"""
    assert run(program, text, topic) == (
        "0.1\n" * 50,
        "flyq.sync: 2 callbacks did not finish, because one of them is blocked\n",
    )


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["missing topic", "no broker"])
def test_a_handler_does_not_feed_itself(program, address, fault):
    text = """
logging.config.dictConfig(CONFIG | {"root": {"handlers": ["ship"], "level": "WARNING"}})
logging.warning("one line")
callbacks = flyq.sync.background.current().callbacks
while callbacks._reports and calls < 100:
    callbacks.wait(-1)
print(calls)
"""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        target = address if fault == "missing topic" else f"127.0.0.1:{reserved.getsockname()[1]}"
        assert 1 < int(run(program, SHIPPER + text, "missing", target)[0]) < 20
