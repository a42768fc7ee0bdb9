"""The JSON documents have the keys that the commands' reference pages promise."""

from __future__ import annotations

import json
import re

import pytest

from tests.support.commands import Flyq
from tests.support.manual.json_documents import check, promised

pytestmark = pytest.mark.slow


def test_the_documented_field_table_is_parsed() -> None:
    assert promised("admin topics alter") == {"results": ["name", "result", "error"]}
    assert promised("admin configs describe") == {
        "configs": ["topic", "key", "value", "origin", "meaning"], "errors": ["name", "error"],
    }  # fmt: skip


@pytest.mark.parametrize(
    "command",
    [
        "admin topics list", "admin topics describe {topic}", "admin topics create {topic}-new",
        "admin topics alter {topic} -c retention.ms=1h", "admin topics purge {topic} -y",
        "admin partitions list {topic}", "admin partitions describe {topic}", "admin partitions list-offsets {topic}",
        "admin indexes list {topic}", "admin indexes describe {topic}", "admin indexes verify {topic}",
        "admin indexes rebuild {topic} -y", "admin store verify", "admin store give-up",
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
