"""`flyq admin indexes` against a running broker."""

from __future__ import annotations

import json
import time
from typing import Any

import pytest

from tests.support.commands import Flyq

pytestmark = pytest.mark.slow

SECONDS = 30


def document(flyq: Flyq, *arguments: object, code: int = 0) -> Any:
    done = flyq("admin", "indexes", *arguments, "--format", "json")
    assert done.code == code, done
    return json.loads(done.out)


@pytest.fixture
def filled(flyq: Flyq, topic: str) -> str:
    """Several segments in partition 0."""
    assert flyq("admin", "topics", "alter", topic, "-c", "segment.bytes=1MiB").code == 0
    assert flyq("produce", topic, "-p", 0, stdin=b"".join(b"%d%s\n" % (n, b"." * 990) for n in range(3_999))).code == 0
    # One large append can overfill the active segment, which housekeeping would then roll during the test.
    assert flyq("produce", topic, "-p", 0, "last").code == 0
    return topic


def test_list_and_describe(flyq: Flyq, filled: str) -> None:
    rows = document(flyq, "list", filled)["indexes"]
    assert [(row["partition"], row["broker"], row["kind"], row["health"]) for row in rows] == [
        (n, 1, "offset,time", "ok") for n in range(3)
    ]
    first = rows[0]
    assert (first["strategy"], first["stale_bytes"], first["gap_count"]) == ("sparse-bytes:4096", 0, 0)
    assert first["records"] == 4_000 and first["segments"] > 2
    assert first["entries_per_mib"] == pytest.approx(first["entries"] * 1048576 / first["log_size"])
    assert document(flyq, "list", filled, "--stale")["indexes"] == []
    assert document(flyq, "list", filled, "-p", 1)["indexes"][0]["entries"] == 0
    assert flyq("admin", "indexes", "describe", filled).out.decode().splitlines()[0].startswith("TOPIC")


def test_another_strategy_is_stale_until_it_is_built(flyq: Flyq, filled: str) -> None:
    """The small topic waits for a round of housekeeping, so the next is not due before the other is seen stale."""
    small = f"{filled}-small"
    change_a_small_topic(flyq, small)
    is_reported_consistently(flyq, small)
    assert flyq("admin", "topics", "alter", filled, "-c", "index.strategy=per-batch").code == 0
    seen, deadline = 0, time.monotonic() + SECONDS
    while True:
        [row] = document(flyq, "describe", filled, "-p", 0)["indexes"]
        if row["strategy"] == "per-batch" and not row["gap_count"]:
            break
        if row["gap_count"]:
            seen = max(seen, row["gap_count"])
            assert row["gaps"][0]["reason"] == "built with sparse-bytes:4096, but the topic uses per-batch"
            assert row["stale_records"] == sum(gap["to_offset"] - gap["from_offset"] for gap in row["gaps"])
            assert row["health"] == "stale"
        assert time.monotonic() < deadline, row
    assert 0 < seen < row["segments"]
    assert row["built_ms"] > 0


def change_a_small_topic(flyq: Flyq, topic: str) -> None:
    """All that it has is in the newest segment."""
    assert flyq("admin", "topics", "create", topic, "-p", 3).code == 0
    assert flyq("produce", topic, "-p", 0, stdin=b"a\nb\n").code == 0
    assert flyq("admin", "topics", "alter", topic, "-c", "index.strategy=per-batch").code == 0
    assert flyq("produce", topic, "-p", 0, stdin=b"c\n").code == 0


def is_reported_consistently(flyq: Flyq, topic: str) -> None:
    deadline = time.monotonic() + SECONDS
    while document(flyq, "list", topic, "-p", 0)["indexes"][0]["gap_count"]:
        assert time.monotonic() < deadline
    partitions = json.loads(flyq("admin", "partitions", "describe", topic, "-p", 0, "--format", "json").out)
    log = partitions["partitions"][0]
    assert (log["index_strategy"], log["index_stale_bytes"], log["index_stale_segments"]) == ("per-batch", 0, 0)
    segments = json.loads(flyq("admin", "segments", "describe", topic, "-p", 0, "--format", "json").out)["segments"]
    assert [(row["index_strategy"], row["stale"]) for row in segments] == [("per-batch", False)] * 2


