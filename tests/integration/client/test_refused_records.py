"""Each kind of refusal fails only the invalid records, through each way of sending."""

import asyncio
import time

import pytest

import flyq
from flyq.model import errors as e
from flyq.testing import FlyqBroker

NOW = int(time.time() * 1000)
VALID = flyq.Message(b'{"id": 1}', b"key", [("trace", b"1")], NOW)
KINDS = {
    "key": ({"cleanup.policy": "compact"}, flyq.Message(VALID.value), e.KeyRequired),
    "timestamp": ({"message.timestamp.before.max.ms": "1d"}, flyq.Message(b"", timestamp=5), e.InvalidBatch),
    "header": ({"validators": "header-required:trace"}, flyq.Message(b""), e.RejectedByValidator),
    "utf8": ({"validators": "utf8-keys"}, flyq.Message(b"", b"\xff"), e.RejectedByValidator),
    "schema": ({"validators": "json-schema:order"}, flyq.Message(b'{"no": 1}'), e.RejectedByValidator),
    "not-utf8": ({"validators": "json-schema:order"}, flyq.Message(b'{"id": "\xff"}'), e.RejectedByValidator),
    "python": ({"validators": "python:no_cards"}, flyq.Message(b"4111"), e.RejectedByValidator),
}


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("validation")
    (folder / "order.json").write_text('{"type": "object", "required": ["id"]}')
    (folder / "no_cards.py").write_text("def validate(topic, record):\n    assert b'4111' not in record.value\n")
    with FlyqBroker({"validation.folder": str(folder), "validation.timeout_ms": 30_000}) as broker:
        yield broker


@pytest.fixture
async def client(broker):
    async with flyq.connect(broker.bootstrap_servers) as client:
        yield client


async def create(client, name, configs=None):
    await client.admin.create_topics({name: {"num_partitions": 1, "configs": configs or {"cleanup.policy": "compact"}}})
    return name


async def stored(client, topic):
    return [record.value async for batch in client.read(topic) for record in batch.records]


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "gzip"])
@pytest.mark.parametrize("kind", KINDS)
async def test_send_many(client, kind, compression):
    configs, invalid, error = KINDS[kind]
    topic = await create(client, f"{kind}-{compression}", configs)
    records = [invalid if number % 7 == 3 else VALID for number in range(100)]
    async with client.producer(compression=compression, batch_size=2000) as producer:
        results = await producer.send_many(topic, records)
        assert [type(result) is error for result in results] == [record is invalid for record in records]
    assert [result.offset for result in results if type(result) is not error] == list(range(86))
    assert type(results.first_error) is error and await stored(client, topic) == [VALID.value] * 86


async def test_concurrent_requests_share_a_producer(client):
    topic = await create(client, "shared")
    async with client.producer() as producer:
        calls = [producer.send_and_wait(topic, b"%d" % n, key=None if n == 7 else b"%d" % n) for n in range(40)]
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert [n for n, result in enumerate(results) if isinstance(result, e.KeyRequired)] == [7]
    assert await stored(client, topic) == [b"%d" % n for n in range(40) if n != 7]


async def test_the_blocking_producer_counts_only_the_invalid_record(broker, client):
    topic = await create(client, "blocking")

    def send():
        with flyq.sync.connect(broker.bootstrap_servers) as blocking:
            producer = blocking.producer(linger_ms=10_000)
            deliveries = [producer.send_nowait(topic, b"%d" % n, key=None if n == 1 else b"k") for n in range(3)]
            with pytest.raises(e.DeliveryFailed) as caught:
                producer.flush()
            return caught.value.details["records"], [each.exception() is None for each in deliveries]

    assert await asyncio.to_thread(send) == (1, [True, False, True])
    assert await stored(client, topic) == [b"0", b"2"]


async def test_a_transaction_aborts_whole(client):
    topic = await create(client, "transaction")
    async with client.producer(transactional_id="refused") as producer:
        with pytest.raises(e.TransactionAborted):
            async with producer.transaction():
                await producer.send_many(topic, [(b"a", b"0"), (None, b"1"), (b"c", b"2")])
        async with producer.transaction():
            await producer.send(topic, b"3", key=b"d")
    assert await stored(client, topic) == [b"3"]


async def test_only_the_handler_with_invalid_output_fails(broker, client):
    source, letters = [await create(client, name, {"cleanup.policy": "delete"}) for name in ("source", "letters")]
    output = await create(client, "output")
    values = [b"%d" % n for n in range(20)]

    async def handle(record, producer):
        await producer.send(output, record.value, key=None if record.value == b"7" else record.value)

    async with client.producer() as producer:
        await producer.send_many(source, [(value, value) for value in values])
        async with client.consumer(source, group_id="copy", auto_offset_reset="earliest") as consumer:
            options = {"producer": producer, "retry": flyq.Retry(attempts=1), "dead_letter_topic": letters}
            run = asyncio.create_task(consumer.run(handle, **options))
            await broker.aio.wait_for_group("copy", source)
        await run
    assert await stored(client, letters) == [b"7"]
    assert sorted(await stored(client, output), key=int) == values[:7] + values[8:]
