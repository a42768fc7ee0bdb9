"""The producer against a fake broker that can misbehave."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

import flyq
from flyq.client.api import Client
from flyq.client.producer import topics
from flyq.client.producer.producer import Producer
from flyq.model import errors as e
from flyq.model.messages import core as m
from flyq.model.messages.core import error_fields
from flyq.protocol import apis
from flyq.records.message import Message
from tests.support.clients.fake_broker import DROP, DROP_AFTER, HANG, Events, FakeBroker
from tests.support.timeouts import HANG_SECONDS, LONG_MS

SECONDS = 10


@pytest.fixture
async def broker() -> AsyncIterator[FakeBroker]:
    async with FakeBroker() as fake:
        fake.add_topic("t")
        yield fake


@pytest.fixture
def events() -> Events:
    return Events()


@pytest.fixture
async def client(broker: FakeBroker, events: Events) -> AsyncIterator[Client]:
    async with (
        asyncio.timeout(3 * SECONDS),
        flyq.connect(
            broker.address, retry_backoff_ms=1, retry_backoff_max_ms=20, close_timeout_ms=500, on_state=events
        ) as connected,
    ):
        yield connected


def refuse(error: e.FlyqError) -> Any:
    """A produce response with this error for every partition."""

    def action(message: m.ProduceRequest, payload: memoryview) -> Any:
        return m.ProduceResponse([m.ProduceResult(**error_fields(error)) for _ in message.partitions]), ()

    return action


def stored(broker: FakeBroker, topic: str = "t", partition: int = 0) -> list[Any]:
    return broker.topics[topic].logs[partition].records()


# -- the ways to send -------------------------------------------------------------------------------------


async def test_headers_keys_and_timestamps_on_every_path(broker: FakeBroker, client: Client) -> None:
    headers = [("trace", b"1"), ("trace", None)]
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"1", key=b"k", headers=headers, timestamp=5)
        await (await producer.send("t", b"2", key=b"k", headers=headers, timestamp=5))
        await producer.send_nowait("t", b"3", key=b"k", headers=headers, timestamp=5)
        results = await producer.send_many("t", [Message(b"4", b"k", headers, 5), (b"k", b"5", headers)])  # type: ignore[list-item]
    assert [r.offset for r in results if isinstance(r, flyq.RecordMetadata)] == [3, 4]
    records = stored(broker)
    assert [r.value for r in records] == [b"1", b"2", b"3", b"4", b"5"]
    assert all((r.key, list(r.headers)) == (b"k", headers) for r in records)
    assert [r.timestamp for r in records[:4]] == [5] * 4


async def test_a_header_list_may_be_used_again(broker: FakeBroker, client: Client) -> None:
    """Also while the topic is not known yet; what it holds then need not even be headers."""
    headers: list[Any] = []
    async with client.producer(linger_ms=60_000) as producer:
        for i in range(4):
            headers[:] = [["n", b"%d" % i]]
            await producer.send("t", b"v", headers=headers)
            if i == 1:
                await client._cluster.topic("t")
        headers[:] = [7]
    assert [list(r.headers) for r in stored(broker)] == [[("n", b"%d" % i)] for i in range(4)]


async def test_one_await_for_buffer_space_and_one_for_the_result(broker: FakeBroker, client: Client) -> None:
    broker.script(apis.PRODUCE, HANG)
    async with client.producer() as producer:
        delivery = await producer.send("t", b"v")
        assert not delivery.done
        with pytest.raises(asyncio.InvalidStateError):
            delivery.result()
        await broker.until(lambda: broker.seen(apis.PRODUCE))
        broker.drop_connections()
        meta = await delivery
        assert (meta.topic, meta.partition, meta.offset) == ("t", 0, 0)
        assert delivery.done and delivery.result() == await delivery == meta and delivery.exception() is None


async def test_a_cancelled_waiter_does_not_cancel_others(broker: FakeBroker, client: Client) -> None:
    async with client.producer(linger_ms=50) as producer:
        delivery = await producer.send("t", b"v")

        async def wait() -> flyq.RecordMetadata:
            return await delivery

        first, second = asyncio.ensure_future(wait()), asyncio.ensure_future(wait())
        await asyncio.sleep(0)
        first.cancel()
        assert (await second).offset == 0
        assert first.cancelled()


async def test_a_cancelled_send_has_not_taken_the_record(broker: FakeBroker, client: Client) -> None:
    """Whenever the cancellation comes; and a task that does nothing but send ends by it all the same."""
    taken: list[bytes] = []

    async def work(name: int) -> None:
        for i in range(1_000_000):
            value = b"%d.%d" % (name, i)
            await producer.send("t", value)
            taken.append(value)

    async with client.producer() as producer:
        await producer.send_and_wait("t", b"first")
        for turns in range(10):
            task = asyncio.ensure_future(work(turns))
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        await producer.flush()  # the backlog can outlast the close timeout
    assert taken and Counter(r.value for r in stored(broker)) == Counter([b"first", *taken])


async def test_a_timeout_in_the_moment_when_a_send_is_done(client: Client) -> None:
    """The block goes on to its next wait, or has ended in time."""
    loop = asyncio.get_running_loop()
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"first")
        for waits in (True, False):
            producer._writer._yield_at = 0.0
            with pytest.raises(TimeoutError) if waits else contextlib.nullcontext():
                async with asyncio.timeout(None) as limit:
                    limit.reschedule(loop.time())
                    delivery = await producer.send("t", b"v")
                    if waits:
                        await asyncio.sleep(SECONDS)
            assert limit.expired() and (await delivery).offset == (1 if waits else 2)


async def test_callbacks(broker: FakeBroker, client: Client) -> None:
    async with client.producer() as producer:
        done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        delivery = producer.send_nowait("t", b"v")
        delivery.add_done_callback(lambda d: done.set_result(d.result().offset))
        assert await done == 0
        seen: list[int] = []
        delivery.add_done_callback(lambda d: seen.append(d.result().offset))
        assert seen == [0]


async def test_a_callback_that_raises_does_not_break_the_producer(
    broker: FakeBroker, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The other records of its batch and request were never resolved, and nothing more was sent to the partition."""
    broker.add_topic("two", 2)
    async with client.producer() as producer:
        await producer.send_and_wait("two", b"v", partition=0)
        first, second, other = (producer.send_nowait("two", b"v", partition=partition) for partition in (0, 0, 1))
        first.add_done_callback(lambda _: 1 // 0)  # type: ignore[arg-type, return-value]
        async with asyncio.timeout(SECONDS):
            assert [(await delivery).offset for delivery in (first, second, other)] == [1, 2, 0]
            assert (await producer.send_and_wait("two", b"v", partition=0)).offset == 3
    assert "callback failed" in caplog.text and "ZeroDivisionError" in caplog.text


async def test_send_many_gives_one_result_or_error_each(broker: FakeBroker, client: Client) -> None:
    broker.add_topic("keys", 3, max_message_bytes=2000)
    records: list[Any] = [(b"k%d" % i, b"v%d" % i) for i in range(50)]
    records[7] = 5
    records[9] = (b"k", bytes(5000))
    records[11] = Message(b"v", headers=[("h", 1)])  # type: ignore[list-item]
    async with client.producer(raise_errors=False) as producer:
        results = await producer.send_many("keys", records)
        assert await producer.send_many("keys", []) == []
    kinds = {i: type(r).__name__ for i, r in enumerate(results) if not isinstance(r, flyq.RecordMetadata)}
    assert kinds == {7: "InvalidRecord", 9: "RecordTooLarge", 11: "InvalidRecord"}
    for i, result in enumerate(results):
        if isinstance(result, flyq.RecordMetadata):
            record = stored(broker, "keys", result.partition)[result.offset]
            assert (record.key, record.value) == (b"k%d" % i, b"v%d" % i)


async def test_send_many_of_more_than_the_buffer(broker: FakeBroker, client: Client) -> None:
    values = [b"%06d" % i + bytes(94) for i in range(30_000)]
    async with client.producer(buffer_memory=256 * 1024, batch_size=16 * 1024, max_request_bytes=65536) as producer:
        results = await producer.send_many("t", values)
        assert producer.buffered_bytes == 0
    assert [r.offset for r in results if isinstance(r, flyq.RecordMetadata)] == list(range(30_000))
    assert [r.value for r in stored(broker)] == values


async def test_records_are_routed_by_key_or_explicit_partition(broker: FakeBroker, client: Client) -> None:
    broker.add_topic("six", 6)
    broker.add_topic("turns", 3, partitioner="round-robin")
    async with client.producer() as producer:
        assert (await producer.send_and_wait("six", b"v", key=b"123456789")).partition == 3
        assert (await producer.send_and_wait("six", b"v", key=b"123456789", partition=5)).partition == 5
        (one,) = await producer.send_many("six", [(b"123456789", b"v")])
        assert isinstance(one, flyq.RecordMetadata) and one.partition == 3
        turns = await producer.send_many("turns", [(b"same", b"v")] * 6)
        assert sorted(r.partition for r in turns if isinstance(r, flyq.RecordMetadata)) == [0, 0, 1, 1, 2, 2]
        with pytest.raises(e.UsageError, match="0 to 5"):
            await producer.send_and_wait("six", b"v", partition=6)
        with pytest.raises(e.UsageError, match="0 to 5"):
            await producer.send_many("six", [b"v"], partition=6)
    async with client.producer(partitioner="round-robin") as producer:
        found = await producer.send_many("six", [b"v"] * 6)
        assert len({r.partition for r in found if isinstance(r, flyq.RecordMetadata)}) == 6


@pytest.mark.parametrize("codec", ["none", "gzip", "zstd", "lz4", "snappy"])
async def test_codecs(broker: FakeBroker, client: Client, codec: str) -> None:
    async with client.producer(compression=codec) as producer:
        await producer.send_many("t", [b"v" * 100] * 100)
    assert [r.value for r in stored(broker)] == [b"v" * 100] * 100
    sizes = sum(len(batch) for _, batch in broker.topics["t"].logs[0].batches)
    assert (sizes > 10_000) == (codec == "none")


async def test_acks(broker: FakeBroker, client: Client) -> None:
    for acks, number, offset in (("all", -1, 0), (1, 1, 1), (0, 0, -1)):
        async with client.producer(acks=acks) as producer:
            assert (await producer.send_and_wait("t", b"v")).offset == offset
        assert broker.seen(apis.PRODUCE)[-1].acks == number if acks != 0 else True
    await broker.until(lambda: len(stored(broker)) == 3)
    assert broker.seen(apis.PRODUCE)[-1].acks == 0


async def send_by_ten_tasks(broker: FakeBroker, producer: Producer) -> dict[bytes, list[int]]:
    """200 numbered records of each task, by key; returns what the logs hold of each task."""

    async def send(number: int) -> None:
        for i in range(200):
            await producer.send("six", b"%d:%d" % (number, i), key=b"%d" % number)

    await asyncio.gather(*(send(number) for number in range(10)))
    await producer.flush()
    seen: dict[bytes, list[int]] = {}
    for log in broker.topics["six"].logs:
        for record in log.records():
            number, _, i = record.value.partition(b":")
            seen.setdefault(number, []).append(int(i))
    return seen


async def test_order_holds_per_partition_through_refusals(broker: FakeBroker, client: Client, events: Events) -> None:
    broker.add_topic("six", 6)
    broker.script(apis.PRODUCE, *[refuse(e.NotEnoughReplicas()), "ok", refuse(e.BrokerBusy())] * 7)
    async with client.producer(batch_size=1024) as producer:
        seen = await send_by_ten_tasks(broker, producer)
    assert len(seen) == 10 and all(numbers == list(range(200)) for numbers in seen.values())
    assert not events.of("possible_duplicate")


async def test_lost_responses_cause_reported_duplicates_and_keep_order(
    broker: FakeBroker, client: Client, events: Events
) -> None:
    """P5: each unknown outcome may add one duplicate. Nothing is lost, first writes are in order, and no record has
    more duplicates than were reported for its partition."""
    broker.add_topic("six", 6)
    broker.script(apis.PRODUCE, *[DROP_AFTER, refuse(e.BrokerBusy()), "ok", DROP] * 5)
    async with client.producer(batch_size=1024, enable_idempotence=False) as producer:
        seen = await send_by_ten_tasks(broker, producer)
    assert len(seen) == 10 and all(list(dict.fromkeys(numbers)) == list(range(200)) for numbers in seen.values())
    repeated = 0
    for partition, log in enumerate(broker.topics["six"].logs):
        reported = [ev.facts for ev in events.of("possible_duplicate") if ev.facts["partition"] == partition]
        copies = Counter(record.value for record in log.records())
        assert sum(n > 1 for n in copies.values()) <= sum(facts["records"] for facts in reported)
        assert max(copies.values(), default=1) <= max((facts["copies"] for facts in reported), default=1)
        repeated += sum(n > 1 for n in copies.values())
    assert repeated, "the script makes some"


# -- linger and buffer ------------------------------------------------------------------------------------


async def test_linger_batches_records_until_its_deadline(broker: FakeBroker, client: Client) -> None:
    loop = asyncio.get_running_loop()
    async with client.producer(linger_ms=100) as producer:
        await producer.send_and_wait("t", b"warm")
        began = loop.time()
        deliveries = [await producer.send("t", b"%d" % i) for i in range(100)]
        await deliveries[0]
        took = loop.time() - began
        assert all(d.done for d in deliveries)
    assert 0.095 <= took < HANG_SECONDS
    assert len(broker.seen(apis.PRODUCE)) == 2


async def test_linger_holds_while_a_task_keeps_sending(broker: FakeBroker, client: Client) -> None:
    """`send` that finds room never waits; the loop gets its turn all the same."""
    async with client.producer(linger_ms=5, buffer_memory=1 << 26) as producer:
        await producer.send_and_wait("t", b"warm")
        first = await producer.send("t", b"first")
        while not first.done:
            await producer.send("t", b"more")
            assert producer.buffered_bytes < 1 << 25, "send() did not yield before the buffer filled"
        await producer.flush()


async def test_without_linger_records_gather_while_a_request_is_in_flight(broker: FakeBroker, client: Client) -> None:
    async with client.producer() as producer:
        await asyncio.gather(*(producer.send_and_wait("t", b"%d" % i) for i in range(500)))
    assert len(broker.seen(apis.PRODUCE)) < 20


async def test_back_pressure_by_bytes_first_come_first_served(broker: FakeBroker, client: Client) -> None:
    responded = asyncio.Event()

    async def slow(api: apis.Api, message: Any, payload: memoryview) -> Any:
        if api is apis.PRODUCE:
            await responded.wait()
        return await FakeBroker.handle(broker, api, message, payload)

    broker.handle = slow  # type: ignore[method-assign]
    async with client.producer(buffer_memory=10_000, batch_size=1024, max_request_bytes=2048) as producer:
        await client._require_open_cluster().topic("t")
        taken: list[int] = []

        async def send(i: int) -> None:
            delivery = await producer.send("t", bytes([i + 1]) * 900)
            taken.append(i)
            await delivery

        tasks = [asyncio.ensure_future(send(i)) for i in range(40)]
        await asyncio.sleep(0.05)
        assert 5 <= len(taken) <= 10 and producer.buffered_bytes <= 10_000
        with pytest.raises(e.BufferFull, match="buffer_memory=10000"):
            for _ in range(20):
                producer.send_nowait("t", bytes(900))
        tasks[30].cancel()
        responded.set()
        await asyncio.gather(*tasks, return_exceptions=True)
        await producer.flush()
        assert producer.buffered_bytes == 0
    order = [r.value[0] - 1 for r in stored(broker) if r.value[0]]
    assert order == [i for i in range(40) if i != 30]


async def test_free_buffer_space_lets_send_nowait_continue(broker: FakeBroker, client: Client) -> None:
    async with client.producer(buffer_memory=4096, batch_size=1024, max_request_bytes=2048) as producer:
        sent = 0
        while sent < 200:
            try:
                producer.send_nowait("t", bytes(500))
                sent += 1
            except e.BufferFull:
                await producer.room(600)
        await producer.flush()
    assert len(stored(broker)) == 200


async def test_records_sent_before_the_topic_is_known_keep_their_order(broker: FakeBroker, client: Client) -> None:
    async with client.producer() as producer:
        deliveries = [producer.send_nowait("t", b"%d" % i) for i in range(10)]
        deliveries.append(await producer.send("t", b"10"))
        results = await producer.send_many("t", [b"11"])
        assert [(await d).offset for d in deliveries] == list(range(11))
        assert [r.offset for r in results if isinstance(r, flyq.RecordMetadata)] == [11]
        bad = producer.send_nowait("t", b"v", partition=0)
        assert (await bad).offset == 12


async def test_send_many_and_send_may_look_for_a_topic_at_the_same_time(broker: FakeBroker, client: Client) -> None:
    """There were two queues for a partition: both began at number 0, or the second of two calls was written first."""
    responses = [asyncio.Event(), asyncio.Event()]
    handle = broker.handle

    async def late(api: apis.Api, message: m.Message, payload: memoryview) -> Any:
        if api is apis.METADATA:
            await responses[len(broker.seen(apis.METADATA)) - before].wait()
        return await handle(api, message, payload)

    async with client.producer() as producer:
        before = len(broker.seen(apis.METADATA)) + 1
        broker.handle = late  # type: ignore[method-assign]
        many = asyncio.ensure_future(producer.send_many("t", [b"many"]))
        await broker.until(lambda: len(broker.seen(apis.METADATA)) == before)
        first = await producer.send("t", b"1")
        responses[0].set()
        await broker.until(lambda: len(broker.seen(apis.METADATA)) > before)
        second = await producer.send("t", b"2")
        responses[1].set()
        assert (await first).offset < (await second).offset
        await many
    assert sorted(r.value for r in stored(broker)) == [b"1", b"2", b"many"]


@pytest.mark.parametrize("many", [1000, 1], ids=["remembered", "forgotten"])
async def test_a_temporarily_missing_topic_keeps_its_sequence_numbers(
    broker: FakeBroker, client: Client, monkeypatch: pytest.MonkeyPatch, many: int
) -> None:
    """Rights that are taken and given back: they began at 0 again, and acknowledged records were not in the log."""
    monkeypatch.setattr(topics, "_EVICTION_THRESHOLD", many)
    broker.add_topic("other")
    visible = broker._info

    def hidden(name: str) -> m.TopicInfo:
        return m.TopicInfo(**error_fields(e.NotAuthorized("no")), name=name) if name == "t" else visible(name)

    async with client.producer() as producer:
        for value in (b"a", b"b", b"c"):
            await producer.send_and_wait("t", value)
        broker._info = hidden  # type: ignore[method-assign]
        await client._cluster.refresh(["t"])
        for _ in range(2):
            with pytest.raises(e.NotAuthorized):
                await producer.send_and_wait("t", b"refused")
        await producer.send_and_wait("other", b"v")
        broker._info = visible  # type: ignore[method-assign]
        assert [(await producer.send_and_wait("t", value)).offset for value in (b"d", b"e")] == [3, 4]
        assert len(producer._writer.sender.topics.known) == 2
    assert [r.value for r in stored(broker)] == [b"a", b"b", b"c", b"d", b"e"]
    assert len(broker.seen(apis.INIT_PRODUCER_ID)) == (1 if many > 1 else 2)


async def test_deleted_topics_are_forgotten(
    broker: FakeBroker, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topics, "_EVICTION_THRESHOLD", 5)
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"v")
        for n in range(30):
            name = f"day-{n}"
            broker.add_topic(name)
            await producer.send_and_wait(name, b"v")
            del broker.topics[name]
            await client._cluster.refresh([name])
        assert len(producer._writer.sender.topics.known) <= 5 and len(producer._writer._topics) <= 5
        assert (await producer.send_and_wait("t", b"w")).offset == 1


