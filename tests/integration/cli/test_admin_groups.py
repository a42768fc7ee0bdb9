"""`flyq admin groups` and `flyq consume -g` against a running broker."""

from __future__ import annotations

import json
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from flyq import sync
from flyq.model.inputs.typed_names import id_text
from tests.support.commands import Flyq, Spawn, read_line, stop
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

WAIT_SECONDS = 30.0


def document(flyq: Flyq, *arguments: object, code: int = 0) -> Any:
    done = flyq("admin", "groups", *arguments, "--format", "json")
    assert done.code == code, done
    return json.loads(done.out)


def described(flyq: Flyq, group: str) -> Any:
    [found] = document(flyq, "describe", group)["groups"]
    return found


def committed(flyq: Flyq, group: str) -> dict[int, int | None]:
    return {row["partition"]: row["committed"] for row in described(flyq, group)["offsets"]}


@pytest.fixture
def group(topic: str) -> str:
    """A group id that no other test has."""
    return f"{topic}-group"


@pytest.fixture
def filled(flyq: Flyq, topic: str) -> str:
    """The topic with 10 records in each partition."""
    for partition in range(3):
        flyq("produce", topic, "x", "-n", 10, "-p", partition)
    return topic


# -- reading in a group -----------------------------------------------------------------------------------


def test_a_group_resumes_from_its_committed_offsets(flyq: Flyq, filled: str, group: str) -> None:
    first = flyq("consume", filled, "-g", group, "-o", "start", "-e", "-f", "%p/%o\n")
    assert first.code == 0, first.err
    assert sorted(first.out.split()) == sorted(b"%d/%d" % (p, o) for p in range(3) for o in range(10))
    assert committed(flyq, group) == {0: 10, 1: 10, 2: 10}
    assert flyq("consume", filled, "-g", group, "-o", "start", "-e") == (0, b"", "")
    flyq("produce", filled, "new", "-n", 5, "-p", 1)
    peeked = flyq("consume", filled, "-g", group, "-e", "--no-commit")
    assert peeked.out == b"new\n" * 5
    counted = flyq("consume", filled, "-g", group, "-n", 2, "-f", "%o\n")
    assert counted.out == b"10\n11\n"
    assert committed(flyq, group)[1] == 12
    chosen = flyq("consume", filled, "-g", group, "-e", "-p", "1", "-f", "%o\n")
    assert chosen.out == b"12\n13\n14\n"
    assert committed(flyq, group) == {0: 10, 1: 15, 2: 10}


def test_a_new_group_starts_at_the_oldest_record_by_default(flyq: Flyq, filled: str, group: str) -> None:
    assert flyq("consume", filled, "-g", group, "-e").out.count(b"\n") == 30
    assert flyq("consume", filled, "-g", group + "-2", "-e", "-o", "end") == (0, b"", "")


def test_filtered_records_are_committed_too(flyq: Flyq, topic: str, group: str) -> None:
    for key in "abc":
        flyq("produce", topic, key, "-k", key, "-p", 0)
    assert flyq("consume", topic, "-g", group, "-o", "start", "-e", "--key", "b").out == b"b\n"
    assert committed(flyq, group)[0] == 3


@pytest.mark.parametrize(
    ("arguments", "expected_message"),
    [
        (["-o", "stored"], "requires -g"),
        (["--no-commit"], "require -g"),
        (["--instance", "x"], "require -g"),
        (["-g", "g", "-o", "5"], "reset-offsets to change committed offsets"),
        (["-g", "g", "-o", "@1h"], "reset-offsets to change committed offsets"),
        (["-g", ""], "1 to 255 bytes"),
        (["-g", "x" * 256], "1 to 255 bytes"),
    ],
)
def test_wrong_usage_of_consume(flyq: Flyq, topic: str, arguments: list[str], expected_message: str) -> None:
    done = flyq("consume", topic, *arguments)
    assert (done.code, done.out) == (2, b"")
    assert expected_message in done.err


def test_the_log_of_offsets_is_readable(flyq: Flyq, filled: str, group: str) -> None:
    assert flyq("consume", filled, "-g", group, "-o", "start", "-e").code == 0

    def all_listed() -> bool:  # the log follows metadata, a moment later
        lines = flyq("consume", "__consumer_offsets", "-o", "start", "-e").out.splitlines()
        group_rows = [row for row in map(json.loads, lines) if row["group"] == group]
        return {(row["topic"], row["partition"]): row["offset"] for row in group_rows} == {
            (filled, n): 10 for n in range(3)
        }

    block_until(all_listed, "committed offsets in the log", seconds=WAIT_SECONDS)
    flyq("admin", "groups", "delete", group, "-y")

    def tombstones() -> list[Any]:
        lines = flyq("consume", "__consumer_offsets", "-o", "start", "-e", "-f", "json").out.splitlines()
        rows = [row["committed"] for row in map(json.loads, lines)]
        return [row for row in rows if row["group"] == group and row["offset"] is None]

    assert len(block_until(tombstones, "tombstones", seconds=WAIT_SECONDS)) == 3


