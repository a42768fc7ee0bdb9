"""User input against a running broker: what is stored, and what destructive commands show first."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from flyq import sync
from flyq.model.errors import InvalidConfig
from tests.support.commands import Flyq


def stored(flyq: Flyq, topic: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in flyq("consume", topic, "-o", "start", "-e", "-f", "json").out.splitlines()]


@pytest.mark.slow
def test_line_forms(flyq: Flyq, topic: str) -> None:
    cases = [
        ("-f json", b'{"key":"a","payload":"x","ts":-1,"headers":["h","1"]}', ("a", "x")),
        ("-f json", b'{"key":"a","value":null}', ("a", None)),
        ("-f json -k a", b'\xef\xbb\xbf{"value":"x"}\r\n\r\n', ("a", "x")),
        ("-f json -k a", '{"key":"b","value":"ü"}\r\n'.encode("utf-16"), ("b", "ü")),
        (r"-K \t", b"a\tx\\ty\n", ("a", "x\\ty")),
        (r"-K \t", b"a\\tx\n", ("a", "x")),
        ("-K: -Z --text", b"\xef\xbb\xbfa:\r\n\r\n", ("a", None)),
        ("-K: -Z", b"a:\r\n", ("a", "\r")),
    ]
    for options, data, (_, value) in cases:
        done = flyq("produce", topic, "-p", 0, *options.split(), stdin=data)
        assert done.code == 0, done.err
        assert ("CRLF" in done.err) == (value == "\r")
    records = stored(flyq, topic)
    assert [(record["key"], record["value"]) for record in records] == [case[2] for case in cases]
    assert records[0]["headers"] == [["h", "1"]]


@pytest.mark.slow
def test_a_json_document_is_refused_as_a_record_and_stored_as_a_value(flyq: Flyq, topic: str) -> None:
    line = b'{"sensor": "b1", "value": 21.5, "unit": "C"}'
    done = flyq("produce", topic, "-f", "json", stdin=line)
    assert done.code == 2 and "line 1 has the unknown fields 'sensor', 'unit'" in done.err
    assert flyq("produce", topic, stdin=line).code == 0
    assert [record["value"] for record in stored(flyq, topic)] == [line.decode()]


def test_suspicious_input_gets_a_warning(flyq: Flyq, topic: str) -> None:
    assert "no newline" in flyq("produce", topic, "--text", stdin=b"a\rb\r").err


def test_unknown_json_fields_never_become_tombstones(flyq: Flyq, topic: str) -> None:
    for line in (b'{"id":1}', b"{}", b'{"key":"a","amount":1}', b'{"key":"a","Value":"x"}'):
        done = flyq("produce", topic, "-f", "json", stdin=b"\n" + line)
        assert done.code == 2
        assert "line 2" in done.err
        assert '"value"' in done.err
    assert stored(flyq, topic) == []


@pytest.mark.slow
def test_destructive_commands_show_the_date_and_count_first(flyq: Flyq, topic: str) -> None:
    flyq("produce", topic, "-p", 0, "a", "b", "c")
    delete = ("admin", "partitions", "delete-records", topic, "-p", 0, "--before")
    done = flyq(*delete, "@20240101000000", "-y")
    assert "2024-01-01T00:00:00.000Z" in done.err
    assert "0 of 3 offsets" in done.err
    assert "2 of 3 offsets" in flyq(*delete, 2).err
    assert "past the end" in flyq(*delete, 4, "--dry-run").err
    assert "in the future" in flyq(*delete, "@2999-01-01", "--dry-run").err
    for command in ("delete", "purge"):
        assert "3 of 3 offsets" in flyq("admin", "topics", command, topic).err
    assert "(1 h 0 m ago)" in flyq("admin", "topics", "alter", topic, "-c", "retention.ms=1h", "--dry-run").err
    reset = ("admin", "groups", "reset-offsets", topic, topic)
    assert flyq(*reset, "--to-latest", "-y").code == 0
    assert "0 records to skip, 3 to read again" in flyq(*reset, "--by-duration", "PT1H").err
    assert flyq("admin", "groups", "delete", topic, "-y").code == 0
    assert len(stored(flyq, topic)) == 3


def test_the_broker_normalizes_configuration(address: str, topic: str) -> None:
    with sync.connect(address) as client:
        client.admin.alter_configs(topic, {"segment.bytes": "2Mi"})
        assert client.admin.describe_topics([topic])[topic].configs["segment.bytes"].value == "2097152"
        ambiguous = {"retention.ms": "6M"}
        with pytest.raises(InvalidConfig, match="ambiguous"):
            client.admin.alter_configs(topic, ambiguous)
        with pytest.raises(InvalidConfig, match="ambiguous"):
            client.admin.alter_cluster_configs(ambiguous)
        with pytest.raises(InvalidConfig, match="ambiguous"):
            client.admin.create_topics({topic + "-new": {"configs": ambiguous}})
        with pytest.raises(InvalidConfig, match="no tiered storage"):
            client.admin.alter_configs(topic, {"remote.storage.enable": "true"})


def test_group_configuration_accepts_durations(flyq: Flyq, address: str, topic: str) -> None:
    assert flyq("admin", "groups", "reset-offsets", topic, topic, "--to-latest", "-y").code == 0
    with sync.connect(address) as client:
        client.admin.alter_group(topic, {"session.timeout.ms": "30s"})
    [group] = json.loads(flyq("admin", "groups", "describe", topic, "--format", "json").out)["groups"]
    assert group["configs"]["session.timeout.ms"] == "30000"
    assert flyq("admin", "groups", "delete", topic, "-y").code == 0


def test_rest_accepts_dates_and_durations(flyq: Flyq, address: str, topic: str) -> None:
    flyq("produce", topic, "a")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for time, count in (("1h", 1), ("2999-01-01", 0)):
        with opener.open(f"http://{address}/v1/topics/{topic}/records?from=@{time}") as response:
            assert len(json.load(response)["records"]) == count


@pytest.mark.slow
def test_output_is_utf8_in_an_ascii_locale(tmp_path: Path) -> None:
    path = tmp_path / "flyq.toml"
    path.write_text('broker.rack = "Zürich"', encoding="utf-8")
    env = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-m", "flyq", "config", "show", "--config", str(path)]
    assert "Zürich".encode() in subprocess.check_output(command, env=env)