async def test_a_missing_topic_fails_the_delivery(broker: FakeBroker, client: Client) -> None:
    async with client.producer() as producer:
        delivery = producer.send_nowait("nope", b"v")
        with pytest.raises(e.UnknownTopic, match="nope"):
            await delivery
        assert isinstance(delivery.exception(), e.UnknownTopic)
        with pytest.raises(e.UnknownTopic):
            await producer.send_and_wait("nope", b"v")
        with pytest.raises(e.UnknownTopic):
            await producer.send_many("nope", [b"v"])
        assert producer.buffered_bytes == 0
        broker.add_topic("nope")
        assert (await producer.send_and_wait("nope", b"v")).offset == 0


async def test_an_invalid_record_raises_at_once(broker: FakeBroker, client: Client) -> None:
    async with client.producer(max_request_bytes=2000) as producer:
        for value, fields in (("text", {}), (b"v", {"key": 5}), (b"v", {"timestamp": -1})):
            with pytest.raises(e.InvalidRecord):
                producer.send_nowait("t", value, **fields)  # type: ignore[arg-type]
        with pytest.raises(e.RecordTooLarge):
            await producer.send_and_wait("t", bytes(3000))
        with pytest.raises(e.RecordTooLarge):
            await producer.send("t", bytes(1 << 27))
        assert producer.buffered_bytes == 0


