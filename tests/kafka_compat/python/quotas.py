"""confluent-kafka producers under a byte quota that is set through AlterClientQuotas."""

from __future__ import annotations

import asyncio
import sys

from confluent_kafka import Consumer, Producer, TopicPartition

from flyq.kafka.tables import quotas as q
from tests.kafka_compat.raw.probe import Probe, main
from tests.kafka_compat.results import report

RATE, RECORDS, SIZE = 100_000, 1_500, 1_000
"""Kafka averages over ten seconds, so it throttles only after ten times the rate."""


def transfer(address: str, name: str) -> dict[str, object]:
    """Produce to the topic `name` with that client id, which ends with the value of acks, and read the topic."""
    throttles, errors = [], []
    settings = {"bootstrap.servers": address, "client.id": name}
    acks = name.rpartition("-")[2]
    producer = Producer(settings | {"acks": acks, "batch.size": 50 * SIZE, "throttle_cb": throttles.append})
    for number in range(RECORDS):
        producer.produce(name, str(number).ljust(SIZE), on_delivery=lambda error, _: errors.append(error))
    producer.flush()
    with Consumer(settings | {"group.id": name}) as consumer:
        consumer.assign([TopicPartition(name, 0, 0)])
        stored = [int(record.value()) for record in consumer.consume(RECORDS, 120)]
        _, end = consumer.get_watermark_offsets(TopicPartition(name, 0))
    return {
        "delivered": errors.count(None),
        "end offset": end,
        "in order": stored == list(range(RECORDS)),
        "throttle time reported": any(event.throttle_time for event in throttles),
    }


async def produce_under_a_quota(probe: Probe) -> None:
    names = {}
    for acks in ("0", "all"):
        name, _ = await probe.topic(f"acks-{acks}")
        names[acks] = name
        change = q.EntityChanges([q.EntityPart("client-id", name)], [q.QuotaChange("producer_byte_rate", RATE)])
        await probe.step(f"acks={acks}: set the quota", q.AlterClientQuotasRequest([change]))
        query = q.DescribeClientQuotasRequest([q.FilterComponent("client-id", 0, name)])
        await probe.until(query, lambda response: response.entries)
    found = await asyncio.gather(*(asyncio.to_thread(transfer, sys.argv[1], name) for name in names.values()))
    for acks, results in zip(names, found, strict=True):
        for step, result in results.items():
            report(f"acks={acks}: {step}", result)


main(produce_under_a_quota)
