"""Producing from threads."""

from __future__ import annotations

import asyncio
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

import pytest

from flyq import RecordMetadata, TopicPartition, sync
from flyq.client.producer.accumulator import Accumulator
from flyq.host import accelerator
from flyq.model import errors as e
from flyq.records.partitioner import PARTITIONERS, KeyHash
from flyq.sync.background import current
from tests.support.clients.sync import Program, read
from tests.support.timeouts import HANG_SECONDS, LONG_MS, LONG_SECONDS


def test_every_way_to_send(client: sync.Client, topic: str) -> None:
    with client.producer() as producer:
        first = producer.send_and_wait(topic, b"0", key=b"k", headers=[("trace", b"1")], timestamp=77)
        assert first == RecordMetadata(topic, 0, 0, 77)
        second, third = producer.send(topic, b"1"), producer.send_nowait(topic, b"2")
        assert producer.send_many(topic, [b"3", (b"k", b"4")])[1].offset == 4  # type: ignore[union-attr]
        assert (second.result(5).offset, third.result(timeout=5).offset) == (1, 2)
        assert (second.done, second.exception()) == (True, None)
        producer.send(topic, None)
        producer.flush()
        assert producer.buffered_bytes == 0
        producer.send(topic, b"6")  # closing delivers
    assert producer.is_closed
    records = read(client, topic, 7)
    assert [r.value for r in records] == [b"0", b"1", b"2", b"3", b"4", None, b"6"]
    assert (records[0].key, list(records[0].headers)) == (b"k", [("trace", b"1")])
    with pytest.raises(e.ClientClosed):
        producer.send(topic, b"7")
    with pytest.raises(e.ClientClosed):
        producer.send_many(topic, [b"7"])
    producer.close()


def test_a_header_list_may_be_used_again(client: sync.Client, topic: str) -> None:
    """Also before FlyQ's thread has looked at the record."""
    headers, looks = [("n", b"1")], threading.Event()
    with client.producer() as producer:
        producer._writer.background.call_soon(lambda: looks.wait(30))
        producer.send(topic, b"v", headers=headers)
        headers[0] = ("n", b"2")
        looks.set()
    assert [list(r.headers) for r in read(client, topic, 1)] == [[("n", b"1")]]


@pytest.mark.slow
@pytest.mark.parametrize("waits", [True, False])
def test_eight_threads_at_once(client: sync.Client, topic: str, waits: bool) -> None:
    """Each thread's records are stored in call order, none is lost, and each result matches its record."""
    each, wrong = 300, []

    def work(number: int) -> None:
        try:
            deliveries: list[Any] = []
            for i in range(each):
                value = b"%d-%d" % (number, i)
                deliveries.append(producer.send_and_wait(topic, value) if waits else producer.send(topic, value))
            for i, delivery in enumerate(deliveries):
                placed[(delivery if waits else delivery.result(30)).offset] = b"%d-%d" % (number, i)
        except BaseException as error:
            wrong.append(error)

    placed: dict[int, bytes] = {}
    with client.producer() as producer:
        threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
    assert wrong == []
    assert {r.offset: r.value for r in read(client, topic, 8 * each)} == placed
    for number in range(8):
        own = [value for _, value in sorted(placed.items()) if value.startswith(b"%d-" % number)]
        assert own == [b"%d-%d" % (number, i) for i in range(each)]


def test_a_small_buffer_holds_threads_back(client: sync.Client, topic: str) -> None:
    most = 0
    with client.producer(buffer_memory=20_000, batch_size=4096) as producer:

        def work() -> None:
            nonlocal most
            for _ in range(100):
                producer.send(topic, bytes(1000))
                most = max(most, producer.buffered_bytes)

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        producer.room(10_000)
    assert len(read(client, topic, 400)) == 400
    assert most <= 20_000 + 4 * 1200  # a record of each thread may wait on top