@pytest.mark.parametrize("topic", [["t"], (["t"],)])
async def test_an_unhashable_topic_is_an_invalid_name(client: Client, topic: Any) -> None:
    async with client.producer() as producer:
        for _ in range(200):  # enough for `send` to take its fast path
            await producer.send("t", b"v")
            with pytest.raises(e.InvalidName):
                await producer.send(topic, b"v")
            with pytest.raises(e.InvalidName):
                producer.send_nowait(topic, b"v")


# -- faults -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "action",
    [DROP, refuse(e.NotLeader()), refuse(e.BrokerBusy()), refuse(e.StorageFull()), e.BrokerShuttingDown()],
    ids=["closed", "not leader", "busy", "disk full", "shutting down"],
)
async def test_transient_errors_are_retried(broker: FakeBroker, client: Client, action: Any) -> None:
    broker.script(apis.PRODUCE, action, action, action)
    async with client.producer() as producer:
        assert (await producer.send_and_wait("t", b"v")).offset == 0
    assert len(stored(broker)) == 1 and len(broker.seen(apis.PRODUCE)) == 4


async def test_permanent_errors_are_reported(broker: FakeBroker, client: Client, events: Events) -> None:
    broker.script(apis.PRODUCE, refuse(e.RejectedByValidator("rule 7, record 0")))
    async with client.producer() as producer:
        with pytest.raises(e.RejectedByValidator, match="rule 7"):
            await producer.send_and_wait("t", b"v")
        assert (await producer.send_and_wait("t", b"w")).offset == 0
    assert [ev.facts["error"] for ev in events.of("delivery_failed")] == ["RejectedByValidator"]


