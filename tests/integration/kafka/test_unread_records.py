"""Every report shows the lag of partitions without a commit, and the records that retention removed unread."""

from __future__ import annotations

import asyncio
import contextlib
import json

import pytest
from confluent_kafka import Consumer

import flyq
from flyq.cli.exporter.metrics import snapshots
from flyq.cli.root import run
from flyq.cli.state.groups import group_documents, topic_names
from flyq.cli.state.snapshot import ClusterPoller, compile_name_filter
from flyq.cli.state.total_lag import total_lags
from flyq.cli.top.view import group_rows
from tests.support.brokers.pages import page
from tests.support.commands import start
from tests.support.kafka.listener import KafkaCluster, kafka_broker
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TP = flyq.TopicPartition("t", 0)


async def produce(client, count, partition=0):
    async with client.producer() as producer:
        for _ in range(count):
            await producer.send("t", b"v", partition=partition)


@contextlib.asynccontextmanager
async def stuck_consumer(address, protocol, reset):
    """A consumer that has found its position, and never commits."""
    settings = {"group.id": "g", "group.protocol": protocol, "auto.offset.reset": reset, "enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": address, "enable.partition.eof": True, "log_level": 0, **settings})
    try:
        consumer.subscribe(["t"])
        await until(lambda: asyncio.to_thread(lambda: consumer.poll(0.1) is not None))
        yield
    finally:
        await asyncio.to_thread(consumer.close)


async def lags(client, address):
    """The group's total lag in each report."""
    snapshot = await ClusterPoller(compile_name_filter(".*", "", ".*", "")).poll(client)
    exported = {it.name: dict(it.samples) for it in snapshots(snapshot, 0)}
    [described] = await group_documents(client, list(snapshot.sample.groups.values()), await topic_names(client))
    listed = (await total_lags(client, snapshot.sample.listings)).get(b"g")
    return {
        "describe": described["lag_records"],
        "list": listed and listed.records,
        "top": group_rows(snapshot.sample)[0]["lag_records"],
        "exporter": exported["kafka_consumergroup_lag_sum"].get(("g", "t")),
        "HTTP group": json.loads(await page(address, "/v1/groups/g"))["lag"],
        "HTTP list": json.loads(await page(address, "/v1/groups?lag=1"))["groups"][0]["lag"],
        "HTTP topic": json.loads(await page(address, "/v1/topics/t/groups"))["groups"][0]["lag"],
    }


async def every_report_shows(client, address, lag):
    found = {}

    async def agree():
        found.update(await lags(client, address))
        return set(found.values()) == {lag}

    await until(agree, details=lambda: str(found))


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
@pytest.mark.parametrize(("reset", "lag"), [("earliest", 5), ("latest", 0)])
async def test_lag_before_the_first_commit(tmp_path, protocol, reset, lag):
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        await produce(client, 5)
        async with stuck_consumer(broker.kafka_address, protocol, reset):
            await every_report_shows(client, broker.address, lag)
            await produce(client, 2)
            await every_report_shows(client, broker.address, lag + 2)
            await page(broker.address, "/metrics", f'_group_lag{{group="g",partition="0",topic="t"}} {lag + 2}')
            assert (await client.admin.group_lag("g"))[TP].records == lag + 2
            assert await client.admin.group_offsets("g") == {}


async def test_a_total_stays_a_number_and_counts_the_unknown_partitions(tmp_path, monkeypatch):
    monkeypatch.setattr("flyq.broker.monitoring.groups.assumed_starts.LOOKUP_WAIT_MS", -1)
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics({"t": {"num_partitions": 2}})
        await produce(client, 5)
        await produce(client, 3, partition=1)
        await client.admin.reset_group_offsets("g", {TP: 4})
        async with stuck_consumer(broker.kafka_address, "classic", "latest"):
            await every_report_shows(client, broker.address, 1)
            for path in ("/v1/groups/g", "/v1/groups?lag=1", "/v1/topics/t/groups"):
                document = json.loads(await page(broker.address, path))
                assert document.get("groups", [document])[0]["unknown_partitions"] == 1
            for command in ("admin groups list --wide", "top --once"):
                with start(*command.split(), "-b", broker.address) as process:
                    output, errors = await asyncio.to_thread(process.communicate)
                assert b"the lag of g is a minimum" in errors
                assert b"minimum" not in output


async def test_the_lag_survives_the_loss_of_the_coordinator_and_a_leader(tmp_path):
    async with KafkaCluster(tmp_path) as cluster:
        client = await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": 3, "replication_factor": 3}})
        await cluster.in_sync()
        async with stuck_consumer(cluster.kafka_bootstrap, "classic", "earliest"):
            for node in cluster.nodes.values():  # describing waits until the broker has applied the assignment
                coordinator = cluster.nodes[json.loads(await page(node.address, "/v1/groups/g"))["coordinator"]]
            for partition in range(3):
                await produce(client, 2, partition)
            await coordinator.stop()
            survivor = cluster.others(coordinator)[0]

            async def is_reported():
                status, body = await survivor.get("/v1/groups/g", HANG_SECONDS)
                return status == 200 and json.loads(body)["lag"] == 6

            await until(is_reported)


async def test_missed_records_exclude_markers_and_outlast_a_commit(tmp_path, capfd, monkeypatch):
    async def command(line):
        capfd.readouterr()
        await asyncio.to_thread(run, line.split())
        return capfd.readouterr()

    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        monkeypatch.setenv("FLYQ_BOOTSTRAP_SERVERS", broker.address)
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        async with client.producer(transactional_id="id") as producer:
            for aborts in (False, False, True):
                with contextlib.suppress(KeyError):
                    async with producer.transaction():
                        await producer.send_and_wait("t", b"v")
                        if aborts:
                            raise KeyError
        for group, offset in (("g", 0), ("done", 3)):
            await client.admin.reset_group_offsets(group, {TP: offset})
        await client.admin.alter_topics({"t": {"set": {"retention.ms": 1}}})
        text = "retention removed 2 records that the group had not committed"

        async def is_reported():
            return text in await page(broker.address, "/v1/cluster/health?lag=1")

        await until(is_reported, pause=0.1)
        await client.admin.reset_group_offsets("g", {TP: 6})
        await page(broker.address, "/metrics", 'flyq_consumer_group_missed_records{group="g",topic="t"} 2')
        described = await command("admin groups describe g done")
        assert f"g in t-0: {text}" in described.err and "done in" not in described.err
        findings = json.loads((await command("doctor --format json")).out)["findings"]
        missed = [(it["what"], it["severity"]) for it in findings if it["code"] == "records-missed"]
        assert missed == [("group g", "error")]
