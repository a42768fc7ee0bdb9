"""The findings of `flyq doctor` for racks."""

from __future__ import annotations

import pytest

from flyq.cli.doctor.facts import Facts
from flyq.cli.doctor.racks import placement
from flyq.model.messages.cluster import BrokerDescription, DescribeClusterResponse
from flyq.model.messages.core import ConfigValue, PartitionInfo, TopicDescription


@pytest.mark.parametrize(
    ("racks", "replicas", "min_insync", "expected"),
    [
        ("---", [1, 2, 3], 2, []),
        ("aaa", [1, 2, 3], 2, []),
        ("----", [1, 2, 3], 2, ["info racks: no broker has a rack"]),
        ("abc-", [1, 2, 3], 2, ["warning broker 4: no rack"]),
        ("abcabc", [1, 5, 6], 2, ["ok"]),
        ("abcabc", [1], 2, ["ok"]),
        ("abcabc", [1, 4, 2], 1, ["ok"]),
        ("abcabc", [1, 4, 2], 2, ["warning rack a: losing it would stop acks=all writes to t-0"]),
        ("abcabc", [2, 5], 1, ["warning rack b: losing it"]),
        ("aabbcc", [1, 3, 5], 2, ["warning rack a: holds 2 of the 3 voters"]),
    ],
)
def test_placement(racks: str, replicas: list[int], min_insync: int, expected: list[str]) -> None:
    brokers = [BrokerDescription(n, "h", 1, rack.strip("-"), voter=n <= 3) for n, rack in enumerate(racks, 1)]
    configs = {"min.insync.replicas": ConfigValue(str(min_insync), "topic")}
    topic = TopicDescription(name="t", configs=configs, partitions=[PartitionInfo(0, 1, 0, replicas, replicas)])
    findings = placement(Facts(cluster=DescribeClusterResponse("c", 1, 1, brokers), topics=[topic]))
    for finding, start in zip(findings, expected, strict=True):
        assert f"{finding.severity} {finding.what}: {finding.seen}".startswith(start)
