"""The CLI can inspect `__consumer_offsets` like any topic, but cannot change it."""

from __future__ import annotations

import json

import pytest

from tests.support.commands import Flyq

pytestmark = pytest.mark.slow

OWN = "__consumer_offsets"


@pytest.fixture
def grouped(flyq: Flyq, topic: str) -> str:
    """A topic that a group has read: FlyQ's own is there, too."""
    assert flyq("consume", topic, "-g", topic, "-e").code == 0
    return topic


@pytest.mark.parametrize(
    "command",
    [
        "admin topics list", "admin topics describe", "admin configs describe", "admin partitions list",
        "admin partitions describe", "admin partitions list-offsets", "admin compaction describe",
        "admin indexes list", "admin indexes describe", "top --once -n 1000",
    ],
)  # fmt: skip
def test_the_internal_topic_can_be_inspected(flyq: Flyq, grouped: str, command: str) -> None:
    named = flyq(*command.split(), OWN)
    assert (named.code, named.err) == (0, "")
    fitting = flyq(*command.split(), "-r", ".*", "--format", "json")
    assert (fitting.code, fitting.err) == (0, "")
    assert f'"{OWN}"' in fitting.out.decode() and f'"{grouped}"' in fitting.out.decode()


def test_segments_of_the_internal_topic(flyq: Flyq, grouped: str) -> None:
    done = flyq("admin", "segments", "describe", OWN, "--format", "json")
    assert {row["topic"] for row in json.loads(done.out)["segments"]} == {OWN}


@pytest.mark.parametrize(
    "command",
    [
        "topics delete", "topics purge", "topics alter -c retention.ms=1h", "configs alter -c retention.ms=1h",
        "partitions elect-leaders", "partitions recover --broker 1 --reason x", "indexes rebuild", "compaction run",
    ],
)  # fmt: skip
def test_the_internal_topic_cannot_be_altered(flyq: Flyq, grouped: str, command: str) -> None:
    """A dry run says what the real run would."""
    for how in ("--dry-run", "-y"):
        named = flyq("admin", *command.split(), OWN, how)
        assert (named.code, named.out) == (1, b""), how
        assert f"topic {OWN} is internal and cannot be changed" in named.err
    fitting = flyq("admin", *command.split(), "-r", f"{OWN}|{grouped}", "--dry-run")
    assert OWN not in fitting.out.decode() + fitting.err
    alone = flyq("admin", *command.split(), "-r", OWN, "--dry-run")
    assert (alone.code, alone.out) == (4, b"")
    assert "no modifiable topic matches the expression" in alone.err


def test_records_of_the_internal_topic_cannot_be_deleted(flyq: Flyq, grouped: str) -> None:
    for how in ("--dry-run", "-y"):
        done = flyq("admin", "partitions", "delete-records", OWN, "-o", "end", how)
        assert (done.code, done.out) == (1, b"")
        assert "is internal" in done.err
