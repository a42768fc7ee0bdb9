"""Mistakes that mypy must reject. With --strict, an ignore comment that suppresses nothing is an error."""

import flyq
from flyq import codecs
from flyq.testing import FlyqBroker, FlyqCluster, LocalCluster

TP = flyq.TopicPartition("orders", 0)


class MisspelledListener:
    def on_partition_assigned(self, partitions: list[flyq.TopicPartition]) -> None: ...


async def producers_and_consumers(client: flyq.Client) -> None:
    client.producer(acks="some")  # type: ignore[arg-type]
    client.producer(compression="zip")  # type: ignore[arg-type]
    await client.producer().send("orders", "text")  # type: ignore[arg-type]
    await client.producer(value_serializer=codecs.text()).send("orders", b"bytes")  # type: ignore[arg-type]
    client.consumer("orders", auto_offset_reset="erliest")  # type: ignore[call-overload]
    client.consumer("orders", group_id="billing", auto_offset_reset="erliest")  # type: ignore[call-overload]
    client.consumer("orders", group="billing")  # type: ignore[call-overload]
    client.consumer("orders", group_id="billing", listener=MisspelledListener())  # type: ignore[call-overload]
    await client.consumer("orders").subscribe("payments")  # type: ignore[attr-defined]
    await client.consumer("orders", group_id="billing").run(print, ordering="keys")  # type: ignore[arg-type]


async def administration(admin: flyq.Admin) -> None:
    await admin.create_topics({"orders": {"num_partitons": "six"}})  # type: ignore[dict-item]
    await admin.create_topics({"orders": {"num_partitons": 6}})  # type: ignore[dict-item]
    await admin.create_topics({"orders": {"num_partitions": "six"}})  # type: ignore[dict-item]
    await admin.create_topics({"orders": 6})  # type: ignore[dict-item]
    await admin.create_topics({"orders": {"configs": {"retention": "7d"}}})  # type: ignore[dict-item]
    await admin.alter_topics({"orders": {"configs": {"retention.ms": "7d"}}})  # type: ignore[typeddict-unknown-key]
    await admin.alter_configs("orders", {"retention.msec": 1})  # type: ignore[arg-type]
    await admin.alter_configs("orders", {"cleanup.policy": "compacted"})  # type: ignore[arg-type]
    await admin.alter_cluster_configs({"flush.policy": "always"})  # type: ignore[arg-type]
    await admin.alter_group("billing", {"session.timeout": 20_000})  # type: ignore[arg-type]
    await admin.alter_quota("User:ann", {"bytes_per_second": 1024})  # type: ignore[arg-type]
    await admin.list_offsets({TP: "newest"})  # type: ignore[dict-item]


def synchronous(client: flyq.sync.Client) -> None:
    client.producer(compression="zip")  # type: ignore[arg-type]
    client.consumer("orders", auto_offset_reset="erliest")  # type: ignore[arg-type]
    client.consumer("orders", group_id="billing", listener=print)  # type: ignore[arg-type]
    client.consumer("orders", group_id="billing").run(print, ordering="keys")  # type: ignore[arg-type]
    client.admin.create_topics({"orders": {"num_partitons": "six"}})  # type: ignore[dict-item]


def on_state(event: flyq.StateEvent) -> bool:
    return event.kind == "disconected"  # type: ignore[comparison-overlap]


def variables() -> tuple[flyq.ProducerOptions, flyq.ConsumerOptions, flyq.ClientOptions]:
    return (
        {"compression": "zip"},  # type: ignore[typeddict-item]
        {"auto_offset_reset": "erliest"},  # type: ignore[typeddict-item]
        {"username": "ann"},  # type: ignore[typeddict-unknown-key]
    )


async def helpers(broker: FlyqBroker, cluster: FlyqCluster, local: LocalCluster) -> None:
    broker.create_topic("orders", configs={"cleanup": "compact"})  # type: ignore[arg-type]
    broker.send("orders", b"v", key="text")  # type: ignore[arg-type]
    cluster.send("orders", b"v", header={"trace": b"1"})  # type: ignore[call-arg]
    await broker.aio.send("orders", b"v", partition="0")  # type: ignore[arg-type]
    local.connect("test", request_timeout=1)  # type: ignore[call-arg]