# -- list, describe, delete -------------------------------------------------------------------------------


def test_ids_of_any_bytes(flyq: Flyq, filled: str, group: str) -> None:
    shown = group + "\\x00\\xff\\x1b[2J"
    made = flyq("admin", "groups", "reset-offsets", shown, filled, "--to-earliest", "-y")
    assert made.code == 0, made.err
    assert b"\x1b" not in made.out
    [row] = document(flyq, "list", shown)["groups"]
    assert row == {"group": shown, "state": "empty", "members": 0, "partitions": 3, "coordinator": 1}
    assert described(flyq, shown)["group"] == shown
    assert shown.encode() in flyq("admin", "groups", "list").out
    assert flyq("admin", "groups", "delete", shown, "-y").out == f"{shown}: deleted\n".encode()
    assert id_text(b"\xff") == "\\xff"


def test_unknown_groups(flyq: Flyq, filled: str, group: str) -> None:
    flyq("admin", "groups", "reset-offsets", group, filled, "--to-latest", "-y")
    for verb in (["list"], ["describe"], ["delete", "-y"], ["export-offsets"]):
        none = flyq("admin", "groups", *verb, "missing-group")
        assert none.code == 4, verb
        assert "there is no group missing-group" in none.err
    some = document(flyq, "describe", group, "missing-group", code=3)
    assert [g["group"] for g in some["groups"]] == [group]
    assert [(e["name"], e["error"]["name"]) for e in some["errors"]] == [("missing-group", "UnknownGroup")]
    ignored = flyq("admin", "groups", "delete", "missing-group", "-y", "--if-exists")
    assert ignored.out == b"missing-group: does not exist\n"
    assert flyq("admin", "groups", "describe", "-r", "missing-.*").code == 4
    assert document(flyq, "list", "-r", "missing-.*") == {"groups": [], "errors": []}


def test_deleting(flyq: Flyq, filled: str, group: str) -> None:
    for n in (1, 2):
        flyq("admin", "groups", "reset-offsets", f"{group}{n}", filled, "--to-earliest", "-y")
    unconfirmed = flyq("admin", "groups", "delete", "-r", group + ".")
    assert (unconfirmed.code, "--yes" in unconfirmed.err) == (2, True)
    looked = document(flyq, "delete", "-r", group + ".", "--dry-run")["results"]
    assert [(row["name"], row["result"]) for row in looked] == [
        (f"{group}1", "would be deleted"), (f"{group}2", "would be deleted"),
    ]  # fmt: skip
    assert flyq("admin", "groups", "delete", "-r", group + ".", "-y").code == 0
    assert document(flyq, "list", "-r", group + ".")["groups"] == []


# -- members ----------------------------------------------------------------------------------------------


