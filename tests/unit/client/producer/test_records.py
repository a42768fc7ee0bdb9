"""Validating, routing and encoding records, against cbor2, the general batch encoder and the published key hash."""

from __future__ import annotations

import asyncio
import struct
import threading
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any
from weakref import ref

import cbor2
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from flyq.client.partitioner import PARTITIONERS, KeyHash
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.appender import Appender
from flyq.client.producer.batch import Batch
from flyq.client.producer.callers import current_caller
from flyq.client.producer.checked_record import NO_TIMESTAMP, check_record, fields_of
from flyq.client.producer.queues import TopicQueues
from flyq.host import raw
from flyq.model.errors import InvalidRecord
from flyq.model.limits import MAX_HEADERS_PER_RECORD
from flyq.records.builder import build_batch, record_size
from flyq.records.header import HEADER_SIZE
from flyq.records.message import Message
from tests.support.clients.accumulator import machine, put, topic

NOW_MS = 7
SIZES = st.sampled_from([23, 24, 255, 256, 4096, 65535, 65536])
DATA = st.none() | st.binary(max_size=40) | SIZES.map(lambda size: b"\xfe" * size)
NAMES = st.text(max_size=30) | st.sampled_from([23, 24, 63, 64, 256]).map(lambda size: "n" * size)
PAIRS = st.lists(st.tuples(NAMES, st.none() | st.binary(max_size=30) | st.text(max_size=5)), max_size=4)
HEADERS = st.none() | PAIRS | PAIRS.map(dict) | PAIRS.map(OrderedDict) | PAIRS.map(lambda p: tuple(map(list, p * 8)))
MESSAGES = st.builds(Message, DATA, DATA, HEADERS, st.sampled_from([None, 0, 7, 8, 2**62]))
INVALID = [
    "text", bytearray(1), (b"k",), ("k", b"v"), (b"k", memoryview(b"v")), (b"k", type("Sub", (bytes,), {})()),
    *(Message(b"", timestamp=stamp) for stamp in (-1, -2, 2**62 + 1, 2**70, True, 1.0, 1_700_000_000)),
    *((b"", b"", bad) for bad in (5, "ab", [()], [None], [(b"h", b"")], {"h": 1}, {"\ud800": b""}, {"h": "\ud800"})),
    (b"", b"", [("", None)] * (MAX_HEADERS_PER_RECORD + 1)),
]  # fmt: skip


def large_machine() -> Accumulator:
    return machine(batch_size=1 << 23, buffer_memory=1 << 24, max_request_bytes=1 << 23)


def appender_for(acc: Accumulator, queues: TopicQueues) -> Appender:
    return Appender(acc, {"t": queues}, partial(acc.open_batch, now=0.0))


def extend(acc: Accumulator, queues: TopicQueues, items: list[Any], partition: Any = None) -> list[tuple[Batch, int]]:
    batches, indexes = [], []
    appender_for(acc, queues).extend(queues, items, partition, NOW_MS, batches, indexes)
    return list(zip(batches, indexes, strict=True))


def plain_headers(headers: Any) -> list[list[Any]] | None:
    pairs = headers.items() if isinstance(headers, dict) else headers or ()
    return [[name, value.encode() if isinstance(value, str) else value] for name, value in pairs] or None


def reference_body(messages: list[Message]) -> bytes:
    """The five columns of the file format's reference. A column without information is null."""
    stamps = [NOW_MS if message.timestamp is None else message.timestamp for message in messages]
    deltas = b"".join(struct.pack("<q", stamp - stamps[0]) for stamp in stamps)
    keys, headers = [message.key for message in messages], [plain_headers(message.headers) for message in messages]
    has_keys = any(key is not None for key in keys)
    values = [message.value for message in messages]
    return cbor2.dumps(
        [deltas if any(deltas) else None, keys if has_keys else None, values, headers if any(headers) else None, None]
    )


@given(st.lists(MESSAGES, min_size=1, max_size=30))
@example([Message(b"", headers=[("h", b"v")] * count) for count in (16, 17, 23, 24, 63, 64, MAX_HEADERS_PER_RECORD)])
@example([Message(b"", headers={"h": bytes(size)}) for size in (255, 256, 65535, 65536)])
@example([Message(None)] * 300 + [Message(b"", b"", {"h": None}, 3), Message(None)])
@settings(deadline=None, max_examples=50)
def test_a_sealed_batch_is_what_cbor2_and_the_general_encoder_write(messages: list[Message]) -> None:
    acc = large_machine()
    located = extend(acc, topic(acc, limit=1 << 23), messages)
    (batch,) = acc.unfinished()
    assert located == [(batch, index) for index in range(len(messages))]
    sealed = batch.seal(0)
    assert sealed[HEADER_SIZE:] == reference_body(messages)
    assert sealed == build_batch(messages, now_ms=NOW_MS)
    assert len(sealed) <= batch.size == acc.buffered and acc.appended == len(messages)


@given(MESSAGES)
@settings(deadline=None, max_examples=50)
def test_a_record_has_the_size_that_the_general_encoder_counts(message: Message) -> None:
    record = check_record(fields_of("t", message, None), NOW_MS)
    assert record.size == record_size(message.key, message.value, plain_headers(message.headers))


