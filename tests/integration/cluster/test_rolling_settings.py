"""Every setting that can affect another broker is changed one broker at a time, under writes."""

from __future__ import annotations

import asyncio
import itertools
import time

import pytest

from flyq.app.config import KEYS, NAMED_SECTIONS
from flyq.host.ports import free_ports
from flyq.model.errors import OffsetOutOfRange
from tests.support.clusters.cluster import ProcessCluster

PARTITIONS = 3
CHANGES = {
    "storage": {
        "log.flush_policy": "os",
        "log.flush_max_unflushed_bytes": "1MiB",
        "log.segment_bytes": "4096",
        "log.segment_ms": "500",
        "log.retention_bytes": "1GiB",
        "log.retention_ms": "30d",
        "log.file_delete_delay_ms": "0",
        "log.index_strategy": "per-batch",
        "log.index_strategy_partitions": "0=sparse-time,1=sparse-records",
        "log.index_interval_bytes": "64",
        "log.index_interval_records": "2",
        "log.index_interval_ms": "10",
        "log.index_secondary": "key",
        "storage.flush_threads": "1",
        "storage.journal_bytes": "0",
        "storage.housekeeping_interval_ms": "200",
        "storage.remote_url": "{store}",
        "peer.catch_up_bytes_per_second": "256KiB",
        "limits.connection_byte_budget": "1MiB",
        "limits.max_transaction_timeout_ms": "10s",
        "limits.offsets_retention_ms": "30d",
    },
    "records": {
        "log.flush_policy": "interval",
        "log.flush_ms": "1h",
        "log.flush_messages": "1000000",
        "log.segment_bytes": "4096",
        "log.retention_strategy": "none",
        "log.cleanup_policy": "compact",
        "log.compaction_strategy": "eager",
        "log.min_cleanable_dirty_ratio": "0.01",
        "log.min_compaction_lag_ms": "100",
        "log.max_compaction_lag_ms": "1s",
        "log.delete_retention_ms": "1s",
        "log.max_message_bytes": "16KiB",
        "log.partitioner": "round-robin",
        "log.validate_records": "header",
        "log.validators": "key-required",
        "log.compression_type": "gzip",
        "log.message_timestamp_type": "LogAppendTime",
        "log.message_timestamp_before_max_ms": "1h",
        "log.message_timestamp_after_max_ms": "1h",
        "storage.housekeeping_interval_ms": "200",
        "storage.compaction_bytes_per_second": "1MiB",
        "storage.compaction_key_bytes": "32MiB",
    },
    "membership": {
        "broker.rack": "rack-{id}",
        "broker.follower_reads": "true",
        "broker.auto_demote": "false",
        "broker.shutdown_timeout_ms": "20s",
        "listen.host": "localhost",
        "listen.port": "{ports[0]}",
        "listen.advertise": "127.0.0.1:{ports[0]}",
        "kafka.enabled": "true",
        "kafka.port": "{ports[1]}",
        "kafka.advertise": "127.0.0.1:{ports[1]}",
        "listeners.extra.host": "127.0.0.1",
        "listeners.extra.port": "{ports[2]}",
        "listeners.extra.advertise": "127.0.0.1:{ports[2]}",
        "listeners.extra.kafka_port": "{ports[3]}",
        "listeners.extra.kafka_advertise": "127.0.0.1:{ports[3]}",
        "listeners.extra.tls": "false",
        "peer.host": "localhost",
    },
}
"""Each group of settings is applied to one broker after another, and then removed in the same way."""
NOT_BY_A_RESTART = {
    "they identify the data directory": ("broker.id", "broker.cluster_id"),
    "only a new cluster reads it": ("broker.first_user",),
    "the commands that add and replace brokers write them": (
        "cluster.brokers", "cluster.observer", "cluster.seeds", "cluster.grown", "peer.port", "peer.raft_port",
    ),
    "certificates have their own procedure": ("peer.authority", "peer.certificate", "peer.key"),
    "brokers with and without TLS cannot connect": ("peer.tls",),
}  # fmt: skip


def test_every_setting_that_affects_other_brokers_has_a_case():
    named = {f"{prefix}.extra.{key}": it for prefix, kind in NAMED_SECTIONS.items() for key, it in kind.keys.items()}
    affecting = {name for name, key in (KEYS | named).items() if key.agreement.affects_other_brokers}
    assert affecting - {*itertools.chain(*CHANGES.values(), *NOT_BY_A_RESTART.values())} == set()


class Writer:
    """Writes a new key to each partition in turn. A failed write ends it."""

    def __init__(self, cluster, producer):
        self.keys = []
        self._cluster = cluster
        self.task = asyncio.create_task(self._run(producer))

    async def _run(self, producer):
        for number in itertools.count():
            key = b"%d" % number
            await producer.send_and_wait("t", bytes(200), key=key, partition=number % PARTITIONS)
            self.keys.append(key)
            await asyncio.sleep(0.02)

    async def continues(self):
        wanted = len(self.keys) + 5 * PARTITIONS
        await self._cluster.until(lambda: self.task.done() or len(self.keys) >= wanted, "writes continue")
        assert not self.task.done(), self.task.exception()


