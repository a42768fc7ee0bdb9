"""`flyq admin` against a running broker: outputs with a fixed schema, exit codes, dry runs."""

from __future__ import annotations

import json
from typing import Any

import pytest

from flyq.cli.common.output import note_count, result_count
from tests.support.commands import Flyq, on_terminal


def document(flyq: Flyq, *arguments: object) -> Any:
    done = flyq(*arguments, "--format", "json")
    assert done.code == 0, done.err
    return json.loads(done.out)


@pytest.mark.slow
def test_topic_lifecycle(flyq: Flyq, topic: str) -> None:
    name = topic + "-life"
    assert flyq("admin", "topics", "create", name, "-p", 2, "-c", "retention.ms=7d", "--dry-run").out == (
        f"{name}: would be created\n".encode()
    )
    assert flyq("admin", "topics", "list", name).out.count(b"\n") == 1
    assert (
        flyq("admin", "topics", "create", name, "-p", 2, "-c", "retention.ms=7d").out == f"{name}: created\n".encode()
    )
    again = flyq("admin", "topics", "create", name)
    assert (again.code, again.out) == (1, b"")
    assert "exists" in again.err
    assert flyq("admin", "topics", "create", name, "--if-not-exists").out == f"{name}: exists\n".encode()
    [row] = document(flyq, "admin", "topics", "list", name)["topics"]
    assert row | {"topic_id": 0} == {
        "name": name, "topic_id": 0, "internal": False, "partitions": 2, "replication_factor": 1, "leaderless": 0,
    }  # fmt: skip
    [described] = document(flyq, "admin", "topics", "describe", name)["topics"]
    assert described["configs"]["retention.ms"] == {"value": "604800000", "origin": "topic"}
    assert described["configs"]["segment.bytes"]["origin"] == "default"
    assert [set(part) for part in described["partitions"]] == [
        {"partition", "leader", "leader_epoch", "replicas", "isr", "data_loss_possible"}
    ] * 2
    altered = flyq(
        "admin", "topics", "alter", name, "--remove", "retention.ms", "-c", "segment.bytes=1MiB", "-p", 4, "-y"
    )
    assert altered == (0, f"{name}: changed\n".encode(), "")
    [described] = document(flyq, "admin", "topics", "describe", name)["topics"]
    assert described["configs"]["retention.ms"]["origin"] == "default"
    assert described["configs"]["segment.bytes"]["value"] == "1048576"
    assert len(described["partitions"]) == 4
    assert flyq("admin", "topics", "delete", name, "-y", "--dry-run").out == f"{name}: would be deleted\n".encode()
    assert flyq("admin", "topics", "delete", name).code == 2  # no terminal to prompt on
    assert flyq("admin", "topics", "delete", name, "-y").out == f"{name}: deleted\n".encode()
    assert flyq("admin", "topics", "delete", name, "-y").code == 4
    assert flyq("admin", "topics", "delete", name, "-y", "--if-exists").out == f"{name}: does not exist\n".encode()


@pytest.mark.slow
def test_partial_failure(flyq: Flyq, topic: str) -> None:
    done = flyq("admin", "topics", "create", topic, topic + "-new", "--format", "json")
    assert done.code == 3
    rows = json.loads(done.out)["results"]
    assert [row["result"] for row in rows] == ["failed", "created"]
    assert rows[0]["error"]["name"] == "TopicExists"
    assert rows[1] == {"name": topic + "-new", "result": "created", "error": None}
    described = flyq("admin", "topics", "describe", topic, "missing", "--format", "json")
    assert described.code == 3
    shown = json.loads(described.out)
    assert [t["name"] for t in shown["topics"]] == [topic]
    assert [(e["name"], e["error"]["name"]) for e in shown["errors"]] == [("missing", "UnknownTopic")]
    assert "missing" in described.err


def test_listing_a_missing_topic(flyq: Flyq, topic: str) -> None:
    none = flyq("admin", "topics", "list", "nosuch")
    assert (none.code, none.err) == (4, "flyq: error: nosuch: there is no topic 'nosuch'\n")
    some = flyq("admin", "topics", "list", topic, "nosuch", "--format", "json")
    assert some.code == 3
    shown = json.loads(some.out)
    assert [t["name"] for t in shown["topics"]] == [topic]
    assert [e["name"] for e in shown["errors"]] == ["nosuch"]
    assert document(flyq, "admin", "topics", "list", "-r", "no-such-.*") == {"topics": [], "errors": []}


