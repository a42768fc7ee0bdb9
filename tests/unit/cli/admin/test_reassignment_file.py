"""Kafka's reassignment JSON."""

from __future__ import annotations

import json

import pytest

from flyq.cli.admin.reassignment_file import parse_reassignments
from flyq.model.errors import UsageError

ENTRY = {"topic": "t", "partition": 1, "replicas": [3, 1]}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_the_order_of_replicas_is_kept(encoding: str) -> None:
    document = {"version": 1, "partitions": [ENTRY | {"log_dirs": ["any", "any"]}, ENTRY | {"partition": 0}]}
    assert parse_reassignments(json.dumps(document).encode(encoding), "f") == {("t", 1): [3, 1], ("t", 0): [3, 1]}


@pytest.mark.parametrize(
    ("document", "message"),
    [
        ({"version": 2, "partitions": [ENTRY]}, "only version 1"),
        ({"topics": [{"topic": "t"}]}, "cluster rebalance"),
        ({"partitions": []}, "at least one entry"),
        ({"partitions": [ENTRY, ENTRY]}, "entry 2: t-1 is listed twice"),
        ({"partitions": [{"topic": "t", "replicas": [1]}]}, "entry 1: partition is missing"),
        ({"partitions": [ENTRY | {"replicas": []}]}, "at least one broker"),
        ({"partitions": [ENTRY | {"replicas": [1, 1]}]}, "a broker twice"),
        ({"partitions": [ENTRY | {"log_dirs": ["/a", "any"]}]}, "one data directory"),
        ({"partitions": [ENTRY | {"log_dir": ["/a", "any"]}]}, "rename it to 'log_dirs'"),
    ],
)
def test_mistakes_are_named(document: object, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        parse_reassignments(json.dumps(document).encode(), "f")


def test_other_keys_get_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    data = json.dumps({"partitions": [ENTRY | {"observers": [1]}]}).encode()
    assert parse_reassignments(data, "f") == {("t", 1): [3, 1]}
    assert "ignoring the key 'observers'" in capsys.readouterr().err
