"""What both ports say about a topic that a broker lacks (M22)."""

from __future__ import annotations

import pytest

from flyq.kafka.errors import Code
from flyq.kafka.tables.metadata import MetadataRequest, MetadataRequestTopic
from flyq.model.errors import NotReady, UnknownTopic
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.protocol import apis
from tests.support.kafka.listener import KafkaCluster, raw_client

pytestmark = pytest.mark.slow


async def test_a_topic_is_unknown_only_while_the_broker_can_confirm_that(tmp_path):
    async with KafkaCluster(tmp_path) as cluster, raw_client(cluster.kafka_address(cluster.nodes[3])) as raw:
        node, admin = cluster.nodes[3], (await cluster.client()).admin
        await admin.create_topics(["old"])
        await admin.demote_broker(3)
        connection = await cluster.open(node, 30)

        async def kafka(*topics):
            return (await raw.call(MetadataRequest(list(topics), allow_auto_topic_creation=False))).topics

        async def has_code(code):
            found = await kafka(MetadataRequestTopic(name="old"), MetadataRequestTopic(name="absent"))
            return {topic.name: topic.error_code for topic in found} == {"old": 0, "absent": code}

        def native(api, request):
            return connection.call(api, request, api.response, timeout=30)

        await cluster.until(lambda: has_code(Code.UNKNOWN_TOPIC_OR_PARTITION), "the demoted broker is sure")
        with pytest.raises(UnknownTopic):
            await admin.describe_topics(["absent"])

        for other in cluster.others(node):
            await other.kill()
        await cluster.until(lambda: has_code(Code.LEADER_NOT_AVAILABLE), "the broker is unsure")
        (old,) = await kafka(MetadataRequestTopic(name="old"))
        later, earlier = (MetadataRequestTopic(old.topic_id[:8] + index.to_bytes(8)) for index in (10**6, 1))
        assert [it.error_code for it in await kafka(later, earlier)] == [
            Code.LEADER_NOT_AVAILABLE,
            Code.UNKNOWN_TOPIC_ID,
        ]
        for api, request in (
            (apis.METADATA, m.MetadataRequest),
            (apis.DESCRIBE_TOPICS, m.DescribeTopicsRequest),
            (apis.DESCRIBE_PARTITIONS, c.DescribePartitionsRequest),
        ):
            await native(api, request(["old"]))
            with pytest.raises(NotReady, match="may be behind"):
                await native(api, request(["absent"]))
        connection.abort()
