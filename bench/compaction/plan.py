"""The rows to measure and the targets that compare them."""

from __future__ import annotations

from typing import NamedTuple

from bench.headline.plan import Row, Setup, Target


class Shape(NamedTuple):
    """The number of distinct keys, and how their records are batched."""

    keys: int
    batch_records: int
    compression: str = "none"


SHAPES = {"keyed": Shape(2_000_000, 100), "single": Shape(50_000, 1), "zstd": Shape(500_000, 100, "zstd")}
BACKGROUND_RATE = 60_000
"""The records per second that the compacted topic receives while another topic's delivery time is measured."""

COMPACT = Row(Setup(partitions=1, shape="keyed"), "compact", "flyq", "confluent")
COMPACT_SINGLE = COMPACT._replace(setup=Setup(partitions=1, shape="single"))
COMPACT_ZSTD = COMPACT._replace(setup=Setup(partitions=1, shape="zstd"))
SUSTAINED = COMPACT._replace(action="sustained")
PEAK = COMPACT._replace(action="peak")
DELIVERY = COMPACT._replace(action="delivery")
ACTIONS = (COMPACT.action, SUSTAINED.action, PEAK.action, DELIVERY.action)

COST = "Broker CPU time per record, against Kafka"
LOAD = "While a compacted topic is written"
SECTIONS = (COST, LOAD)


def _on_kafka(row: Row) -> Row:
    return row._replace(system="kafka")


TARGETS = [
    Target(COST, "100 records per batch", COMPACT, _on_kafka(COMPACT), 0.9, "broker_cpu"),
    Target(COST, "one record per batch", COMPACT_SINGLE, _on_kafka(COMPACT_SINGLE), 2, "broker_cpu"),
    Target(COST, "zstd", COMPACT_ZSTD, _on_kafka(COMPACT_ZSTD), None, "broker_cpu"),
    Target(LOAD, "sustained / peak write rate", SUSTAINED, PEAK, 0.4),
    Target(LOAD, "another topic's delivery time / Kafka", DELIVERY, _on_kafka(DELIVERY), 1.5, "p99"),
]
