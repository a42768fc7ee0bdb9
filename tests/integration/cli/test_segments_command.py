"""`flyq admin segments` against a running broker."""

from __future__ import annotations

import json
import time
from typing import Any

import pytest

from tests.support.commands import Flyq

pytestmark = pytest.mark.slow

VALUE = b"x" * 300
"""Ten fit into a segment of 4 KiB. Housekeeping would roll an overfull one during the test."""


def segments_of(flyq: Flyq, *arguments: object) -> list[dict[str, Any]]:
    done = flyq("admin", "segments", "describe", *arguments, "--format", "json")
    assert done.code == 0, done.err
    found = json.loads(done.out)
    assert found["errors"] == []
    rows: list[dict[str, Any]] = found["segments"]
    return rows


def test_all_segments_of_a_log(flyq: Flyq, topic: str) -> None:
    assert flyq("admin", "topics", "alter", topic, "-c", "segment.bytes=4KiB", "-y").code == 0
    for start in range(0, 60, 10):
        lines = b"".join(b"%d %s\n" % (n, VALUE) for n in range(start, start + 10))
        assert flyq("produce", topic, "-p", 1, stdin=lines).code == 0
    rows = segments_of(flyq, topic)
    assert [row["partition"] for row in rows] == sorted(row["partition"] for row in rows)
    log = [row for row in rows if row["partition"] == 1]
    assert len(log) > 3
    assert [row["base_offset"] for row in log[1:]] == [row["next_offset"] for row in log[:-1]]
    assert [row["state"] for row in log] == ["sealed"] * (len(log) - 1) + ["active"]
    assert sum(row["records"] for row in log) == log[-1]["next_offset"] == 60
    now_ms = time.time() * 1000
    for row in log:
        assert row["first_timestamp"] <= row["max_timestamp"] <= now_ms
        assert now_ms - 600_000 < row["modified_ms"] <= now_ms + 1000
        assert (row["broker"], row["stale"], row["compacted_to"]) == (1, False, row["base_offset"])
        assert row["index_strategy"].startswith("sparse-bytes")
    assert {row["partition"] for row in segments_of(flyq, topic, "-p", "0,2")} == {0, 2}
    assert segments_of(flyq, topic, "--broker", 1)[0].keys() == segments_of(flyq, topic, "--all-replicas")[0].keys()
    table = flyq("admin", "segments", "describe", topic).out.decode()
    assert "FIRST TIME" in table and "ago" in table


def test_compacted_segments(flyq: Flyq, topic: str) -> None:
    name = topic + "-table"
    settings = ("-c", "cleanup.policy=compact", "-c", "segment.bytes=4KiB")
    assert flyq("admin", "topics", "create", name, *settings).code == 0
    for start in range(0, 60, 10):
        lines = b"".join(b"k%d\t%s\n" % (n % 3, VALUE) for n in range(start, start + 10))
        assert flyq("produce", name, "-K", "\t", stdin=lines).code == 0
    assert flyq("admin", "compaction", "run", name, "--wait").code == 0
    *clean, active = segments_of(flyq, name)
    assert clean
    assert all(row["compacted_to"] == row["next_offset"] for row in clean)
    assert 0 < sum(row["records"] for row in clean) <= 3
    assert active["compacted_to"] == active["base_offset"] < active["next_offset"]


def test_segments_usage_errors(flyq: Flyq, topic: str) -> None:
    for arguments, word in (
        (("no-such-topic",), "no-such-topic"),
        ((topic, "-p", 9), "partition 9"),
        ((topic, "--broker", 7), "broker 7"),
    ):
        done = flyq("admin", "segments", "describe", *arguments)
        assert (done.code, word in done.err, done.out) == (4, True, b"")
    assert flyq("admin", "segments", "describe", topic, "--broker", "x").code == 2
    assert flyq("admin", "segments", "describe", topic, "-b", "localhost:1", "--timeout", "1s").code == 5