async def test_a_lost_response_is_reported_as_a_possible_duplicate(
    broker: FakeBroker, client: Client, events: Events
) -> None:
    """P5: an unknown outcome may add one duplicate; that is reported, not hidden."""
    broker.script(apis.PRODUCE, DROP_AFTER)
    async with client.producer(enable_idempotence=False) as producer:
        assert (await producer.send_and_wait("t", b"v")).offset == 1
    assert [r.value for r in stored(broker)] == [b"v", b"v"]
    (reported,) = events.of("possible_duplicate")
    assert reported.facts == {"topic": "t", "partition": 0, "records": 1, "copies": 2}


@pytest.mark.parametrize(
    "response",
    [
        refuse(e.StorageFailed("EIO", {"outcome": "unknown"})),
        refuse(e.FlyqError("a mistake of the broker's own")),
        lambda *_: (m.MetadataRequest(["no answer to this"]), ()),
    ],
    ids=["disk", "mistake", "unreadable"],
)
async def test_a_refused_batch_that_may_be_written_keeps_its_sequence_numbers(
    broker: FakeBroker, client: Client, events: Events, response: Any
) -> None:
    """They were given to the next record: the broker treated it as a duplicate, acknowledged it, and it was lost."""

    def after_all(message: m.ProduceRequest, payload: memoryview) -> Any:
        broker._produce(message, payload)
        return response(message, payload)

    async with client.producer() as producer:
        await producer.send_and_wait("t", b"a")
        broker.script(apis.PRODUCE, after_all)
        with pytest.raises(e.FlyqError) as refused:
            await producer.send_and_wait("t", b"b")
        assert refused.value.details["outcome"] == "unknown"
        assert [(await producer.send_and_wait("t", value)).offset for value in (b"c", b"d")] == [2, 3]
    assert [r.value for r in stored(broker)] == [b"a", b"b", b"c", b"d"]
    assert len(events.of("possible_duplicate")) == 1


