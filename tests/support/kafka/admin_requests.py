"""Kafka requests about settings, groups and the quorum."""

from __future__ import annotations

from typing import Any

from flyq.kafka.tables import configs as c
from flyq.kafka.tables import groups as g
from flyq.kafka.tables import quorum as q
from flyq.metadata.image.consumer_protocol import encode_subscription
from tests.support.kafka.listener import RawClient

JOIN = g.JoinGroupRequest(
    "g", 60_000, 60_000, "", None, "consumer", [g.JoinProtocol("range", encode_subscription(["t"]))]
)
QUORUM = q.DescribeQuorumRequest([q.TopicQuery("__cluster_metadata", [q.PartitionQuery(0)])])


def codes(results: Any) -> list[int]:
    return [result.error_code for result in results]


async def alter(raw: RawClient, kind: int, name: str, *changes: tuple[str, int, str | None], dry: bool = False) -> int:
    resource = c.ResourceChanges(kind, name, [c.ConfigChange(*change) for change in changes])
    return (await raw.call(c.IncrementalAlterConfigsRequest([resource], dry))).responses[0].error_code


async def values(raw: RawClient, kind: int, name: str, source: int | None = None) -> dict[str, str]:
    [result] = (await raw.call(c.DescribeConfigsRequest([c.ConfigQuery(kind, name)], True, True))).results
    return {entry.name: entry.value for entry in result.configs if source in (None, entry.config_source)}
