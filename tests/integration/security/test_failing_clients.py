"""`flyq doctor` names the clients that keep failing or leak connections, and no healthy one."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack

import confluent_kafka
import pytest

from flyq.cli.root import run
from flyq.client.cluster.login import Login
from flyq.model.errors import FlyqError, NotReady
from flyq.model.security import CLUSTER, Acl, Operation, ResourceKind
from flyq.net import client_failures
from tests.support.security.broker import Secure, write_settings

pytestmark = pytest.mark.slow


@pytest.fixture
async def secure(tmp_path, monkeypatch):
    """A broker that reports the first error that counts, so that a healthy client may not have any."""
    monkeypatch.setattr(client_failures, "MIN_OCCASIONS", 1)
    monkeypatch.setattr(client_failures, "MIN_SECONDS", 0)
    monkeypatch.setattr(client_failures, "QUIET_SECONDS", 600)
    made = Secure(tmp_path)
    await made.start(FLYQ_KAFKA__ENABLED="true", FLYQ_KAFKA__PORT="0", FLYQ_LIMITS__MAX_CONNECTIONS="30")
    try:
        async with made.connect() as client:
            await client.admin.create_topics({"t": {"configs": {"max.message.bytes": 2000}}, "secret": None})
        yield made
    finally:
        await made.broker.stop()


@pytest.fixture
async def shop(secure):
    rights = [(Operation.WRITE, ResourceKind.TOPIC, "t"), (Operation.READ, ResourceKind.TOPIC, "t")]
    rights += [(Operation.READ, ResourceKind.GROUP, "*"), (Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "x")]
    return await secure.user("shop", [Acl("User:shop", *right) for right in rights])


@pytest.fixture
async def monitor(secure):
    resources = [(ResourceKind.CLUSTER, CLUSTER), (ResourceKind.TOPIC, "t"), (ResourceKind.GROUP, "*")]
    return await secure.user("monitor", [Acl("User:monitor", Operation.DESCRIBE, *it) for it in resources])


@pytest.fixture
def doctor(secure, capsys):
    async def findings(code, login=secure.admin_login):
        config = write_settings(secure, user=login.user, password=login.password)
        await asyncio.to_thread(run, ["doctor", "--config", config, "--format", "json"])
        return {it["what"]: it for it in json.loads(capsys.readouterr().out)["findings"] if it["code"] == code}

    return findings


def kafka_settings(secure, login, name):
    return {
        "bootstrap.servers": secure.broker.kafka_address, "client.id": name, "log_level": 0,
        "security.protocol": "SASL_SSL", "ssl.ca.location": secure.client_settings.authority,
        "sasl.mechanism": "SCRAM-SHA-256", "sasl.username": login.user, "sasl.password": login.password,
    }  # fmt: skip


def assert_named(found, expected):
    assert set(found) == {f"client {name}" for name in expected}
    for name, text in expected.items():
        assert text in found[f"client {name}"]["seen"] and found[f"client {name}"]["severity"] == "info"


async def test_healthy_clients_with_few_permissions_are_not_named(secure, shop, monitor, doctor):
    async with secure.connect(shop) as client:
        async with client.producer() as producer:
            await producer.send_many("t", [b"x" * 500] * 50)
        async with client.producer(transactional_id="x") as producer, producer.transaction():
            await producer.send("t", b"x", key=b"k")
        async with client.consumer("t", group_id="g", auto_offset_reset="earliest") as consumer:
            await consumer.getone()
        async with client.worker("t", group_id="q") as worker:
            await anext(aiter(worker))

    def with_kafka():
        settings = kafka_settings(secure, shop, "kafka")
        producer = confluent_kafka.Producer(settings | {"transactional.id": "x"})
        producer.init_transactions(60)
        for _ in range(3):
            producer.begin_transaction()
            producer.produce("t", b"x")
            producer.commit_transaction(60)
        consumer = confluent_kafka.Consumer(settings | {"group.id": "k", "auto.offset.reset": "earliest"})
        consumer.subscribe(["^.*"])
        assert not consumer.poll(60).error()
        consumer.close()

    await asyncio.to_thread(with_kafka)
    for login in (shop, monitor, secure.admin_login):
        assert not await doctor("client-failing", login)


async def test_failing_flyq_clients(secure, shop, monitor, doctor):
    writers = {"password": Login("shop", "old"), "token": Login(token="flyq_0_0"), "acl": shop}
    for name, login in writers.items():
        with pytest.raises(FlyqError):
            async with secure.connect(login, client_id=name) as client, client.producer() as producer:
                await producer.send_and_wait("secret", b"x")
    with pytest.raises(FlyqError):
        async with secure.connect(monitor, client_id="reader") as client, client.consumer("t") as consumer:
            await consumer.getone()
    async with secure.connect(shop, client_id="zombie") as client:
        with pytest.raises(FlyqError):
            async with client.producer(transactional_id="x") as first, first.transaction():
                await first.send_and_wait("t", b"x")
                async with client.producer(transactional_id="x") as second, second.transaction():
                    await second.send("t", b"x")
    expected = {"password": "log in", "without an id (http)": "log in", "acl": "of secret", "reader": "permission"}
    assert_named(await doctor("client-failing"), expected | {"zombie": "fenced"})
    assert "secret" not in (await doctor("client-failing", monitor))["client acl"]["seen"]


async def test_failing_kafka_clients(secure, shop, doctor):
    def fail():
        for name, login, topic in ("password", Login("shop", "old"), "t"), ("acl", shop, "secret"), ("size", shop, "t"):
            errors = []
            producer = confluent_kafka.Producer(kafka_settings(secure, login, name), error_cb=errors.append)
            producer.produce(topic, bytes(5000), on_delivery=lambda error, _, errors=errors: errors.append(error))
            while not errors:
                producer.poll(0.1)
        first, second = (
            confluent_kafka.Producer(kafka_settings(secure, shop, name) | {"transactional.id": "x"})
            for name in ("zombie", "successor")
        )
        first.init_transactions(60)
        second.init_transactions(60)
        first.begin_transaction()
        first.produce("t", b"x")
        with pytest.raises((confluent_kafka.KafkaException, SystemError)):
            first.commit_transaction(60)

    await asyncio.to_thread(fail)
    expected = {"password": "log in", "acl": "of secret", "size": "oversized", "zombie": "fenced"}
    assert_named(await doctor("client-failing"), expected)


async def test_a_connection_leak(secure, shop, doctor):
    async with AsyncExitStack() as stack:

        async def leak(count):
            for _ in range(count):
                stack.push_async_callback((await secure.open(shop)).aclose)

        assert not await doctor("connection-limit")
        await leak(24)
        finding = (await doctor("connection-limit"))["broker 1"]
        assert finding["severity"] == "info" and "client 'test' (User:shop) has 24" in finding["seen"]
        with pytest.raises(NotReady, match="limit of 30"):
            await leak(7)
        [finding] = (await doctor("bootstrap-unreachable")).values()
        assert "limits.max_connections" in finding["advice"] and "firewall" not in finding["advice"]