async def test_a_refusal_is_not_a_possible_duplicate(broker: FakeBroker, client: Client, events: Events) -> None:
    broker.script(apis.PRODUCE, refuse(e.NotEnoughReplicas()))
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"v")
    assert not events.of("possible_duplicate")


async def test_delivery_timeout_reports_the_known_outcome(broker: FakeBroker) -> None:
    broker.always[apis.PRODUCE.name] = refuse(e.NotEnoughReplicas("1 of 2 in sync"))
    loop = asyncio.get_running_loop()
    async with (
        flyq.connect(broker.address, retry_backoff_ms=60, close_timeout_ms=100) as client,
        client.producer(delivery_timeout_ms=100) as producer,
    ):
        with pytest.raises(e.DeliveryTimeout):
            await producer.send_and_wait("t", b"warm")
        began = loop.time()
        with pytest.raises(e.DeliveryTimeout, match=r"not written.*1 of 2 in sync") as caught:
            await producer.send_and_wait("t", b"v")
        assert 0.09 < loop.time() - began < HANG_SECONDS
        assert caught.value.details["outcome"] == "not written"
        broker.always[apis.PRODUCE.name] = lambda *_: None  # no response
        with pytest.raises(e.DeliveryTimeout, match="unknown") as caught:
            await producer.send_and_wait("t", b"v")
        assert caught.value.details["outcome"] == "unknown"