def test_expressions(flyq: Flyq, topic: str) -> None:
    names = [f"{topic}-{letter}" for letter in "xyz"]
    flyq("admin", "topics", "create", *names)
    listed = document(flyq, "admin", "topics", "list", "-r", topic + "-[xy]")["topics"]
    assert [row["name"] for row in listed] == names[:2]
    assert flyq("admin", "topics", "delete", "-r", topic + "-[xyz]", "-y").code == 0
    assert document(flyq, "admin", "topics", "list", "-r", topic + "-[xyz]")["topics"] == []
    assert flyq("admin", "topics", "delete", "-r", topic + "-[xyz]", "-y").code == 4
    assert flyq("admin", "topics", "delete", "-r", topic + "-[xyz]", "-y", "--if-exists") == (0, b"", "")
    assert flyq("admin", "topics", "list", "-r", "(").code == 2


def test_configs(flyq: Flyq, topic: str) -> None:
    assert flyq("admin", "configs", "alter", topic, "-c", "retention.ms=1h", "--dry-run").code == 0
    assert document(flyq, "admin", "configs", "describe", topic, "--changed")["configs"] == []
    assert flyq("admin", "configs", "alter", topic, "-c", "retention.ms=1h").code == 0
    [row] = document(flyq, "admin", "configs", "describe", topic, "--changed")["configs"]
    assert (row["key"], row["value"], row["origin"]) == ("retention.ms", "3600000", "topic")
    wrong = flyq("admin", "configs", "alter", topic, "-c", "retention.m=1h")
    assert wrong.code == 2
    assert "did you mean 'retention.ms'?" in wrong.err
    assert flyq("admin", "configs", "alter", topic).code == 2
    assert flyq("admin", "configs", "describe", "missing").code == 4


def test_partitions_and_offsets(flyq: Flyq, topic: str) -> None:
    flyq("produce", topic, "x", "-n", 10, "-p", 1)
    rows = document(flyq, "admin", "partitions", "list", topic)["partitions"]
    assert [(row["partition"], row["leader"], row["isr"], row["unavailable"]) for row in rows] == [
        (0, 1, [1], False), (1, 1, [1], False), (2, 1, [1], False),
    ]  # fmt: skip
    for flag in ("--under-replicated", "--under-min-isr", "--unavailable"):
        assert document(flyq, "admin", "partitions", "list", topic, flag)["partitions"] == []
    [row] = document(flyq, "admin", "partitions", "list-offsets", topic, "-p", 1, "--at", "1h")["partitions"]
    assert row == {
        "topic": topic, "partition": 1, "log_start_offset": 0, "high_watermark": 10, "log_end_offset": 10,
        "offset_at_time": 0, "last_stable_offset": 10,
    }  # fmt: skip
    [row] = document(flyq, "admin", "partitions", "describe", topic, "-p", 1, "--segments")["partitions"]
    assert (row["high_watermark"], row["segment_count"], row["health"]) == (10, 1, "ok")
    assert row["segments"][0]["next_offset"] == 10
    assert flyq("admin", "partitions", "describe", topic, "-p", 9).code == 4
    assert flyq("admin", "partitions", "describe", "missing").code == 4
    table = flyq("admin", "partitions", "describe", topic, "--segments").out.decode()
    assert table.startswith("TOPIC")
    assert len(table.splitlines()) == 4


@pytest.mark.slow
def test_only_a_terminal_is_told_which_partitions_lose_nothing(flyq: Flyq, topic: str, address: str) -> None:
    flyq("produce", topic, "x", "-p", 0)
    cut = ("admin", "partitions", "delete-records", topic, "-p", "0,1", "-o", "end")
    assert flyq(*cut, "--dry-run").out.count(b": records would be deleted") == 2
    for option, verb in ("--dry-run", "would be deleted"), ("--yes", "deleted"):
        shown = on_terminal(*cut, option, "-b", address).decode()
        assert f"{topic}-0: records {verb}" in shown
        assert f"{topic}-1: no records {verb}" in shown


def test_a_count_of_one_is_singular_except_in_a_pipe(flyq: Flyq, topic: str, monkeypatch) -> None:
    reset = flyq("admin", "groups", "reset-offsets", topic, topic, "-p", 0, "--to-earliest")
    assert "Set 1 committed offsets of 1 groups?" in reset.err
    for is_terminal, expected in (False, "1 ACLs"), (True, "1 ACL"):
        monkeypatch.setattr("sys.stdout.isatty", lambda answer=is_terminal: answer)
        assert [result_count(count, "ACLs", "ACL") for count in (1, 2000)] == [expected, "2000 ACLs"]
        monkeypatch.setattr("sys.stderr.isatty", lambda answer=is_terminal: answer)
        assert [note_count(count, "ACL") for count in (1, 2000)] == [expected, "2000 ACLs"]


