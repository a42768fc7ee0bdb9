"""`FlyqBroker` and its helpers."""

from __future__ import annotations

import asyncio
import socket
import threading
from datetime import timedelta

import confluent_kafka
import pytest

import flyq
from flyq.errors import ConfigError, FlyqError, UnknownTopic, UsageError
from flyq.testing import FlyqBroker


def test_read_records(flyq_broker):
    with pytest.raises(UnknownTopic):
        flyq_broker.read_records("t")
    flyq_broker.create_topic("t", 3)
    assert flyq_broker.read_records("t") == []
    for partition, value in ((2, b"a"), (0, b"b"), (2, None)):
        flyq_broker.send("t", value, key=b"k", headers=[("h", b"1")], partition=partition)
    records = flyq_broker.read_records("t", 1)
    assert [(r.partition, r.offset, r.value) for r in records] == [(0, 0, b"b"), (2, 0, b"a"), (2, 1, None)]
    assert (records[0].key, list(records[0].headers)) == (b"k", [("h", b"1")])
    with pytest.raises(TimeoutError, match=r"4 record.*found 3\n  t-0 offset 0: key=b'k' value=b'b'"):
        flyq_broker.read_records("t", 4, timeout=0.1)
    with pytest.raises(TimeoutError, match=r"'typo' does not exist; existing topics: \['t'\]"):
        flyq_broker.read_records("typo", 1, timeout=0)


@pytest.mark.slow
async def test_read_records_with_gaps(flyq_broker):
    await flyq_broker.aio.create_topic("t", configs={"cleanup.policy": "compact", "segment.bytes": "1MiB"})
    for key in (b"a", b"b", b"c", b"c", b"d", b"e"):
        await flyq_broker.aio.send("t", bytes(600_000), key=key)
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await client.admin.run_compaction(["t"], wait=True)
    assert [record.offset for record in await flyq_broker.aio.read_records("t")] == [0, 1, 3, 4, 5]


@pytest.mark.slow
async def test_wait_for_a_native_group():
    async with FlyqBroker() as broker, flyq.connect(broker.bootstrap_servers) as client:
        broker.create_topic("t", 2)
        broker.send("t", b"v", partition=1)
        with pytest.raises(TimeoutError, match=r"(?s)group does not exist.*await \.aio\.wait_for_group"):
            broker.wait_for_group("g", timeout=0)
        async with client.consumer("t", group_id="g", auto_offset_reset="earliest", enable_auto_commit=False) as member:
            await member.getone()
            with pytest.raises(TimeoutError, match=r"1 member\(s\)\n  t-1: committed nothing, end offset 1$"):
                await broker.aio.wait_for_group("g", timeout=0)
            await asyncio.gather(broker.aio.wait_for_group("g"), member.commit())
        broker.send("t", b"v", partition=1)
        with pytest.raises(TimeoutError, match="t-1: committed 1, end offset 2"):
            await broker.aio.wait_for_group("g", timeout=0)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_wait_for_a_kafka_group(flyq_broker, protocol):
    flyq_broker.create_topic("t", 2)
    flyq_broker.send("t", b"v")
    settings = {
        "group.id": "g",
        "group.protocol": protocol,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
    }
    with confluent_kafka.Consumer({"bootstrap.servers": flyq_broker.kafka_bootstrap_servers, **settings}) as consumer:
        consumer.subscribe(["t"])
        assert consumer.poll(30).value() == b"v"
        with pytest.raises(TimeoutError, match="committed nothing"):
            flyq_broker.wait_for_group("g", timeout=0)
        consumer.commit(asynchronous=False)
        flyq_broker.wait_for_group("g")


def test_usage_errors():
    with pytest.raises(ConfigError, match=r"settings: unknown setting.*num_partitions"):
        FlyqBroker({"kafka.num_partition": 3})
    with FlyqBroker() as broker:
        with pytest.raises(UsageError, match="already running"), broker:
            pass
        with pytest.raises(UsageError, match="name must be str"):
            broker.create_topic(["t"])
        with pytest.raises(UsageError, match="topic must be str"):
            broker.read_records(["t"])
        with pytest.raises(TimeoutError, match=r"after 0\.01 s"):
            broker.wait_for_group("g", timeout=timedelta(milliseconds=10))
        with pytest.raises(UsageError, match="count"):
            broker.read_records("t", -1)
        with pytest.raises(UsageError, match="topics"):
            broker.wait_for_group("g", ["t"])
        with pytest.raises(UsageError, match="timeout"):
            broker.wait_for_group("g", timeout=float("nan"))
    with pytest.raises(UsageError, match="not running"):
        broker.create_topic("t")


@pytest.mark.slow
async def test_a_failed_or_cancelled_start_leaves_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    threads = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(FlyqError, match=str(port)), FlyqBroker({"kafka.port": port}):
            pass
    for delay in (0, 0.002, 0.005, 0.01):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(delay), FlyqBroker():
                await asyncio.Future()
    assert set(threading.enumerate()) <= threads
    assert not list(tmp_path.iterdir())