async def test_a_silent_broker_is_disconnected_after_the_request_timeout(broker: FakeBroker, events: Events) -> None:
    broker.script(apis.PRODUCE, HANG)
    async with (
        asyncio.timeout(SECONDS),
        flyq.connect(broker.address, request_timeout_ms=100, retry_backoff_ms=1, on_state=events) as client,
        client.producer() as producer,
    ):
        assert (await producer.send_and_wait("t", b"v")).offset == 0
    assert len(events.of("disconnected")) == 1


async def test_a_broker_that_is_down_for_a_while(broker: FakeBroker, client: Client, events: Events) -> None:
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"1")
        port = broker.port
        await broker.stop()
        deliveries = [await producer.send("t", b"%d" % i) for i in (2, 3)]
        await events.wait_for("unreachable")
        await broker.listen(port)
        assert [(await d).offset for d in deliveries] == [1, 2]


async def test_a_moved_leader_is_followed_by_hint(broker: FakeBroker, client: Client) -> None:
    async with FakeBroker(2, same_cluster_as=broker) as second, client.producer() as producer:
        broker.index += 1
        second.index = broker.index
        await client._require_open_cluster().refresh(["t"])
        await producer.send_and_wait("t", b"1")
        log = broker.topics["t"].logs[0]
        log.leader, log.leader_epoch = 2, 2
        assert (await producer.send_and_wait("t", b"2")).offset == 1
        assert [type(r).__name__ for r in second.seen(apis.PRODUCE)] == ["ProduceRequest"]
        assert second.seen(apis.PRODUCE)[0].partitions[0].leader_epoch == 2


