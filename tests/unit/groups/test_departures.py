"""Each way of leaving a group is reported once, with its first cause."""

from __future__ import annotations

import logging

import pytest

from flyq.broker.groups import departures as history
from flyq.cli.admin.groups.departures import departure_notes
from flyq.model.limits import MAX_GROUP_ID, MAX_INSTANCE_ID, MAX_MEMBER_ID, MAX_RESPONSE_METADATA
from flyq.model.messages import departures as d
from flyq.model.messages.group import LEAVE, LEAVE_STATIC, STATIC_PREFIX
from flyq.protocol.codec import encode_message
from tests.support.groups.coordinator import Bench, G


def reasons(bench):
    bench.settle()
    return [(it.member, it.reason) for _, it in bench.coordinator.departed]


def departure(host="h:1", reason=d.LEFT):
    return d.Departure(0, b"m", None, "report", host, reason)


def test_a_leave_is_reported_once_it_is_stored():
    bench = Bench()
    bench.joined(b"a")
    bench.send_heartbeat(b"a", LEAVE, reason="\x1b\n" + "x" * 999)
    bench.send_heartbeat(b"a", LEAVE)
    assert not bench.coordinator.departed
    assert reasons(bench) == [(b"a", d.LEFT)]
    assert bench.coordinator.departed[0][1].client_reason == "??" + "x" * 253


def test_a_fenced_member_keeps_its_cause_when_it_times_out():
    bench = Bench()
    bench.joined(b"a")
    bench.joined(b"b")
    bench.coordinator.fence(G, b"a", bench.moment())
    bench.settle(100)
    assert reasons(bench) == [(b"a", d.REMOVED), (b"b", d.SESSION_TIMEOUT)]


def test_a_member_that_does_not_release_its_partitions():
    bench = Bench()
    bench.joined(b"a", rebalance_timeout_ms=1000)
    bench.heartbeat_ok(b"a")
    bench.settle()
    bench.joined(b"b")
    bench.heartbeat_ok(b"a", 0, 1, 2, 3)
    bench.settle(2)
    bench.send_heartbeat(b"a", LEAVE)
    assert reasons(bench) == [(b"a", d.REBALANCE_TIMEOUT)]


@pytest.mark.parametrize("returns", [True, False])
def test_a_static_member(returns):
    bench = Bench()
    bench.joined(b"a", instance=b"i")
    bench.send_heartbeat(b"a", LEAVE_STATIC, instance=b"i")
    bench.settle()
    if returns:
        bench.joined(b"b", instance=b"i")
    else:
        bench.settle(100)
    assert reasons(bench) == [(b"a", d.LEFT_TEMPORARILY)] + ([] if returns else [(b"a", d.SESSION_TIMEOUT)])


def test_a_silent_static_member_is_replaced():
    bench = Bench()
    bench.joined(STATIC_PREFIX, instance=b"i")
    bench.settle(7)
    bench.joined(b"b", instance=b"i")
    assert reasons(bench) == [(STATIC_PREFIX, d.REPLACED)]


def test_the_history_and_its_log_are_bounded(caplog):
    caplog.set_level(logging.INFO, "flyq.broker")
    kept = history.DepartureHistory(0)
    for number in range(history.MAX_GROUPS):
        kept.add(b"%d" % number, departure(), 0)
    for number in range(50):
        kept.add(G, departure(str(number)), 0)
    kept.tick(1)
    assert [int(it.host) for it in kept.of(G)] == list(range(49, 29, -1))
    assert kept.of(b"1") and not kept.of(b"0")
    assert len(caplog.messages) == history.LOG_BURST + 1 and caplog.messages[-1].startswith("950 more")
    kept.tick(history.KEPT_SECONDS)
    assert not kept.of(G)


def test_the_largest_response_fits():
    text = "x" * 255
    largest = d.Departure(2**62, bytes(MAX_MEMBER_ID), bytes(MAX_INSTANCE_ID), text, text, d.REBALANCE_TIMEOUT, text)
    group = d.GroupDepartures(group=bytes(MAX_GROUP_ID), departures=[largest] * history.MAX_PER_GROUP)
    assert len(encode_message(group)) * d.MAX_GROUPS < MAX_RESPONSE_METADATA


def test_restarts_and_old_timeouts_cause_no_warning():
    assert not list(departure_notes({G: [departure("h:1"), departure("h:2")]}, 0))
    [line] = departure_notes({G: [departure(), departure()]}, 0)
    assert "2 times" in line and "warning" not in line, "a healthy program can close one consumer and open another"
    timeout = {G: [departure(reason=d.SESSION_TIMEOUT)]}
    assert "warning" in next(departure_notes(timeout, 0)) and not list(departure_notes(timeout, 3_600_000))
