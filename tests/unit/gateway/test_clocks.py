"""The health report names a wrong clock, instead of the groups that it makes look late."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest

from flyq.gateway.dispatcher import RequestDispatcher
from flyq.gateway.rest.cluster import RestCluster
from flyq.gateway.rest.health import RestHealth
from flyq.health.checks import clocks, groups
from flyq.health.checks.clocks import clock_skews
from flyq.health.facts import ClockSkew, Facts
from flyq.health.report import View, report
from flyq.model.messages import broker as b
from flyq.model.messages import cluster as c
from flyq.model.messages import history as h
from flyq.model.messages import offset as o
from flyq.protocol import apis
from tests.support.cli.doctor import about, node

NOW = 1_800_000_000_000
AHEAD = ClockSkew(3, 1, 600_000)
NOTICE = "broker 3", "clock", "its clock is 10 m 0 s ahead of that of broker 1"


def part(name: str, seconds: int, status: str = "late") -> h.GroupTrend:
    return h.GroupTrend(name.encode(), partitions=1, lag=1, lag_ms=seconds * 1000, statuses={"t": status})


def blame(by_leader: dict[int, list[h.GroupTrend]], *skews: ClockSkew, partitions: int = 1) -> list[list[Any]]:
    """Return the late groups, and the problems and notices about clocks."""
    parts = [it for parts in by_leader.values() for it in parts]
    listings = [o.GroupListing(group, partitions=partitions) for group in {it.group for it in parts}]
    facts = Facts(groups=listings, consumer_groups=parts, lags_by_leader=by_leader, skews=skews)
    _, *found = report(facts, View((clocks.skews,)))
    return [[it.what for it in groups.lag(facts)], *([(it.what, it.code, it.seen) for it in some] for some in found)]


def test_the_broker_that_differs_from_most_is_named() -> None:
    assert clock_skews({1: NOW + 600_000, 2: NOW, 3: NOW}, 5) == [ClockSkew(1, 2, 600_000)]
    [skew] = clock_skews({1: NOW, 2: NOW - 5_000, 3: NOW}, 5)
    assert skew.observation == "its clock is 5.0 s behind that of broker 1"


def test_a_slow_response_or_an_unknown_time_is_no_skew() -> None:
    assert clock_skews({1: NOW, 2: NOW + 3_900, 3: -1}, 3_000) == []
    assert clock_skews({}, 0) == []


@pytest.mark.parametrize(
    ("by_leader", "skew"),
    [
        pytest.param({1: [part("g", 601)], 2: [], 3: []}, AHEAD, id="on a leader with the right time"),
        pytest.param({1: [part("g", 400)], 2: [], 3: [part("g", 601)]}, AHEAD, id="also on such a leader"),
        pytest.param({1: [], 2: [], 3: [part("g", 901)]}, AHEAD, id="also by the right time"),
        pytest.param({1: [], 2: [], 3: [part("g", 400)]}, AHEAD, id="by less than the skew"),
        pytest.param({1: [], 2: [], 3: [part("g", 200)]}, ClockSkew(3, 1, 100_000), id="by its time in the log"),
        pytest.param({1: [], 2: [], 3: [part("g", 601)]}, ClockSkew(3, 1, -600_000), id="although the clock is behind"),
        pytest.param({1: [], 3: [part("g", 601)]}, AHEAD, id="if either of two clocks can be wrong"),
    ],
)
def test_a_group_stays_late(by_leader: dict[int, list[h.GroupTrend]], skew: ClockSkew) -> None:
    assert blame(by_leader, skew) == [["group g"], [], [("broker 3", "clock", skew.observation)]]


def test_a_clock_is_only_a_notice_unless_it_explains_a_problem() -> None:
    assert blame({1: [], 2: [], 3: [part("g", 601, "used-once")]}, AHEAD) == [[], [], [NOTICE]]
    assert blame({1: [], 2: [], 3: [part("g", 601)]}, AHEAD, partitions=0) == [[], [], [NOTICE]]


def test_a_clock_replaces_only_the_problems_that_it_explains() -> None:
    by_leader = {1: [part("g", 2, "on-time")], 2: [], 3: [part("g", 598), part("stuck", 7_200)], 4: [], 5: []}
    other = ClockSkew(4, 1, 600_000)
    late, problems, notices = blame(by_leader, AHEAD, other)
    assert late == ["group stuck"]
    assert problems == [("broker 3", "clock", f"{NOTICE[2]}, which can explain the lag of group g")]
    assert notices == [("broker 4", "clock", other.observation)]


class Brokers(RequestDispatcher):
    """Three brokers. The third is ten minutes ahead, and has another setting."""

    def __init__(self, lags: dict[int, list[h.GroupTrend]]) -> None:
        self.lags = lags
        self.history_request = h.DescribeHistoryRequest()
        self.can_describe_cluster = lambda request: True

    async def __call__(self, request: Any, api: Any, message: Any, broker: int | None = None) -> tuple[Any, bytes]:
        if api is apis.DESCRIBE_CLUSTER:
            brokers = [c.BrokerDescription(broker_id=number, host="h", port=1) for number in (1, 2, 3)]
            return c.DescribeClusterResponse("c", 1, 1, brokers), b""
        if api is apis.DESCRIBE_RAFT:
            return node(1), b""
        if api is apis.LIST_GROUPS:
            groups = [o.GroupListing(it.group, partitions=1) for parts in self.lags.values() for it in parts]
            return SimpleNamespace(groups=groups, more=False), b""
        return SimpleNamespace(partitions=[], next_page=None), b""

    async def broadcast(self, request: Any, api: Any, message: Any, brokers: Any = None) -> dict[int, Any]:
        if api is apis.DESCRIBE_BROKER:
            return {number: self._describe(number, message) for number in (1, 2, 3)}
        self.history_request = message
        return {it: h.DescribeHistoryResponse(it, 2_000, 20_000, groups=self.lags.get(it, [])) for it in (1, 2, 3)}

    def _describe(self, broker: int, message: b.DescribeBrokerRequest) -> b.DescribeBrokerResponse:
        value = "6" if broker == 3 else "1"
        settings = {"kafka.num_partitions": b.SettingInfo(value, value if message.setting_values else None)}
        return about(wall_ms=NOW + (600_000 if broker == 3 else 0), settings=settings if message.settings else {})


async def get(brokers: Any, route: str, **query: str) -> Any:
    handlers = RestHealth(brokers) if route == "health" else RestCluster(brokers)
    response = await getattr(handlers, route)(SimpleNamespace(query=query))
    return json.loads(response.body)


async def test_the_health_report_keeps_a_group_that_is_late_on_another_broker() -> None:
    health = await get(Brokers({1: [part("stuck", 601)], 3: [part("healthy", 601)]}), "health", lag="1")
    assert [(it["what"], it["code"]) for it in health["reasons"]] == [
        ("broker 3", "clock"),
        ("group stuck", "consumer-lag"),
    ]
    assert {it["group"]: it["late"] for it in health["lagging"]} == {"stuck": True, "healthy": False}


async def test_differences_leave_the_cluster_healthy() -> None:
    assert await get(Brokers({}), "health") == {"healthy": True, "reasons": [], "counts": {}}
    health = await get(Brokers({}), "health", lag="1")
    assert health["healthy"] and [it["code"] for it in health["notices"]] == ["clock", "settings-differ"]
    assert health["notices"][1]["reason"].startswith("kafka.num_partitions is 1 on broker 1, 2, but 6 on broker 3")


async def test_a_value_that_all_brokers_keep_without_setting_it_is_a_notice() -> None:
    class WithKeptValue(Brokers):
        def _describe(self, broker, message):
            return about(wall_ms=NOW, settings={"log.retention_ms": b.SettingInfo("digest", "2592000000", True)})

    health = await get(WithKeptValue({}), "health", lag="1")
    [notice] = [it for it in health["notices"] if it["code"] == "settings-differ"]
    assert health["healthy"] and notice["reason"].startswith("log.retention_ms is not set (30d is in effect)")


async def test_brokers_get_a_duration_instead_of_a_time() -> None:
    brokers = Brokers({})
    await get(brokers, "history", last="10")
    assert (brokers.history_request.last_ms, brokers.history_request.since_ms) == (10_000, 0)