@pytest.mark.slow
def test_deleting_records(flyq: Flyq, topic: str) -> None:
    flyq("produce", topic, "x", "-n", 10, "-p", 0)
    cut = ("admin", "partitions", "delete-records", topic, "-p", 0)
    assert flyq(*cut, "-o", 4, "--dry-run").code == 0
    assert b": records would be deleted" in flyq(*cut, "-o", 4, "--dry-run").out
    assert b'"would be cut"' in flyq(*cut, "-o", 4, "--dry-run", "--format", "json").out
    assert flyq("consume", topic, "-o", "start", "-e").out.count(b"\n") == 10
    assert flyq(*cut, "-o", 4, "-y").code == 0
    assert flyq("consume", topic, "-o", "start", "-e").out.count(b"\n") == 6
    assert flyq(*cut, "-o", 99, "-y").code == 1
    assert flyq(*cut, "-o", "start", "-y").code == 2
    assert flyq(*cut, "-o", "@1h", "-y").code == 0
    assert flyq(*cut, "-o", "end", "-y").code == 0
    assert flyq("consume", topic, "-o", "start", "-e").out == b""


def test_purging(flyq: Flyq, topic: str) -> None:
    flyq("produce", topic, "x", "-n", 10)
    [row] = json.loads(flyq("admin", "topics", "purge", topic, "--dry-run", "--format", "json").out)["results"]
    assert row == {"name": topic, "result": "would be purged", "records": 10, "error": None}
    assert flyq("admin", "topics", "purge", topic, "-y").out == f"{topic}: purged (records 10)\n".encode()
    assert flyq("consume", topic, "-o", "start", "-e").out == b""
    assert flyq("admin", "topics", "purge", "missing", "-y").code == 4


def test_cluster(flyq: Flyq, topic: str, address: str) -> None:
    [row] = document(flyq, "admin", "brokers", "list")["brokers"]
    assert f"{row['host']}:{row['port']}" == address
    assert row["controller"] is True
    assert row["leads"] >= 3
    described = document(flyq, "admin", "cluster", "describe")
    assert described["controller"] == 1
    assert described["partitions"] >= 3
    assert document(flyq, "admin", "cluster", "health") == {"healthy": True, "reasons": []}
    assert flyq("admin", "cluster", "health").out == b"healthy\n"


@pytest.mark.parametrize(
    ("arguments", "expected_message"),
    [
        (["topics", "create", "x", "-c", "nope"], "-c takes key=value"),
        (["topics", "create", "x", "-c", "segment.byte=1"], "did you mean 'segment.bytes'?"),
        (["topics", "create", "x", "-p", "0"], "is not in the range"),
        (["topics", "create", "x", "-r", "3"], "replication"),
        (["topics", "create", "a/b"], "contains '/'"),
        (["topics", "alter", "x"], "no changes specified"),
    ],
)
def test_usage_errors(flyq: Flyq, arguments: list[str], expected_message: str) -> None:
    done = flyq("admin", *arguments)
    assert (done.code, len(done.err.splitlines())) == (2, 1)
    assert expected_message in done.err


def test_latency(flyq: Flyq, topic: str) -> None:
    rows = document(flyq, "perf", "e2e", topic, "-n", 20)["latencies"]
    assert [row["latency"] for row in rows] == ["acknowledged", "end to end"]
    for row in rows:
        assert 0 < row["p50_ms"] <= row["p99_ms"] <= row["p999_ms"] <= row["max_ms"]
        assert row["records"] == 20


def test_perf(flyq: Flyq, topic: str) -> None:
    figures = document(flyq, "perf", "produce", topic, "-n", 5000, "--size", 10)
    assert (figures["records"], figures["bytes"]) == (5000, 50_000)
    read = document(flyq, "perf", "consume", topic)
    assert read["records"] == 5001  # one before the measurement began
    assert read["records_per_second"] > 0


def test_resetting_retention_warns(flyq: Flyq) -> None:
    assert flyq("admin", "topics", "create", "kept-forever", "-c", "retention.ms=-1").code == 0
    for command in "topics", "configs":
        done = flyq("admin", command, "alter", "kept-forever", "--remove", "retention.ms", "--dry-run")
        assert "kept-forever: shorter retention can delete records older than 7 d" in done.err