@contextmanager
def between_reads(action: Callable[[], object]) -> Iterator[list[None]]:
    """Act once, after the inbox has counted its waiting bytes. Compiled, no other code can run there."""

    def on_event(frame: FrameType, event: str, _: object) -> None:
        if event == "return" and frame.f_code.co_name == "_waiting_bytes" and not acted:
            acted.append(None)
            action()

    acted: list[None] = []
    sys.setprofile(on_event)
    try:
        yield acted
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize("call", ["buffered_bytes", "send_nowait"])
def test_records_that_leave_the_inbox_during_a_call_count_once(silent: sync.Client, call: str) -> None:
    with silent.producer(raise_errors=False, buffer_memory=20_000) as producer:
        resume, inbox = threading.Event(), producer._writer._inbox

        def transfer() -> None:
            resume.set()
            silent._connection.run("test", inbox.drain)

        current().call_soon(lambda: resume.wait(HANG_SECONDS))
        try:
            for _ in range(12):
                producer.send_nowait("t", bytes(1000))
            with between_reads(transfer) as acted:
                if call == "send_nowait":
                    assert not producer.send_nowait("t", bytes(1000)).done
                assert 12_000 < producer.buffered_bytes < 18_000
            assert acted or accelerator.ENABLED
        finally:
            resume.set()


def test_records_keep_their_buffer_space_while_they_are_routed(silent: sync.Client, monkeypatch) -> None:
    sizes: queue.Queue[int] = queue.Queue()
    resume, original = threading.Event(), Accumulator.append
    with silent.producer(raise_errors=False, buffer_memory=20_000) as producer:

        def append(*arguments: Any) -> Any:
            sizes.put(producer.buffered_bytes)
            return original(*arguments)

        monkeypatch.setattr(Accumulator, "append", append)
        current().call_soon(lambda: resume.wait(HANG_SECONDS))
        for _ in range(12):
            producer.send_nowait("t", bytes(1000))
        resume.set()
        for _ in range(12):
            assert 12_000 < sizes.get(timeout=HANG_SECONDS) < 18_000


def test_concurrent_sends_cannot_take_the_same_buffer_space(silent: sync.Client) -> None:
    with silent.producer(raise_errors=False, buffer_memory=4096) as producer:
        resume, send = threading.Event(), partial(producer.send_nowait, "t", bytes(3000))
        current().call_soon(lambda: resume.wait(HANG_SECONDS))
        try:
            with pytest.raises(e.BufferFull), between_reads(send) as acted:
                for _ in range(1 + accelerator.ENABLED):
                    send()
            assert 3000 < producer.buffered_bytes < 4096 and (acted or accelerator.ENABLED)
        finally:
            resume.set()


@pytest.mark.slow
def test_threads_count_their_bytes_separately_without_the_gil(topic: str, program: Program) -> None:
    text = """
import threading
from concurrent.futures import ThreadPoolExecutor
sys._is_gil_enabled = lambda: False
with flyq.sync.connect(address) as client, client.producer() as producer, ThreadPoolExecutor(4) as pool:
    resume, together = threading.Event(), threading.Barrier(4)
    client._connection.background.call_soon(resume.wait)
    sent = list(pool.map(lambda _: (together.wait(), producer.send(argv[0], bytes(10_000)))[1], range(4)))
    print(producer.buffered_bytes // 10_000)
    resume.set()
    print(sorted(delivery.result().offset for delivery in sent), producer.buffered_bytes)
"""
    assert program(text, topic).communicate(timeout=HANG_SECONDS) == ("4\n[0, 1, 2, 3] 0\n", "")


@pytest.mark.parametrize("error", [ValueError, asyncio.CancelledError])
def test_partitioner_errors(client: sync.Client, topic: str, monkeypatch, error) -> None:
    """An error fails only its own record, or aborts the record's transaction."""

    class Failing(KeyHash):
        def for_key(self, key: bytes, count: int) -> int:
            if key == b"bad":
                raise error
            return 0

    monkeypatch.setattr(PARTITIONERS, "get", lambda name: Failing)
    with sync.timeout(HANG_SECONDS), client.producer() as producer:
        for first in (0, 20):  # before and after the topic's metadata is known
            sent = [producer.send(topic, b"v", key=key) for key in (b"bad", b"good") * 20]
            assert all(isinstance(bad.exception(), e.UsageError) for bad in sent[::2])
            assert [good.result().offset for good in sent[1::2]] == list(range(first, first + 20))
            assert producer.buffered_bytes == 0
    with sync.timeout(HANG_SECONDS), client.producer(transactional_id=topic) as producer:

        def transact() -> None:
            with producer.transaction():
                producer.send_and_wait(topic, b"v", key=b"good")
                producer.send(topic, b"v", key=b"bad")

        with pytest.raises(e.TransactionAborted):
            transact()
    assert len(read(client, topic, 40)) == 40


