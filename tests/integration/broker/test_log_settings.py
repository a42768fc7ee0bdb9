"""A broker's `log.*` settings are reported only where they apply."""

from __future__ import annotations

from pathlib import Path

import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection, load_config
from flyq.backup.directory import BackupDirectory
from flyq.cli.root import run
from flyq.kafka.tables import topics as t
from flyq.model.errors import CorruptState
from flyq.model.messages.cluster import DescribeConfigsRequest, DescribeConfigsResponse
from flyq.model.messages.core import ConfigValue
from flyq.model.settings.topic_config import TopicConfig
from flyq.protocol import apis
from tests.support.backup.backups import back_up
from tests.support.clusters.cluster import ProcessCluster
from tests.support.kafka.listener import kafka_broker, raw_client

MIN_INSYNC = "min.insync.replicas"
ADVICE = "flyq admin configs alter --cluster -c min.insync.replicas=3"


async def test_min_insync_replicas_is_not_reported_as_enforced(tmp_path: Path) -> None:
    config = BrokerConfig(
        broker=BrokerSection(data_dir=str(tmp_path / "data")),
        listen=ListenSection(port=0),
        log=TopicConfig(flush_ms=7),
    )
    async with Broker(config) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics(["t"])
        topic = (await client.admin.describe_topics(["t"]))["t"]
        for configs in topic.configs, await client.admin.describe_cluster_configs():
            assert configs[MIN_INSYNC] == ConfigValue("2", "default")
            assert configs["flush.ms"] == ConfigValue("7", "broker")
        await back_up(client, tmp_path / "backup")
    assert BackupDirectory(str(tmp_path / "backup")).read_manifest().metadata.broker_configs == {"flush.ms": "7"}


@pytest.mark.parametrize("command", [("config", "check"), ("serve", "--check-config", "--config")])
@pytest.mark.parametrize(("value", "is_refused"), [(3, True), (2, False)])
def test_configuration_checks_refuse_min_insync_replicas(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], command: tuple[str, ...], value: int, is_refused: bool
) -> None:
    file = tmp_path / "flyq.toml"
    file.write_text(f"[log]\nmin_insync_replicas = {value}\n")
    assert run([*command, str(file)]) == (2 if is_refused else 0)
    assert (ADVICE in capfd.readouterr().err) == is_refused


async def test_kafka_clients_cannot_delete_records_under_a_default_of_compact(tmp_path: Path) -> None:
    async with (
        kafka_broker(tmp_path, log=TopicConfig(cleanup_policy="compact")) as broker,
        flyq.connect(broker.address) as client,
        raw_client(broker.kafka_address) as raw,
    ):
        await client.admin.create_topics({"inherits": None, "deletes": {"configs": {"cleanup.policy": "delete"}}})
        topics = [t.DeleteRecordsTopic(name, [t.DeleteRecordsPartition(0, 0)]) for name in ("inherits", "deletes")]
        response = await raw.call(t.DeleteRecordsRequest(topics))
    assert [topic.partitions[0].error_code for topic in response.topics] == [44, 0]  # POLICY_VIOLATION


@pytest.mark.slow
async def test_an_omitted_setting_does_not_shorten_retention(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def start(**log: str) -> list[str]:
        flags = {"broker.data_dir": str(tmp_path), "listen.port": 0} | {f"log.{key}": log[key] for key in log}
        async with Broker(load_config(None, {}, flags)[0]) as broker, flyq.connect(broker.address) as client:
            configs = await client.admin.describe_cluster_configs()
        return [configs[key].value for key in ("retention.ms", "cleanup.policy", "retention.bytes")]

    assert await start(retention_ms="-1", cleanup_policy="compact", retention_bytes="9") == ["-1", "compact", "9"]
    assert await start() == ["-1", "compact", "-1"]
    assert "log.retention_ms is no longer configured, but stays -1" in caplog.text
    assert await start(retention_ms="7d") == await start() == ["604800000", "compact", "-1"]
    (tmp_path / "retention-defaults").write_bytes(b"x")
    with pytest.raises(CorruptState, match="retention-defaults is damaged"):
        await start()
    (tmp_path / "retention-defaults").unlink()
    assert await start() == ["604800000", "delete", "-1"]


@pytest.mark.slow
async def test_a_wiped_broker_takes_the_longest_retention_of_the_others(tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, shim=False)
    for node, retention in zip(cluster.nodes.values(), ("30d", "-1", "30d"), strict=True):
        node.settings["FLYQ_LOG__RETENTION_MS"] = retention
    wiped = cluster.nodes[3]

    async def start(*, wipe: bool, **settings: str) -> str:
        await cluster.in_sync()
        await wiped.stop()
        if wipe:
            wiped.wipe()
        await wiped.start(**settings)
        connection = await cluster.open(wiped, 30)
        try:
            response = await connection.call(
                apis.DESCRIBE_CONFIGS, DescribeConfigsRequest(), DescribeConfigsResponse, timeout=30
            )
        finally:
            connection.close()
        return response.configs["retention.ms"].value

    async with cluster:
        await (await cluster.client()).admin.create_topics({"t": {"num_partitions": 1}})
        wiped.settings.clear()
        assert await start(wipe=True) == await start(wipe=False) == "-1"
        assert "log.retention_ms is not configured, and takes another broker's value -1" in wiped.log.read_text()
        assert await start(wipe=True, FLYQ_LOG__RETENTION_MS="7d") == "604800000"
