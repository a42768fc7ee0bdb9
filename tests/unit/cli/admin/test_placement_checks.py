"""What commands that move replicas or votes say about the result."""

from unittest.mock import AsyncMock

import pytest

from flyq.cli.admin.placement_checks import warn_of_losses
from flyq.client.admin.reassignments import Reassignment
from flyq.model.errors import NotAuthorized
from flyq.model.messages.cluster import BrokerDescription, DescribeClusterResponse, EndpointInfo
from flyq.model.messages.core import ConfigValue, PartitionInfo, TopicDescription

NO_RACKS = [""] * 4


def admin_of(racks, replicas, topics=1):
    brokers = [BrokerDescription(broker, "h", 1, rack, voter=broker <= 3) for broker, rack in enumerate(racks, 1)]
    configs, partition = {"min.insync.replicas": ConfigValue("2", "default")}, PartitionInfo(0, 1, 1, replicas, [1])
    admin = AsyncMock()
    admin.describe_cluster.return_value = DescribeClusterResponse("c", 1, 1, brokers, topics=topics)
    admin.describe_topics.return_value = {"t": TopicDescription(name="t", configs=configs, partitions=[partition])}
    return admin


@pytest.mark.parametrize(
    ("racks", "original", "target", "voters", "expected"),
    [
        ("abca", [1, 2, 3], [4, 2, 3], [2, 3, 4], ""),
        ("aaaa", [1, 2, 3], [1, 2, 4], None, ""),
        (NO_RACKS, [1], [2], None, ""),
        ("abca", [1, 2, 3], [1, 2, 4], None, "no longer survives the loss of rack a, which would stop acks=all writes"),
        ("abca", [1], [1], [1, 2, 4], "no longer survives the loss of rack a, which would stop the metadata quorum"),
        ("aabb", [1], [3], None, "still does not survive the loss of rack a"),
        (NO_RACKS, [1, 2, 3], [1], None, "loss of broker 1, which would stop reads and writes of t-0"),
        (NO_RACKS, [1], [1], [1, 2], "loss of broker 1 or 2, which would stop the metadata quorum"),
    ],
)
async def test_the_losses_that_a_result_does_not_survive(capsys, racks, original, target, voters, expected):
    await warn_of_losses(admin_of(racks, original), [Reassignment("t", 0, original, target)], voters=voters)
    out, err = capsys.readouterr()
    assert not out and expected in err and err.count("\n") == bool(expected)


@pytest.mark.parametrize(
    ("hosts", "change", "expected"),
    [
        ("abca", {"moves": [Reassignment("t", 0, [1, 2, 3], [1, 2, 4])]}, "no longer survives the loss of host a"),
        ("abca", {"voters": [1, 2, 4]}, "loss of host a, which would stop the metadata quorum"),
        ("abcd", {"new_hosts": {2: "a"}}, "no longer survives the loss of host a"),
        ("aabc", {}, "still does not survive the loss of host a"),
        ("abca", {}, ""),
        ("aaaa", {}, ""),
    ],
)
async def test_without_racks_a_shared_host_counts_as_one(capsys, hosts, change, expected):
    admin = admin_of(NO_RACKS, [1, 2, 3])
    for broker, host in zip(admin.describe_cluster.return_value.brokers, hosts, strict=True):
        broker.endpoints["peer"] = EndpointInfo(host, broker.broker_id)
    await warn_of_losses(admin, **change)
    err = capsys.readouterr().err
    assert expected in err and err.count("\n") == bool(expected)


async def test_missing_permissions_are_named_and_fail_nothing(capsys):
    admin = admin_of("abc", [1, 2, 3], topics=3)
    await warn_of_losses(admin)
    assert "not checked: which losses 2 topic(s) survive" in capsys.readouterr().err
    admin.describe_cluster.side_effect = NotAuthorized("denied")
    await warn_of_losses(admin)
    assert capsys.readouterr().err == "not checked: which losses the result survives: denied\n"
