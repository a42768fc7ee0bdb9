"""A handler may end its process as soon as it has closed its client."""

import asyncio

import pytest

import flyq
from flyq.client.producer.sender import Sender
from tests.support.clients.closing import LINGER, RUN, SOURCES, reader_of

pytestmark = pytest.mark.slow

COUNT = 100


@pytest.fixture(autouse=True)
def topics(flyq_broker):
    for name in ("in", "out"):
        flyq_broker.create_topic(name)
    flyq_broker.send("in", b"v")


@SOURCES
def test_close_delivers_the_accepted_records(flyq_broker, source):
    def handle(record):
        for _ in range(COUNT):
            producer.send("out", b"v")
        client.close()
        stored.append(len(flyq_broker.read_records("out")))

    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client, reader_of(client, source, "in") as reader:
        stored, producer = [], client.producer(**LINGER)
        client.producer().close()
        reader.run(handle, **RUN)
    assert stored == [COUNT]


@SOURCES
async def test_aclose_delivers_the_accepted_records_and_then_raises_failures(flyq_broker, source):
    async def handle(record):
        for topic in ["missing", *["out"] * COUNT]:
            producer.send_nowait(topic, b"v")
        try:
            await client.aclose()
        except flyq.errors.DeliveryFailed:
            stored.append(len(await flyq_broker.aio.read_records("out")))

    async with flyq.connect(flyq_broker.bootstrap_servers) as client, reader_of(client, source, "in") as reader:
        stored, producer = [], client.producer(**LINGER)
        await client.producer().aclose()
        with pytest.raises(flyq.errors.DeliveryFailed, match="delivered again"):
            await reader.run(handle, **RUN)
    assert stored == [COUNT]


@SOURCES
async def test_the_shutdown_timeout_ends_the_handler_but_not_the_delivery(flyq_broker, source, monkeypatch):
    async def handle(record):
        with monkeypatch.context() as patch:
            patch.setattr(Sender, "send_if_due", lambda _: None)
            producer.send_nowait("out", b"v")
            try:
                await client.aclose()
            except asyncio.CancelledError:
                undelivered.append(producer.buffered_bytes > 0)
                raise

    async with flyq.connect(flyq_broker.bootstrap_servers) as client, reader_of(client, source, "in") as reader:
        undelivered, producer = [], client.producer(**LINGER)
        await reader.run(handle, **RUN | {"shutdown_timeout_ms": 0})
    assert (undelivered, len(await flyq_broker.aio.read_records("out"))) == ([True], 1)
