"""The responses of a healthy cluster, which tests of `doctor` change."""

from __future__ import annotations

from typing import Any

from flyq.cli.doctor.folding import folded
from flyq.health.checks import brokers, groups
from flyq.health.facts import Probe
from flyq.health.report import DOCTOR, report
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.version import __version__

NOW = 1_800_000_000_000
GIB = 1024**3


def findings(facts, *checks):
    """Return the rows of `doctor`, by default for all its checks."""
    return list(folded(report(facts, DOCTOR._replace(checks=checks or DOCTOR.checks)).findings))


def of_brokers(facts):
    return findings(facts, brokers.state, brokers.notices, brokers.slowness, brokers.machines)


def group_lag(facts):
    return findings(facts, groups.lag)


def about(**changes: Any) -> b.DescribeBrokerResponse:
    fields: dict[str, Any] = {
        "broker_id": 1, "cluster_id": "c", "version": "0.1.0", "wall_ms": NOW, "filesystem": "ext4",
        "disk_free": 50 * GIB, "disk_total": 100 * GIB, "open_files": 50, "open_files_limit": 1000,
    }  # fmt: skip
    return b.DescribeBrokerResponse(**{**fields, "accelerator": True, **changes})


def cluster(*members: c.BrokerDescription, **changes: Any) -> c.DescribeClusterResponse:
    return c.DescribeClusterResponse("c", 5, changes.pop("controller", 1), list(members), **changes)


def at(number: int, **changes: Any) -> c.BrokerDescription:
    return c.BrokerDescription(number, "h", 7170 + number, **changes)


def successful_probe(broker: int, address: str = "h:7171", cluster_id: str = "c", **changes: Any) -> Probe:
    return Probe(
        address, broker_id=broker, cluster_id=cluster_id, version=changes.pop("version", __version__), **changes
    )


def node(number: int, role: str = "follower", voters: int = 3, **changes: Any) -> c.DescribeRaftResponse:
    fields = {"commit": 100, "applied": 100, **changes}
    listed = [c.VoterInfo(n) for n in range(1, voters + 1)]
    return c.DescribeRaftResponse(number, role, 7, 1, voters=listed, has_lease=role == "leader", **fields)


def partition(number: int, *problems: str) -> c.PartitionDescription:
    make_facts = [c.Problem(kind, f"why {kind}") for kind in problems]
    return c.PartitionDescription("t", 1, number, None, 1, 1, [1], [1], problems=make_facts)
