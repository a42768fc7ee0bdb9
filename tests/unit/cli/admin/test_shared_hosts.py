"""What `cluster init` and `brokers add` say about brokers that share a host."""

import pytest

from flyq.app.offline.config_file import ConfigFile
from flyq.cli.admin.membership import locations, steps_after_adding
from flyq.cli.root import run
from flyq.health.hosts import sharing_warnings
from flyq.model.messages.cluster import BrokerDescription, DescribeClusterResponse, EndpointInfo


def by_id(letters):
    return {broker: letter.strip("-") for broker, letter in enumerate(letters, 1)}


def running(hosts, voters=3):
    brokers = [
        BrokerDescription(broker, "proxy", broker, voter=broker <= voters, endpoints={"peer": EndpointInfo(host, 1)})
        for broker, host in by_id(hosts).items()
    ]
    return DescribeClusterResponse("c", 1, 1, brokers)


@pytest.mark.parametrize(
    ("hosts", "racks", "warns"),
    [
        ("xyzx", "----", True),
        ("xyzx", "---a", True),
        ("xyzx", "abc-", True),
        ("xyzx", "abcd", True),
        ("xyzx", "aaaa", True),
        ("xyzx", "abca", False),
        ("xyzx", "a--a", False),
        ("xxxx", "----", False),
        ("wxyz", "----", False),
    ],
)
def test_a_shared_host_needs_a_rack_that_sets_it_apart(hosts, racks, warns):
    warnings = list(sharing_warnings(by_id(racks), by_id(hosts)))
    assert ["on host x (brokers 1,4)" in warning for warning in warnings] == [True] * warns


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("1@x,2@x,3@x", []),
        ("1@x,2@y,3@z", []),
        ("1@x,2@x,3@y", ["loss of host 'x'", "several replicas on host x"]),
        ("1@x,2@y,3@z,4@x,5@y", ["on host x (brokers 1,4) or y (brokers 2,5)"]),
        ("1@x,2@y,3@z,4@x,5@y --rack a,b,c,a,b", []),
    ],
)
def test_init_warns_and_succeeds(arguments, expected, tmp_path, capsys):
    assert run(["admin", "cluster", "init", "--dry-run", "--dir", str(tmp_path), "--brokers", *arguments.split()]) == 0
    warnings = [line for line in capsys.readouterr().err.splitlines() if "warning" in line]
    for warning, text in zip(warnings, expected, strict=True):
        assert text in warning


@pytest.mark.parametrize(
    ("hosts", "voters", "advised", "warns"),
    [("xxyz", 1, "1,3,4", False), ("xxyz", 3, "1,3,4", False), ("xyzx", 3, "", False), ("xxyy", 3, "", True),
     ("xxxx", 3, "", False)],
)  # fmt: skip
def test_the_advised_voters_are_on_distinct_hosts(hosts, voters, advised, warns):
    steps = steps_after_adding(running(hosts[:3], voters), 4, {}, by_id(hosts))
    assert steps.partition("voters set ")[2].partition("\n")[0] == advised
    assert ("does not survive the loss of host 'x'" in steps) == warns


def test_brokers_that_have_not_started_count_and_removed_ones_do_not(tmp_path):
    arguments = ["--brokers", "1@old,2@x,3@x,4@y,5@y", "--rack", "a,b,c,d,e", "--cluster-id", "c"]
    assert run(["admin", "cluster", "init", "--dir", str(tmp_path), *arguments]) == 0
    cluster = running("x")
    cluster.unregistered.append(2)
    racks, hosts = locations(str(tmp_path), cluster, ConfigFile.read(f"{tmp_path}/5/flyq.toml"))
    assert (racks, hosts) == ({1: "", 2: "b", 5: "e"}, {1: "x", 2: "x", 5: "y"})
