"""Correct programs that mypy must accept, with the types that it must infer."""

import json
from datetime import timedelta
from typing import Any, Final, assert_type, cast

import flyq
from flyq import codecs
from flyq.testing import FlyqBroker

RESET: Final = "earliest"
CONFIGS: flyq.TopicConfigs = {"retention.ms": timedelta(days=7), "segment.bytes": "1GiB", "min.insync.replicas": "2"}
TOPIC: flyq.NewTopic = {"num_partitions": 6, "configs": CONFIGS}
CLIENT: flyq.ClientOptions = {"client_id": "shop", "ssl": True}
PRODUCER: flyq.ProducerOptions = {"compression": "zstd", "linger_ms": 5}
CONSUMER: flyq.ConsumerOptions = {"auto_offset_reset": RESET, "max_poll_records": 100}


class OnlyRevoked:
    async def on_partitions_revoked(self, revoked: list[flyq.TopicPartition]) -> None: ...


async def consumer_types(client: flyq.Client, group: str | None) -> None:
    assert_type(client.consumer("orders"), flyq.Consumer)
    assert_type(client.consumer("orders", group_id=group), flyq.Consumer)
    assert_type(client.consumer("orders", group_id=b"billing", listener=OnlyRevoked()), flyq.GroupConsumer)
    assert_type(client.consumer("orders", group_id="billing", listener=flyq.RebalanceListener()), flyq.GroupConsumer)
    async with client.consumer("orders", group_id="billing", value_deserializer=codecs.text(), **CONSUMER) as consumer:
        assert_type(consumer, flyq.GroupConsumer[bytes, str])
        await consumer.subscribe("orders", "payments")
        async for batch in consumer.batches():
            assert_type(batch, flyq.ConsumerBatch[bytes, str])


async def settings_in_variables(reset: flyq.AutoOffsetReset, loaded: dict[str, Any], text: dict[str, str]) -> None:
    client = flyq.connect("host", **CLIENT)
    assert_type(client.producer(**PRODUCER), flyq.Producer)
    assert_type(client.consumer("orders", **CONSUMER), flyq.Consumer)
    client.consumer("orders", auto_offset_reset=reset)
    client.consumer("orders", **loaded)
    await client.admin.create_topics({"orders": TOPIC, "payments": {**TOPIC, "num_partitions": 1}, "log": None})
    await client.admin.create_topics({name: {"num_partitions": 3} for name in text})
    await client.admin.create_topics(loaded)
    await client.admin.alter_topics({"orders": {"set": CONFIGS, "remove": ["segment.ms"]}})
    await client.admin.alter_configs("orders", json.loads("{}"))
    await client.admin.alter_configs("orders", cast(flyq.TopicConfigs, text))


async def topic_names(admin: flyq.Admin, names: dict[str, str]) -> None:
    await admin.create_topics(["orders"])
    await admin.create_topics(("orders", "payments"))
    await admin.create_topics({"orders"})
    await admin.create_topics(names.keys())
    await admin.create_topics(names.values())
    await admin.create_topics(name.lower() for name in names)


def synchronous(broker: FlyqBroker) -> None:
    broker.create_topic("orders", configs=CONFIGS)
    assert_type(broker.send("orders", b"v", key=b"k", headers={"trace": b"1"}), flyq.RecordMetadata)
    with flyq.sync.connect(broker.bootstrap_servers, **CLIENT) as client:
        client.admin.create_topics({"payments": TOPIC})
        client.admin.list_offsets({flyq.TopicPartition("orders", 0): "latest"})
        assert_type(client.producer(**PRODUCER), flyq.sync.Producer)
        client.consumer("orders", group_id="billing", **CONSUMER).subscribe("payments")
