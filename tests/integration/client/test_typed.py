"""Serializers and deserializers."""

import asyncio

import pytest

import flyq
from flyq import codecs
from flyq.errors import HandlerFailed, InvalidRecord, UndecodableRecord, UsageError

TP = flyq.TopicPartition("t", 0)
WRITE = {"key_serializer": codecs.json(), "value_serializer": codecs.json()}
READ = {"key_deserializer": codecs.json(), "value_deserializer": codecs.json(), "auto_offset_reset": "earliest"}


@pytest.fixture
async def client(flyq_broker):
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ("t", "dead")})
        yield client


async def write(client, *batches) -> None:
    async with client.producer() as producer:
        for batch in batches:
            assert (await producer.send_many("t", batch)).first_error is None


async def read(client, topic, count, **options):
    async with asyncio.timeout(30), client.consumer(topic, **{"auto_offset_reset": "earliest", **options}) as consumer:
        return [await consumer.getone() for _ in range(count)]


async def collect(consumer, way, records) -> None:
    """Read until an error is raised."""
    async with asyncio.timeout(30):
        iterator = consumer.batches(timeout_ms=10) if way == "batches" else aiter(consumer)
        while True:
            if way == "getmany":
                records += (await consumer.getmany(timeout_ms=100)).get(TP, [])
            elif way == "batches":
                records += (await anext(iterator)).records
            else:
                records.append(await (consumer.getone() if way == "getone" else anext(iterator)))


async def test_every_send_serializes_once_and_keeps_none(client) -> None:
    async with client.producer(raise_errors=False, **WRITE) as producer:
        assert {name for name in vars(flyq.Producer) if name[0] != "_"} <= {*vars(type(producer))}
        producer.send_nowait("t", 1)
        await producer.send("t", None, key="k")
        await producer.send_and_wait("t", "", key=0, headers={"h": b"1"})
        results = await producer.send_many("t", [[1, 2], object(), (3, 4, {"h": None}), flyq.Message(6, 5), None])
    assert [getattr(result, "offset", None) for result in results] == [3, None, 4, 5, 6]
    assert "value_serializer failed" in results.first_error.message
    records = await read(client, "t", 7, **READ)
    assert [r.key for r in records] == [None, "k", 0, None, 3, 5, None]
    assert [r.value for r in records] == [1, None, "", [1, 2], 4, 6, None]
    assert list(records[2].headers) == [("h", b"1")]
    assert [(r.key, r.value) for r in await read(client, "t", 2)] == [(None, b"1"), (b'"k"', None)]


async def test_invalid_serializers(client) -> None:
    with pytest.raises(InvalidRecord, match="value_serializer must return bytes, not NoneType"):
        await client.producer(value_serializer=lambda value: None).send("t", 1)
    for wrong in (codecs.json, asyncio.sleep):
        with pytest.raises(UsageError, match="value_deserializer"):
            client.consumer("t", value_deserializer=wrong)


@pytest.mark.slow
@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize("way", ["getone", "getmany", "batches", "iterate"])
async def test_an_undecodable_record_is_raised_until_skipped(client, way, group) -> None:
    await write(client, [b"?", b"1"], [b"2"], [b"3", b"?", b"?"], [b"6"], [(b"?", b"7")])
    records = []
    async with client.consumer("t", group_id=group, **READ) as consumer:
        for offset in (0, 4, 5, 7):
            for _ in range(2):
                with pytest.raises(UndecodableRecord, match=f"topic t, partition 0, offset {offset}") as raised:
                    await collect(consumer, way, records)
            assert getattr(raised.value.record, raised.value.details["field"]) == b"?"
            assert [r.value for r in records] == [n for n in (1, 2, 3, 6) if n < offset]
            if group:
                await consumer.commit()
                assert (await consumer.committed())[TP].offset == offset
            assert consumer.skip_corrupt() == {TP: offset + 1}
            assert consumer.skip_corrupt() == {}
        if group and way in ("getmany", "batches"):
            await consumer.commit()
    if group:
        assert (await client.admin.group_offsets(group))[TP].offset == 8