def test_a_full_buffer(silent: sync.Client) -> None:
    """An interrupted send has not taken its record; closing ends waits for room."""
    with silent.producer(raise_errors=False, buffer_memory=4096) as producer:
        first = producer.send_nowait("t", bytes(3000))
        with pytest.raises(e.BufferFull, match="no room for 3"):
            producer.send_nowait("t", bytes(3000))
        inbox = producer._writer._inbox
        with pytest.raises(TimeoutError), sync.timeout(0.1):
            producer.send("t", bytes(3000))
        assert inbox.waiting_bytes == 0
        with pytest.raises(TimeoutError), sync.timeout(0.1):
            producer.room(3000)
        ended: list[BaseException] = []

        def wait() -> None:
            try:
                producer.send("t", bytes(3000)).result(10)
            except e.ClientClosed as error:
                ended.append(error)

        thread = threading.Thread(target=wait)
        thread.start()
        while not inbox.waiting_bytes:
            thread.join(0.001)
    thread.join(10)
    assert len(ended) == 1
    assert isinstance(first.exception(), e.ClientClosed)


def test_closing_the_client_waits_for_a_producer_that_another_thread_closes(silent: sync.Client) -> None:
    """What had time by that is not given up earlier, neither here nor where records wait for room."""
    producer = silent.producer(raise_errors=False, buffer_memory=4096)
    producer.send_nowait("t", bytes(3000))
    waits = threading.Thread(target=lambda: producer.send("t", bytes(3000)).exception(10))
    waits.start()
    while producer._writer._inbox._space_waiter is None:
        waits.join(0.001)
    began = time.monotonic()
    closes = threading.Thread(target=lambda: producer.close(timeout_ms=1000))
    closes.start()
    while not producer.is_closed:
        closes.join(0.001)
    silent.close()  # its own limit is 300 ms
    assert time.monotonic() - began > 0.9
    for thread in (waits, closes):
        thread.join(10)
    producer.close()


def test_invalid_records(client: sync.Client, topic: str) -> None:
    with client.producer(max_request_bytes=10_000) as producer:
        for wrong in ({"value": "text"}, {"key": 1}, {"headers": [("a",)]}, {"timestamp": -1}):
            with pytest.raises(e.InvalidRecord):
                producer.send(topic, **wrong)  # type: ignore[arg-type]
        large = producer.send_nowait(topic, bytes(20_000))
        elsewhere = producer.send_nowait(topic, b"v", partition=7)
        odd = producer.send_nowait(topic, b"v", partition="x")  # type: ignore[arg-type]
        good = producer.send(topic, b"v")
        with pytest.raises(e.RecordTooLarge):
            large.result(10)
        for one in (elsewhere, odd):
            assert isinstance(one.exception(10), e.UsageError)
        assert good.result(10).offset == 0
        with pytest.raises(e.UnknownTopic):
            producer.send_and_wait("nowhere", b"v")
        with pytest.raises(e.InvalidName):
            producer.send_and_wait(["a", "list"], b"v")  # type: ignore[arg-type]
        assert producer.send_and_wait(topic, b"v").offset == 1


def test_each_caller_gets_its_own_exception(client: sync.Client, topic: str) -> None:
    """Two callers that wait on one delivery get errors of their own, with tracebacks that lead to their lines."""
    with client.producer() as producer:
        delivery = producer.send_nowait("nowhere", b"v")
        caught: list[BaseException] = []
        for _ in range(2):
            try:
                delivery.result(10)
            except e.UnknownTopic as error:
                caught.append(error)
        assert caught[0] is not caught[1]
        assert [depth(error) for error in caught] == [depth(caught[0])] * 2


def depth(error: BaseException) -> int:
    trace, found = error.__traceback__, 0
    while trace is not None:
        trace, found = trace.tb_next, found + 1
    return found


def test_callbacks(client: sync.Client, topic: str) -> None:
    callbacks: list[tuple[sync.Delivery, str]] = []
    all_called = threading.Event()

    def call_soon(delivery: sync.Delivery) -> None:
        callbacks.append((delivery, threading.current_thread().name))
        if len(callbacks) == 2:
            all_called.set()

    with client.producer(raise_errors=False, linger_ms=50) as producer:
        deliveries = [producer.send(topic, b"v"), producer.send("nowhere", b"v")]
        for delivery in deliveries:
            delivery.add_done_callback(call_soon)
        assert all_called.wait(10)
        assert {d for d, _ in callbacks} == set(deliveries)
        deliveries[0].add_done_callback(call_soon)
        assert callbacks[-1] == (deliveries[0], threading.current_thread().name)


