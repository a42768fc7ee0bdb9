"""`flyq admin compaction` against a running broker: status, reasons for not compacting, and compacting on demand."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.support.commands import Flyq

pytestmark = pytest.mark.slow


def rows_of(flyq: Flyq, *arguments: object, code: int = 0) -> Any:
    done = flyq("admin", "compaction", *arguments, "--format", "json")
    assert done.code == code, done.err
    return json.loads(done.out)["results" if arguments[0] == "run" else "partitions"]


@pytest.fixture
def table(flyq: Flyq, request: pytest.FixtureRequest) -> str:
    """A compacted topic of one partition with a few sealed segments of the same four keys."""
    name = request.node.name.replace("_", "-") + "-table"
    made = flyq("admin", "topics", "create", name, "-c", "cleanup.policy=compact", "-c", "segment.bytes=4KiB")
    assert made.code == 0
    fill(flyq, name)
    return name


def fill(flyq: Flyq, name: str, rounds: int = 30) -> None:
    """Each append fits into a segment. Housekeeping would roll an overfull one during the test."""
    for start in range(0, rounds, 10):
        lines = b"".join(b"k%d\t%s\n" % (n % 4, b"v%d" % n + b"x" * 300) for n in range(start, start + 10))
        assert flyq("produce", name, "-K", "\t", stdin=lines).code == 0


def test_compact_now(flyq: Flyq, table: str) -> None:
    [before] = rows_of(flyq, "describe", table)
    assert (before["topic"], before["partition"], before["broker"], before["policy"]) == (table, 0, 1, "compact")
    assert before["error"] is None
    rows_of(flyq, "run", table, "--wait")  # unless a round of upkeep came first
    [after] = rows_of(flyq, "describe", table)
    assert after["passes"] >= 1
    assert after["reclaimed_bytes"] == before["size"] - after["size"] > 0 or before["passes"] > 0
    assert after["last"]["records_before"] > after["last"]["records_after"] > 0
    assert after["last"]["removed_records"] == after["last"]["records_before"] - after["last"]["records_after"]
    assert (after["cleanable_bytes"], after["state"]) == (0, "active-segment")
    assert [held["reason"] for held in after["held"]] == ["active-segment"]
    [again] = rows_of(flyq, "run", table, "--wait")
    assert (again["result"], again["took_ms"]) == ("nothing to do", None)
    assert "active segment" in again["reason"]
    shown = flyq("admin", "compaction", "describe", table).out.decode()
    assert "records removed" in shown
    assert "KiB active-segment" in shown


def test_a_dry_run_changes_nothing(flyq: Flyq, topic: str) -> None:
    name = topic + "-young"
    settings = ("-c", "cleanup.policy=compact", "-c", "segment.bytes=4KiB", "-c", "min.compaction.lag.ms=1h")
    assert flyq("admin", "topics", "create", name, *settings).code == 0
    fill(flyq, name)
    [young] = rows_of(flyq, "describe", name)
    assert young["state"] == "min-compaction-lag"
    assert "newer than min.compaction.lag.ms" in young["reason"]
    assert {held["reason"] for held in young["held"]} == {"min-compaction-lag", "active-segment"}
    [row] = rows_of(flyq, "run", name, "--wait")  # not below min.compaction.lag, even on request
    assert row["result"] == "nothing to do"
    # now it may be, and a round of upkeep must not come first
    assert flyq("admin", "topics", "alter", name, "--remove", "min.compaction.lag.ms", "-y").code == 0
    [row] = rows_of(flyq, "run", name, "--dry-run")
    assert row["result"] in ("would be compacted", "nothing to do")
    assert row["took_ms"] is None


def test_topics_that_cannot_be_compacted(flyq: Flyq, topic: str) -> None:
    [row, *_] = rows_of(flyq, "describe", topic)
    assert (row["state"], row["reason"]) == ("not-compacted", "cleanup.policy is delete")
    done = flyq("admin", "compaction", "run", topic)
    assert done.code == 2
    assert "cleanup.policy is delete" in done.err
    done = flyq("admin", "compaction", "run", topic, "-p", 7)
    assert (done.code, "partition 7" in done.err) == (4, True)
    done = flyq("admin", "compaction", "describe", topic, "--broker", 9)
    assert (done.code, "broker" in done.err) == (4, True)


def test_compaction_usage_errors(flyq: Flyq, topic: str) -> None:
    for verb in ("describe", "run"):
        done = flyq("admin", "compaction", verb, "no-such-topic")
        assert (done.code, "no-such-topic" in done.err) == (4, True)
        assert flyq("admin", "compaction", verb, topic, "-p", "x").code == 2
        assert flyq("admin", "compaction", verb, topic, "-b", "localhost:1", "--timeout", "1s").code == 5
    everything = flyq("admin", "compaction", "run")
    assert (everything.code, "--yes" in everything.err) == (2, True)


def test_all_compacted_topics(flyq: Flyq, table: str, topic: str) -> None:
    topics = {row["topic"] for row in rows_of(flyq, "describe")}
    assert table in topics
    assert topic not in topics
    assert flyq("admin", "compaction", "run", "-y", "--wait").code == 0
    [row] = rows_of(flyq, "describe", table[:-2] + "..", "-r")
    assert row["passes"] >= 1


def test_the_last_records_are_counted_where_offsets_are_missing(flyq: Flyq, table: str) -> None:
    for number in range(3):  # what is written once stays, with holes behind it
        flyq("produce", table, "stays", "-k", f"once-{number}")
        fill(flyq, table)
    rows_of(flyq, "run", table, "--wait")
    remaining = flyq("consume", table, "-o", "start", "-e", "-f", "%o\\n").out.split()
    most = len(remaining) - 1
    assert int(remaining[-1]) - int(remaining[-most]) >= most, remaining  # offsets are missing among them
    for wanted in (1, most, len(remaining)):
        assert flyq("consume", table, "-o", -wanted, "-e", "-f", "%o\\n").out.split() == remaining[-wanted:]
    assert flyq("consume", table, "-o", -1000, "-e", "-f", "%o\\n").out.split() == remaining
