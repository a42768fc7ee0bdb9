"""Each way to move records, as a user runs it: in its own process and with default settings.

A way prepares its input from `site.records`, runs the program, and returns the (key, value) pairs of its output.
"""

import json

import sqlalchemy

import flyq
from flyq.outbox.sqlalchemy import add_tables, publish
from flyq.testing import FlyqBroker

_ASYNCIO = """
import asyncio, os, flyq
async def main():
    async with flyq.connect(os.environ["FLYQ_BOOTSTRAP_SERVERS"]) as client, client.producer() as producer:
        for line in open("input", "rb"):
            key, value = line.split()
            await producer.send("out", value, key=key)
asyncio.run(main())
"""
_SYNC = """
import os, flyq
with flyq.sync.connect(os.environ["FLYQ_BOOTSTRAP_SERVERS"]) as client, client.producer() as producer:
    for line in open("input", "rb"):
        key, value = line.split()
        producer.send("out", value, key=key)
"""
_NEVER_CLOSED = """
import os, flyq
producer = flyq.sync.connect(os.environ["FLYQ_BOOTSTRAP_SERVERS"]).producer()
for line in open("input", "rb"):
    key, value = line.split()
    producer.send("out", value, key=key)
"""
_HANDLERS = """
async def copy(record, producer):
    await producer.send("out", record.value, key=record.key)
def copy_in_thread(record, producer):
    producer.send("out", record.value, key=record.key)
async def copy_batch(records, producer):
    for record in records:
        await copy(record, producer)
"""
_SYNC_RUN = f"""
import os, flyq
{_HANDLERS}
with flyq.sync.connect(os.environ["FLYQ_BOOTSTRAP_SERVERS"]) as client, client.producer() as producer:
    with client.consumer("in", group_id="copiers") as consumer:
        consumer.run(copy_in_thread, producer=producer)
"""
PARTITIONS = 4


async def _create(client, topic, records=()):
    await client.admin.create_topics({topic: {"num_partitions": PARTITIONS}})
    async with client.producer() as producer:
        assert (await producer.send_many(topic, records)).first_error is None


async def _load_file(site, *arguments, without=()):
    lines = (b"%s %s\n" % record for record in site.records if record not in without)
    (site.directory / "input").write_bytes(b"".join(lines))
    await _create(site.client, "out")
    await site.run(*arguments)
    return await site.stored()


def _flyq(line):
    return "-m", "flyq", *line.split()


async def asyncio_client(site):
    return await _load_file(site, "-c", _ASYNCIO)


async def sync_client(site):
    return await _load_file(site, "-c", _SYNC)


async def unclosed_client(site):
    return await _load_file(site, "-c", _NEVER_CLOSED)


async def shared_producer(site):
    handled = [record for record in site.records if record[0].endswith((b"0", b"1", b"2"))]
    await _create(site.client, "in", handled)
    await site.client.admin.create_topics({"small": {"configs": {"max.message.bytes": 2000}}})
    return await _load_file(
        site, "-m", "tests.support.clients.shared_producer", str(len(handled)), without=set(handled)
    )


async def produce(site):
    return await _load_file(site, *_flyq("produce out --input-file input -K"), " ")


async def consume(site):
    await _create(site.client, "in", site.records)
    lines = (await site.run(*_flyq("consume in -o start -e -f json"))).splitlines()
    return [(record["key"].encode(), record["value"].encode()) for record in map(json.loads, lines)]


async def _work(site, arguments):
    (site.directory / "handlers.py").write_text(_HANDLERS)
    await _create(site.client, "in", site.records)
    await _create(site.client, "out")
    await site.run(*_flyq(f"worker -g copiers {arguments}"), is_service=True)
    return await site.stored()


async def group_worker(site):
    return await _work(site, "handlers:copy -t in")


async def threaded_worker(site):
    return await _work(site, "handlers:copy_in_thread -t in")


async def sync_run(site):
    await _create(site.client, "in", site.records)
    await _create(site.client, "out")
    await site.run("-c", _SYNC_RUN, is_service=True)
    return await site.stored()


async def queue_worker(site):
    return await _work(site, "handlers:copy_in_thread -q in --drop-failed")


async def transactional_worker(site):
    return await _work(site, "handlers:copy -t in --transactional-id copier")


async def batch_worker(site):
    return await _work(site, "handlers:copy_batch -t in --batch-size 100")


async def waiting_batch_worker(site):
    return await _work(site, "handlers:copy_batch -t in --batch-size 100 --batch-wait 100ms")


async def transactional_batch_worker(site):
    return await _work(site, "handlers:copy_batch -t in --batch-size 100 --transactional-id copier")


async def outbox_relay(site):
    url, metadata = f"sqlite:///{site.directory}/outbox.db", sqlalchemy.MetaData()
    add_tables(metadata)
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).begin() as connection:
        metadata.create_all(connection)
        for key, value in site.records:
            publish(connection, "out", value, key=key)
    await _create(site.client, "out")
    await site.run(*_flyq("outbox relay --database-url"), url, is_service=True)
    return await site.stored()


async def replay(site):
    await _create(site.client, "letters", site.records)
    await _create(site.client, "out")
    await site.run(*_flyq("dead-letters replay letters --to out --all --yes"))
    return await site.stored()


async def backup(site):
    await _create(site.client, "in", site.records)
    await site.run(*_flyq("admin backup create backup --yes"))
    await site.run_unhindered(*_flyq("admin backup restore backup in --rename in=out --yes"))
    return await site.stored()


async def restore(site):
    await _create(site.client, "in", site.records)
    await site.run_unhindered(*_flyq("admin backup create backup --yes"))
    await site.run(*_flyq("admin backup restore backup in --rename in=out --yes"))
    return await site.stored()


async def kafka_import(site):
    with FlyqBroker() as source:
        async with flyq.connect(source.bootstrap_servers) as client:
            await _create(client, "out", site.records)
        options = f"--replication-factor {len(site.cluster.nodes)} --finish --yes"
        await site.run(*_flyq(f"admin import-kafka {source.kafka_bootstrap_servers} out {options}"))
    return await site.stored()