def test_waiting_has_a_timeout(silent: sync.Client) -> None:
    """A broker that does not respond. A wait that times out removes nothing from the buffer."""
    with silent.producer(raise_errors=False, delivery_timeout_ms=LONG_MS) as producer:
        delivery = producer.send("t", b"v")
        before = time.monotonic()
        with pytest.raises(TimeoutError):
            delivery.result(0.1)
        with pytest.raises(TimeoutError), sync.timeout(0.1):
            delivery.result(LONG_SECONDS)
        with pytest.raises(TimeoutError), sync.timeout(0.1):
            producer.send_and_wait("t", b"v")
        with pytest.raises(TimeoutError), sync.timeout(0.1):
            producer.send_many("t", [b"v"])
        with pytest.raises(e.DeliveryTimeout):
            producer.flush(100)
        with pytest.raises(TimeoutError), sync.timeout(LONG_SECONDS), sync.timeout(0.1), sync.timeout(2 * LONG_SECONDS):
            producer.flush()
        assert time.monotonic() - before < HANG_SECONDS
        assert not delivery.done
        before = time.monotonic()
    assert time.monotonic() - before < HANG_SECONDS  # close_timeout_ms is 300
    with pytest.raises(e.ClientClosed):
        delivery.result()


def test_a_timeout_must_be_a_number() -> None:
    for wrong in (-1, float("nan"), "1", True):
        with pytest.raises(e.UsageError), sync.timeout(wrong):  # type: ignore[arg-type]
            pass


def test_partitions(client: sync.Client) -> None:
    client.admin.create_topics({"many": {"num_partitions": 3}})
    with client.producer() as producer:
        for partition in range(3):
            assert producer.send_and_wait("many", b"v", partition=partition).partition == partition
    ends = client.admin.list_offsets({TopicPartition("many", p): "latest" for p in range(3)})
    assert [ends[TopicPartition("many", p)].offset for p in range(3)] == [1, 1, 1]


def test_a_send_that_times_out_while_the_loop_is_blocked_is_not_sent(client: sync.Client, topic: str) -> None:
    blocked, resume = threading.Event(), threading.Event()
    with client.producer(raise_errors=False, buffer_memory=4096) as producer:
        producer.send_and_wait(topic, b"first")
        producer._writer.background.call_soon(lambda: (blocked.set(), resume.wait(LONG_SECONDS)))
        blocked.wait(LONG_SECONDS)
        try:
            producer.send(topic, b"x" * 3000, partition=99)  # fails in the loop, which makes room for the next record
            with pytest.raises(TimeoutError, match="was not sent"), sync.timeout(0.05):
                producer.send(topic, b"y" * 3000)
        finally:
            resume.set()
        producer.send_and_wait(topic, b"last")
    assert [record.value for record in read(client, topic, 2)] == [b"first", b"last"]


def test_a_send_many_that_times_out_reports_an_unknown_outcome(silent: sync.Client) -> None:
    with silent.producer() as producer, pytest.raises(TimeoutError, match="may still be delivered"), sync.timeout(0.05):
        producer.send_many("t", [b"v"])


@pytest.mark.parametrize("topic_is_open", [True, False])
def test_a_backlog_with_kept_and_discarded_deliveries(client: sync.Client, topic: str, topic_is_open: bool) -> None:
    """The accelerator packs queued records into blocks, and reuses the deliveries that the caller has discarded."""
    sent = [(b"%d" % n, (("h", bytes(n * 37 % 9000 if n > 500 else 1)),)) for n in range(800)]
    resume, kept, called, refused = threading.Event(), {}, {}, []
    with client.producer(raise_errors=False) as producer:
        if topic_is_open:
            producer.send_many(topic, [])
        producer._writer.background.call_soon(lambda: resume.wait(LONG_SECONDS))
        try:
            for n, (value, headers) in enumerate(sent):
                delivery = producer.send(topic, value, headers=headers)
                if n % 7 == 0:
                    kept[n] = delivery
                elif n % 11 == 0:
                    delivery.add_done_callback(lambda done, n=n: called.update({n: done.result().offset}))
                elif n % 100 == 1:
                    refused.append(producer.send("missing", b"v"))
        finally:
            resume.set()
    assert [(record.value, tuple(record.headers)) for record in read(client, topic, len(sent))] == sent
    assert all(delivery.result().offset == n for n, delivery in kept.items())
    assert called == {n: n for n in range(0, len(sent), 11) if n % 7}
    assert {type(delivery.exception()) for delivery in refused} == {e.UnknownTopic}
    assert producer.buffered_bytes == 0
