"""The findings of `flyq doctor` for the loss of each broker."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from flyq.health.checks.broker_loss import each_broker
from flyq.health.codes import INFO, OK, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding
from flyq.model.messages import cluster as c
from flyq.model.messages.core import ConfigValue, PartitionInfo, TopicDescription

PEER = {"peer": c.EndpointInfo("h", 7172)}
VOTERS = "run flyq admin raft voters set "
REBALANCE = "run flyq admin cluster rebalance --min-replication-factor 3 --wait"


def topic(replicas: list[int], isr: list[int] | None = None, min_insync: int = 2, **more: Any) -> TopicDescription:
    partition = PartitionInfo(0, replicas[0], 0, replicas, replicas if isr is None else isr, **more)
    configs = {"min.insync.replicas": ConfigValue(str(min_insync), "default")}
    return TopicDescription(name="t", configs=configs, partitions=[partition])


def make_facts(count: int, voters: int, *topics: TopicDescription, down: Sequence[int] = (), racks: str = "") -> Facts:
    brokers = [
        c.BrokerDescription(n, "h", 1, racks[n - 1 : n], fenced=n in down, voter=n <= voters, endpoints=PEER)
        for n in range(1, count + 1)
    ]
    return Facts(cluster=c.DescribeClusterResponse("c", 1, 1, brokers), topics=list(topics))


def verdicts(facts: Facts) -> dict[str, str]:
    return {finding.what.removeprefix("loss of broker "): finding.severity for finding in each_broker(facts)}


def first(facts: Facts) -> Finding:
    return next(each_broker(facts))


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (make_facts(3, 3, topic([1, 2, 3])), {"1 or 2 or 3": OK}),
        (make_facts(1, 1, topic([1])), {"1": INFO}),
        (make_facts(3, 1, topic([1, 2, 3])), {"1": WARNING, "2 or 3": OK}),
        (make_facts(3, 2), {"1": WARNING, "2": WARNING, "3": OK}),
        (make_facts(4, 3, down=[3]), {"1": WARNING, "2": WARNING, "4": OK}),
        (make_facts(5, 5, down=[5]), {"1 or 2 or 3 or 4": OK}),
        (make_facts(4, 4, down=[4]), {"1": WARNING, "2": WARNING, "3": WARNING}),
        (make_facts(3, 3, topic([2])), {"2": INFO, "1 or 3": OK}),
        (make_facts(3, 3, topic([1, 2])), {"1": INFO, "2": INFO, "3": OK}),
        (make_facts(3, 3, topic([1, 2], [1])), {"1": WARNING, "2 or 3": OK}),
        (make_facts(3, 1, topic([1, 2])), {"1": WARNING, "2": INFO, "3": OK}),
        (make_facts(3, 3, topic([1, 2], min_insync=1)), {"1 or 2 or 3": OK}),
        (make_facts(3, 3, topic([1, 2, 3], [2], min_insync=1)), {"2": WARNING, "1 or 3": OK}),
        (make_facts(3, 3, topic([1, 2, 3], [1, 3])), {"1": WARNING, "3": WARNING, "2": OK}),
        (make_facts(3, 3, topic([1, 2, 3], [1], adding=[2, 3])), {"1": INFO, "2 or 3": OK}),
    ],
)
def test_which_losses_the_cluster_survives(facts: Facts, expected: dict[str, str]) -> None:
    assert verdicts(facts) == expected


@pytest.mark.parametrize(
    ("facts", "seen", "advice"),
    [
        (make_facts(3, 1), "transactions and queues: it is the only voter", f"{VOTERS}1,2,3"),
        (make_facts(4, 1, racks="aabc"), "the only voter", f"{VOTERS}1,3,4"),
        (make_facts(4, 1, down=[2]), "the only voter", f"{VOTERS}1,3,4"),
        (make_facts(3, 1, down=[2]), "the only voter", f"start broker 2; then {VOTERS}1,2,3"),
        (make_facts(3, 3, down=[3]), "only 1 of the 3 voters would be left", "start broker 3"),
        (make_facts(3, 3, topic([1])), "it has the only in-sync replica of t-0", REBALANCE),
        (make_facts(3, 3, topic([1, 2])), "t-0 would fall below min.insync.replicas", REBALANCE),
        (make_facts(3, 3, topic([1, 2, 3], [1, 2])), "t-0 would fall below", "wait until broker 3 has caught up"),
        (
            make_facts(3, 3, topic([1], min_insync=3)),
            "the only in-sync replica",
            f"{REBALANCE}; then run flyq admin configs alter TOPIC -c min.insync.replicas=2, for topic t",
        ),
        (
            make_facts(2, 1, topic([1])),
            "the only voter; it has the only in-sync replica",
            f"run flyq admin brokers add 3@HOST3 --dir DIR; start broker 3; then {VOTERS}1,2,3; then {REBALANCE}",
        ),
    ],
)
def test_causes_and_steps(facts: Facts, seen: str, advice: str) -> None:
    assert seen in first(facts).seen
    assert first(facts).advice == advice


def test_a_standalone_broker_must_be_converted() -> None:
    facts = Facts(cluster=c.DescribeClusterResponse("c", 1, 7, [c.BrokerDescription(7, "h", 1)]))
    assert "cluster grow CONFIG --dir DIR --brokers 7@HOST7,8@HOST8,9@HOST9" in first(facts).advice
    assert "brokers add" not in first(facts).advice


def test_brokers_that_were_added_only_need_to_start() -> None:
    facts = make_facts(1, 1)
    facts.cluster.unregistered = [2, 3]
    assert first(facts).advice == f"start broker 2,3; then {VOTERS}1,2,3"


@pytest.mark.parametrize("status", [{"full": False}, {"writer_stalled": True}])
def test_a_running_voter_that_cannot_vote_does_not_count(status: dict[str, bool]) -> None:
    facts = make_facts(3, 3)
    facts.raft = {3: c.DescribeRaftResponse(3, "follower", 1, 1, 1, 1, **status)}
    assert verdicts(facts) == {"1": WARNING, "2": WARNING, "3": OK}


def test_a_voter_that_never_joined_does_not_count() -> None:
    facts = make_facts(2, 2)
    facts.raft = {1: c.DescribeRaftResponse(1, "leader", 1, 1, 1, 1, voters=[c.VoterInfo(n) for n in (1, 2, 3)])}
    assert [finding.advice for finding in each_broker(facts)] == ["start broker 3"] * 2


def test_nothing_is_promised_about_what_was_not_read() -> None:
    hidden, failed, leaderless = make_facts(3, 3), make_facts(3, 3), make_facts(3, 3)
    hidden.hidden_topics, failed.failed_checks, leaderless.cluster.controller = 1, {"topics": "timed out"}, None
    assert verdicts(hidden) == verdicts(failed) == {"1 or 2 or 3": INFO}
    assert verdicts(leaderless) == verdicts(Facts()) == {}
