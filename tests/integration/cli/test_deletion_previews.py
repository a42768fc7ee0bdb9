"""Commands say which records they delete, and who has not read them."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path

import pytest

from flyq import connect
from flyq.client.admin.admin import Admin
from flyq.model.errors import NotAvailable
from tests.support.commands import Flyq

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient")]


@pytest.fixture(scope="module", autouse=True)
def topics(address: str) -> None:
    """Each topic has six records of two days ago and four new ones. The group `billing` has read two, or all."""

    async def fill() -> None:
        configs = {"paid": {}, "own": {"retention.ms": "7d"}, "script": {}, "young": {}}
        configs["table"] = {"cleanup.policy": "compact", "retention.ms": "1d"}
        async with connect(address) as client, client.producer() as producer:
            for name, values in configs.items():
                await client.admin.create_topics({name: {"configs": values}})
                for days in [2] * 6 + [0] * 4:
                    at_ms = int(time.time() - days * 86_400) * 1000
                    await producer.send_and_wait(name, b"x", key=b"k", timestamp=at_ms)
                # Retention may delete the records of `script`, and the broker would warn of unread ones.
                await client.admin.reset_group_offsets("billing", {(name, 0): 10 if name == "script" else 2})
                await client.admin.reset_group_offsets("current", {(name, 0): 10})

    asyncio.run(fill())


@pytest.mark.parametrize(
    ("command", "count", "unread"),
    [
        ("topics alter paid -c retention.ms=1d", "paid: about 6", 4),
        ("topics alter paid -c retention.ms=30000", "paid: about 10", 8),
        ("configs alter paid -c retention.bytes=1", "paid: about 10", 8),
        ("topics alter paid -c cleanup.policy=compact", "paid: up to 10", 8),
        ("topics alter paid -c cleanup.policy=compact -c min.compaction.lag.ms=1d", "paid: up to 6", 4),
        ("topics alter table -c cleanup.policy=compact,delete", "table: about 6", 4),
        ("topics alter table --remove cleanup.policy", "table: about 6", 4),
        ("configs alter --cluster -c retention.ms=1d", "paid: about 6", 4),
        ("partitions delete-records paid --before 5", "paid: 5", 3),
        ("topics purge paid", "paid: 10", 8),
        ("topics delete paid", "paid: 10", 8),
        ("apply FILE", "paid: about 6", 4),
    ],
)
def test_every_command_counts(flyq: Flyq, tmp_path: Path, command: str, count: str, unread: int) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text('[defaults]\n"retention.ms" = "1d"\n')
    done = flyq("admin", *(file if word == "FILE" else word for word in command.split()), "--dry-run")
    assert done.code == 0, done.err
    assert f"{count} of 10 offsets to delete" in done.err
    assert f"{count.split()[0]} not yet read by group billing ({unread})\n" in done.err
    assert "own:" not in done.err


@pytest.mark.parametrize(
    "command",
    [
        "topics alter paid -c retention.ms=30",
        "configs alter paid -c retention.bytes=1",
        "topics alter paid -c cleanup.policy=compact",
        "configs alter table --remove cleanup.policy",
        "configs alter --cluster -c retention.ms=30",
    ],
)
def test_a_script_needs_yes(flyq: Flyq, command: str) -> None:
    describe = "admin", "configs", "describe", "paid", "table"
    before = flyq(*describe).out
    done = flyq("admin", *command.split(), stdin=b"y\n")
    assert done.code == 2 and "Pass --yes to confirm" in done.err
    assert flyq(*describe).out == before


def test_yes_still_shows_the_preview(flyq: Flyq, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(self: Admin) -> None:
        raise NotAvailable("no controller")

    monkeypatch.setattr(Admin, "list_groups", refuse)
    done = flyq("admin", "topics", "alter", "script", "-c", "retention.ms=30", "--format", "json", "--yes")
    assert done.code == 0
    assert json.loads(done.out) == {"results": [{"name": "script", "result": "changed", "error": None}]}
    assert "about 10 of 10" in done.err
    assert "cannot check which groups have not read these records: no controller" in done.err


@pytest.mark.parametrize(
    ("arguments", "succeeds"),
    [
        ("own -c retention.ms=5d", True),
        ("own -c retention.ms=-1", True),
        ("own -c retention.ms=30 --dry-run", True),
        ("own -c cleanup.policy=compact --yes", True),
        ("paid -c retention.ms=soon", False),
        ("paid -c retention.ms=30 -c no.such.key=1", False),
        ("missing -c retention.ms=30", False),
    ],
)
def test_no_needless_question(flyq: Flyq, arguments: str, succeeds: bool) -> None:
    done = flyq("admin", "topics", "alter", *arguments.split())
    assert (done.code == 0) == succeeds and "Pass --yes" not in done.err


def test_compaction_that_deletes_only_later_is_not_silent(flyq: Flyq) -> None:
    done = flyq("admin", "topics", "alter", "young", "-c", "cleanup.policy=compact", "-c", "min.compaction.lag.ms=3d")
    assert done.code == 0
    assert "young: compaction will delete all records but the latest of each key" in done.err