async def lead_one_partition_each(cluster, admin):
    async def is_balanced():
        await admin.elect_leaders(await cluster.partitions(), raise_errors=False)
        return len({state.leader for state in (await cluster.partitions()).values()} - {None}) == PARTITIONS

    await cluster.in_sync()
    await cluster.until(is_balanced, "every broker leads a partition")


async def keys_of(client, topic="t"):
    return [record.key async for batch in client.read(topic) for record in batch.records]


@pytest.mark.heavy
@pytest.mark.parametrize("group", CHANGES)
async def test_a_rolling_change_and_its_reversal(tmp_path, group):
    (store := tmp_path / "store").mkdir()
    async with ProcessCluster(tmp_path / "cluster", shim=False) as cluster:
        client = await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS}})
        original_ports = {node: node.port for node in cluster.nodes.values()}
        async with client.producer() as producer:
            writer = Writer(cluster, producer)
            for changes, node in itertools.product((CHANGES[group], {}), cluster.nodes.values()):
                fields = {"id": node.node_id, "ports": free_ports(4), "store": store}
                values = {key: value.format(**fields) for key, value in changes.items()}
                assert await node.stop() == 0
                await writer.continues()
                node.port = int(values.get("listen.port", original_ports[node]))
                node.address = f"{node.host}:{node.port}"
                await node.start(**{f"FLYQ_{key.upper().replace('.', '__')}": value for key, value in values.items()})
                await lead_one_partition_each(cluster, client.admin)
                await writer.continues()
            writer.task.cancel()
        await cluster.in_sync()
        keys = await keys_of(client)
        assert len(keys) == len(set(keys)) and set(writer.keys) <= set(keys)


@pytest.mark.slow
@pytest.mark.parametrize("is_down", [False, True])
async def test_a_broker_that_missed_a_longer_retention_keeps_the_records(tmp_path, is_down):
    async with ProcessCluster(tmp_path, 3, {"FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS": "100"}, shim=False) as cluster:
        client, (changed, _, missed) = await cluster.client(), cluster.nodes.values()
        small = {"num_partitions": PARTITIONS, "configs": {"segment.bytes": 4096}}
        week = {"num_partitions": PARTITIONS, "configs": {"segment.bytes": 4096, "retention.ms": "7d"}}
        await client.admin.create_topics({"t": small, "week": week})
        await cluster.in_sync()
        if is_down:
            assert await missed.stop() == 0
        await changed.kill()
        await changed.start(FLYQ_LOG__RETENTION_MS="30d", FLYQ_LIMITS__OFFSETS_RETENTION_MS="10d")
        if is_down:
            await missed.start()
        await cluster.until(lambda: missed.log.read_text().count("takes another broker's value") == 2, "it adopts")
        await cluster.in_sync()

        async def leads_both():
            await client.admin.elect_leaders(await cluster.partitions(), raise_errors=False)
            partitions = await cluster.partitions()
            return {tp.topic for tp, state in partitions.items() if state.leader == missed.node_id} == {"t", "week"}

        async def week_has_expired():
            try:
                return len(await keys_of(client, "week")) <= PARTITIONS  # the active segments stay
            except OffsetOutOfRange:  # retention has overtaken the read
                return False

        await cluster.until(leads_both, "it leads a partition of each topic")
        ten_days_ago = int((time.time() - 10 * 86_400) * 1000)
        async with client.producer() as producer:
            for topic, number in itertools.product(("t", "week"), range(5 * PARTITIONS)):
                await producer.send_and_wait(topic, bytes(3000), partition=number % PARTITIONS, timestamp=ten_days_ago)
        await cluster.until(week_has_expired, "retention has run on every broker")
        assert len(await keys_of(client)) == 5 * PARTITIONS


@pytest.mark.slow
async def test_retention_resumes_once_another_brokers_setting_is_undone(tmp_path):
    async with ProcessCluster(tmp_path, 3, {"FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS": "100"}, shim=False) as cluster:
        client, (mistaken, *others) = await cluster.client(), cluster.nodes.values()
        configs = {"segment.bytes": 4096, "retention.bytes": 4096}
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS, "configs": configs}})
        await cluster.in_sync()
        for policy, logged in (("compact", "takes another broker's value"), ("delete", "no longer follows")):
            assert await mistaken.stop() == 0
            await mistaken.start(FLYQ_LOG__CLEANUP_POLICY=policy)
            await cluster.until(lambda text=logged: all(text in node.log.read_text() for node in others), logged)
        await lead_one_partition_each(cluster, client.admin)
        async with client.producer() as producer:
            for number in range(5 * PARTITIONS):
                await producer.send_and_wait("t", bytes(3000), partition=number % PARTITIONS)

        async def has_deleted():
            starts = await client.admin.list_offsets(dict.fromkeys(await cluster.partitions(), -2))
            return all(start.offset for start in starts.values())

        await cluster.until(has_deleted, "every leader applies the topic's limit")
