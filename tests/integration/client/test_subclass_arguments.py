"""Subclasses of `str` and `bytes`, and unbounded limits, work in compiled modules too, whose types are exact."""

import asyncio
from enum import StrEnum
from math import inf

import pytest

import flyq
from tests.support.timeouts import HANG_SECONDS


class Name(StrEnum):
    TOPIC = "orders"
    OUTPUT = "invoices"


class GroupId(bytes):
    pass


SEND = {"key": b"k", "headers": [("trace", b"h")]}
EXPECTED = [(b"k", b"v", (("trace", b"h"),))] * 3


@pytest.fixture
def address(flyq_broker):
    for topic in (Name.TOPIC, Name.OUTPUT):
        flyq_broker.create_topic(topic, 3)
    return flyq_broker.bootstrap_servers


def contents(records):
    return [(record.key, record.value, tuple(record.headers)) for record in records]


@pytest.mark.parametrize("mode", ["producer", "exactly_once"])
async def test_asyncio(address, flyq_broker, mode):
    async def copy(record, producer):
        await producer.send(Name.OUTPUT, record.value, **SEND)
        if record.offset == 2:
            await consumer.aclose()

    async with flyq.connect(address) as client:
        async with client.producer(buffer_memory=inf) as producer:
            for _ in range(3):
                await producer.send_and_wait(Name.TOPIC, b"v", **SEND)
        async with (
            client.producer(transactional_id="t" if mode == "exactly_once" else None) as producer,
            client.consumer(Name.TOPIC, group_id=GroupId(b"g"), max_decompressed_bytes=inf) as consumer,
            asyncio.timeout(HANG_SECONDS),
        ):
            await consumer.run(copy, **{"producer": producer, mode: producer})
    assert contents(flyq_broker.read_records(Name.OUTPUT, 3)) == EXPECTED


def test_blocking(address):
    with flyq.sync.connect(address) as client:
        with client.producer() as producer:
            for _ in range(3):
                producer.send(Name.TOPIC, b"v", **SEND).result()
        assert contents(record for batch in client.read(Name.TOPIC) for record in batch.records) == EXPECTED
