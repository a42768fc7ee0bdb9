"""The findings of `flyq doctor` for racks."""

from __future__ import annotations

import pytest

from flyq.health.checks.racks import placement
from flyq.health.facts import Facts
from flyq.model.messages.cluster import BrokerDescription, DescribeClusterResponse, EndpointInfo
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
    assert_findings(brokers, replicas, min_insync, expected)


@pytest.mark.parametrize(
    ("hosts", "racks", "replicas", "expected"),
    [
        ("x y z x", "----", [1, 4, 2], ["info racks", "info host x: losing it would stop acks=all writes to t-0"]),
        ("x y z x", "aaaa", [1, 4, 2], ["info host x: losing it"]),
        ("x y z x", "----", [1, 2, 3], ["info racks"]),
        ("x y z x", "abca", [1, 4, 2], ["warning rack a"]),
        ("x x y", "---", [1], ["info host x: holds 2 of the 3 voters"]),
        ("x x x", "---", [1, 2, 3], []),
        ("localhost 127.0.0.1 127.0.0.1", "---", [1, 2, 3], []),
        ("127.0.0.1 127.0.0.2 127.0.0.3", "---", [1, 2, 3], []),
        ("flyq-0.flyq flyq-1.flyq", "--", [1, 2], []),
    ],
)
def test_shared_hosts(hosts: str, racks: str, replicas: list[int], expected: list[str]) -> None:
    """Brokers 1 and 2 advertise one name, which does not put them on one host."""
    brokers = []
    for n, (host, rack) in enumerate(zip(hosts.split(), racks, strict=True), 1):
        endpoints = {"client": (client := EndpointInfo(f"proxy-{n > 2}", n)), "peer": EndpointInfo(host, n)}
        brokers.append(BrokerDescription(n, client.host, n, rack.strip("-"), voter=n <= 3, endpoints=endpoints))
    assert_findings(brokers, replicas, 2, expected)


def assert_findings(
    brokers: list[BrokerDescription], replicas: list[int], min_insync: int, expected: list[str]
) -> None:
    configs = {"min.insync.replicas": ConfigValue(str(min_insync), "topic")}
    topic = TopicDescription(name="t", configs=configs, partitions=[PartitionInfo(0, 1, 0, replicas, replicas)])
    findings = placement(Facts(cluster=DescribeClusterResponse("c", 1, 1, brokers), topics=[topic]))
    for finding, start in zip(findings, expected, strict=True):
        assert f"{finding.severity} {finding.what}: {finding.seen}".startswith(start)
