"""Every reader returns the records of every writer, with every codec and every topic setting that rewrites batches."""

from __future__ import annotations

import json
import subprocess
import sys
import time
import urllib.request
from itertools import islice

import confluent_kafka
import pytest

import flyq
from flyq.cli.root import run
from flyq.testing import FlyqBroker
from tests.compat.versions import shared_release
from tests.support.commands import environment
from tests.support.kafka.share import EARLIEST
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

SECONDS = 120
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
SETTINGS = {
    **{name: {"compression.type": name} for name in ("producer", "uncompressed", *CODECS[1:])},
    "append-time": {"message.timestamp.type": "LogAppendTime"},
    "both": {"message.timestamp.type": "LogAppendTime", "compression.type": "lz4"},
    "compacted": {"cleanup.policy": "compact", "min.compaction.lag.ms": 0},
}
WRITERS = [("rest", "none"), *((writer, codec) for writer in ("native", "kafka") for codec in CODECS)]
INDEXED = [*SETTINGS, *(f"restored-{name}" for name in SETTINGS)]
TIERED = {name: f"tiered-{name}" for name in ("producer", "both", "compacted")}
"""Restored with `TIERING`, so that their records are only in the remote store."""
TIERING = {
    "remote.storage.enable": True,
    "local.retention.ms": 1,
    "cleanup.policy": "delete",
    "index.secondary": "",
}
TOPICS = [*INDEXED, *TIERED.values()]
HEADERS = [("flyq-topic", b"source"), ("empty", b"")]
"""The first makes each record a dead letter too."""


def batches(writer, codec):
    """Share groups treat a batch of one record differently. Compaction leaves a gap for the repeated key."""
    name = f"k-{writer}-{codec}-".encode()
    records = [(name + key.encode(), b"%d " % n + name * 30, HEADERS) for n, key in enumerate("abcdc")]
    if (writer, codec) == WRITERS[-1]:  # more headers than FlyQ's format holds
        return [records[:1], records[1:], [(name, b"v", HEADERS + [("h", b"")] * 1000)]]
    return [records[:1], records[1:]]


def expected(topic):
    records = [record for writer in WRITERS for batch in batches(*writer) for record in batch]
    rows = [(topic, offset, *record) for offset, record in enumerate(records)]
    return sorted({row[2]: row for row in rows}.values()) if "compacted" in topic else rows


EXPECTED = sorted(row for topic in TOPICS for row in expected(topic))


def rest(broker, path, body=None):
    data = None if body is None else json.dumps(body, default=bytes.decode).encode()
    url = f"http://{broker.bootstrap_servers}/v1/topics/{path}"
    with urllib.request.urlopen(urllib.request.Request(url, data, {"Content-Type": "application/json"})) as response:
        return json.load(response)


def kafka_settings(broker, settings):
    return {"bootstrap.servers": broker.kafka_bootstrap_servers, "log_level": 0} | settings


def write(broker, client, writer, codec):
    work = [(topic, batch) for topic in SETTINGS for batch in batches(writer, codec)]
    if writer == "rest":
        for topic, batch in work:
            rest(broker, f"{topic}/records", [{"key": k, "value": v, "headers": h} for k, v, h in batch])
    elif writer == "native":
        with client.producer(compression=codec) as producer:
            assert not any(producer.send_many(topic, batch).first_error for topic, batch in work)
    else:
        producer = confluent_kafka.Producer(kafka_settings(broker, {"compression.type": codec, "linger.ms": 1000}))
        for batch in batches(writer, codec):
            for topic in SETTINGS:
                for n, (key, value, headers) in enumerate(batch):
                    producer.produce(topic, value, key, headers=headers, timestamp=int(time.time() * 1000) + n)
            assert not producer.flush(SECONDS)


def restore_to_store(client, backup):
    def logs():
        return [it.log for it in client.admin.describe_logs(TIERED.values())]

    with pytest.MonkeyPatch.context() as patches:
        for module in ("flyq.remote.planner", "flyq.storage.segment.retention"):
            patches.setattr(f"{module}.MIN_REMAINDER_BYTES", 1)
        client.admin.restore_backup(backup, list(TIERED), rename=TIERED, configs=TIERING)
        block_until(
            lambda: all(log.local_start_offset == log.log_end_offset for log in logs()), details=lambda: str(logs())
        )


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    settings = {"storage.remote_url": str(tmp_path_factory.mktemp("store")), "storage.housekeeping_interval_ms": 200}
    with FlyqBroker(settings) as broker, flyq.sync.connect(broker.bootstrap_servers) as client:
        client.admin.create_topics(
            {
                name: {"num_partitions": 1, "configs": each | {"index.secondary": "key"}}
                for name, each in SETTINGS.items()
            }
        )
        for writer in WRITERS:
            write(broker, client, *writer)
        client.admin.alter_configs("compacted", {"segment.ms": 1000})
        with flyq.sync.timeout(SECONDS):
            while len(broker.read_records("compacted")) > len(expected("compacted")):
                client.admin.run_compaction(["compacted"], wait=True)
        backup = tmp_path_factory.mktemp("backup")
        client.admin.create_backup(backup)
        client.admin.restore_backup(backup, SETTINGS, rename={name: f"restored-{name}" for name in SETTINGS})
        restore_to_store(client, backup)
        yield broker


@pytest.fixture
def client(broker):
    with flyq.sync.connect(broker.bootstrap_servers) as client, flyq.sync.timeout(SECONDS):
        yield client


def rows(records):
    return sorted((r.topic, r.offset, r.key, r.value, list(r.headers)) for r in records)


