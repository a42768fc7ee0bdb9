"""The rules that hold in every view of the health report."""

import pytest

from flyq.health import codes
from flyq.health.facts import BrokerFacts, Facts
from flyq.health.report import APPLICATIONS, CLUSTER, DOCTOR, report
from flyq.model.messages.core import PartitionInfo, TopicInfo
from flyq.model.messages.history import GroupTrend
from flyq.model.messages.offset import GroupListing
from tests.support.cli.doctor import about, at, cluster, partition


def without_controller(topics, **others):
    brokers = {1: BrokerFacts(about()), 2: BrokerFacts(error="refused"), 3: BrokerFacts(error="refused")}
    described = cluster(at(1), at(2), at(3), controller=None)
    facts = Facts(cluster=described, brokers=brokers, known_voters=[1, 2, 3], listed_topics=topics, **others)
    found = {finding.code: finding.seen for finding in report(facts, CLUSTER).problems}
    assert found.keys() - {codes.UNDER_MIN_ISR} == {codes.NO_CONTROLLER, codes.QUORUM, codes.BROKER_UNREACHABLE}
    return found[codes.NO_CONTROLLER].partition("are unavailable. ")[2]


def topic(name, *isr):
    return TopicInfo(name=name, partitions=[PartitionInfo(0, isr[0], 1, list(isr), list(isr))])


def test_without_a_controller_the_report_says_what_is_down():
    assert without_controller([topic("led-here", 1, 2, 3), topic("led-there", 2, 1, 3), topic("local", 1)]) == (
        "Writes are down for 2 of 3 partitions (led-here, led-there). Reads are down for 1 of 3 partitions "
        "(led-there). Other partitions accept only acks=all writes"
    )
    too_few = partition(0, codes.UNDER_MIN_ISR)
    assert without_controller([topic("t", 1)], partitions=[too_few]) == "Writes are down for 1 of 1 partition (t)"
    assert without_controller(None) == "It is unknown which partitions can be read and written"


@pytest.mark.parametrize("view", [APPLICATIONS, DOCTOR])
def test_a_group_is_never_both_a_problem_and_a_notice(view):
    trends = [
        GroupTrend(b"both", 2, 9, 900_000, statuses={"read": "late", "dropped": "unsubscribed"}),
        GroupTrend(b"harmless", 1, 9, 900_000, statuses={"dropped": "unsubscribed"}),
    ]
    listings = [GroupListing(it.group, members=1, partitions=it.partitions) for it in trends]
    _, [problem], [notice] = report(Facts(groups=listings, consumer_groups=trends), view)
    assert (problem.what, notice.what) == ("group both", "group harmless")
    assert problem.seen.startswith("more than 5 minutes behind (15 m 0 s); also: has unread records in dropped")


@pytest.mark.parametrize("view", [CLUSTER, APPLICATIONS, DOCTOR])
def test_a_missing_fact_is_not_healthy(view):
    facts = Facts(cluster=cluster(at(1)), brokers={1: BrokerFacts(about())})
    facts.record_failure("partitions", "timed out", 1)
    assert codes.DIAGNOSTICS_UNAVAILABLE in {problem.code for problem in report(facts, view).problems}