def test_every_form_of_an_item_is_accepted() -> None:
    acc = large_machine()
    items = [b"v", None, (b"k", b"v"), (None, None, {"h": b"1"}), Message(b"v", b"k", timestamp=9)]
    assert len(extend(acc, topic(acc), items)) == len(items)
    (batch,) = acc.unfinished()
    expected = [Message(b"v"), Message(None), Message(b"v", b"k"), Message(None, None, {"h": b"1"}), items[-1]]
    assert batch.seal(0)[HEADER_SIZE:] == reference_body(expected)


@pytest.mark.parametrize("item", INVALID, ids=lambda item: ascii(item)[:40].partition(" at ")[0])
def test_an_invalid_item_stops_the_loop_and_changes_nothing(item: Any) -> None:
    acc = large_machine()
    [(batch, _)] = extend(acc, topic(acc), [b"first", item, b"later"])
    assert batch.seal(0)[HEADER_SIZE:] == reference_body([Message(b"first")]) and acc.buffered == batch.size
    with pytest.raises(InvalidRecord):
        check_record(fields_of("t", item, None), NOW_MS)


@pytest.mark.parametrize("change", [list.clear, lambda headers: headers.append(("late", b""))])
def test_headers_that_change_during_the_call_are_refused(change: Callable[[list[Any]], None]) -> None:
    def pair() -> Any:
        change(headers)
        yield from ("h", b"v")

    headers = [pair(), ("other", b"")]
    with pytest.raises(InvalidRecord, match="changed size"):
        check_record(("t", b"", None, headers, None, None), NOW_MS)


def test_an_encoded_batch_may_exceed_the_reserved_size() -> None:
    batch = Batch("t", 0, 0.0, 0.0)
    messages = [Message(bytes([number]) * 1000, timestamp=number) for number in range(100)]
    for message in messages:
        batch.add(None, message.value, None, message.timestamp, False)
    assert batch.seal(0)[HEADER_SIZE:] == reference_body(messages)


def bitwise_crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


@pytest.mark.parametrize("name", ["sticky-key-hash", "key-hash"])
def test_keys_go_to_the_partition_of_their_crc(name: str) -> None:
    acc, random = large_machine(), Random(1)
    queues = topic(acc, partitions=7)
    queues.partitioner = PARTITIONERS.get(name)(random)
    keys = [random.randbytes(size) for size in (*range(70), 2048, 2049)]
    chosen = [batch.partition for batch, _ in extend(acc, queues, [(key, b"") for key in keys])]
    assert chosen == [bitwise_crc32c(key) % 7 for key in keys] == queues.partitioner.for_keys(keys, 7)


@pytest.mark.parametrize("chosen", [3, 2**70, None, "0"])
def test_a_partitioner_that_chooses_no_partition_buffers_nothing(chosen: Any) -> None:
    acc = machine()
    queues = topic(acc, partitions=3)
    wrong = dict.fromkeys(["for_key", "for_keyless"], lambda *_: chosen)
    queues.partitioner = type("Wrong", (KeyHash,), wrong)(Random(1))
    for key in (b"k", None):
        with pytest.raises((IndexError, TypeError)):
            put(acc, queues, b"v", key=key, partition=None)
    assert acc.buffered == 0 and acc.is_idle


@pytest.mark.parametrize("partition", [3, -1, 2**70, True, "0"])
def test_a_missing_partition_stops_the_loop(partition: Any) -> None:
    acc = machine()
    assert extend(acc, topic(acc, partitions=3), [b"v"], partition) == [] and acc.buffered == 0


def test_checked_records_are_appended_up_to_the_first_of_a_closed_topic() -> None:
    messages = [Message(b"%d" % n, b"k" if n % 2 else None, (("h", b"v"),) * (n % 3), n or None) for n in range(30)]
    records = [check_record(fields_of("t" if n != 25 else "u", m, None), NO_TIMESTAMP) for n, m in enumerate(messages)]
    acc = large_machine()
    appender = appender_for(acc, topic(acc))
    assert appender.append_checked(records, 0, 10, NOW_MS) == 10
    assert appender.append_checked(records, 10, 30, NOW_MS) == 25
    (batch,) = acc.unfinished()
    assert batch.seal(0)[HEADER_SIZE:] == reference_body(messages[:25])


def test_send_accepts_records_only_in_its_millisecond() -> None:
    acc = machine()
    appender = appender_for(acc, topic(acc))
    for other_time in (-1, raw.wall_ms() - 1):
        appender.now_ms = other_time
        assert appender.send("t", b"v", None, None, None, None) is None
    assert acc.buffered == 0
    delivery = None
    while delivery is None:
        appender.now_ms = raw.wall_ms()
        delivery = appender.send("t", b"v", None, None, None, None)
    delivery._batch.finish(5, None)
    assert (delivery.result().offset, delivery.result().timestamp) == (5, appender.now_ms)
    assert delivery._batch.callers == {0: ref(threading.current_thread())}


async def test_each_task_and_thread_is_its_own_caller() -> None:
    async def in_task() -> bool:
        return current_caller()() is asyncio.current_task()

    def in_thread() -> bool:
        return current_caller()() is threading.current_thread()

    for _ in range(10):  # a new context may get the address of a dead one
        assert await asyncio.create_task(in_task())
    assert await in_task() and await asyncio.to_thread(in_thread) and await in_task()
    assert await asyncio.get_running_loop().run_in_executor(None, in_thread)