async def test_a_partition_without_leader_waits_for_one(broker: FakeBroker, client: Client) -> None:
    log = broker.topics["t"].logs[0]
    log.leader = 0
    async with client.producer() as producer:
        delivery = await producer.send("t", b"v")
        await broker.until(lambda: len(broker.seen(apis.METADATA)) >= 4)
        assert not delivery.done
        log.leader, log.leader_epoch = 1, 2
        assert (await delivery).offset == 0


async def test_a_topic_deleted_and_recreated(broker: FakeBroker, client: Client) -> None:
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"1")
        broker.add_topic("t")
        assert (await producer.send_and_wait("t", b"2")).offset == 0
        del broker.topics["t"]
        with pytest.raises(e.UnknownTopic):
            await producer.send_and_wait("t", b"3")


async def test_a_mismatched_response_is_rejected(broker: FakeBroker, client: Client) -> None:
    broker.script(apis.PRODUCE, lambda *_: (m.ProduceResponse([]), ()))
    async with client.producer() as producer:
        assert (await producer.send_and_wait("t", b"v")).offset == 0


# -- the end ----------------------------------------------------------------------------------------------


async def test_closing_delivers_accepted_records(broker: FakeBroker, client: Client) -> None:
    async with client.producer(linger_ms=60_000) as producer:
        deliveries = [producer.send_nowait("t", b"%d" % i) for i in range(5)]
    assert [d.result().offset for d in deliveries] == list(range(5))
    for call in (producer.send_and_wait("t", b"v"), producer.send_many("t", [b"v"]), producer.send("t", b"v")):
        with pytest.raises(e.ClientClosed):
            await call
    with pytest.raises(e.ClientClosed):
        producer.send_nowait("t", b"v")
    with pytest.raises(e.ClientClosed):
        await producer.room()
    await producer.aclose()


@pytest.mark.parametrize("plain", [True, False])
async def test_closing_ends_a_send_many_that_is_in_progress(
    broker: FakeBroker, client: Client, monkeypatch: pytest.MonkeyPatch, plain: bool
) -> None:
    """It appended to the closed producer, and waited for ever."""
    monkeypatch.setattr("flyq.client.producer.writer._BULK_CHUNK", 10)
    records: list[Any] = [b"v" if plain else Message(b"v", headers=[("n", b"1")])] * 25
    producer = client.producer(raise_errors=False)
    await producer.send_and_wait("t", b"first")
    async with asyncio.timeout(SECONDS):
        results, _ = await asyncio.gather(producer.send_many("t", records), producer.aclose())
    assert [type(r) for r in results] == [flyq.RecordMetadata] * 10 + [e.ClientClosed] * 15
    assert len(stored(broker)) == 11


async def test_closing_refuses_a_send_that_just_got_buffer_space(broker: FakeBroker, client: Client) -> None:
    producer = client.producer(buffer_memory=2048, batch_size=1024)
    broker.script(apis.PRODUCE, HANG)
    first = await producer.send("t", bytes(1500))
    many = asyncio.ensure_future(producer.send_many("t", [bytes(1500)]))
    await broker.until(lambda: broker.seen(apis.PRODUCE))
    first.add_done_callback(lambda _: closing.append(asyncio.ensure_future(producer.aclose())))
    closing: list[asyncio.Future[None]] = []
    broker.drop_connections()
    async with asyncio.timeout(SECONDS):
        (result,) = await many
        await closing[0]
    assert isinstance(result, e.ClientClosed) and len(stored(broker)) == 1


async def test_closing_ends_in_the_stated_time(broker: FakeBroker) -> None:
    broker.always[apis.PRODUCE.name] = lambda *_: None
    loop = asyncio.get_running_loop()
    async with flyq.connect(broker.address, close_timeout_ms=LONG_MS, request_timeout_ms=LONG_MS) as client:
        producer = client.producer(raise_errors=False, buffer_memory=2048, batch_size=1024, max_request_bytes=2048)
        delivery = await producer.send("t", bytes(900))
        blocked = asyncio.ensure_future(producer.send("t", bytes(1500)))
        await asyncio.sleep(0.01)
        began = loop.time()
        await producer.aclose(timeout_ms=100)
        assert 0.09 < loop.time() - began < HANG_SECONDS
        with pytest.raises(e.ClientClosed, match="may or may not"):
            await delivery
        with pytest.raises(e.ClientClosed):
            await blocked


