"""The compiled loops against the Python code, and both against the general batch encoder."""

from __future__ import annotations

from collections import OrderedDict
from random import Random
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from flyq.client.partitioner import PARTITIONERS
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.batch import Batch
from flyq.client.producer.columns import python_encode_columns
from flyq.client.producer.queues import TopicQueues
from flyq.client.producer.writer import as_message
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError
from flyq.records.builder import build_batch, check_timestamp
from flyq.records.message import Message
from tests.support.clients.accumulator import machine, topic

SIZES = st.sampled_from([23, 24, 255, 256, 4096, 65535, 65536])
DATA = st.none() | st.binary(max_size=40) | SIZES.map(lambda size: b"x" * size)
PAIRS = st.lists(st.tuples(st.text(max_size=30), st.none() | st.binary(max_size=30)), max_size=4)
HEADERS = st.none() | PAIRS | PAIRS.map(dict) | PAIRS.map(lambda pairs: tuple(map(list, pairs * 8)))
MESSAGES = st.builds(Message, DATA, DATA, HEADERS, st.sampled_from([None, 0, 7, 8, 2**62]))
VALID = MESSAGES | DATA | st.tuples(DATA, DATA) | st.tuples(DATA, DATA, HEADERS)
UNUSUAL = [
    "text", bytearray(1), (b"k",), ("k", b"v"), (b"k", memoryview(b"v")),
    *(Message(b"", timestamp=stamp) for stamp in (-1, -2, 2**62 + 1, 2**70, True, 1.0)),
    *((b"", b"", bad) for bad in (5, "ab", [()], [(b"h", b"")], {"h": "v"}, {"\ud800": b""}, OrderedDict(h=b""))),
    *((b"", b"", [("", None)] * count) for count in (1000, 1001)),
    *((b"", b"", {"h": bytes(size)}) for size in (8179, 8180, 8192)),
]  # fmt: skip


@pytest.fixture(scope="module")
def compiled() -> Any:
    return pytest.importorskip("flyq.client.producer._records")


def append(acc: Accumulator, queues: TopicQueues, record: Any, partition: Any) -> tuple[int, int] | str:
    try:
        message = as_message(record)
        stamp = 7 if message.timestamp is None else check_timestamp(message.timestamp)
        batch = acc.append(queues, message.key, message.value, message.headers, stamp, partition, 0.0)
    except FlyqError as error:
        return repr(error)
    return batch.partition, len(batch.values) - 1


def columns(batch: Batch) -> tuple[Any, ...]:
    return batch._run_starts, batch._run_timestamps, batch.keys, batch.values, batch.headers


@pytest.mark.slow
@given(st.lists(MESSAGES, min_size=1, max_size=30))
@settings(deadline=None, max_examples=50)
def test_a_sealed_batch_equals_that_of_the_general_encoder(messages: list[Message]) -> None:
    acc = machine(batch_size=1 << 23, buffer_memory=1 << 23, max_request_bytes=1 << 23)
    queues = topic(acc, limit=1 << 23)
    for message in messages:
        append(acc, queues, message, None)
    (batch,) = acc.unfinished()
    expected = build_batch(messages, now_ms=7)
    assert python_encode_columns(*columns(batch))[0][61:] == expected[61:]
    assert batch.seal(0) == expected and len(expected) <= batch.size


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(VALID | st.sampled_from(UNUSUAL), st.sampled_from([None, None, None, 0, 2, 3, -1, True])), max_size=40
    ),
    st.sampled_from(["sticky-key-hash", "key-hash", "round-robin", "kafka-murmur2"]),
    st.sampled_from([1000, 100_000]),
)
@example([(record, None) for record in UNUSUAL], "sticky-key-hash", 100_000)
@example([((bytes(range(size)), b""), None) for size in range(257)], "sticky-key-hash", 100_000)
@example([(bytes(size), None) for size in [500] * 120 + [60_000] + [500] * 140], "sticky-key-hash", 100_000)
@example([(bytes(700), None)] * 250, "kafka-murmur2", 20_000)
@settings(deadline=None)
def test_both_implementations_build_the_same_batches(
    compiled: Any, calls: list[tuple[Any, Any]], partitioner: str, batch_size: int
) -> None:
    def run(use_compiled: bool) -> Any:
        acc = machine(batch_size=batch_size, buffer_memory=200_000, max_request_bytes=100_000)
        queues = topic(acc, partitions=3)
        queues.partitioner = PARTITIONERS.get(partitioner)(Random(1))
        appender = compiled.Appender(acc, {}, lambda queue: acc.open_batch(queue, 0.0))
        results = []
        for record, partition in calls:
            batches, indexes = [], []
            if use_compiled:
                appender.extend(queues, [record], partition, 7, batches, indexes)
            results.append((batches[0].partition, indexes[0]) if batches else append(acc, queues, record, partition))
        encode = compiled.encode_columns if use_compiled else python_encode_columns
        built = [(b.partition, b.size, b.explicit, b.sealed or encode(*columns(b))) for b in acc.unfinished()]
        return results, built, acc.buffered, acc.appended

    assert run(use_compiled=True) == run(use_compiled=False)


@given(st.lists(VALID, max_size=10), st.sampled_from([None, 1]))
@settings(deadline=None, max_examples=30)
def test_the_compiled_loop_accepts_every_usual_form(compiled: Any, records: list[Any], partition: int | None) -> None:
    acc = machine(buffer_memory=1 << 23, max_request_bytes=1 << 23)
    batches: list[Batch] = []
    appender = compiled.Appender(acc, {}, lambda queue: acc.open_batch(queue, 0.0))
    appender.extend(topic(acc, partitions=3), records, partition, 7, batches, [])
    assert len(batches) == len(records)


def test_held_records_are_appended_up_to_the_first_that_needs_python(compiled: Any) -> None:
    messages = [Message(b"%d" % n, b"k" if n % 2 else None, (("h", b"v"),) * (n % 3) or None, n) for n in range(30)]
    sends = [("t", m.value, m.key, m.headers, None, m.timestamp) for m in messages]
    sends[25] = ("unknown", *sends[25][1:])
    acc = machine(batch_size=1 << 20)
    appender = compiled.Appender(acc, {"t": topic(acc)}, lambda queue: acc.open_batch(queue, 0.0))
    at = appender.send_each(sends, 2, 30)
    assert at == 2, "the appender is disabled"
    for stop, expected in ((10, 10), (30, 25)):
        while appender.now_ms != (now_ms := SystemClock().wall_ms()):
            appender.now_ms = now_ms
            at = appender.send_each(sends, at, stop)
        assert at == expected
        appender.now_ms = None
    (batch,) = acc.unfinished()
    assert batch.seal(0) == build_batch(messages[2:25], now_ms=0)
