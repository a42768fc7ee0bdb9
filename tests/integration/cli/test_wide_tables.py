"""Sizes, lag, units and typed names: shown to people, and to scripts only with `--wide`."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from typing import Any

import pytest

from flyq import sync
from flyq.client.admin.executor import RequestExecutor
from flyq.client.admin.partitions import PartitionAdmin
from flyq.client.cluster.cluster import Cluster
from flyq.model.ids import TopicPartition
from flyq.protocol import apis
from tests.support.commands import Flyq, on_terminal
from tests.support.transactions.raw_transactions import END, transaction_writer

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient")]


def cells(flyq: Flyq, *arguments: object) -> list[list[str]]:
    done = flyq("admin", *arguments)
    assert (done.code, done.err) == (0, "")
    return [line.split() for line in done.out.decode().splitlines()]


def document(flyq: Flyq, *arguments: object) -> Any:
    done = flyq("admin", *arguments, "--format", "json")
    assert (done.code, done.err) == (0, "")
    return json.loads(done.out)


def commit(address: str, offsets: dict[str, dict[TopicPartition, int]]) -> None:
    with sync.connect(address) as client:
        for group, positions in offsets.items():
            client.admin.reset_group_offsets(group, positions)


def test_sizes(flyq: Flyq, address: str, topic: str) -> None:
    flyq("produce", topic, "x" * 2000, "-p", 1)
    size = sum(log["size"] for log in document(flyq, "partitions", "describe", topic)["partitions"])
    assert document(flyq, "topics", "list", topic, "--wide")["topics"][0]["size_bytes"] == size > 2000
    [described] = document(flyq, "topics", "describe", topic, "--wide")["topics"]
    assert (described["size_bytes"], [part["size_bytes"] for part in described["partitions"]]) == (size, [0, size, 0])
    header, row = ["TOPIC", "PARTITIONS", "REPLICAS", "LEADERLESS"], [topic, "3", "1", "0"]
    assert cells(flyq, "topics", "list", topic) == [header, row]
    assert cells(flyq, "topics", "list", topic, "--wide") == [[*header, "SIZE"], [*row, "2.0", "KiB"]]
    shown = on_terminal("admin", "topics", "describe", topic, "-b", address, "--timeout", "60s")
    assert b"2.0 KiB in one replica of each" in shown
    assert b"size_bytes" not in on_terminal("admin", "topics", "list", topic, "--format", "json", "-b", address)
    assert b"KiB" not in flyq("admin", "topics", "describe", topic).out


def test_settings(flyq: Flyq, topic: str, monkeypatch: pytest.MonkeyPatch) -> None:
    flyq("admin", "topics", "alter", topic, "-c", "retention.ms=10d")
    for command, first in (("topics", 2), ("configs", 1)):
        wide = cells(flyq, command, "describe", topic, "--wide")
        assert wide[first][:4] == ["retention.ms", "864000000", "(10d)", "topic"]
        piped = [row[:3] for row in cells(flyq, command, "describe", topic)]
        assert piped[first][0] == "cleanup.policy" and ["retention.ms", "864000000", "topic"] in piped
    assert document(flyq, "configs", "describe", topic, "--wide") == document(flyq, "configs", "describe", topic)
    monkeypatch.setenv("FLYQ_LOG__SEGMENT_BYTES", "64MiB")
    assert b"67108864 (64MiB)" in b"".join(flyq("config", "show", "--wide").out.splitlines()[:3])
    assert b"(64MiB)" not in flyq("config", "show").out


def test_lag(flyq: Flyq, address: str, topic: str) -> None:
    for partition in range(2):
        flyq("produce", topic, "x", "-n", 10, "-p", partition)
    flyq("admin", "partitions", "delete-records", topic, "-p", 1, "-o", 4, "-y")
    first, second = TopicPartition(topic, 0), TopicPartition(topic, 1)
    commit(address, {"lag-a": {first: 3, second: 0}, "lag-b": {first: 10}, "lag-c": {first: 99, second: 9}})
    flyq("admin", "groups", "alter", "lag-d", "-c", "max.members=9")
    listing = ("groups", "list", "-r", "lag-.")
    assert [row["lag_records"] for row in document(flyq, *listing, "--wide")["groups"]] == [13, 0, 1, None]
    wide = cells(flyq, *listing, "--wide")
    assert [row[-1] for row in wide] == ["LAG", "13", "0", "1", "-"]
    assert cells(flyq, *listing) == [row[:-1] for row in wide]


def test_lag_among_transaction_markers_is_that_of_describe(flyq: Flyq, address: str) -> None:
    async def write() -> None:
        async with transaction_writer(address, "markers") as writer:
            await writer.write_sample()

    asyncio.run(write())
    commit(address, {f"at-{offset:02}": {TopicPartition("markers", 0): offset} for offset in range(END + 1)})
    listed, described = (
        [row["lag_records"] for row in document(flyq, "groups", command, "-r", "at-..", "--wide")["groups"]]
        for command in ("list", "describe")
    )
    assert listed == described
    assert (listed[0], listed[END - 1]) == (END, 0)


def test_requests_do_not_grow_with_topics_or_groups(flyq: Flyq, address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"many-{number}" for number in range(12)]
    flyq("admin", "topics", "create", *names)
    flyq("produce", names[0], "x", "-n", len(names))
    busy = TopicPartition(names[0], 0)
    commit(address, {name: {TopicPartition(name, 0): 0, busy: number} for number, name in enumerate(names)})
    sent: Counter[str] = Counter()
    request = Cluster.request

    def counting(self: Cluster, connection: Any, api: apis.Api, *arguments: Any, **options: Any) -> Any:
        sent[api.name] += 1
        return request(self, connection, api, *arguments, **options)

    monkeypatch.setattr(Cluster, "request", counting)
    assert [row["size_bytes"] > 0 for row in document(flyq, "topics", "list", *names, "--wide")["topics"]].count(
        True
    ) == 1
    assert [row["lag_records"] for row in document(flyq, "groups", "list", *names, "--wide")["groups"]] == [
        *range(12, 0, -1)
    ]
    assert [sent[name] for name in ("describe_logs", "describe_groups", "list_offsets", "fetch")] == [1, 1, 2, 1]
    assert sent["metadata"] < len(names)


def test_a_size_without_its_leader_is_unknown(flyq: Flyq, topic: str, monkeypatch: pytest.MonkeyPatch) -> None:
    leader_logs = PartitionAdmin._leader_logs
    monkeypatch.setattr(PartitionAdmin, "_leader_logs", lambda self, states: leader_logs(self, list(states)[1:]))
    [described] = document(flyq, "topics", "describe", topic, "--wide")["topics"]
    assert (described["size_bytes"], [part["size_bytes"] for part in described["partitions"]]) == (None, [None, 0, 0])
    listed = flyq("admin", "topics", "list", topic, "--wide")
    assert (listed.code, listed.out.split()[-1]) == (0, b"-")
    assert "the size of 1 topic(s) is unknown" in listed.err


def test_groups_are_listed_without_a_quorum(
    flyq: Flyq, address: str, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit(address, {topic: {TopicPartition(topic, 0): 0}})
    read = RequestExecutor.read

    async def hanging(self: RequestExecutor, api: apis.Api, request: Any) -> Any:
        if api is apis.DESCRIBE_GROUPS:
            await asyncio.Event().wait()
        return await read(self, api, request)

    monkeypatch.setattr(RequestExecutor, "read", hanging)
    monkeypatch.setattr(RequestExecutor, "broker_timeout", 0.01)
    listed = flyq("admin", "groups", "list", topic, "--wide")
    assert (listed.code, listed.out.split()[-1]) == (0, b"-")
    assert "the lag of 1 group(s) is unknown" in listed.err


def test_lag_with_few_permissions(flyq: Flyq, address: str, topic: str, monkeypatch: pytest.MonkeyPatch) -> None:
    flyq("produce", topic, "x", "-n", 5, "-p", 0)
    flyq("admin", "topics", "create", "hidden")
    visible, hidden = {TopicPartition(topic, 0): 1}, {TopicPartition("hidden", 0): 0}
    commit(address, {"few-a": visible, "few-b": visible | hidden})
    with sync.connect(address) as client:
        for user in ("root", "viewer"):
            client.admin.create_user(user, "a long password")
    flyq("admin", "acls", "create", "User:root", "-o", "all", "--everything")
    flyq("admin", "acls", "create", "User:viewer", "-o", "describe", "--topic", topic, "--group", "few-*")
    monkeypatch.setenv("FLYQ_CLIENT__PASSWORD", "a long password")
    monkeypatch.setenv("FLYQ_CLIENT__USER", "root")
    assert flyq("admin", "acls", "enforce", "on", "-y").code == 0
    try:
        monkeypatch.setenv("FLYQ_CLIENT__USER", "viewer")
        assert [row["lag_records"] for row in document(flyq, "groups", "list", "--wide")["groups"]] == [4, None]
        assert "the lag of 1 group(s) is unknown" in flyq("admin", "groups", "list", "--wide").err
        assert document(flyq, "topics", "list", "--wide")["topics"][0]["size_bytes"] > 0
    finally:
        monkeypatch.setenv("FLYQ_CLIENT__USER", "root")
        assert flyq("admin", "acls", "enforce", "off", "-y").code == 0


def test_names_as_they_were_typed(flyq: Flyq) -> None:
    file = """
    acls = [{principal = "User:*", operations = ["describe"], groups = ["Billing team"], transactional_ids = ["é x"]}]
    quotas."client:café\\u001b" = {bytes_in_per_second = "1MiB"}
    """.encode()
    changes = json.loads(flyq("admin", "apply", "-", "--dry-run", "--format", "json", stdin=file).out)["changes"]
    assert changes[0]["name"].endswith(r"Billing\x20team")
    for shown in (flyq("admin", "apply", "-", "-y", stdin=file).out, flyq("admin", "export").out):
        assert all(name in shown.decode() for name in ("Billing team", "é x", "client:café\\"))
        assert b"\x1b" not in shown
    assert flyq("admin", "apply", "-", stdin=shown).out == b"nothing to change\n"
    assert b"Billing team" in flyq("admin", "acls", "list", "--wide").out
    assert rb"Billing\x20team" in flyq("admin", "acls", "list").out
    assert cells(flyq, "quotas", "list", "--wide")[1][:4] == [
        r"client:café\x1b",
        "bytes_in_per_second",
        "1048576",
        "(1MiB)",
    ]
