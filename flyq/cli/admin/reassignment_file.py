"""The reassignment JSON of Kafka's `kafka-reassign-partitions`. No I/O.

{"version": 1, "partitions": [{"topic": "orders", "partition": 0, "replicas": [3, 1], "log_dirs": ["any", "any"]}]}
"""

from __future__ import annotations

from typing import Any

from flyq.cli.common.documents import check_extra_keys
from flyq.model.errors import InvalidName, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.inputs.documents import integer, parse_json, table, wrong_type
from flyq.model.names import check_topic_name

_MAX_INT32 = 2**31 - 1


def parse_reassignments(data: bytes, path: str) -> dict[TopicPartition, list[int]]:
    """Return each partition's replicas. Raises `UsageError`."""
    document = table(parse_json(data, path), path)
    if document.get("version") not in (None, 1, "1"):
        raise UsageError(f"{path}: only version 1 is supported")
    entries = document.get("partitions")
    if not isinstance(entries, list) or not entries:
        hint = "; to spread topics over the brokers, use `flyq admin cluster rebalance`" if "topics" in document else ""
        raise UsageError(f'{path} needs a list "partitions" with at least one entry{hint}')
    targets: dict[TopicPartition, list[int]] = {}
    for number, entry in enumerate(entries, 1):
        try:
            partition, replicas = _target(table(entry, "the entry"))
            if partition in targets:
                raise UsageError(f"{partition} is listed twice")
        except (UsageError, InvalidName) as error:
            raise UsageError(f"{path}: partitions entry {number}: {error.message}") from None
        targets[partition] = replicas
    check_extra_keys([document], ("version", "partitions"), path)
    check_extra_keys(entries, ("topic", "partition", "replicas", "log_dirs"), f"an entry of {path}")
    return targets


def _target(entry: dict[str, Any]) -> tuple[TopicPartition, list[int]]:
    for key in "topic", "partition", "replicas":
        if key not in entry:
            raise UsageError(f"{key} is missing")
    if not isinstance(entry["topic"], str):
        raise wrong_type("topic", "text", entry["topic"])
    partition = TopicPartition(
        check_topic_name(entry["topic"]), integer(entry["partition"], "partition", 0, _MAX_INT32)
    )
    if not isinstance(entry["replicas"], list) or not entry["replicas"]:
        raise UsageError(f"the replicas of {partition} must be a list of at least one broker id")
    replicas = [integer(broker, f"a replica of {partition}", 0, _MAX_INT32) for broker in entry["replicas"]]
    if len(set(replicas)) < len(replicas):
        raise UsageError(f"the replicas of {partition} name a broker twice")
    if entry.get("log_dirs") not in (None, ["any"] * len(replicas)):
        raise UsageError(f'the log_dirs of {partition} must be "any" for each replica: a broker has one data directory')
    return partition, replicas