def json_rows(records):
    return sorted(
        (r["topic"], r["offset"], r["key"].encode(), r["value"].encode(), [(n, v.encode()) for n, v in r["headers"]])
        for r in records
    )


def kafka_rows(poll):
    records, deadline = [], time.monotonic() + SECONDS
    while len(records) < len(EXPECTED) and time.monotonic() < deadline:
        records += poll()
        assert not [record.error() for record in records if record.error()]
    return sorted((r.topic(), r.offset(), r.key(), r.value(), r.headers()) for r in records)


@pytest.mark.parametrize("group", [None, "consumers"])
def test_consumer(client, group):
    with client.consumer(TOPICS, group_id=group, auto_offset_reset="earliest") as consumer:
        assert rows(islice(consumer, len(EXPECTED))) == EXPECTED


def test_reading_backwards(client):
    with client.consumer(TOPICS) as consumer:
        assert rows(consumer.backwards(len(EXPECTED))) == EXPECTED


@pytest.mark.parametrize("newest_first", [False, True])
def test_lookup(client, newest_first):
    found = (r for topic in INDEXED for r in client.lookup(topic, "key", "k", prefix=True, newest_first=newest_first))
    assert rows(found) == [row for row in EXPECTED if row[0] in INDEXED]


WORKER = """
import asyncio, json, sys, flyq
address, group, concurrency, count, *topics = sys.argv[1:]

async def main():
    seen = []

    async def handle(r):
        seen.append({name: getattr(r, name) for name in ("topic", "offset", "key", "value", "headers")})
        if len(seen) == int(count):
            run.cancel()

    async with flyq.connect(address) as client, client.worker(topics, group_id=group) as worker:
        run = asyncio.create_task(worker.run(handle, concurrency=int(concurrency), dead_letter_topic=None))
        await asyncio.wait([run])
        run.cancelled() or run.result()
    print(json.dumps(seen, default=bytes.decode))

asyncio.run(main())
"""


@pytest.fixture(scope="module", params=["current", "0.12.0"])
def work(request, broker, build_once):
    """Run a queue worker until it has handled `count` jobs."""
    name = request.param
    env = environment() if name == "current" else shared_release(build_once, name).environment()

    def run(topics, count, concurrency):
        arguments = [broker.bootstrap_servers, f"{name}-{concurrency}", str(concurrency), str(count), *topics]
        output = subprocess.check_output([sys.executable, "-c", WORKER, *arguments], env=env, timeout=SECONDS)
        return json_rows(json.loads(output))

    return run


@pytest.mark.parametrize("concurrency", [2, 500], ids=["split batches", "whole batches"])
def test_queue_worker(work, concurrency):
    assert work(TOPICS, len(EXPECTED), concurrency) == EXPECTED


LARGE = b"x" * 2_200_000


@pytest.fixture(scope="module")
def large(broker):
    """A topic whose batches decompress to more than a broker keeps for share groups."""
    broker.create_topic("large")
    for codec in CODECS[1:]:
        sizes = {"message.max.bytes": 10**7, "batch.size": 10**7, "linger.ms": 1000}
        producer = confluent_kafka.Producer(kafka_settings(broker, sizes | {"compression.type": codec}))
        for batch in ([LARGE], [b"v", LARGE]):
            for value in batch:
                producer.produce("large", value, b"k")
            assert not producer.flush(SECONDS)
    return "large"


def test_queue_worker_with_large_jobs(work, large):
    assert [row[3] for row in work([large], 12, 8)] == [LARGE, b"v", LARGE] * 4


def test_kafka_consumer(broker):
    with confluent_kafka.Consumer(kafka_settings(broker, {"group.id": "kafka", "check.crcs": True})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0) for topic in TOPICS])
        assert kafka_rows(lambda: consumer.consume(500, 0.1)) == EXPECTED


def test_kafka_share_consumer(broker, client):
    client.admin.alter_group("share", EARLIEST)
    with confluent_kafka.ShareConsumer(kafka_settings(broker, {"group.id": "share"})) as consumer:
        consumer.subscribe(TOPICS)
        assert kafka_rows(lambda: consumer.poll(0.1)) == EXPECTED


@pytest.mark.parametrize("route", ["records?", "records?backwards=1&", "lookup?field=key&value=k&prefix=1&"])
def test_rest(broker, route):
    found, topics = [], INDEXED if route.startswith("lookup") else TOPICS
    for topic in topics:
        page = rest(broker, f"{topic}/{route}limit=30")
        found += page["records"]
        while page.get("more", page["cursor"]):
            page = rest(broker, f"{topic}/{route}limit=30&cursor={page['cursor']}")
            found += page["records"]
    assert json_rows(found) == [row for row in EXPECTED if row[0] in topics]


def test_dead_letter_commands(broker, capfd):
    def command(*arguments):
        assert run(["dead-letters", *arguments, "--format=json", "-b", broker.bootstrap_servers]) == 0
        return json.loads(capfd.readouterr().out)

    for topic in TOPICS:
        *writable, last = letters = expected(topic)
        assert json_rows(command("list", topic)["letters"]) == letters
        assert json_rows([command("show", topic, f"0:{last[1]}")]) == [last]
        if not topic.endswith("producer"):  # these keep every codec, and replays read as `list` does
            continue
        broker.create_topic(target := f"replayed-{topic}")
        command("replay", topic, "--all", "--yes", "--to", target, f"--count={len(writable)}")
        assert [(r.key, r.value) for r in broker.read_records(target)] == [row[2:4] for row in writable]
        command("discard", topic, "--all", "--yes")
