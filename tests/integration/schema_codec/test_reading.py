"""Readers with a schema codec wait for the registry, and only the record's own fault makes a dead letter."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

import flyq
from flyq import codecs, errors
from flyq.client.schemas import cache
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ONCE = flyq.Retry(attempts=1)
UNKNOWN_ID = b"\0\x7f\0\0\0\2"
OUTAGES = [(503, b""), (404, b"<html>nginx</html>"), (404, b'{"error_code": 404}'), (200, b"<html>"), (200, b"{}")]


@dataclass
class Order:
    id: int


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(cache, "_FAILURE_SECONDS", 0.05)


async def fill(client, topic, *values):
    async with client.producer(value_serializer=codecs.schema(Order)) as typed, client.producer() as plain:
        for value in values:
            await (plain.send_and_wait(topic, value) if isinstance(value, bytes) else typed.send_and_wait(topic, value))


async def values(client, topic):
    return [record.value async for batch in client.read(topic) for record in batch.records]


@pytest.mark.parametrize("answer", OUTAGES, ids=range(len(OUTAGES)))
async def test_a_consumer_waits_out_an_outage(client, topic, relay, answer):
    await fill(client, topic, Order(1), Order(2))
    relay.answer = answer
    codec = codecs.schema(Order, registry=relay.url)
    async with client.consumer(topic, value_deserializer=codec, auto_offset_reset="earliest") as consumer:
        while len(relay.requests) < 2:
            assert await consumer.getmany(timeout_ms=20) == {}
            assert consumer.skip_corrupt() == {}
        relay.answer = None
        assert [(await consumer.getone()).value for _ in range(2)] == [Order(1), Order(2)]
        assert [record.value async for record in consumer.backwards(1)] == [Order(2)]


async def test_a_refused_login_is_raised_but_not_skipped(client, topic, relay):
    await fill(client, topic, Order(1))
    relay.answer = 401, b'{"error_code": 40101, "message": "Unauthorized"}'
    codec = codecs.schema(registry=relay.url.replace("//", "//me:secret@"))
    async with client.consumer(topic, value_deserializer=codec, auto_offset_reset="earliest") as consumer:
        with pytest.raises(errors.UndecodableRecord, match="Unauthorized") as caught:
            await consumer.getone()
        assert caught.value.retry_after and "secret" not in caught.value.message
        assert consumer.skip_corrupt() == {}


async def test_a_read_does_not_wait_for_a_server_without_a_registry(client, topic, relay):
    await fill(client, topic, Order(1))
    relay.answer = 404, b"Not Found"
    with pytest.raises(errors.UndecodableRecord, match="no schema registry answers") as caught:
        await anext(client.read(topic, value_deserializer=codecs.schema(registry=relay.url)))
    assert caught.value.retry_after and len(relay.requests) == 1


async def test_the_second_url_answers(client, topic, relay, broker):
    await fill(client, topic, Order(1))
    relay.answer = 503, b""
    batches = client.read(topic, value_deserializer=codecs.schema(registry=f"{relay.url}, {broker.registry_url}/"))
    assert [record.value async for batch in batches for record in batch.records] == [{"id": 1}]


@pytest.mark.parametrize(
    ("data", "cause"),
    [(UNKNOWN_ID, "has no schema 2130706432"), (b'{"id": 1}', "without a schema"), (b"", "without a schema")],
)
async def test_a_bad_record_can_be_skipped(client, topic, data, cause):
    await fill(client, topic, data, Order(1))
    async with client.consumer(
        topic, value_deserializer=codecs.schema(Order), auto_offset_reset="earliest"
    ) as consumer:
        with pytest.raises(errors.UndecodableRecord, match=cause):
            await consumer.getone()
        consumer.skip_corrupt()
        assert (await consumer.getone()).value == Order(1)


@pytest.mark.parametrize("kind", ["group", "threads", "batches", "queue"])
async def test_a_run_uses_no_attempt_and_no_time_for_the_registry(client, topic, relay, kind):
    await fill(client, topic, Order(1), UNKNOWN_ID, Order(2))
    truncated = (await values(client, topic))[0][:5]
    await fill(client, topic, truncated)
    handled, codec = [], codecs.schema(Order, registry=relay.url)
    options = {"retry": ONCE, "dead_letter_topic": f"{topic}.out", "concurrency": 1}

    def handle(record):
        handled.extend(each.value.id for each in (record if kind == "batches" else [record]))

    if kind == "queue":
        reader = client.worker(topic, group_id=topic, value_deserializer=codec, job_timeout_ms=1000)
    else:
        reader = client.consumer(topic, group_id=topic, value_deserializer=codec, auto_offset_reset="earliest")
        options |= {"batch_size": 10} if kind == "batches" else {}
    relay.is_open.clear()
    relay.answer = 503, b""
    with ThreadPoolExecutor(1) as pool:
        async with reader:
            run = asyncio.ensure_future(reader.run(handle, executor=pool if kind == "threads" else None, **options))
            await until(lambda: relay.requests)
            await asyncio.sleep(2.5 if kind == "queue" else 0)  # longer than the time limit
            relay.is_open.set()
            await until(lambda: len(relay.requests) > 3)
            assert not await values(client, f"{topic}.out")
            relay.answer = None

            async def is_done():
                return len(handled) == len(await values(client, f"{topic}.out")) == 2

            await until(is_done, check=lambda: run.done() and run.result())
        await run
    assert sorted(handled) == [1, 2]
    assert set(await values(client, f"{topic}.out")) == {UNKNOWN_ID, truncated}


async def test_a_group_without_dead_letters_waits_too(client, topic, relay):
    await fill(client, topic, Order(1))
    relay.answer, handled = (503, b""), []
    codec = codecs.schema(Order, registry=relay.url)
    async with client.consumer(
        topic, group_id=topic, value_deserializer=codec, auto_offset_reset="earliest"
    ) as consumer:
        run = asyncio.ensure_future(consumer.run(handled.append, retry=ONCE, concurrency=1))
        await until(lambda: len(relay.requests) > 2, check=lambda: run.done() and run.result())
        relay.answer = None
        await until(lambda: handled)
    await run


async def test_a_job_has_its_record(client, topic):
    await fill(client, topic, Order(1), UNKNOWN_ID)
    async with client.worker(topic, group_id=topic, value_deserializer=codecs.schema(Order)) as worker:
        jobs = aiter(worker)
        good, bad = await anext(jobs), await anext(jobs)
        assert good.record.value == Order(1)
        with pytest.raises(errors.UndecodableRecord, match="has no schema"):
            _ = bad.record
        await good.accept()
        await bad.reject()


async def test_a_deserializer_that_returns_a_coroutine_stops_the_run(client, topic):
    async def decode(data):
        return data

    await fill(client, topic, b"x")
    handled, options = [], {"value_deserializer": lambda data: decode(data), "auto_offset_reset": "earliest"}
    async with client.consumer(topic, group_id=topic, **options) as consumer:
        with pytest.raises(errors.HandlerFailed, match="returned a coroutine"):
            await consumer.run(handled.append, retry=ONCE, dead_letter_topic=f"{topic}.out", concurrency=1)
    assert not handled and not await values(client, f"{topic}.out")
    assert not any(each.offset for each in (await client.admin.group_offsets(topic)).values())


async def test_a_schema_that_cannot_be_parsed_is_no_outage(client, topic, relay):
    await fill(client, topic, b"\0\0\0\0\1\2")
    relay.answer = 200, b'{"schema": "{"}'
    with pytest.raises(errors.UndecodableRecord, match="schema 1 cannot be used") as caught:
        await anext(client.read(topic, value_deserializer=codecs.schema(registry=relay.url)))
    assert caught.value.retry_after is None


async def test_json_is_read_without_its_schema_or_references(client, topic, relay):
    await fill(client, topic, b'\0\0\0\0\1{"id": 1}')
    references = b'[{"name": "a", "subject": "a", "version": 1}]'
    relay.answer = 200, b'{"schema": "{", "schemaType": "JSON", "references": %b}' % references
    batch = await anext(client.read(topic, value_deserializer=codecs.schema(Order, registry=relay.url)))
    assert batch.records[0].value == Order(1) and len(relay.requests) == 1