def test_members_and_their_lag(flyq: Flyq, spawn: Spawn, filled: str, group: str, address: str) -> None:
    # A member commits its first output only once that is read, so there must be none before both have partitions.
    assert flyq("admin", "groups", "reset-offsets", group, filled, "--to-latest", "-y").code == 0
    with sync.connect(address) as client:
        client.admin.alter_group(group, {"heartbeat.interval.ms": 100})  # members notice each other quickly
    consumers = [
        spawn("consume", filled, "-g", group, "-o", "start", "-f", "%p\n", "--instance", f"i{n}", "-b", address)
        for n in (1, 2)
    ]

    def shared() -> Any:
        found = described(flyq, group)
        owned = [len(member["assigned"]) for member in found["members"]]
        return found if sorted(owned) == [1, 2] and found["lag_records"] == 0 else None

    block_until(lambda: flyq("admin", "groups", "describe", group).code == 0, "the group", seconds=WAIT_SECONDS)
    block_until(shared, "two members without lag", seconds=WAIT_SECONDS)
    for partition in range(3):
        flyq("produce", filled, "x", "-p", partition)
    for consumer in consumers:
        read_line(consumer.stdout)
    found = block_until(shared, "two members without lag", seconds=WAIT_SECONDS)
    assert {row["member"] for row in found["offsets"]} == {member["member"] for member in found["members"]}
    assert sorted(member["instance"] for member in found["members"]) == ["i1", "i2"]
    assert found["lag_seconds"] == 0

    refused = flyq("admin", "groups", "delete", group, "-y")
    assert (refused.code, f"group {group} has 2 members" in refused.err) == (1, True)
    exported = flyq("admin", "groups", "export-offsets", group).out
    refused = flyq("admin", "groups", "import-offsets", "-", "-y", stdin=exported)
    assert (refused.code, "the group has 2 members" in refused.err) == (1, True)

    member = next(m for m in found["members"] if m["instance"] == "i1")["member"]
    looked = flyq("admin", "groups", "remove-members", group, member, "--dry-run")
    assert looked.out == f"{member}: would be removed\n".encode()
    assert flyq("admin", "groups", "remove-members", group, "00ff", "-y").code == 4
    assert flyq("admin", "groups", "remove-members", group, "-y").code == 2
    assert flyq("admin", "groups", "remove-members", "missing-group", "--all", "-y").code == 4
    removed = flyq("admin", "groups", "remove-members", group, member, "-y")
    assert removed.out == f"{member}: removal requested\n".encode()

    def joined_again() -> bool:
        members = {m["instance"]: m["member"] for m in described(flyq, group)["members"]}
        return len(members) == 2 and members["i1"] != member

    block_until(joined_again, "the member that runs on joins again", seconds=WAIT_SECONDS)
    consumers[0].send_signal(signal.SIGINT)
    assert stop(consumers[1])[0] == 130
    consumers[0].wait(WAIT_SECONDS)
    table = flyq("admin", "groups", "describe", group).out.decode()
    assert table.splitlines()[0].split() == [
        "GROUP", "STATE", "COORDINATOR", "MEMBERS", "PARTITIONS", "LAG", "LAG", "TIME",
    ]  # fmt: skip


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signalled_member_commits_and_leaves(
    flyq: Flyq, spawn: Spawn, filled: str, group: str, address: str, number: signal.Signals
) -> None:
    consumer = spawn("consume", filled, "-g", group, "-o", "start", "-f", "%p\n", "-b", address)
    for _ in range(30):
        read_line(consumer.stdout)
    block_until(lambda: described(flyq, group)["lag_records"] == 0, "all is committed", seconds=WAIT_SECONDS)
    flyq("produce", filled, "x", "-n", 3, "-p", 0)
    read_line(consumer.stdout)
    code, _, err = stop(consumer, number)
    assert (code, b"Traceback" in err) == (130, False)
    found = described(flyq, group)
    assert (found["state"], found["members"]) == ("empty", [])


def test_lag_in_records_and_in_seconds(flyq: Flyq, filled: str, group: str) -> None:
    before = time.time()
    flyq("produce", filled, "late", "-n", 4, "-p", 2)
    flyq("admin", "groups", "reset-offsets", group, filled, "--to-latest", "-y")
    assert described(flyq, group)["lag_seconds"] == 0
    flyq("admin", "groups", "reset-offsets", group, filled, "-p", 2, "--shift-by", -3, "-y")
    time.sleep(0.3)
    found = described(flyq, group)
    assert found["lag_records"] == 3
    assert 0.3 <= found["lag_seconds"] <= time.time() - before
    rows = {row["partition"]: (row["lag_records"], row["lag_seconds"] > 0) for row in found["offsets"]}
    assert rows == {0: (0, False), 1: (0, False), 2: (3, True)}


# -- offsets ----------------------------------------------------------------------------------------------


def test_resets(flyq: Flyq, filled: str, group: str) -> None:
    def reset(*arguments: object) -> dict[int, int]:
        looked = document(flyq, "reset-offsets", group, *arguments, "--dry-run")["results"]
        assert {row["result"] for row in looked} == {"would be reset"}
        done = document(flyq, "reset-offsets", group, *arguments, "-y")["results"]
        assert {row["result"] for row in done} == {"reset"}
        assert [(r["before"], r["after"]) for r in done] == [(r["before"], r["after"]) for r in looked]
        return {row["partition"]: row["after"] for row in done}

    assert flyq("admin", "groups", "reset-offsets", group, "--to-earliest", "-y").code == 4  # it is not there
    assert reset(filled, "--to-earliest") == {0: 0, 1: 0, 2: 0}
    assert reset("--to-latest") == {0: 10, 1: 10, 2: 10}
    assert reset("--to-offset", 4, "-p", "0,1") == {0: 4, 1: 4}
    assert reset("--shift-by", -2) == {0: 2, 1: 2, 2: 8}
    assert reset("--shift-by", 5, "-p", 2) == {2: 10}  # 13 is not in the log
    assert reset("--by-duration", "1h") == {0: 0, 1: 0, 2: 0}
    assert reset("--to-datetime", "2100-01-01") == {0: 10, 1: 10, 2: 10}
    assert reset("-r", filled[:-1] + ".", "--to-offset", 1) == {0: 1, 1: 1, 2: 1}
    assert committed(flyq, group) == {0: 1, 1: 1, 2: 1}


