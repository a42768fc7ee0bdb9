"""The service and report checks detect failures. No cluster is needed."""

import asyncio
import threading

import pytest

from flyq.model.ids import TopicPartition
from tests.chaos.campaign import ALL, QUIET, Plan, phases
from tests.chaos.kafka_traffic import Member, close_members
from tests.chaos.reports import (
    NoReport,
    Problem,
    about_availability,
    about_broker,
    about_loss,
    metric_problems,
    wrong_reports,
)
from tests.chaos.service import late_operations
from tests.chaos.timed_writes import is_replicated


async def test_stalled_and_failed_operations_are_named():
    async def fail():
        raise ValueError("refused")

    _, late = await late_operations({"join": asyncio.Event().wait(), "commit": fail()}, 0.01, overtime=0)
    assert late == ["join did not complete in 0.01 s", "commit failed: ValueError('refused')"]


@pytest.mark.parametrize(("limit", "count"), [(0.001, 1), (60, 0)])
async def test_an_operation_is_late_only_after_the_limit(limit, count):
    _, late = await late_operations({"produce": asyncio.sleep(0.01)}, limit, overtime=60)
    assert [line.startswith("produce took") for line in late] == [True] * count


@pytest.mark.parametrize(
    ("predicate", "problem", "selected"),
    [
        (about_broker(1), Problem("disk-full", "broker 1"), True),
        (about_broker(1), Problem("disk-full", "broker 12"), False),
        (about_broker(1), Problem("plain-text", "broker 1: it accepts plaintext"), False),
        (about_broker(1), Problem("under-replicated", "2 partitions: broker 1 is not in sync"), False),
        (about_loss(TopicPartition("t", 1)), Problem("data-loss", "2 partitions: t-0, t-1: lost"), True),
        (about_loss(TopicPartition("t", 1)), Problem("data-loss", "t-10"), False),
        (about_loss(TopicPartition("t", 1)), Problem("under-replicated", "t-1"), False),
        (about_availability, Problem("under-replicated", "t-1"), True),
    ],
)
def test_a_report_must_name_the_right_problem(predicate, problem, selected):
    assert predicate(problem) == selected


def test_metrics_show_only_nonzero_problems():
    text = 'flyq_health_problems{code="disk-full"} 1\nflyq_partitions_leaderless 0\nflyq_cluster_brokers 2\n'
    found = metric_problems(3, text + "flyq_cluster_brokers_configured 3\n")
    assert found == [Problem("disk-full", "broker 3"), Problem("broker-fenced", "flyq_cluster_brokers")]


@pytest.mark.parametrize(("shown", "wrong"), [(True, ["silent", "broken"]), (False, ["reporting", "broken"])])
async def test_every_source_must_agree(shown, wrong):
    async def broken(*_):
        raise NoReport("503")

    sources = {
        "reporting": lambda *_: asyncio.sleep(0, [Problem("disk-full", "broker 1")]),
        "silent": lambda *_: asyncio.sleep(0, []),
        "broken": broken,
    }
    found = await wrong_reports(None, None, about_broker(1), shown=shown, timeout=-1, sources=sources)
    assert [line.split()[0] for line in found] == wrong


@pytest.mark.parametrize(
    ("second", "expected"), [(b"other", False), (b"value", True), (b"value" + bytes(1 << 18), True)], ids=range(3)
)
def test_a_record_is_replicated_once_two_logs_hold_it(tmp_path, second, expected):
    for broker, content in (("1", b"value"), ("2", second)):
        (tmp_path / broker).mkdir()
        (tmp_path / broker / "0.log").write_bytes(content)
    assert is_replicated([tmp_path / broker for broker in "123"], b"value") == expected


def test_the_phases_share_the_kinds_and_the_time():
    loaded, quiet = phases(Plan(1, sorted(ALL), seconds=600))
    assert (set(loaded.kinds), set(quiet.kinds)) == (set(ALL) - QUIET, QUIET)
    assert loaded.seconds + quiet.seconds == 600
    assert phases(Plan(1, ["quiet-dead"], seconds=600))[1].seconds == 600


@pytest.mark.parametrize(("silent_seconds", "count"), [(0, 1), (60, 0)])
def test_a_kafka_consumer_must_close_unless_librdkafka_has_deadlocked(
    silent_seconds, count, capsys, tmp_path, monkeypatch
):
    monkeypatch.setenv("PATH", "")  # gdb takes seconds
    member, released = Member("m", {"group.id": "g", "log_level": 0}), threading.Event()
    member.polled_at += silent_seconds
    member.closer = threading.Thread(target=released.wait)
    try:
        problems = close_members([member], tmp_path, timeout=0.01)
    finally:
        released.set()
        member.consumer.close()
    assert [line.startswith("a Kafka consumer did not close within 0.01 s: m") for line in problems] == [True] * count
    assert ("librdkafka has deadlocked: m" in capsys.readouterr().out) == (not count)
    assert len([*tmp_path.glob("stacks-*")]) == 1
