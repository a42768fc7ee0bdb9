"""`flyq tail` against a running broker."""

from __future__ import annotations

import json

import pytest

from tests.support.commands import Flyq, Spawn, read_line, stop

pytestmark = pytest.mark.slow


def put(flyq: Flyq, topic: str, *numbers: int) -> None:
    """Records whose times are their numbers, in turn over the partitions."""
    for number in numbers:
        record = {"value": str(number), "timestamp": 1_700_000_000_000 + number}
        assert (
            flyq(
                "produce", topic, "-p", number % 3, "-f", "json", "--allow-expired", stdin=json.dumps(record).encode()
            ).code
            == 0
        )


def test_the_newest_of_all_partitions_in_order(flyq: Flyq, topic: str) -> None:
    put(flyq, topic, *range(30))
    assert flyq("tail", topic).out.split() == [b"%d" % n for n in range(20, 30)]
    assert flyq("tail", topic, "-n", 4).out == b"26\n27\n28\n29\n"
    assert flyq("tail", topic, "-n", 3, "-p", "1,2").out == b"26\n28\n29\n"
    assert flyq("tail", topic, "-n", 1000).out.split() == [b"%d" % n for n in range(30)]
    assert flyq("tail", topic, "-n", 0).out == b""
    assert flyq("tail", topic, "-n", 1, "--record-format", "%t/%p/%o=%v\\n").out == f"{topic}/2/9=29\n".encode()


def test_matching_records_are_found_however_old(flyq: Flyq, spawn: Spawn, topic: str, address: str) -> None:
    for number in range(5):
        flyq("produce", topic, f"mine-{number}", "-k", "mine", "-H", f"n={number}")
        flyq("produce", topic, "other", "-k", f"other-{number}", "-n", 300)
    assert flyq("tail", topic, "-n", 2, "--key", "mine").out == b"mine-3\nmine-4\n"
    assert flyq("tail", topic, "--key", "mine").out.split() == [b"mine-%d" % n for n in range(5)]
    assert flyq("tail", topic, "--header", "n=1").out == b"mine-1\n"
    assert flyq("tail", topic, "--key", "mine", "-n", 0).out == b""
    process = spawn("tail", topic, "-n", "1", "-f", "--key", "mine", "-b", address)
    assert read_line(process.stdout) == b"mine-4\n"
    flyq("produce", topic, "other")
    flyq("produce", topic, "mine-5", "-k", "mine")
    assert read_line(process.stdout) == b"mine-5\n"
    assert stop(process)[0] == 130


def test_several_topics_by_expression(flyq: Flyq, topic: str) -> None:
    for part in ("a", "b"):
        flyq("admin", "topics", "create", f"{topic}-{part}", "-p", 3)
    put(flyq, f"{topic}-a", 1, 3)
    put(flyq, f"{topic}-b", 2, 4)
    assert flyq("tail", "-r", f"{topic}-[ab]", "-n", 3).out == b"2\n3\n4\n"


def test_follow(flyq: Flyq, spawn: Spawn, topic: str, address: str) -> None:
    put(flyq, topic, 1, 2, 3)
    process = spawn("tail", topic, "-n", "2", "-f", "-b", address)
    assert [read_line(process.stdout) for _ in range(2)] == [b"2\n", b"3\n"]
    put(flyq, topic, 4)
    assert read_line(process.stdout) == b"4\n"
    put(flyq, topic, 5, 6)
    assert sorted(read_line(process.stdout) for _ in range(2)) == [b"5\n", b"6\n"]
    code, out, _ = stop(process)
    assert (code, out) == (130, b"")


def test_errors_are_reported(flyq: Flyq, topic: str) -> None:
    assert flyq("tail", topic + "-missing").code == 4
    assert flyq("tail", topic, "-p", 9).code == 4
    assert flyq("tail", topic, "-n", -1).code == 2
    refused = flyq("tail", topic, "--record-format", "%q")
    assert (refused.code, "%q" in refused.err) == (2, True)
