"""Doctor's advice about a disk or a broker that has become slow."""

from __future__ import annotations

from flyq.broker.monitoring.describe_broker import latency
from flyq.broker.monitoring.recent_metrics import RecentHistogram
from flyq.cli.doctor.brokers import brokers
from flyq.cli.doctor.facts import BrokerFacts, Facts
from flyq.telemetry.cells import HistogramCell
from tests.support.cli.doctor import about, at, cluster


def findings(described, response):
    return list(brokers(Facts(0, "", cluster=cluster(described), brokers={1: BrokerFacts(about=response)})))


def test_recent_flushes_count_however_many_were_fast_before():
    cell = HistogramCell([0.005, 0.25, 0.5])
    recent = RecentHistogram(cell)
    for second, durations in enumerate([[0.001] * 8000] + [[0.5]] * 30):
        for seconds in durations:
            cell.observe(seconds)
        recent.tick(second)
    advice, summary = findings(at(1), about(fsync=latency(cell), recent_fsync=latency(recent.read())))
    assert (advice.severity, advice.code) == ("info", "slow-fsync")
    assert "fsync p99 500 ms" in summary.seen
    recent.tick(60)
    assert latency(recent.read()).count == 0


def test_a_broker_that_only_the_others_find_slow_is_named_with_the_command_and_the_setting():
    advice, _ = findings(at(1, slow="cpu"), about())
    assert (advice.severity, advice.code, advice.what) == ("info", "slow-broker", "broker 1")
    assert all(text in advice.seen for text in ("its CPU", "flyq admin brokers demote 1", "broker.auto_demote"))