@pytest.mark.slow
async def test_a_listener_can_seek_past_an_undecodable_record(client) -> None:
    class Listener(flyq.RebalanceListener):
        async def on_partitions_assigned(self, partitions):
            await client.admin.list_topics()
            consumer.seek(TP, 1)

    await write(client, [b"?", b"1"])
    async with client.consumer("t", group_id="g", listener=Listener(), **READ) as consumer:
        assert (await consumer.getone()).value == 1
        assert [record.value async for record in consumer.backwards(1)] == [1]


@pytest.mark.slow
async def test_run_keeps_key_order_and_dead_letters_keep_their_bytes(client) -> None:
    await write(client, [(b"[ 1 ]", value) for value in (b"[0]", b"[1]", b"?", b"[ 3 ]", b"[4]")])
    seen, done = [], asyncio.Event()

    async def handle(record):
        await asyncio.sleep(0)
        seen.append(record.value.pop())
        if seen[-1] == 3:
            raise ValueError
        if seen[-1] == 4:
            done.set()

    async with asyncio.timeout(30), client.consumer("t", group_id="g", **READ) as consumer:
        assert (await consumer.getone()).value == [0]
        with pytest.raises(HandlerFailed, match="cannot decode the value"):
            await consumer.run(handle)
        assert (await consumer.committed())[TP].offset == 2
        with pytest.raises(UndecodableRecord):
            await consumer.getone()
        run = asyncio.create_task(consumer.run(handle, retry=flyq.Retry(2, "1ms"), dead_letter_topic="dead"))
        await done.wait()
    await run
    assert seen == [1, 3, 3, 4]
    dead = [(r.key, r.value, dict(r.headers)["flyq-attempts"]) for r in await read(client, "dead", 2)]
    assert dead == [(b"[ 1 ]", b"?", b"1"), (b"[ 1 ]", b"[ 3 ]", b"2")]


def test_the_sync_client(flyq_broker) -> None:
    flyq_broker.create_topic("t")
    with flyq.sync.timeout(30), flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        with client.producer(value_serializer=codecs.text()) as producer:
            producer.send_nowait("t", "0")
            producer.send("t", "1", headers={"h": b"1"})
            producer.send_and_wait("t", "?")
            assert isinstance(producer.send_many("t", ["3", 0, "4", "?"])[1], InvalidRecord)
        records = []
        with client.consumer(["t"], group_id="g", **READ) as consumer:
            with pytest.raises(UndecodableRecord, match="offset 2"):
                records.extend(consumer)
            consumer.skip_corrupt()
            records += consumer.getmany(timeout_ms=20_000, max_records=1)[TP]
            with pytest.raises(HandlerFailed, match="offset 5"):
                consumer.run(records.append, ordering="partition")
        assert [record.value for record in records] == [0, 1, 3, 4]


@pytest.mark.slow
@pytest.mark.parametrize("group", [None, "g"])
async def test_a_record_is_not_skipped_before_its_error_is_raised(client, group) -> None:
    await write(client, [b"0", b"?", b"2", b"?"])
    async with asyncio.timeout(30), client.consumer("t", group_id=group, **READ) as consumer:
        for offset, reading in ((1, consumer.getone), (3, lambda: consumer.getmany(timeout_ms=20_000))):
            assert await reading()
            assert consumer.skip_corrupt() == {}
            with pytest.raises(UndecodableRecord, match=f"offset {offset}"):
                await reading()
            assert consumer.skip_corrupt() == {TP: offset + 1}


def test_sync_backwards_returns_the_records_before_an_error(flyq_broker) -> None:
    flyq_broker.create_topic("t")
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        producer, consumer = client.producer(), client.consumer("t", **READ)
        producer.send_many("t", [b"?", b"1"])
        records = consumer.backwards(2)
        assert next(records).value == 1
        with pytest.raises(UndecodableRecord, match="offset 0"):
            next(records)
