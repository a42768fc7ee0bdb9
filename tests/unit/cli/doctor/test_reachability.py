"""`flyq doctor` tells a broker that is down from one that is unreachable from here, and both from a denial."""

from __future__ import annotations

import socket
from typing import Any

import pytest

from flyq.cli.doctor import probes
from flyq.client.cluster.bootstrap import Address
from flyq.health import codes
from flyq.health.checks.permissions import not_permitted
from flyq.health.codes import ERROR, INFO, WARNING
from flyq.health.facts import BrokerFacts, Cause, Facts, Probe
from flyq.health.finding import Finding
from tests.support.cli.doctor import about, at, cluster, findings, node, partition, successful_probe
from tests.support.network.closed_port import CLOSED_ADDRESS


def without(*brokers: int, fenced: bool = False, controller: int | None = 1, **failure: Any) -> Facts:
    """Three voters, of which `brokers` could not be reached."""
    others = [n for n in (1, 2, 3) if n not in brokers]
    return Facts(
        bootstrap=[successful_probe(others[0])],
        advertised=[Probe(f"host{n}:7171", n, error="why", **failure) for n in brokers],
        cluster=cluster(*(at(n, fenced=fenced and n in brokers) for n in (1, 2, 3)), controller=controller),
        brokers={n: BrokerFacts(error="why") for n in brokers},
        raft={n: node(n, "leader" if n == controller else "follower") for n in others},
    )


def problems(facts: Facts) -> dict[str, Finding]:
    return {finding.code: finding for finding in findings(facts) if finding.is_problem}


@pytest.mark.parametrize("brokers", [(1,), (3,), (1, 2), (2, 3)])
def test_brokers_that_the_cluster_sees_alive_are_no_outage(brokers: tuple[int, ...]) -> None:
    found = problems(without(*brokers))
    assert {code: finding.severity for code, finding in found.items()} == {
        codes.ADVERTISED_UNREACHABLE: ERROR, codes.BROKER_UNREACHABLE: WARNING, codes.VOTER_MISSING: WARNING,
    }  # fmt: skip
    assert all("unreachable from here" in it.seen and "start" not in it.advice for it in found.values())


def test_a_fenced_broker_is_down() -> None:
    found = problems(without(3, fenced=True))
    assert found[codes.BROKER_UNREACHABLE].seen.startswith("down, ")
    assert found[codes.ADVERTISED_UNREACHABLE].advice.startswith("start the broker; if its machine is lost")
    assert "one more failure loses the quorum" in found[codes.VOTER_MISSING].seen


def test_without_a_controller_the_cluster_cannot_tell() -> None:
    found = problems(without(2, 3, controller=None))
    assert found[codes.BROKER_UNREACHABLE].seen.startswith("down or unreachable from here")
    assert {codes.NO_CONTROLLER, codes.QUORUM} <= set(found)


def test_an_isolated_broker_does_not_outweigh_a_controller_that_responds() -> None:
    facts = without()
    facts.cluster.controller = None
    assert codes.NO_CONTROLLER not in problems(facts)


@pytest.mark.parametrize(
    ("failure", "advice"),
    [
        ({"cause": Cause.NAME_RESOLUTION}, "correct the name host3, or add it to DNS"),
        ({"cause": Cause.REFUSED}, "check what it listens on"),
        ({"cause": Cause.TIMEOUT, "timed_out": True}, "check firewalls"),
        ({"cause": Cause.CERTIFICATE_NAME}, "--name host3"),
        ({"cause": Cause.CERTIFICATE_REJECTED}, "client.authority"),
        ({"cause": Cause.CREDENTIALS_REFUSED}, "client certificate"),
    ],
)
def test_each_cause_has_its_own_advice(failure: dict[str, Any], advice: str) -> None:
    finding = problems(without(3, **failure))[codes.ADVERTISED_UNREACHABLE]
    assert finding.what == "broker 3 at host3:7171"
    assert advice in finding.advice


