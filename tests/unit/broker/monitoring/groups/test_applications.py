"""Healthy applications get no finding, and failing ones are named: from a broker's samples to `doctor`'s output."""

from collections import Counter
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from flyq.broker.monitoring.groups.lag import GroupLag
from flyq.broker.monitoring.groups.metrics import GroupMetrics
from flyq.broker.monitoring.history import TREND_MS, History
from flyq.broker.monitoring.recent_events import RecentEvents
from flyq.health.checks import queues, unread_records
from flyq.health.checks.groups import lag as lag_of
from flyq.health.codes import INFO, WARNING
from flyq.health.facts import Facts
from flyq.metadata.image.group_image import GroupsImage, GroupState, MemberState, OffsetEntry, OffsetsPartition
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.records import GroupsChanged
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.ids import START_MEMBER
from flyq.model.messages.history import GroupTrend, JobCounts
from flyq.model.messages.offset import GroupListing, ShareState
from flyq.model.messages.pause import Pause
from flyq.model.reports.lag_rows import LagTotal, PartitionLag
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch, hole_batch
from flyq.telemetry.metrics import Metrics

DATED_AHEAD = "at a record that is dated after its arrival"
HOUR = 3_600_000
LATE_SAMPLES = 17
"""They take just over five minutes from the first."""


class Site:
    """One broker, with the group `g` and the topic `orders`, of two partitions."""

    group_id = b"g"

    def __init__(self, world, make_partition):
        self.now, self._world, self._make_partition, self.group = 100 * HOUR, world, make_partition, None
        world.configure(wall_ms=lambda: self.now)
        self.partitions = []
        self.add_partitions(2)
        self.restart()

    def restart(self):
        self.lag = GroupLag(self._world.logs)
        self.lag.queue_outcomes = Counter()

    def add_partitions(self, count):
        self._world.add_topic("orders", 1, len(self.partitions) + count)
        for _ in range(count):
            self.partitions.append(self._make_partition(1, len(self.partitions)))
        self._publish()

    def _publish(self):
        groups = PersistentMap([(self.group_id, self.group)] if self.group else [])
        topics = dict(self._world.topics)
        image = MetadataImage(
            "c", index=9, topics_by_name=topics, topics_by_id={1: topics["orders"]},
            groups=GroupsImage(99, (OffsetsPartition(0, 1, 1, groups=groups),)),
        )  # fmt: skip
        self._world.configure(image=lambda: image)

    def produce(self, number=0, count=1, ahead_ms=0):
        log = self.partitions[number]
        for offset in range(log.log_end_offset, log.log_end_offset + count):
            log.append(bytes(encode_batch([self.now + ahead_ms], [None], [b"v"], base_offset=offset, leader_epoch=1)))

    def skip_offset(self, number=0):
        log = self.partitions[number]
        log.append(bytes(hole_batch(log.log_end_offset, log.log_end_offset, 1)))

    def commit(self, kind, *offsets, owned=None, share=None):
        """Commit in the first partitions, as a `member`, `manual`, `queue` or `stopped` group."""
        assigned = {(1, number): 1 for number in range(owned or len(offsets))}
        members = [(b"m", MemberState(b"m", 1, assigned, ("orders",), 1, 1))] if kind in ("member", "queue") else []
        entries = [((1, n), OffsetEntry(at, 1, b"", self.now, b"m", 1, 1, 0, share)) for n, at in enumerate(offsets)]
        before = self._world.logs.image()
        self.group = GroupState(
            PersistentMap(members),
            PersistentMap(entries),
            emptied_ms=self.now * (kind == "stopped"),
            share=kind == "queue",
        )
        self._publish()
        self.lag.usage.changed(
            before, self._world.logs.image(), (GroupsChanged(0, ((self.group_id, self.group),), 0, 0, 1),)
        )

    def pause(self, *numbers):
        self.group = replace(self.group, pauses=(Pause(1, self.now, topics={"orders": numbers}),))
        self._publish()

    async def wait(self, samples=1):
        for _ in range(samples):
            self.now += TREND_MS
            await self.lag.lags_of_in_sync_replicas()
            await self.lag.observe()

    async def findings(self):
        self.lag._fresh_until = 0
        await self.lag.refresh()
        rows, history = self.lag.rows, History(1, Metrics(), RecentEvents(lambda: 0), self.lag, lambda: 0)
        trends = await history.group_trends(rows)
        facts = Facts(
            groups=[GroupListing(b"g", "stable", len(self.group.members), len(self.group.offsets))],
            lagging=[
                PartitionLag(b"g", "orders", it.partition, 0, it.records, it.age_seconds, it.queue and it.queue.jobs)
                for it in rows
            ],
            queues=[it for it in trends if it.jobs],
            consumer_groups=[it for it in trends if not it.jobs],
            group_partitions=await self.lag.reports(rows, set()),
        )
        self.facts = facts
        found = [*lag_of(facts), *queues.limits(facts), *unread_records.information(facts)]
        is_late = any(it.severity == WARNING or DATED_AHEAD in it.seen for it in found)
        assert facts.reported_lags[b"g"].late == is_late
        of_overview = lag_of(replace(facts, lagging=[]))  # it has only the leaders' reports
        assert [it.severity for it in of_overview] == [it.severity for it in lag_of(facts)]
        return [(it.severity, it.seen) for it in found]

    async def severities(self):
        return [severity for severity, _ in await self.findings()]

    def metric(self, name):
        snapshots = GroupMetrics(self._world.logs, self.lag).snapshots()
        return [value for it in snapshots if it is not None and it.name == name for _, value in it.samples]


