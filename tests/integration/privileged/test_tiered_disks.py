"""Three brokers with a bucket take ten times their disks, and every client reads all of it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess

import pytest

from tests.support.backup.object_stores import BUCKET, cloud_environment, seaweedfs
from tests.support.clusters.cluster import ProcessCluster
from tests.support.commands import environment
from tests.support.kafka.readers import java_reader, librdkafka_reader
from tests.support.programs import conda
from tests.support.storage.loop_disk import LoopDisk, require_privileges

pytestmark = [pytest.mark.heavy, pytest.mark.privileged]

DISK_MIB = 128
VALUE = os.urandom(16 << 10)
KEYS = [*(b"%d" % number for number in range(10 * DISK_MIB * 64)), b"end"]


@pytest.fixture
def cluster(tmp_path):
    require_privileges("mkfs.ext4", "mount", "umount")
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(seaweedfs(conda.program("weed"), tmp_path / "seaweedfs"))
        stack.enter_context(cloud_environment(port, tmp_path))
        settings = {"FLYQ_STORAGE__REMOTE_URL": f"s3://{BUCKET}/tier"}
        made = ProcessCluster(tmp_path / "cluster", settings=settings, shim=False, kafka=True)
        for node in made.nodes.values():
            disk = LoopDisk(node.directory, DISK_MIB)
            disk.mount()
            stack.callback(disk.unmount)
            node.data = shutil.copytree(node.data, disk.directory / "data")
            node.settings["FLYQ_BROKER__DATA_DIR"] = str(node.data)
        yield made


@pytest.fixture
def kafka_readers():
    return java_reader(), librdkafka_reader()


async def test_ten_times_the_disks_survive_a_replaced_broker(kafka_readers, cluster):
    async with cluster, cluster.connect("", "") as client:
        configs = {"remote.storage.enable": True}
        await client.admin.create_topics({"events": {"num_partitions": 1, "configs": configs}})
        async with client.producer() as producer:
            for key in KEYS:
                await producer.send("events", VALUE, key=key)

        leader = await cluster.leader("events")
        await leader.kill()
        leader.wipe()
        await cluster.start([leader])
        await cluster.in_sync()

        async with client.consumer("events", auto_offset_reset="earliest") as consumer:
            for offset, key in enumerate(KEYS):
                record = await consumer.getone()
                assert (record.offset, record.key) == (offset, key) and record.value == VALUE
        expected = [b"%d %s %d" % (offset, key, len(VALUE)) for offset, key in enumerate(KEYS)]
        for reader in kafka_readers:
            command = *reader, cluster.kafka_bootstrap, "events", "read_committed"
            output = await asyncio.to_thread(subprocess.check_output, command, env=environment(), timeout=600)
            assert output.splitlines() == expected