@pytest.mark.parametrize("again", ["another is made", "cancelled", ""])
async def test_closing_the_client_waits_for_a_producer_that_is_closing(broker: FakeBroker, again: str) -> None:
    """It took the connections away from under it, and records failed that had time."""
    response = asyncio.Event()
    handle = broker.handle

    async def late(api: apis.Api, message: m.Message, payload: memoryview) -> Any:
        if api is apis.PRODUCE:
            await response.wait()
        return await handle(api, message, payload)

    async with asyncio.timeout(SECONDS), flyq.connect(broker.address, close_timeout_ms=60_000) as client:
        broker.handle = late  # type: ignore[method-assign]
        producer = client.producer()
        first = await producer.send("t", b"1")
        await broker.until(lambda: broker.seen(apis.PRODUCE))
        second = await producer.send("t", b"2")
        closing = asyncio.ensure_future(producer.aclose())
        await asyncio.sleep(0)
        if again == "another is made":
            client.producer()
        elif again == "cancelled":
            closing.cancel()
        asyncio.get_running_loop().call_later(0.02, response.set)
    assert (first.result().offset, second.result().offset) == (0, 1) and producer._writer.has_ended


async def test_a_cancelled_block_ends_in_the_stated_time(broker: FakeBroker) -> None:
    """Ctrl-C cancels the main task: the block delivers or gives up within close_timeout_ms."""
    broker.always[apis.PRODUCE.name] = lambda *_: None
    loop = asyncio.get_running_loop()
    inside = asyncio.Event()

    async def work() -> None:
        async with (
            flyq.connect(broker.address, close_timeout_ms=500, request_timeout_ms=LONG_MS) as client,
            client.producer(delivery_timeout_ms=LONG_MS) as producer,
        ):
            inside.set()
            await producer.send_and_wait("t", b"v")

    task = asyncio.ensure_future(work())
    await inside.wait()
    await asyncio.sleep(0.01)
    began = loop.time()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert loop.time() - began < HANG_SECONDS


async def test_flush_waits_for_all_and_no_longer_than_its_timeout(broker: FakeBroker, client: Client) -> None:
    async with client.producer(linger_ms=60_000) as producer:
        delivery = producer.send_nowait("t", b"v")
        await producer.flush()
        assert delivery.done
        await producer.flush()
        broker.script(apis.PRODUCE, HANG)
        late = producer.send_nowait("t", b"v")
        with pytest.raises(e.DeliveryTimeout, match="50 ms"):
            await producer.flush(timeout_ms=50)
        assert not late.done
        broker.drop_connections()
        await producer.flush()
        assert late.result().offset == 1


async def test_a_closed_client_closes_its_producers(broker: FakeBroker) -> None:
    async with flyq.connect(broker.address) as client:
        producer = client.producer(linger_ms=60_000)
        delivery = producer.send_nowait("t", b"v")
    assert delivery.result().offset == 0 and producer.is_closed
    with pytest.raises(e.ClientClosed):
        client.producer()


async def test_a_client_whose_closing_is_cancelled_leaves_no_delivery_open(broker: FakeBroker) -> None:
    broker.always[apis.PRODUCE.name] = HANG
    client = flyq.connect(broker.address, close_timeout_ms=60_000)
    await client.start()
    deliveries = [await client.producer().send("t", b"v") for _ in range(2)]
    await broker.until(lambda: len(broker.seen(apis.PRODUCE)) == 2)
    closing = asyncio.ensure_future(client.aclose())
    await asyncio.sleep(0.01)
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    for delivery in deliveries:
        async with asyncio.timeout(SECONDS):
            with pytest.raises(e.ClientClosed):
                await delivery


async def test_a_timer_that_fires_a_moment_early_is_not_the_last_one(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Event loops round their timers: uvloop to a millisecond. A timer taken for one that is still to come left every
    record after it unsent for ever."""
    loop = asyncio.get_running_loop()
    call_at = loop.call_at
    monkeypatch.setattr(loop, "call_at", lambda when, *rest, **more: call_at(when - 0.001, *rest, **more))
    async with client.producer(linger_ms=5) as producer:
        for i in range(5):
            async with asyncio.timeout(SECONDS):
                delivery = await producer.send("t", b"%d" % i)
                assert (await delivery).offset == i
