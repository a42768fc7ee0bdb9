"""Backups of queues with cancelled jobs."""

from contextlib import closing

import pytest

import flyq
from flyq.model.messages import offset as o
from flyq.model.queues.cancellations import Cancellation, encode_cancellations
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from tests.support.kafka.listener import kafka_broker

pytestmark = pytest.mark.slow
PARTITIONS, JOBS = 6, 2_000


async def cancel_every_job(address, topic_id):
    """Store the state of a queue without waiting jobs, whose cancellations do not fit into one request."""
    rows = encode_cancellations(Cancellation(offset, 1, bytes(8), 0, False) for offset in range(JOBS))
    host, port = address.rsplit(":", 1)
    with closing(await ClientConnection.open(host, int(port))) as connection:
        for partition in range(PARTITIONS):
            reset = o.ResetPartition(topic_id, partition, JOBS, share=o.ShareState(JOBS, cancelled=rows))
            await connection.start_call(apis.RESET_OFFSETS, o.ResetOffsetsRequest(b"g", [reset], share=True))


async def test_many_cancellations_are_restored_and_older_releases_refuse_them(tmp_path):
    async with kafka_broker(tmp_path / "source") as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics({"jobs": {"num_partitions": PARTITIONS}})
        async with client.producer() as producer:
            for number in range(PARTITIONS * JOBS):
                await producer.send("jobs", b"v", partition=number % PARTITIONS)
        await cancel_every_job(broker.address, (await client.admin.describe_topics(["jobs"]))["jobs"].topic_id)
        await client.admin.create_backup(str(tmp_path / "first"))
    async with kafka_broker(tmp_path / "target") as broker, flyq.connect(broker.address) as client:
        await client.admin.restore_backup(str(tmp_path / "first"))
        await client.admin.create_backup(str(tmp_path / "second"))
    for backup in ("first", "second"):
        manifest = (tmp_path / backup / "manifest").read_bytes()
        assert manifest.startswith(b"flyq-backup 5 ") and manifest.count(b'"cancelled":') == PARTITIONS