@pytest.fixture
def site(world, make_partition, monkeypatch):
    monkeypatch.setattr("flyq.broker.monitoring.groups.lag.TREND_PAUSE_SECONDS", 0)
    return Site(world, make_partition)


@pytest.mark.parametrize("kind", ["member", "manual", "stopped", "queue"])
async def test_a_future_timestamp_does_not_hide_a_stuck_group(site, kind):
    site.commit(kind, 0, 0)
    site.produce(ahead_ms=2 * HOUR)
    await site.wait(LATE_SAMPLES - 1)
    assert await site.findings() == []
    for samples in (1, 40):  # the second outlasts the samples
        for _ in range(samples):
            site.produce()
            await site.wait()
        # A healthy consumer that waits for its record's timestamp looks the same, and must not fail `doctor`.
        [(severity, seen)] = await site.findings()
        assert (severity, DATED_AHEAD in seen) == ((WARNING, False) if kind == "queue" else (INFO, True))
    assert site.metric("flyq_consumer_group_lag_seconds") == [0, 0]
    assert max(site.metric("flyq_queue_wait_seconds" if kind == "queue" else "flyq_consumer_group_wait_seconds")) > 300


async def test_an_old_offset_without_a_record_does_not_age_the_next_record(site):
    site.commit("member", 0, 0)
    site.skip_offset()
    await site.wait(LATE_SAMPLES)
    site.produce()
    await site.wait()
    assert await site.findings() == []
    assert site.metric("flyq_consumer_group_wait_seconds") == [20]


async def test_a_marker_does_not_age_a_replayed_record(site):
    site.partitions[0].has_transactions = True
    site.commit("member", 0, 0)
    site.skip_offset()
    await site.wait(LATE_SAMPLES)
    site.produce(ahead_ms=-HOUR)
    await site.wait()
    await site.lag.refresh()
    assert site.metric("flyq_consumer_group_wait_seconds") == [20]


@pytest.mark.parametrize(("has_transactions", "newer"), [(True, 0), (False, 1)])
async def test_a_record_that_cannot_be_a_marker_waits_from_its_arrival(site, has_transactions, newer):
    site.partitions[0].has_transactions = has_transactions
    site.commit("member", 0, 0)
    await site.wait()
    site.produce(ahead_ms=-HOUR)
    await site.wait(2)
    site.produce(count=newer)
    await site.lag.refresh()
    assert site.metric("flyq_consumer_group_wait_seconds") == [40]


