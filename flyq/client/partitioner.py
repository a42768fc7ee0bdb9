"""The producer's partitioners. They are defined in `flyq.records` because the HTTP API uses them too."""

from flyq.records.partitioner import (
    DEFAULT_PARTITIONER,
    PARTITIONERS,
    KeyHash,
    Partitioner,
    PartitionerFactory,
    RoundRobin,
    StickyKeyHash,
)

__all__ = [
    "DEFAULT_PARTITIONER",
    "PARTITIONERS",
    "KeyHash",
    "Partitioner",
    "PartitionerFactory",
    "RoundRobin",
    "StickyKeyHash",
]