def test_verify_and_rebuild(flyq: Flyq, filled: str) -> None:
    assert flyq("admin", "indexes", "verify", filled).out == b"3 indexes checked: all are valid\n"
    looked = flyq("admin", "indexes", "rebuild", filled, "-p", 0, "--dry-run")
    segments = document(flyq, "list", filled, "-p", 0)["indexes"][0]["segments"]
    assert looked.out == f"{filled}-0@1: would be rebuilt (segments {segments - 1}, secondary 0)\n".encode()
    assert document(flyq, "list", filled, "-p", 0)["indexes"][0]["built_ms"] == -1
    refused = flyq("admin", "indexes", "rebuild", filled)
    assert (refused.code, "--yes" in refused.err) == (2, True)
    done = document(flyq, "rebuild", filled, "-p", 0, "--wait", "-y")["results"]
    assert [(row["name"], row["result"], row["segments"]) for row in done] == [
        (f"{filled}-0@1", "rebuilt", segments - 1)
    ]
    [row] = document(flyq, "list", filled, "-p", 0)["indexes"]
    assert row["built_ms"] > 0 and row["rebuilding"] == 0
    assert document(flyq, "verify", filled)["healthy"] is True


def test_unknown_targets(flyq: Flyq, topic: str) -> None:
    assert flyq("admin", "indexes", "list", topic + "-missing").code == 4
    assert flyq("admin", "indexes", "list", topic, "-p", 9).code == 4


@pytest.fixture
def looked_up(flyq: Flyq, topic: str) -> str:
    """Partition 0 has several segments, and of its 4,000 records 3,900 an id in their JSON."""
    configs = ("-c", "segment.bytes=1MiB", "-c", "index.secondary=key,json:user.id")
    assert flyq("admin", "topics", "alter", topic, *configs).code == 0
    lines = [
        b'{"user":{"id":%d},"note":"%s"}' % (n % 500, b"." * 900) if n % 40 else b"no JSON " + b"." * 900
        for n in range(4_000)
    ]
    assert flyq("produce", topic, "-p", 0, stdin=b"\n".join(lines)).code == 0
    return topic


def indexed(flyq: Flyq, topic: str) -> dict[str, Any]:
    """The index of the id, once it has everything."""
    deadline = time.monotonic() + SECONDS
    while True:
        [row] = document(flyq, "describe", topic, "-p", 0, "-i", "json:user.id")["indexes"]
        if not row["gap_count"]:
            return dict(row)
        assert row["stale_records"] == sum(gap["to_offset"] - gap["from_offset"] for gap in row["gaps"]) > 0
        assert 0 < row["stale_bytes"] <= row["log_size"]
        assert time.monotonic() < deadline, row


def test_secondary_indexes_are_shown(flyq: Flyq, looked_up: str) -> None:
    row = indexed(flyq, looked_up)
    assert (row["entries"], row["failures"], row["records"]) == (3_900, 100, 4_000)
    assert row["entries_per_1000_records"] == pytest.approx(975)
    assert row["entries_per_mib"] == pytest.approx(3_900 * 1048576 / row["log_size"])
    assert (row["health"], row["stale_ms"], row["indexed_to"], row["rebuilding"]) == ("ok", 0, 4_000, 0)
    assert row["size"] + row["memory"] > 0
    listed = document(flyq, "list", looked_up)["indexes"]
    assert [(one["partition"], one["kind"]) for one in listed] == [
        (n, kind) for n in range(3) for kind in ("offset,time", "key", "json:user.id")
    ]
    for command in (("indexes", "list"), ("indexes", "describe"), ("partitions", "describe")):
        shown = flyq("admin", *command, looked_up).out.decode()
        [line] = [line for line in shown.splitlines() if line.split()[1:4] == ["0", "1", "json:user.id"]]
        assert line.split()[4] == "3900" and line.split()[-1] == "ok", shown
    wrong = flyq("admin", "indexes", "list", looked_up, "-i", "json:name")
    assert wrong.code != 0 and "available indexes: json:user.id, key, offset,time" in wrong.err


def test_secondary_indexes_are_checked_and_rebuilt(flyq: Flyq, looked_up: str) -> None:
    before = indexed(flyq, looked_up)
    assert flyq("admin", "indexes", "verify", looked_up).out == b"9 indexes checked: all are valid\n"
    looked = flyq("admin", "indexes", "rebuild", looked_up, "-p", 0, "-i", "json:user.id", "--dry-run")
    assert looked.out == f"{looked_up}-0@1: would be rebuilt (segments 0, secondary 1)\n".encode()
    done = document(flyq, "rebuild", looked_up, "-p", 0, "-i", "json:user.id", "--wait", "-y")["results"]
    assert [(row["segments"], row["secondary"]) for row in done] == [(0, 1)]
    after = indexed(flyq, looked_up)
    assert after["entries"] == before["entries"]
    assert after["built_ms"] > before["built_ms"]
    assert document(flyq, "list", looked_up, "-p", 0, "-i", "offset,time")["indexes"][0]["built_ms"] == -1