def test_a_reset_requires_confirmation(flyq: Flyq, filled: str, group: str) -> None:
    done = flyq("admin", "groups", "reset-offsets", group, filled, "--to-earliest")
    assert done.code == 2
    assert f"{group} {filled}-0: nothing -> 0" in done.err
    assert "Pass --yes" in done.err
    assert flyq("admin", "groups", "list", group).code == 4


@pytest.mark.parametrize(
    ("arguments", "code", "expected_message"),
    [
        (["g", "t"], 2, "specify exactly one of"),
        (["g", "t", "--to-earliest", "--to-latest"], 2, "specify exactly one of"),
        (["g", "t", "--by-duration", "soon"], 2, "--by-duration"),
        (["g", "t", "--to-datetime", "yesterday"], 2, "is not a time"),
        (["g", "t", "--from-file", "/nonexistent"], 2, "cannot be read"),
        (["g", "no-such-topic", "--to-latest"], 4, "no-such-topic"),
        (["-r", "no-such-group.*", "--to-latest"], 4, "no group matches"),
    ],
)
def test_wrong_usage_of_resets(flyq: Flyq, arguments: list[str], code: int, expected_message: str) -> None:
    done = flyq("admin", "groups", "reset-offsets", *arguments, "-y")
    assert (done.code, done.out) == (code, b"")
    assert expected_message in done.err


@pytest.mark.parametrize("form", ["csv", "json"])
def test_export_and_import(flyq: Flyq, filled: str, group: str, tmp_path: Path, form: str) -> None:
    names = [f"{group}-{form}-{n}\\xff" for n in (1, 2)]
    for n, name in enumerate(names):
        flyq("admin", "groups", "reset-offsets", name, filled, "--to-offset", n + 3, "-y")
    exported = flyq("admin", "groups", "export-offsets", *names, "--format", form)
    assert exported.code == 0, exported.err
    file = tmp_path / f"offsets.{form}"
    file.write_bytes(exported.out)
    assert flyq("admin", "groups", "delete", *names, "-y").code == 0
    looked = document(flyq, "import-offsets", file, "--dry-run")["results"]
    assert [row["result"] for row in looked] == ["would be reset"] * 6
    assert flyq("admin", "groups", "list", names[0]).code == 4
    assert flyq("admin", "groups", "import-offsets", file, names[1], "-y").code == 0
    assert flyq("admin", "groups", "list", names[0]).code == 4
    assert flyq("admin", "groups", "import-offsets", "-", "-y", stdin=exported.out).code == 0
    assert [set(committed(flyq, name).values()) for name in names] == [{3}, {4}]
    assert flyq("admin", "groups", "reset-offsets", names[1], "--to-earliest", "-y").code == 0
    assert flyq("admin", "groups", "reset-offsets", names[1], "--from-file", file, "-p", "0,2", "-y").code == 0
    assert committed(flyq, names[1]) == {0: 4, 1: 0, 2: 4}


def test_an_invalid_import_file(flyq: Flyq, filled: str, group: str) -> None:
    lines = f"group,topic,partition,offset\n{group}1,{filled},0,5\n{group}2,{filled},7,5\n{group}3,nosuch,0,1\n"
    done = flyq("admin", "groups", "import-offsets", "-", "-y", "--format", "json", stdin=lines.encode())
    assert done.code == 3, done
    rows = json.loads(done.out)["results"]
    assert [(row["group"], row["result"]) for row in rows] == [
        (f"{group}1", "reset"), (f"{group}2", "failed"), (f"{group}3", "failed"),
    ]  # fmt: skip
    assert [row["error"] and row["error"]["name"] for row in rows] == [None, "UnknownPartition", "UnknownTopic"]
    nameless = flyq("admin", "groups", "import-offsets", "-", "-y", stdin=b"topic,partition,offset\nt,0,1\n")
    assert (nameless.code, "does not name a group" in nameless.err) == (2, True)
