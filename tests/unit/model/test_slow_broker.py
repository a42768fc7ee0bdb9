"""What is said about slow and demoted brokers (B13, M21)."""

import pytest

from flyq.health import codes
from flyq.health.slow_brokers import slow_broker_notices
from flyq.model.messages.cluster import BrokerDescription, EndpointInfo, FollowerInfo, PartitionDescription
from flyq.model.slow_broker import AUTOMATIC, CANCELLED, INEFFECTIVE, OPERATOR, needs_demoted


def broker(broker_id=3, peer_host=None, **fields):
    endpoints = {"peer": EndpointInfo(peer_host, 7270)} if peer_host else {}
    return BrokerDescription(broker_id, "host", 7171, endpoints=endpoints, **fields)


def behind(broker_id=3, min_insync=1, **fields):
    """Return a partition with an ISR of two, whose other follower is behind."""
    follower = FollowerInfo(broker_id, **{"lag_records": 50, "caught_up_ms": 9_000} | fields)
    return PartitionDescription("t", 1, 0, 1, 1, 0, [1, 2, 3], [1, 2], min_insync=min_insync, followers=[follower])


def notice(subject, others=(), partitions=()):
    [(_, text)] = slow_broker_notices(subject, [subject, broker(1), *others], partitions)
    return text


@pytest.mark.parametrize(("healthy", "min_insync", "is_needed"), [(1, 1, True), (2, 2, False), (2, 3, True)])
def test_an_isr_keeps_min_insync_and_at_least_two_members(healthy, min_insync, is_needed):
    assert needs_demoted(healthy, min_insync) == is_needed


@pytest.mark.parametrize(
    ("fields", "codes"),
    [
        ({}, []),
        ({"slow": "disk"}, [codes.SLOW_BROKER]),
        ({"demoted": AUTOMATIC}, []),
        ({"demoted": OPERATOR}, [codes.BROKER_DEMOTED]),
        ({"slow": "disk", "demoted": OPERATOR}, [codes.SLOW_BROKER, codes.BROKER_DEMOTED]),
    ],
)
def test_slowness_and_an_operator_s_demotion_have_a_notice_each(fields, codes):
    assert [code for code, _ in slow_broker_notices(broker(**fields), [], [behind()])] == codes


@pytest.mark.parametrize(
    ("fields", "ending"),
    [
        ({"slow": "cpu", "demoted": OPERATOR}, "because of its CPU"),
        ({"slow": "disk", "demoted": AUTOMATIC}, "because of its disk; it is demoted until it recovers"),
        ({"slow": "disk"}, "its disk; writes wait for it until `flyq admin brokers demote 3` or the setting "
                           "broker.auto_demote demotes it"),
    ],
)  # fmt: skip
def test_a_slow_broker_s_notice_has_the_cause_and_what_follows(fields, ending):
    subject = broker(**fields)
    (_, text), *_ = slow_broker_notices(subject, [subject, broker(1)])
    assert text.endswith(ending)


@pytest.mark.parametrize(("reason", "words"), [(CANCELLED, "has returned it"), (INEFFECTIVE, "only moved the delay")])
def test_a_suspension_is_explained_instead_of_the_setting(reason, words):
    text = notice(broker(slow="disk", suspension=reason, suspension_ms=60_000))
    assert text.endswith(words)
    assert "auto_demote" not in text


@pytest.mark.parametrize(
    ("own", "other", "place"),
    [
        ({"peer_host": "a"}, {"peer_host": "a"}, " on the same host (a)"),
        ({"rack": "r"}, {"rack": "r"}, " in the same rack (r)"),
        ({"peer_host": "a", "rack": "r"}, {"peer_host": "b", "rack": "s"}, ""),
        ({"peer_host": "a"}, {}, ""),
        ({}, {"peer_host": "a"}, ""),
    ],
)
def test_another_slow_broker_is_named_with_what_the_two_share(own, other, place):
    text = notice(broker(slow="disk", **own), [broker(2, slow="disk", **other)])
    assert f"; broker 2{place} is slow too;" in text
    assert "auto_demote" not in text


@pytest.mark.parametrize(
    "fields", [{"broker_id": 4}, {"in_sync": True}, {"fenced": True}, {"lag_records": 0}, {"caught_up_ms": 2_500}]
)
def test_a_demoted_broker_that_keeps_up_has_no_backlog(fields):
    assert notice(broker(demoted=OPERATOR), partitions=[behind(**fields)]).endswith("returns it")


def test_only_a_demoted_broker_s_backlog_is_described():
    text = notice(broker(demoted=OPERATOR), partitions=[behind(), behind(caught_up_ms=3_000)])
    assert text.endswith("It is 100 records behind in 2 partitions, and has not caught up for 9.0 s")
    assert "behind" not in notice(broker(slow="disk"), partitions=[behind()])


@pytest.mark.parametrize("fields", [{"demoted": OPERATOR}, {"demoted": AUTOMATIC, "slow": "disk"}])
def test_a_backlog_at_min_insync_is_a_risk(fields):
    text = notice(broker(**fields), partitions=[behind(), behind(min_insync=2)])
    assert "If another broker fails, 1 partition can refuse writes" in text
    assert ("broker.auto_demote = false" in text) == (fields["demoted"] == AUTOMATIC)
