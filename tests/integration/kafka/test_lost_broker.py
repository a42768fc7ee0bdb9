"""Metadata briefly lists a killed broker, so that librdkafka's transactional producer finds the new coordinator."""

from __future__ import annotations

from pathlib import Path

from flyq.kafka.tables.metadata import MetadataRequest, MetadataRequestTopic
from flyq.kafka.tables.produce import InitProducerIdRequest
from tests.support.kafka import KafkaCluster, raw_client


async def test_a_killed_broker_stays_listed_only_for_transactions(tmp_path: Path) -> None:
    async with KafkaCluster(tmp_path) as cluster, raw_client(cluster.kafka_address(cluster.nodes[1])) as raw:
        await (await cluster.client()).admin.create_topics(["t"])
        named = [MetadataRequestTopic(name="t")]

        async def lists_3(topics: list[MetadataRequestTopic] | None) -> bool:
            return 3 in [broker.node_id for broker in (await raw.call(MetadataRequest(topics, False))).brokers]

        async def is_fenced() -> bool:
            return not await lists_3(None)

        async def has_transactional_id() -> bool:
            return not (await raw.call(InitProducerIdRequest("id", 60_000))).error_code

        await cluster.nodes[3].kill()
        await cluster.until(is_fenced, "the broker is fenced")
        assert not await lists_3(named)
        await cluster.until(has_transactional_id, "a producer has started")
        await cluster.until(lambda: lists_3(named), "the broker is listed")
        assert not await lists_3(None)
        assert not await lists_3([])
