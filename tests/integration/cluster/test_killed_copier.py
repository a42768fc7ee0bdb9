"""A run whose handler sends is killed, as is the broker of its output. No commit covers a missing record."""

import asyncio
import sys

import pytest

import flyq
from tests.support.clusters.cluster import ProcessCluster
from tests.support.commands import environment
from tests.support.waiting import until

pytestmark = pytest.mark.heavy

COPIER = """
import asyncio, sys, flyq
async def copy(record, producer):
    await producer.send("out", record.value, key=record.key)
    if record.value == b"last":
        print(flush=True)
async def main():
    async with flyq.connect(sys.argv[1]) as source, flyq.connect(sys.argv[2]) as target, target.producer() as producer:
        options = {"group_id": "g", "auto_offset_reset": "earliest", "auto_commit_interval_ms": 10}
        async with source.consumer(partitions=[flyq.TopicPartition("in", 0)], **options) as consumer:
            await consumer.run(copy, producer=producer)
asyncio.run(main())
"""


async def test_the_output_covers_every_commit(tmp_path, flyq_broker):
    async def add_input():
        values = [*(b"%d" % (len(sent) + number) for number in range(3_000)), b"last"]
        await source.producer().send_many("in", [(b"%d" % (n % 7), value) for n, value in enumerate(values)])
        sent.extend(values)

    async def committed():
        return sum(each.offset for each in (await source.admin.group_offsets("g")).values())

    async def is_committed():
        return await committed() == len(sent)

    sent = []
    async with flyq.connect(flyq_broker.bootstrap_servers) as source, ProcessCluster(tmp_path, 1) as target:
        await source.admin.create_topics({"in": {"num_partitions": 1}})
        async with flyq.connect(target.bootstrap) as client:
            await client.admin.create_topics({"out": {"num_partitions": 3}})
        [node] = target.nodes.values()
        for broker_fate in ("stays up", "is killed", "is killed and returns"):
            command = sys.executable, "-c", COPIER, flyq_broker.bootstrap_servers, node.address
            copier = await asyncio.create_subprocess_exec(*command, env=environment(), stdout=asyncio.subprocess.PIPE)
            try:
                await add_input()
                await copier.stdout.readline()
                await until(is_committed)
                if broker_fate != "stays up":
                    await node.kill()
                await add_input()
                await copier.stdout.readline()
                if broker_fate == "is killed and returns":
                    await node.start()
                    await until(is_committed)
            finally:
                copier.kill()
                await copier.wait()
            if not node.running:
                await node.start()
            async with flyq.connect(target.bootstrap) as client:
                output = {record.value async for batch in client.read("out") for record in batch.records}
            assert output >= set(sent[: await committed()])