@pytest.mark.parametrize(("committed", "log_start"), [(1, 0), (0, 1)])
async def test_a_replayed_record_waits_from_its_own_arrival(site, committed, log_start):
    site.produce()
    await site.wait(LATE_SAMPLES)
    site.partitions[0].log_start_offset = log_start
    site.commit("member", committed, 0)
    site.produce(ahead_ms=-HOUR)
    await site.wait()
    await site.lag.refresh()
    assert site.metric("flyq_consumer_group_wait_seconds") == [20]


async def test_a_record_that_cannot_be_read_has_no_wait(site, monkeypatch):
    site.commit("member", 0, 0)
    site.produce()
    await site.wait(LATE_SAMPLES)
    monkeypatch.setattr("flyq.broker.monitoring.groups.lag.MAX_READS", 0)
    await site.lag.refresh()
    assert await site.lag.reports(site.lag.rows, set()) == []


async def test_a_job_within_the_tolerance_waits_for_its_delay(site):
    site.partitions[0].config = TopicConfig(share_delay_ms=HOUR)
    site.commit("queue", 0, 0)
    site.produce(ahead_ms=HOUR // 2)
    await site.wait()
    site.now += HOUR + HOUR // 4
    site.partitions[0].offset_for_timestamp = AsyncMock(return_value=None)
    assert await site.findings() == []


@pytest.fixture
def history(site):
    site.produce(count=60, ahead_ms=-24 * HOUR)
    site.restart()


@pytest.mark.parametrize("kind", ["member", "manual", "queue"])
async def test_a_new_group_is_late_only_once_it_stops_gaining(site, history, kind):
    for offset in range(LATE_SAMPLES + 3):
        site.commit(kind, offset, 0)
        await site.wait()
    assert await site.findings() == [(INFO, "is new, and is catching up in orders-0")]
    assert site.metric("flyq_consumer_group_catching_up") == [1]
    assert (
        max(site.metric("flyq_queue_wait_seconds" if kind == "queue" else "flyq_consumer_group_wait_seconds")) > 86_400
    )
    for step in range(1, LATE_SAMPLES):  # it only keeps pace
        site.produce()
        site.commit(kind, offset + step, 0)
        await site.wait()
    assert await site.severities() == [WARNING]
    assert site.metric("flyq_consumer_group_catching_up") == []


@pytest.mark.parametrize("kind", ["member", "manual", "queue"])
async def test_a_new_group_that_does_not_gain_is_late_once_that_is_measured(site, history, kind):
    site.commit(kind, 1, 0)
    await site.wait()
    assert await site.severities() == [INFO]
    await site.wait()
    assert await site.severities() == [WARNING]
    assert site.metric("flyq_consumer_group_catching_up") == []
    site.commit(kind, 2, 0)
    await site.wait(3)
    assert await site.severities() == [INFO]


async def test_a_new_group_s_gain_counts_only_where_it_has_committed(site, history):
    for offset in range(3):
        site.commit("member", offset, owned=2)
        site.produce(1, count=5)
        await site.wait()
    await site.lag.refresh()
    assert site.metric("flyq_consumer_group_catching_up") == [1]


async def test_a_new_queue_that_is_on_time_reports_its_wait(site):
    site.commit("queue", 0, 0)
    site.produce()
    await site.wait()
    await site.lag.refresh()
    [trend] = await History(1, Metrics(), RecentEvents(lambda: 0), site.lag, lambda: 0).group_trends(site.lag.rows)
    assert trend.wait_ms == TREND_MS


async def test_neither_a_stopped_new_group_nor_an_old_one_is_catching_up(site, history):
    site.commit("stopped", 1, 0)
    assert await site.severities() == [WARNING]
    site.restart()
    for offset in (2, 3):
        site.commit("member", offset, 0)
        await site.wait()
    assert await site.severities() == [WARNING]


@pytest.mark.parametrize("kind", ["member", "manual"])
async def test_an_added_partition_that_nobody_reads_is_named(site, kind):
    site.commit(kind, 0, 0)
    await site.wait()
    site.add_partitions(2)
    site.produce(2)
    await site.wait()
    assert await site.findings() == []  # its first commit may still come
    site.now += 1_000
    site.commit(kind, 0, 0)
    await site.wait()
    [(severity, text)] = await site.findings()
    assert (severity, text.partition(":")[0]) == (INFO, "does not read orders-2")
    assert site.metric("flyq_consumer_group_lag") == [0, 0]
    site.commit(kind, 0, 0, 1)
    await site.wait()
    assert await site.findings() == []


async def test_an_unread_partition_is_named_while_the_others_are_idle(site):
    site.commit("manual", 0)
    await site.wait()
    site.produce(1)
    await site.wait(LATE_SAMPLES)
    assert await site.severities() == [INFO]


@pytest.fixture
async def unread(site):
    """The group leaves out two partitions, which have each had a record for long."""
    site.add_partitions(1)
    site.commit("manual", 0)
    await site.wait()
    site.produce(1)
    site.produce(2)
    await site.wait(LATE_SAMPLES)


async def test_unread_partitions_are_reported_only_for_the_selected_groups(site, unread):
    assert [report.partition for report in await site.lag.reports([], {b"g"})] == [1, 2]
    assert await site.lag.reports([], {b"other"}) == []


async def test_the_reports_of_unread_partitions_are_limited(site, unread, monkeypatch):
    monkeypatch.setattr("flyq.broker.monitoring.groups.unread_partitions.MAX_REPORTS", 1)
    await site.wait()
    assert len(await site.lag.reports([], set())) == 1


async def test_an_unread_partition_is_named_only_while_an_overdue_record_remains(site, unread):
    site.produce(1)
    site.partitions[1].log_start_offset = 1
    await site.wait()
    assert [report.partition for report in await site.lag.reports([], set())] == [2]
    await site.wait(LATE_SAMPLES)
    assert [report.partition for report in await site.lag.reports([], set())] == [1, 2]


async def test_a_partition_is_not_read_before_its_record_could_be_overdue(site):
    site.commit("manual", 0)
    await site.wait()
    site.produce(1)
    await site.wait(2)
    assert site.partitions[1].reads == []


async def test_a_group_that_is_rebalancing_leaves_out_no_partition(site, unread):
    site.commit("member", 0)
    site.group = replace(site.group, members=PersistentMap([(b"m", MemberState(b"m", 1, {}, ("orders",), 1, 1))]))
    site._publish()
    await site.wait()
    assert await site.lag.reports([], set()) == []


async def test_a_partition_that_cannot_be_read_is_not_named(site, unread, monkeypatch):
    monkeypatch.setattr("flyq.broker.monitoring.groups.lag.MAX_READS", 0)
    site.lag._timestamp_cache.clear()
    await site.wait()
    assert await site.lag.reports([], set()) == []


async def test_no_record_is_unread_while_the_clock_is_before_the_group_s_start(site):
    site.commit("manual", 0)
    site.produce(1)
    site.now -= HOUR
    await site.wait()
    assert await site.lag.reports([], set()) == []


async def test_a_queue_without_workers_leaves_out_no_partition(site, unread):
    site.group = replace(site.group, share=True)
    site._publish()
    await site.wait()
    assert await site.lag.reports([], set()) == []


async def test_a_group_that_has_never_committed_leaves_out_no_partition(site, unread):
    site.commit("member", 0)
    start = replace(site.group.offsets.get((1, 0)), member=START_MEMBER)
    site.group = replace(site.group, offsets=PersistentMap([((1, 0), start)]))
    site._publish()
    await site.wait()
    assert await site.lag.reports([], set()) == []


async def test_dead_letters_that_wait_are_not_an_unread_partition(site):
    site.group_id = DEAD_LETTER_GROUP
    site.commit("manual", 0)
    await site.wait()
    site.produce(1)
    await site.wait(LATE_SAMPLES)
    assert await site.lag.reports([], set()) == []


@pytest.mark.parametrize("case", ["older records", "no record", "owned", "queue", "stopped"])
async def test_a_partition_without_an_offset_can_be_healthy(site, case):
    await site.wait()
    site.produce(1)
    site.now += 1_000
    site.commit(case if case in ("queue", "stopped") else "member", 0, owned=1 + (case == "owned"))
    await site.wait()
    if case == "no record":
        site.skip_offset(1)
    elif case != "older records":
        site.produce(1)
    await site.wait(LATE_SAMPLES)
    assert await site.lag.reports([], set()) == []


@pytest.mark.parametrize("kind", ["member", "manual", "stopped", "queue"])
async def test_an_offset_beyond_the_end_is_named(site, kind):
    site.produce(count=2)
    site.commit(kind, 2, 0)
    assert await site.findings() == []
    site.commit(kind, 3, 0)
    assert await site.findings() == [
        (INFO, "has an offset beyond the end of orders-0, so it will skip or repeat records")
    ]


async def test_a_queue_is_named_while_all_its_jobs_keep_failing(site):
    failing = [(INFO, "has jobs that keep failing, and none has succeeded recently")]
    site.produce(count=3)
    site.commit("queue", 0, share=ShareState(3, retrying=3))
    for outcome, count, samples, expected in (
        ("released", 3, 0, []), ("expired", 1, 0, failing), ("accepted", 1, 0, []), ("accepted", 0, LATE_SAMPLES, []),
        ("released", 4, 0, failing), ("accepted", 1, 1, []), ("released", 4, 1, []),
    ):  # fmt: skip
        site.lag.queue_outcomes[b"g", outcome] += count
        await site.wait(samples)
        assert await site.findings() == expected, (outcome, count)


@pytest.mark.parametrize(
    ("jobs", "others", "is_failing"),
    [
        (JobCounts(retrying=2), [0], True), (JobCounts(retrying=2), [None], False), (JobCounts(retrying=2), [], False),
        (JobCounts(retrying=1), [0], False), (JobCounts(retrying=2, scheduled=2), [0], False),
    ],
)  # fmt: skip
def test_a_queue_is_failing_only_with_several_jobs_and_on_every_leader(jobs, others, is_failing):
    total = LagTotal()
    total.add_trend(GroupTrend(b"g", 1, jobs=jobs, failed_attempts=9))
    for attempts in others:
        total.add_trend(GroupTrend(b"g", 1, jobs=JobCounts(), failed_attempts=attempts))
    total.expect(2, 0)
    assert total.is_failing == is_failing


async def test_a_new_queue_whose_workers_have_stopped_is_not_catching_up(site, history):
    for offset in range(3):
        site.commit("queue", offset, 0)
        await site.wait()
    assert await site.severities() == [INFO]
    site.group = replace(site.group, members=PersistentMap([]))
    site._publish()
    assert await site.severities() == [WARNING]
    assert site.metric("flyq_consumer_group_catching_up") == []


@pytest.mark.parametrize("kind", ["member", "stopped", "queue"])
async def test_a_paused_partition_is_not_late_but_does_not_hide_another(site, kind):
    site.commit(kind, 0, 0)
    site.pause(0)
    site.produce(0)
    await site.wait(LATE_SAMPLES)
    assert await site.findings() == []
    assert site.metric("flyq_consumer_group_paused") == [1]
    assert not any(site.metric("flyq_queue_wait_seconds") + site.metric("flyq_consumer_group_wait_seconds"))
    assert not any(site.metric("flyq_queue_due_jobs"))
    site.produce(1)
    await site.wait(LATE_SAMPLES)
    assert await site.severities() == [WARNING]


@pytest.mark.parametrize(("paused", "severity"), [(0, WARNING), (1, INFO)])
async def test_retention_is_a_problem_for_a_paused_backlog(site, paused, severity):
    site.commit("member", 0, 0)
    site.pause(paused)
    site.partitions[0].config = TopicConfig(retention_ms=HOUR)
    site.produce(0, ahead_ms=-HOUR * 3 // 4)
    await site.findings()
    assert [it.severity for it in unread_records.retention(site.facts)] == [severity]