@pytest.mark.parametrize("same_machine", [False, True])
def test_a_loopback_address_is_the_cause_only_from_another_machine(same_machine: bool) -> None:
    facts = without(3, cause=Cause.REFUSED, loopback=True)
    facts.bootstrap[0].loopback = same_machine
    assert ("loopback" in problems(facts)[codes.ADVERTISED_UNREACHABLE].seen) != same_machine


@pytest.mark.parametrize(("count", "severity"), [(1, INFO), (3, WARNING)])
def test_a_broker_that_listens_only_on_loopback(count: int, severity: str) -> None:
    facts = Facts(brokers={n: BrokerFacts(about()) for n in range(1, count + 1)})
    facts.brokers[1].about.address_warnings = ["only 127.0.1.1"]
    [finding] = [finding for finding in findings(facts) if finding.code == codes.ADVERTISED_UNREACHABLE]
    assert (finding.severity, finding.what, finding.seen) == (severity, "addresses of broker 1", "only 127.0.1.1")


def test_nothing_is_said_about_the_version_of_an_unreachable_broker() -> None:
    seen = {finding.what: finding.seen for finding in findings(without(3))}
    assert seen["versions"].endswith(" on broker 1") and seen["cluster id"] == "c on broker 1"


async def test_a_probe_finds_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    host, _, port = CLOSED_ADDRESS.rpartition(":")
    refused = await probes.probe(Address(host, int(port)), 60)
    assert (refused.cause, refused.loopback) == (Cause.REFUSED, True)

    async def look_up(host: str, port: int) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(probes, "look_up", look_up)
    unresolved = await probes.probe(Address("nowhere.invalid", 7171), 60)
    assert unresolved.cause is Cause.NAME_RESOLUTION
    assert unresolved.error == "nowhere.invalid:7171: cannot resolve the name: Name or service not known"


@pytest.mark.parametrize(
    ("denial", "command"),
    [
        ("User:shop may not describe cluster c", "flyq admin acls create User:shop -o describe --cluster"),
        ("User:shop may not read topic orders", "flyq admin acls create User:shop -o read --topic orders"),
        ("this token of User:shop may not describe cluster c", ""),  # no ACL widens a token's scopes
    ],
)
def test_a_missing_permission_is_reported_once(denial: str, command: str) -> None:
    facts = Facts(brokers={1: BrokerFacts(error=denial)})
    facts.record_failure("cluster", denial, is_denial=True)
    facts.record_failure("diagnostics", denial, 1, is_denial=True)
    [finding] = [finding for finding in findings(facts) if finding.is_problem]
    assert finding.seen.startswith(f"not permitted: {denial}; not checked: cluster, diagnostics; so it is unknown")
    assert finding.advice.partition(", or run ")[2] == command


def test_the_problems_of_hidden_topics_are_counted() -> None:
    facts = Facts(cluster=cluster(at(1), leaderless=3), hidden_topics=1, partitions=[partition(0, codes.LEADERLESS)])
    hidden = "2 partition(s) of topics that you may not describe are leaderless"
    assert hidden in [finding.seen for finding in findings(facts) if finding.severity == ERROR]
    facts.partitions = []
    assert "all replicas in sync" not in str(findings(facts))


@pytest.mark.parametrize(
    ("denial", "fails"),
    [
        ("User:cron may not read topic orders", False),
        ("this token of User:cron may not describe_configs cluster flyq", False),
        ("User:cron may not describe group billing", True),
        ("wrong user or password", True),
    ],
)
def test_only_a_check_that_needs_more_than_describe_is_skipped_without_a_problem(denial: str, fails: bool) -> None:
    [finding] = not_permitted(Facts(denied={denial: {"a check"}}))
    assert finding.is_problem == fails


def test_no_denial_is_only_information_if_the_cluster_was_not_checked() -> None:
    [finding] = not_permitted(Facts(denied={"User:cron may not read topic orders": {"cluster"}}))
    assert finding.is_problem
