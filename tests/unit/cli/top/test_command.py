"""What `flyq top` computes and shows."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from flyq.cli.state.sample import Sample
from flyq.cli.top.screen import allocate_rows, header_lines, leaders, megabytes, number, screen, sections
from flyq.cli.top.view import NAME, THROUGHPUT, TROUBLE, Rate, rates, truncate_tables, view
from flyq.model.messages.cluster import (
    BrokerDescription,
    DescribeClusterResponse,
    FollowerInfo,
    PartitionDescription,
    Problem,
)
from flyq.model.messages.core import LogInfo
from flyq.model.messages.offset import CommittedPartition, GroupInfo, GroupListing

IDS = {"busy": 1, "idle": 2, "sick": 3}


def log(topic: str, end: int, size: int, start: int = 0) -> LogInfo:
    return LogInfo(
        topic_id=IDS[topic], partition=0, topic=topic, log_start_offset=start, high_watermark=end, log_end_offset=end,
        size=size,
    )  # fmt: skip


def state(topic: str, end: int, *, leader: int | None = 1, isr: tuple[int, ...] = (1, 2), lag: int = 0) -> Any:
    followers = [FollowerInfo(2, 2 in isr, False, end - lag, lag, 1_500 if lag else 0)] if leader else []
    problems = [Problem("under-replicated", "broker 2 is not in sync")] if len(isr) < 2 else []
    high = -1 if leader is None else end
    return PartitionDescription(
        topic, IDS[topic], 0, leader, 1, 1, [1, 2], list(isr), high_watermark=high, log_end_offset=high,
        followers=followers, problems=problems,
    )  # fmt: skip


def sample(at: float, logs: list[LogInfo], states: list[Any], groups: dict[bytes, list[Any]] | None = None) -> Sample:
    brokers = [BrokerDescription(1, "a", 1, leads=3, replicas=3, in_sync=3), BrokerDescription(2, "b", 1, replicas=3)]
    listings = [GroupListing(group, "empty", 0, len(offsets)) for group, offsets in (groups or {}).items()]
    infos = {group: GroupInfo(group=group, offsets=offsets) for group, offsets in (groups or {}).items()}
    return Sample(
        at, 1_000, DescribeClusterResponse("c", 1, 1, brokers, topics=3, partitions=3), states,
        {(one.topic_id, one.partition): one for one in logs}, {1: []}, {2: "broker 2 took no connection"}, listings,
        infos, [],
    )  # fmt: skip


def committed(topic: str, offset: int) -> CommittedPartition:
    return CommittedPartition(topic_id=IDS[topic], partition=0, offset=offset)


@pytest.mark.parametrize(
    ("before", "after", "rate"),
    [
        (log("busy", 100, 1_000), log("busy", 300, 3_000), Rate(100.0, 1_000.0)),
        (log("busy", 100, 1_000), log("busy", 100, 1_000), Rate(0.0, 0.0)),
        # a new leader has less
        (log("busy", 100, 1_000), log("busy", 90, 900), Rate(0.0, 0.0)),
        # retention took the first half: 200 records of a mean size of 10
        (log("busy", 400, 4_000), log("busy", 600, 3_000, 300), Rate(100.0, 1_000.0)),
        # a compacted log is smaller
        (log("busy", 100, 10_000), log("busy", 200, 1_000), Rate(50.0, 250.0)),
        (log("busy", 100, 1_000), log("busy", 300, 0, 300), Rate(100.0, 0.0)),
    ],
)
def test_rates(before: LogInfo, after: LogInfo, rate: Rate) -> None:
    assert rates(sample(5.0, [before], []), sample(7.0, [after], [])) == {(1, 0): rate}


def test_rates_that_are_not_known() -> None:
    now = sample(7.0, [log("busy", 1, 1)], [])
    assert rates(None, now) == {}
    assert rates(now, now) == {}
    assert rates(sample(5.0, [], []), now) == {}
    assert rates(sample(5.0, [log("busy", -1, 0)], []), now) == {}


def whole(sort: str = THROUGHPUT, *, every: bool = False) -> dict[str, Any]:
    before = sample(1.0, [log("busy", 0, 0), log("idle", 5, 50), log("sick", 0, 0)], [])
    now = sample(
        3.0,
        [log("busy", 200, 2_000), log("idle", 5, 50), log("sick", 100, 1_000)],
        [state("busy", 200), state("idle", 5, lag=3), state("sick", 100, isr=(1,), lag=90)],
        {b"at-end": [committed("busy", 200)], b"late": [committed("busy", 50), committed("sick", 0)],
         b"elsewhere": []},
    )  # fmt: skip
    return view(before, now, sort=sort, topics_selected=every)


def test_the_busiest_first() -> None:
    document = whole()
    assert [(row["topic"], row["records_per_second"]) for row in document["topics"]] == [
        ("busy", 100.0), ("sick", 50.0), ("idle", 0.0),
    ]  # fmt: skip
    assert (document["seconds"], document["records_per_second"], document["bytes_per_second"]) == (2.0, 150.0, 1500.0)
    assert [row["topic"] for row in document["partitions"]] == ["sick"]
    assert document["partitions"][0]["problems"] == ["broker 2 is not in sync"]
    assert document["topics"][0]["leaders"] == [{"broker": 1, "partitions": 1}]


def test_the_most_troubled_first() -> None:
    document = whole(TROUBLE)
    assert [row["topic"] for row in document["topics"]] == ["sick", "idle", "busy"]
    assert [(row["replica_lag"], row["replica_lag_seconds"]) for row in document["topics"]] == [
        (90, 1.5), (3, 1.5), (0, 0.0),
    ]  # fmt: skip
    assert [row["in_sync"] for row in document["topics"]] == [0, 1, 1]


def test_sorting_by_name() -> None:
    document = whole(NAME, every=True)
    assert [row["topic"] for row in document["topics"]] == ["busy", "idle", "sick"]
    assert [row["topic"] for row in document["partitions"]] == ["busy", "idle", "sick"]
    assert [row["group"] for row in document["groups"]] == ["at-end", "late"]  # of these topics only


def test_groups_by_their_lag() -> None:
    groups = whole()["groups"]
    assert [(row["group"], row["lag_records"]) for row in groups] == [("late", 250), ("at-end", 0), ("elsewhere", 0)]


def test_unknown_values_are_not_guessed() -> None:
    now = sample(3.0, [], [state("busy", 200, leader=None)], {b"g": [committed("busy", 50)]})
    document = view(None, now, sort=THROUGHPUT, topics_selected=False)
    [topic] = document["topics"]
    assert (topic["records_per_second"], topic["replica_lag"], topic["leaderless"]) == (None, None, 1)
    assert document["groups"][0]["lag_records"] is None
    assert (document["seconds"], document["records_per_second"]) == (None, None)
    assert "throughput unknown" in header_lines(document)[1]
    assert view(None, sample(1.0, [], []), sort=TROUBLE, topics_selected=False)["topics"] == []


def test_a_silent_broker_says_why() -> None:
    first, second = whole()["brokers"]
    assert (first["state"], first["controller"], first["records_per_second"], first["reasons"]) == (
        "live", True, 150.0, [],
    )  # fmt: skip
    assert (second["state"], second["records_per_second"]) == ("silent", None)
    assert second["reasons"] == ["broker 2 took no connection"]


@pytest.mark.parametrize(("sort", "shown"), [(THROUGHPUT, "abz"), (TROUBLE, "abz"), (NAME, "abc")])
def test_abandoned_groups_do_not_fill_the_table(sort: str, shown: str) -> None:
    groups = [{"group": name, "members": int(name == "z")} for name in "abcdz"]
    document = truncate_tables({"groups": groups}, {"groups": 3}, sort)
    assert ([row["group"] for row in document["groups"]], document["groups_left_out"]) == (list(shown), 2)


def test_rows_that_are_left_out_are_counted() -> None:
    document = truncate_tables(whole(every=True), {"topics": 1, "partitions": 2, "groups": 9})
    assert [row["topic"] for row in document["topics"]] == ["busy"]
    assert (document["topics_left_out"], document["partitions_left_out"], document["groups_left_out"]) == (2, 1, 0)
    assert [title for title, _, _ in sections(document)] == [
        "",
        "... and 2 more topics",
        "... and 1 more partitions",
        "",
    ]


@pytest.mark.parametrize("height", [10, 24, 25, 40, 200])
def test_output_fits_the_screen_height(height: int) -> None:
    document = whole()
    for what, name in (("topics", "topic"), ("groups", "group"), ("partitions", "topic")):
        document[what] = [{**document[what][0], name: f"{what}-{n}"} for n in range(100)]
    rows = allocate_rows(document, height)
    assert all(rows.values())
    out = io.StringIO()
    console = Console(file=out, width=200, height=height)
    console.print(screen(truncate_tables(document, rows), "no broker answers"))
    lines = out.getvalue().count("\n")
    assert lines <= max(height, 22)  # nothing less than one row of each
    assert height < 40 or lines >= height - 3  # and it is used


def test_a_section_uses_only_the_rows_it_needs() -> None:
    assert allocate_rows(whole(), 60) == {"topics": 3, "partitions": 1, "groups": 3}
    empty = view(None, sample(1.0, [], []), sort=NAME, topics_selected=False)
    assert allocate_rows(empty, 24) == {"topics": 0, "partitions": 0, "groups": 0}


def test_remote_text_cannot_move_the_cursor() -> None:
    document = whole()
    document["errors"] = ["\x1b[2Jgone"]
    out = io.StringIO()
    Console(file=out, width=120).print(screen(document))
    assert "\x1b" not in out.getvalue()
    assert "?[2Jgone" in out.getvalue()


def test_numbers() -> None:
    assert [number(value) for value in (0, 0.25, 9.96, 12345.6)] == ["0", "0.2", "10.0", "12,346"]
    assert [number(count) for count in (2, 12345)] == ["2", "12,345"], "records are whole"
    assert megabytes(1_500_000) == "1.50"
    assert leaders([{"broker": 1, "partitions": 2}, {"broker": 3, "partitions": 4}]) == "1:2 3:4"
    assert leaders([]) == "-"
