"""The JSON documents have the keys that docs/reference/cli.md promises."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands import Flyq

pytestmark = pytest.mark.slow

TABLE = (
    (Path(__file__).parents[3] / "docs" / "reference" / "cli.md")
    .read_text()
    .partition("## JSON documents")[2]
    .partition("\n## ")[0]
)


MAY_BE_EMPTY = (
    "log verify",
    "admin cluster health",
    "admin partitions recover",
    "admin indexes verify",
    "admin raft voters set",
)


def promised(command: str) -> dict[str, list[str] | None]:
    """Top-level key to the keys of its rows (None: no rows) of a command's document."""
    for line in TABLE.splitlines():
        cells = line.strip("| ").split(" | ")
        if len(cells) == 2 and command in names(cells[0]):
            keys: dict[str, list[str] | None] = {}
            document = cells[1].partition("`, configs `{")[0].partition("`, error null")[0]
            for part in re.findall(r"`([^`]+)`?", document):
                name, _, rows = part.partition(" [")
                if rows == "same]":
                    rows = re.findall(rf"`{name} \[([^]]+)\]", TABLE.partition(line)[0])[-1]
                keys[name] = rows.rstrip("]").split() if rows else None
            return keys
    raise AssertionError(f"docs/reference/cli.md has no document of {command}")


def names(cell: str) -> list[str]:
    """`admin topics create`, `alter` -> both in full."""
    found: list[str] = []
    for name in re.findall(r"`([^`]+)`", cell):
        found.append(name if not found or " " in name else found[0].rpartition(" ")[0] + " " + name)
    return found


def test_the_documented_field_table_is_parsed() -> None:
    assert promised("admin topics alter") == {"results": ["name", "result", "error"]}
    assert promised("admin configs describe") == {
        "configs": ["topic", "key", "value", "origin", "meaning"], "errors": ["name", "error"],
    }  # fmt: skip


def check(command: str, document: dict[str, Any]) -> None:
    wanted = promised(command)
    assert list(document) == list(wanted), command
    for key, rows in wanted.items():
        if rows is not None:
            empty = command in MAY_BE_EMPTY
            assert document[key] or key == "errors" or empty, f"{command} shows no {key}"
            for row in document[key]:
                assert list(row) == rows, command


@pytest.mark.parametrize(
    "command",
    [
        "admin topics list", "admin topics describe {topic}", "admin topics create {topic}-new",
        "admin topics alter {topic} -c retention.ms=1h", "admin topics purge {topic} -y",
        "admin partitions list {topic}", "admin partitions describe {topic}", "admin partitions list-offsets {topic}",
        "admin indexes list {topic}", "admin indexes describe {topic}", "admin indexes verify {topic}",
        "admin indexes rebuild {topic} -y",
        "admin partitions delete-records {topic} -o end -y", "admin brokers list", "admin configs describe {topic}",
        "admin segments describe {topic}", "admin compaction describe {topic}", "admin compaction run {topic} -y",
        "admin configs alter {topic} -c retention.ms=1h", "admin cluster describe", "admin cluster health",
        "admin partitions elect-leaders {topic} -y", "admin brokers describe", "admin raft status",
        "admin partitions recover {topic} --broker 1 --reason x -y", "admin raft transfer 1 -y",
        "admin raft voters set 1 -y",
        "admin groups list", "admin groups describe {topic}", "admin groups delete {topic} -y",
        "admin groups alter {topic} -c max.members=9",
        "admin groups reset-offsets {topic} --to-earliest -y", "admin groups export-offsets {topic}",
        "admin acls create User:ann -o read --topic {topic}", "admin acls list",
        "admin quotas alter User:ann -l groups=1", "admin acls check User:ann -o read --topic {topic}",
        "admin quotas list", "admin quotas delete User:ann -y",
        "admin acls delete User:ann -o read --topic {topic} -y",
        "top {topic} --interval 200ms", "doctor",
        "produce {topic} x", "perf produce {topic} -n 10", "perf consume {topic}", "perf e2e {topic} -n 5",
        "config show",
        "admin topics delete {topic} -y",
    ],
)  # fmt: skip
def test_documents(flyq: Flyq, topic: str, command: str) -> None:
    if command.startswith("perf consume"):
        flyq("produce", topic, "x")
    if command.startswith(("admin groups", "top")):
        assert flyq("admin", "groups", "reset-offsets", topic, topic, "--to-latest", "-y").code == 0
    if command.startswith("admin acls"):
        assert flyq("admin", "acls", "create", "User:ann", "-o", "write", "--topic", topic).code == 0
    if command.startswith("admin quotas"):
        assert flyq("admin", "quotas", "alter", "User:ann", "-l", "groups=2").code == 0
    if command.startswith("admin compaction run"):
        assert flyq("admin", "topics", "alter", topic, "-c", "cleanup.policy=compact", "-y").code == 0
    done = flyq(*command.format(topic=topic).split(), "--format", "json")
    assert done.code in (0, 10 if command == "doctor" else 0), done.err  # this machine may have its troubles
    check(re.split(r" \{| -n| x$| 1 -y$| User:", command)[0], json.loads(done.out))
