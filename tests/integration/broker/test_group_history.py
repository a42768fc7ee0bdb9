"""Departures, and the expiry and deletion of offsets, on real brokers."""

from __future__ import annotations

import asyncio
import json
import logging

import aiohttp
import confluent_kafka
import pytest

import flyq
from flyq.broker.groups import driver
from flyq.cli.root import run
from flyq.model.errors import GroupSubscribedToTopic, UnknownGroup, UnknownPartition, UsageError, WrongGroupType
from flyq.model.ids import TopicPartition
from tests.support.clusters.cluster import ProcessCluster
from tests.support.kafka.listener import kafka_broker
from tests.support.waiting import until

pytestmark = pytest.mark.slow

T, OLD_0, OLD_1 = TopicPartition("t", 0), TopicPartition("old", 0), TopicPartition("old", 1)


@pytest.fixture
async def broker(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "flyq.broker")
    monkeypatch.setattr(driver, "EXPIRY_SECONDS", 0.1)
    async with kafka_broker(tmp_path) as running:
        yield running


@pytest.fixture
async def client(broker):
    async with flyq.connect(f"127.0.0.1:{broker.port}", client_id="report") as client:
        await client.admin.create_topics({"t": {"num_partitions": 1}, "old": {"num_partitions": 2}})
        async with client.producer() as producer:
            for topic, partition in [T, OLD_0] * 10:
                await producer.send(topic, b"x", partition=partition)
        yield client


@pytest.fixture
def groups(broker, capsys):
    async def command(line):
        code = await asyncio.to_thread(run, ["admin", "groups", *line.split(), "-b", f"127.0.0.1:{broker.port}"])
        return code, *capsys.readouterr()

    return command


async def test_a_slow_member_is_named(client, groups, caplog):
    async with client.consumer("t", group_id="g", auto_offset_reset="earliest", max_poll_interval_ms=1000) as consumer:
        await consumer.getone()
        await until(lambda: client.admin.group_departures("g"))
    assert "departure of client 'report' at 127.0.0.1:" in caplog.text
    assert "exceeded max_poll_interval_ms" in (await groups("describe g --wide"))[1]
    assert "report" not in (await groups("describe g"))[1]
    [group] = json.loads((await groups("describe g --wide --format json"))[1])["groups"]
    assert [(it["client_id"], it["reason"]) for it in group["departures"]] == [("report", "left")]
    with pytest.raises(UnknownGroup):
        await client.admin.group_departures("typo")


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_a_kafka_member_is_named(broker, client, protocol):
    settings = {"bootstrap.servers": broker.kafka_address, "group.id": "g", "group.protocol": protocol}
    consumer = confluent_kafka.Consumer(settings | {"client.id": "billing", "auto.offset.reset": "earliest"})
    try:
        consumer.subscribe(["t"])
        assert await asyncio.to_thread(consumer.poll, 60)
    finally:
        await asyncio.to_thread(consumer.close)
    await until(lambda: client.admin.group_departures("g"))
    [found] = await client.admin.group_departures("g")
    assert (found.client_id, found.host.split(":")[0], found.reason) == ("billing", "127.0.0.1", "left")


async def test_every_broker_serves_the_departures(tmp_path):
    async with ProcessCluster(tmp_path) as cluster, aiohttp.ClientSession() as http:
        client = await cluster.client()
        await client.admin.create_topics(["t"])
        async with client.producer() as producer, client.worker("t", group_id="a/b") as worker:
            await producer.send_and_wait("t", b"x")
            await anext(aiter(worker))
        for node in cluster.nodes.values():
            async with http.get(f"http://{node.address}/v1/groups/a%2Fb/departures") as response:
                assert [it["reason"] for it in (await response.json())["departures"]] == ["left"]
            async with http.get(f"http://{node.address}/v1/clients/notices") as response:
                assert await response.json() == {"notices": [], "unchecked_brokers": []}


async def test_only_expired_offsets_are_logged(client, caplog):
    async with client.producer(transactional_id="x") as producer, producer.transaction():
        await producer.send("old", b"x", partition=1)
    await client.admin.reset_group_offsets("deleted", {T: 1})
    await client.admin.delete_groups(["deleted"])
    for group, offsets in {"behind": {T: 3, OLD_1: 0}, "current": {T: 10, OLD_1: 1}}.items():
        await client.admin.reset_group_offsets(group, offsets)
        await client.admin.alter_group(group, {"offsets.retention.ms": 1000})
    await until(lambda: caplog.text.count("offsets expired") >= 2)
    behind, current = sorted((it.message, it.levelname) for it in caplog.records if "offsets expired" in it.message)
    assert "up to 9 unread records: t-0 at 3 (lag 7), old-1 at 0" in behind[0] and behind[1] == "WARNING"
    assert "no unread records" in current[0] and current[1] == "INFO"


async def test_a_running_group_forgets_a_dropped_topic(client, groups):
    await client.admin.reset_group_offsets("g", {T: 1, OLD_0: 4, OLD_1: 0})
    async with client.consumer("t", group_id="g") as consumer:
        await consumer.getone()
        code, out, err = await groups("delete-offsets g old --dry-run")
        assert code == 0 and "old-0: would be deleted (committed 4, lag 6)" in out and "a lag of 6" in err
        for line, text in {"g old": "--yes", "g -y": "TOPIC", "g t -y": "subscribes", "x t -y": "no group"}.items():
            code, _, err = await groups(f"delete-offsets {line}")
            assert code and text in err, err
        assert set(await client.admin.group_offsets("g")) == {T, OLD_0, OLD_1}
        assert (await groups("delete-offsets g old -p 1 -y"))[0] == 0
        assert set(await client.admin.group_offsets("g")) == {T, OLD_0}
        assert (await groups("delete-offsets g -r .* -y"))[0] == 3
        assert set(await client.admin.group_offsets("g")) == {T}
        for partitions, error in ([T], GroupSubscribedToTopic), ([("old", -1)], UnknownPartition), (T, UsageError):
            with pytest.raises(error):
                await client.admin.delete_group_offsets("g", partitions)


async def test_the_offsets_of_a_queue_are_not_deleted(client, groups):
    async with client.worker("t", group_id="q") as worker:
        await anext(aiter(worker))
    code, _, err = await groups("delete-offsets q t -y")
    assert code == 1 and "is a queue" in err
    for dry_run in (True, False):
        with pytest.raises(WrongGroupType):
            await client.admin.delete_group_offsets("q", [T], dry_run=dry_run)
