"""A broker's recent history of metrics, events and consumer lag."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from flyq.broker.monitoring import history as history_module
from flyq.broker.monitoring.groups.lag_row import Lag
from flyq.broker.monitoring.history import MAX_TREND_POINTS, History, sum_trends
from flyq.broker.monitoring.recent_events import ADMIN, MAX_EVENTS_PER_KIND, RecentEvents
from flyq.broker.monitoring.recent_metrics import Totals, quantile_us, read_totals, sample
from flyq.broker.services.operations import OPERATIONS
from flyq.broker.services.policies.audit import Auditor
from flyq.broker.telemetry import BrokerMetrics
from flyq.metadata.image.image import BrokerState, MetadataImage, PartitionState, TopicState
from flyq.model.errors import FlyqError, UnknownTopic
from flyq.model.messages import core as m
from flyq.model.messages import security as s
from flyq.model.messages.history import DescribeHistoryRequest, GroupTrend
from flyq.model.request import ServiceHandler
from flyq.model.security import Operation, ResourceKind
from flyq.protocol import apis
from flyq.protocol.request import Peer, Reply, Request
from flyq.telemetry.metrics import Metrics
from tests.support.clock import ManualClock


def audited(api: apis.Api, handler: ServiceHandler, events: RecentEvents) -> ServiceHandler:
    auditor = Auditor(lambda: image({}), lambda event: None, lambda text, who: events.add(ADMIN, text, who=who), {})
    return auditor.audited(api.name, OPERATIONS[api.request].audit, handler)


def request(api: apis.Api, message: m.Message) -> Request:
    return Request(api, 1, 0, message, memoryview(b""), Peer("1.2.3.4:5", client_id="shop"))


# -- numbers ----------------------------------------------------------------------------------------------


def test_quantiles_cover_the_sample_interval() -> None:
    bounds = (0.001, 0.01, 0.1)
    before = (bounds, (1000, 0, 0, 0))
    assert quantile_us(before, before) == -1
    assert quantile_us(before, (bounds, (1000, 100, 0, 0))) == round((0.001 + 0.009 * 0.99) * 1e6)
    assert quantile_us(before, (bounds, (1000, 0, 0, 1))) == 200_000
    assert quantile_us(((), (0,)), (bounds, (0, 0, 50, 50))) == 200_000


def test_samples_follow_the_metrics() -> None:
    metrics = Metrics()
    counts = BrokerMetrics(metrics)
    counts.topic("a").received_bytes.value += 10
    before = read_totals(metrics)
    counts.topic("a").received_bytes.value += 5
    counts.topic("b").received_records.value += 3
    counts.request("produce", 0.002, 0)
    counts.request("fetch", 0.002, 7)
    found = sample(before, read_totals(metrics), 9_000, 2_000, 4)
    assert (found.received_bytes, found.received_records, found.requests, found.errors) == (5, 3, 2, 1)
    assert 1_000 < found.produce_p99_us <= 2_500
    assert (found.fsync_p99_us, found.leader_changes) == (-1, 4)
    counts.forget_topic("a")
    assert sample(read_totals(metrics), Totals(), 1, 1, 0).received_bytes == 0, "never below 0"


# -- events -----------------------------------------------------------------------------------------------


def image(
    leaders: dict[int, int | None], *, isr: tuple[int, ...] = (1, 2), fenced: int = 0, index: int = 1
) -> MetadataImage:
    states = tuple(PartitionState(7, n, (1, 2), isr, (), leader, 1, 1) for n, leader in leaders.items())
    topic = TopicState("orders", 7, {}, states)
    brokers = {b: BrokerState(b, 1, b"", {}, fenced=b == fenced) for b in (1, 2)}
    return MetadataImage(
        "c", index=index, brokers=brokers, topics_by_name={"orders": topic}, topics_by_id={7: topic}, partition_count=1
    )


def texts(events: RecentEvents) -> list[str]:
    return [event.text for event in events.since(0)]


def test_a_lost_broker_causes_few_events() -> None:
    events = RecentEvents(ManualClock().wall_ms)
    before = image(dict.fromkeys(range(500), 2))
    events.changed(before, image(dict.fromkeys(range(500), 1), isr=(1,), fenced=2, index=2), None)
    broker, leaders, replicas = texts(events)
    assert broker == "broker 2 is fenced and leads no partitions"
    assert leaders == "500 partitions changed leader (broker 2 to broker 1: 500)"
    assert replicas.startswith("broker 2 is not in sync: orders-0, orders-1,")
    assert events.leader_changes == 500
    assert {event.index for event in events.since(0)} == {2}


async def test_a_failover_is_described_in_the_next_iteration() -> None:
    events = RecentEvents(ManualClock().wall_ms)
    events.changed_soon(image({0: 1}), image({0: None}), None)
    events.changed_soon(image({0: None}), image({0: 2}), None)
    assert texts(events) == []
    await asyncio.sleep(0)
    assert texts(events) == ["orders-0 has no leader", "orders-0 is now led by broker 2"]


def test_topics_and_single_partitions_are_named() -> None:
    clock = ManualClock()
    events = RecentEvents(clock.wall_ms)
    empty = MetadataImage("c", brokers=image({}).brokers)
    for before, after in (
        (empty, image({0: 1})),
        (image({0: 1}), image({0: None})),
        (image({0: None}), image({0: 2})),
        (image({0: 1}), empty),
    ):
        clock.advance(1)
        events.changed(before, after, None)
    assert texts(events) == [
        "created: orders", "orders-0 has no leader", "orders-0 is now led by broker 2", "deleted: orders",
    ]  # fmt: skip


def test_slow_requests_are_merged_and_evict_no_other_events() -> None:
    clock = ManualClock()
    events = RecentEvents(clock.wall_ms)
    events.add("admin", "kept")
    for _ in range(50):
        events.request(apis.PRODUCE, 1.5, 0)
    events.request(apis.FETCH, 30.0, 0)
    events.request(apis.PRODUCE, 0.5, 0)
    assert texts(events) == ["kept", "50 produce requests took up to 1.5 s"]
    for _ in range(2 * MAX_EVENTS_PER_KIND):
        clock.advance(60)
        events.request(apis.PRODUCE, 2.0, 9)
    assert len(texts(events)) == MAX_EVENTS_PER_KIND + 1
    assert texts(events)[0] == "kept"


def test_lost_records_are_reported() -> None:
    events = RecentEvents(ManualClock().wall_ms)
    events.log_starts({("a", 0): 5, ("b", 0): 0})
    events.log_starts({("a", 0): 1200, ("b", 0): 0, ("c", 0): 7})
    assert texts(events) == ["old records of a-0 were deleted: the log starts at 1,200"], "c came from another leader"
    events.log_starts({("a", 0): 1300, ("b", 0): 1, ("c", 0): 7})
    assert texts(events)[1:] == ["old records were deleted: a-0, b-0"]


async def test_changes_are_recorded_with_their_principal_and_outcome() -> None:
    events = RecentEvents(ManualClock().wall_ms)
    results: list[Any] = [
        Reply(m.TopicsResponse([m.TopicResult(name="a")])),
        Reply(m.TopicsResponse([m.TopicResult(error=UnknownTopic.code, message="there is no topic 'a'")])),
        UnknownTopic("not at all"),
    ]

    async def handler(_: Request) -> Reply:
        result = results.pop(0)
        if isinstance(result, FlyqError):
            raise result
        assert isinstance(result, Reply)
        return result

    handle = audited(apis.DELETE_TOPICS, handler, events)
    delete_request = request(apis.DELETE_TOPICS, m.DeleteTopicsRequest(["a"]))
    for _ in range(2):
        await handle(delete_request)  # type: ignore[misc]
    with pytest.raises(UnknownTopic):
        await handle(delete_request)  # type: ignore[misc]
    assert texts(events) == [
        "delete topics a", "delete topics a: there is no topic 'a'", "delete topics a: not at all",
    ]  # fmt: skip
    assert events.since(0)[0].who == "shop at 1.2.3.4:5"


def test_user_and_acl_changes_are_recorded_without_secrets() -> None:
    events = RecentEvents(ManualClock().wall_ms)
    acl = s.AclInfo("User:ann", Operation.READ, ResourceKind.TOPIC, "shop.", prefix=True)
    scram = s.Scram(b"saltsalt", 4096, b"k" * 32, b"k" * 32)
    for api, message in (
        (apis.ALTER_USERS, s.AlterUsersRequest([s.UserChange(s.Change.CREATE, "ann", scram)])),
        (apis.ALTER_TOKENS, s.AlterTokensRequest([s.TokenChange(s.Change.DELETE, "ann", "0" * 16)])),
        (apis.ALTER_ACLS, s.AlterAclsRequest([acl], [acl], enabled=True)),
        (apis.ALTER_QUOTA, s.AlterQuotaRequest("User:*", {"groups": 1})),
    ):
        api_request = request(api, message)
        api_request.peer.principal = "User:admin"
        audited(api, lambda _: Reply(s.AlterQuotaResponse()), events)(api_request)
    assert texts(events) == [
        "alter users create ann",
        "alter tokens delete 0000000000000000 of ann",
        "alter acls enforced, + allow User:ann read on topic shop.*, - allow User:ann read on topic shop.*",
        "alter quota User:*, groups=1",
    ]
    assert {event.who for event in events.since(0)} == {"User:admin at 1.2.3.4:5"}


def test_read_only_requests_are_not_recorded() -> None:
    events = RecentEvents(ManualClock().wall_ms)
    done = Reply(m.TopicsResponse([]))
    assert audited(apis.METADATA, lambda _: done, events)(request(apis.METADATA, m.MetadataRequest()))
    handle = audited(apis.CREATE_TOPICS, lambda _: done, events)
    handle(request(apis.CREATE_TOPICS, m.CreateTopicsRequest([m.NewTopic("a")], validate_only=True)))
    assert texts(events) == []


# -- all of it --------------------------------------------------------------------------------------------


async def test_history_is_stored_and_served(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "SAMPLE_MS", 20)
    monkeypatch.setattr(history_module, "TREND_MS", 20)
    metrics, loop = Metrics(), asyncio.get_running_loop()
    BrokerMetrics(metrics)

    def wall_ms() -> int:
        return 1_000_000 + round(loop.time() * 1000)

    async def refresh() -> None:
        """The rows are there."""

    async def in_sync() -> dict[Any, int]:
        return {(b"g", "t", 0): 5, (b"g", "t", 1): 2}

    rows = [Lag(b"g", "t", 0, 5, 1.5), Lag(b"g", "t", 1, 2, None)]
    lag: Any = SimpleNamespace(rows=rows, left_out=0, refresh=refresh, lags_of_in_sync_replicas=in_sync)
    history = History(3, metrics, RecentEvents(wall_ms), lag, wall_ms)
    history.start()
    wanted = request(apis.DESCRIBE_HISTORY, DescribeHistoryRequest(groups=True))
    async with asyncio.timeout(20):
        while True:
            response: Any = (await history.describe(wanted)).message
            if len(response.samples) > 2 and response.groups[0].trend:
                break
            await asyncio.sleep(0.01)
    history.stop()
    assert response.broker_id == 3
    assert [one.at_ms for one in response.samples] == sorted(one.at_ms for one in response.samples)
    assert (response.groups[0].lag, response.groups[0].lag_ms, response.groups[0].trend[-1]) == (7, 1500, 7)
    newest = request(apis.DESCRIBE_HISTORY, DescribeHistoryRequest(since_ms=response.samples[-1].at_ms, events=False))
    assert (await history.describe(newest)).message.samples[0] == response.samples[-1]  # type: ignore[attr-defined]


async def test_a_request_may_select_groups() -> None:
    async def measure_groups(only):
        return [Lag(group, "t", 0, 1, None) for group in (b"a", b"b", b"c") if group in only], 0

    lag: Any = SimpleNamespace(measure_groups=measure_groups)
    history = History(1, Metrics(), RecentEvents(lambda: 0), lag, lambda: 0)
    message = DescribeHistoryRequest(groups=True, only_groups=[b"c", b"a", b"unknown"])
    response: Any = (await history.describe(request(apis.DESCRIBE_HISTORY, message))).message
    assert [trend.group for trend in response.groups] == [b"a", b"c"]


async def test_lag_history_covers_partitions_taken_over_from_another_leader() -> None:
    """The leader that died took that with it, and the group seemed to have had less lag."""
    lag: Any = SimpleNamespace(rows=[Lag(b"g", "t", 0, 30, None)])
    history = History(1, Metrics(), RecentEvents(lambda: 0), lag, lambda: 0)
    for records in (10, 20, 30):
        await history.record_lags({(b"g", "t", 0): records, (b"g", "t", 1): 100 + records})
    assert await history.group_trends(lag.rows) == [GroupTrend(b"g", 1, 30, trend=[10, 20, 30])]
    lag.rows.append(Lag(b"g", "t", 1, 130, 1.5))  # its leader is gone
    assert await history.group_trends(lag.rows) == [GroupTrend(b"g", 2, 160, 1500, trend=[120, 140, 160])]


async def test_trends_are_bounded_in_length_and_number(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "MAX_TRENDS", 2)
    lag: Any = SimpleNamespace(rows=[Lag(b"g", "t", n, 1, None) for n in range(3)])
    history = History(1, Metrics(), RecentEvents(lambda: 0), lag, lambda: 0)
    for _ in range(MAX_TREND_POINTS + 5):
        await history.record_lags({(b"g", "t", n): 1 for n in range(3)})
    assert [len(trend) for trend in history._trends.values()] == [MAX_TREND_POINTS] * 2
    await history.record_lags({})
    assert not history._trends


def test_unknown_values_are_not_zero() -> None:
    """One that has just started knows no past of what it leads: that looked like a group that had fallen behind."""
    assert sum_trends([5, 6, 7], [1]) == sum_trends([1], [5, 6, 7]) == [6, 7, 8]
    assert sum_trends([], [1, 2]) == sum_trends([1, 2], []) == [1, 2]
