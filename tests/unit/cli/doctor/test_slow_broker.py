"""Doctor's advice about a disk or a broker that has become slow."""

from __future__ import annotations

import pytest

from flyq.broker.monitoring.describe_broker import latency
from flyq.broker.monitoring.recent_metrics import RecentHistogram
from flyq.health.checks import partitions
from flyq.health.facts import BrokerFacts, Facts
from flyq.health.report import STRICT_DOCTOR
from flyq.model.messages.broker import LatencyInfo, NoticeInfo
from flyq.model.messages.cluster import EndpointInfo, FollowerInfo, PartitionDescription, Problem
from flyq.model.slow_broker import OPERATOR
from flyq.telemetry.cells import HistogramCell
from tests.support.cli.doctor import about, at, cluster, of_brokers


def findings(described, response):
    return list(of_brokers(Facts(0, "", cluster=cluster(described), brokers={1: BrokerFacts(about=response)})))


def test_recent_flushes_count_however_many_were_fast_before():
    cell = HistogramCell([0.005, 0.25, 0.5])
    recent = RecentHistogram(cell)
    for second, durations in enumerate([[0.001] * 8000] + [[0.5]] * 30):
        for seconds in durations:
            cell.observe(seconds)
        recent.tick(second)
    [advice] = findings(at(1), about(fsync=latency(cell), recent_fsync=latency(recent.read())))
    assert (advice.severity, advice.code) == ("warning", "slow-fsync")
    assert "mean 500 ms" in advice.seen
    recent.tick(60)
    assert latency(recent.read()).count == 0


def test_a_difference_from_the_remote_store_is_a_warning():
    notice = NoticeInfo("remote-comparison", "partitions differ from the remote store")
    [finding] = findings(at(1), about(notices=[notice]))
    assert (finding.severity, finding.code) == ("warning", "remote-comparison")


def test_a_demotion_by_an_operator_is_only_advice():
    advice, _ = findings(at(1, demoted=OPERATOR), about())
    assert (advice.severity, advice.code) == ("info", "broker-demoted")


def test_a_broker_that_only_the_others_find_slow_is_named_with_the_command_and_the_setting():
    advice, _ = findings(at(1, slow="cpu"), about())
    assert (advice.severity, advice.code, advice.what) == ("warning", "slow-broker", "broker 1")
    assert all(text in advice.seen for text in ("its CPU", "flyq admin brokers demote 1", "broker.auto_demote"))


@pytest.mark.parametrize(("field", "code"), [("fsync", "slow-fsync"), ("loop_lag", "event-loop-lag")])
def test_a_warning_ends_with_its_cause(field, code):
    def warnings(since_start, recent):
        response = about(**{field: since_start, f"recent_{field}": recent})
        return [finding.code for finding in findings(at(1), response) if finding.is_problem]

    slow, fast = LatencyInfo(200, 1000, 1000, 500_000), LatencyInfo(200, 1000, 1000, 1000)
    assert warnings(slow, slow) == warnings(slow, None) == [code]
    assert warnings(slow, fast) == warnings(slow, LatencyInfo()) == warnings(fast, slow) == []


@pytest.mark.parametrize(
    ("kind", "state", "expected"),
    [
        ("under-replicated", {"fenced": True}, "start broker 3"),
        ("under-replicated", {"fenced": True, "demoted": "operator"}, "start broker 3"),
        ("under-replicated", {}, "wait until broker 3 has caught up"),
        ("under-replicated", {"demoted": "operator"}, "once the demoted broker 3 is repaired, run flyq admin"),
        ("under-replicated", {"demoted": "automatic"}, "repair the slow broker 3, whose demotion then ends"),
        ("under-min-isr", {"demoted": "operator"}, "wait until broker 3 has caught up: acks=all is refused"),
    ],
)
def test_the_advice_for_a_missing_replica_follows_its_cause(kind, state, expected):
    described = PartitionDescription("t", 1, 0, 1, 1, 1, [1, 2, 3], [1, 2], problems=[Problem(kind, "")])
    (finding,) = partitions.problems(
        Facts(0, "", cluster=cluster(at(1), at(2), at(3, **state)), partitions=[described])
    )
    assert finding.advice.startswith(expected) and ";" not in finding.advice


def test_a_suspension_is_shown_and_is_advice_only_while_the_broker_is_slow():
    suspended = {"suspension": "cancelled", "suspension_ms": 90_000}
    advice, _ = findings(at(1, slow="disk", **suspended), about())
    assert "suspended for 1 m 30 s, because an operator" in advice.seen and "auto_demote" not in advice.seen
    shown, _ = findings(at(1, **suspended), about())
    assert "suspended for 1 m 30 s" in shown.seen and not STRICT_DOCTOR.fails(shown)


def demotion_notice(state, *followers, isr=(1, 2)):
    """Return the only finding about broker 3. Each of `followers` is its lag in records and milliseconds."""
    described = [
        PartitionDescription("t", 1, n, 1, 1, 1, [*isr, 3], [*isr], min_insync=2, followers=[follower])
        for n, follower in enumerate(FollowerInfo(3, lag_records=lag, caught_up_ms=ms) for lag, ms in followers)
    ]
    (finding,) = of_brokers(Facts(0, "", cluster=cluster(at(1), at(2), at(3, **state)), partitions=described))
    assert finding.severity == ("warning" if finding.code == "slow-broker" else "info")
    return finding.seen


@pytest.mark.parametrize("state", [{"demoted": "operator"}, {"demoted": "automatic", "slow": "network"}])
def test_a_demoted_broker_that_falls_behind_is_reported_with_the_cost_of_a_second_failure(state):
    seen = demotion_notice(state, (12_000, 90_000), (345, 3_000), (7, 20))
    assert "It is 12,345 records behind in 2 partitions, and has not caught up for 1 m 30 s" in seen
    assert "If another broker fails, 2 partitions can refuse writes" in seen and "demote 3 --cancel" in seen
    assert ("auto_demote = false" in seen) == (state["demoted"] == "automatic")


@pytest.mark.parametrize("follower", [(7, 20), (0, 90_000), (-1, -1)])
def test_a_demoted_broker_that_keeps_up_or_whose_lag_is_unknown_is_not_called_behind(follower):
    assert "behind" not in demotion_notice({"demoted": "operator"}, follower)


def test_a_partition_with_a_spare_replica_is_not_at_risk():
    seen = demotion_notice({"demoted": "operator"}, (1, 90_000), isr=(1, 2, 4))
    assert "1 record behind in 1 partition," in seen and "refuse" not in seen


def test_a_slow_host_is_named():
    pair = [at(number, slow="disk", endpoints={"peer": EndpointInfo("big", number)}) for number in (3, 6)]
    first, second = of_brokers(Facts(0, "", cluster=cluster(at(1), *pair)))
    assert "broker 6 on the same host (big) is slow too" in first.seen and "auto_demote" not in first.seen
    assert (first.severity, second.what) == ("warning", "broker 6")
