"""The validators `schema` and `key-schema`."""

import asyncio

import aiohttp
import confluent_kafka
import pytest

import flyq
from flyq.app.config_values import topic_default
from flyq.errors import ConfigError, InvalidConfig, RejectedByValidator
from flyq.records.json_form import json_bytes
from flyq.registry.decoder import RecordDecoder
from flyq.testing import FlyqBroker
from tests.support.registry import Registry, framed, record
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as started:
        yield started


@pytest.fixture
def registry(broker):
    return Registry(broker.bootstrap_servers)


@pytest.fixture
async def client(broker):
    async with flyq.connect(broker.bootstrap_servers) as connected:
        yield connected


async def create(client, topic, validators):
    await client.admin.create_topics({topic: {"num_partitions": 1, "configs": {"validators": validators}}})


async def stored(client, topic):
    return [found.value async for batch in client.read(topic) for found in batch.records]


def send_with_kafka(broker, topic, values):
    """Send each value in its own batch, and return the names of the errors."""
    options = {"enable.idempotence": True, "batch.num.messages": 1}
    producer, errors = confluent_kafka.Producer({"bootstrap.servers": broker.kafka_bootstrap_servers, **options}), []
    for value in values:
        producer.produce(topic, value, on_delivery=lambda error, _: error and errors.append(error.name()))
    assert producer.flush(30) == 0
    return errors


async def test_only_versions_of_the_subject_pass(broker, client, registry):
    await create(client, "orders", "schema")
    old = framed(await registry.register("orders-value", record("a")))
    good = framed(await registry.register("orders-value", record("a", optional=("b",))))
    foreign = framed(await registry.register("other-value", record("other")))
    await registry.ok("DELETE", "/subjects/orders-value/versions/1")
    async with client.producer() as producer:
        values = (good, b"plain", foreign, None, old, framed(999), good)
        deliveries = [producer.send_nowait("orders", value) for value in values]
        outcomes = await asyncio.gather(*deliveries, return_exceptions=True)
    assert [n for n, it in enumerate(outcomes) if isinstance(it, RejectedByValidator)] == [1, 2, 4, 5]
    assert "without a schema id" in str(outcomes[1]) and "999, which is no version of orders-value" in str(outcomes[5])
    for value, status, errors in ((good, 200, []), (foreign, 422, ["INVALID_RECORD"])):
        url = f"http://{broker.bootstrap_servers}/v1/topics/orders/records?raw=1"
        async with aiohttp.request("POST", url, json={"value": json_bytes(value)}) as response:
            assert response.status == status
        assert await asyncio.to_thread(send_with_kafka, broker, "orders", [value]) == errors
    assert await stored(client, "orders") == [good, None, good, good, good]


async def test_keys_another_subject_and_other_rules(client, registry):
    await create(client, "keyed", "key-required,key-schema:ids")
    key = framed(await registry.register("ids", record("id")))
    async with client.producer() as producer:
        await producer.send_and_wait("keyed", b"plain", key=key)
        for bad, rule in ((b"ann", "key-schema:ids"), (None, "key-required")):
            with pytest.raises(RejectedByValidator, match=rule):
                await producer.send_and_wait("keyed", None, key=bad)


@pytest.mark.parametrize("protocol", ["native", "kafka"])
async def test_an_outage_of_the_registry_keeps_all_records_in_order(broker, client, registry, monkeypatch, protocol):
    await create(client, protocol, "schema")
    known = await registry.register(f"{protocol}-value", record(protocol))
    attempts = []

    async def unavailable(*_):
        attempts.append(1)
        return "no leader"

    async def send_natively():
        async with client.producer(raise_errors=True) as producer:
            for value in values:
                await producer.send(protocol, value)
                await asyncio.sleep(0.005)  # several batches are in flight

    values = [framed(known + (n == 0)) + bytes([n]) for n in range(20)]
    with monkeypatch.context() as patch:
        patch.setattr(RecordDecoder, "catch_up", unavailable)
        send = send_natively() if protocol == "native" else asyncio.to_thread(send_with_kafka, broker, protocol, values)
        sending = asyncio.create_task(send)
        await until(lambda: len(attempts) > 1 or sending.done())
        await registry.ok("PUT", f"/config/{protocol}-value", {"compatibility": "NONE"})
        assert await registry.register(f"{protocol}-value", record(protocol, "more")) == known + 1
    assert not await sending
    assert await stored(client, protocol) == values


async def test_the_rules_are_no_defaults(client):
    with pytest.raises(InvalidConfig, match="dead letters"):
        await client.admin.alter_cluster_configs({"validators": "schema"})
    with pytest.raises(ConfigError, match="dead letters"):
        topic_default("validators")("key-required,key-schema")
