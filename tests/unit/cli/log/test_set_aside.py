"""`flyq log set-aside` on a copied tail and on a whole log that was set aside."""

from __future__ import annotations

import json
from functools import partial

import pytest

from flyq.model.settings.topic_config import TopicConfig
from flyq.records.header import iter_headers
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.manager import LogManager
from tests.support.cli.log import FS, flyq
from tests.support.clock import ManualClock
from tests.support.replica.replicas import batch

LONG = "z" * 249


@pytest.fixture
def manager(tmp_path):
    manager = LogManager(FS, str(tmp_path), "c", ManualClock(), FileCache())
    manager.lock()
    manager.open_logs({})
    logs = manager.create_many((PartitionIdentity("c", len(t), t, 0), TopicConfig()) for t in ("moved", LONG))
    data = bytearray(b"".join(batch(offset, 1, value=b"v%d" % offset) for offset in range(3)))
    for log in logs:
        log.begin_epoch(1)
        log.prepare_append(len(data), 0)
        log.append(data, list(iter_headers(data)), 1, 0)
    manager.set_aside(logs[0].identity.partition_id, 2)
    manager.keep_tail(logs[1], 1)
    yield manager
    manager.close_all(False)


@pytest.fixture
def cli(capfdbinary):
    return partial(flyq, capfdbinary, "log", "set-aside")


def test_list_read_and_acknowledge(manager, cli, tmp_path):
    def read(*options):
        rows = map(json.loads, cli("read", tmp_path, *options)[1].splitlines())
        return [(row["topic"], row["offset"], row["value"]) for row in rows]

    records = [("moved", 2, "v2"), (LONG, 1, "v1"), (LONG, 2, "v2")]
    assert cli("list", tmp_path)[1].splitlines()[1].split()[:5] == ["moved", "0", "2", "3", "no"]
    assert cli("acknowledge", tmp_path, "--dry-run")[0] == 0
    assert "--yes" in cli("acknowledge", tmp_path)[2]
    assert read() == records
    assert cli("acknowledge", tmp_path, "moved", "--yes")[0] == 0
    assert (read(), read("--all")) == (records[1:], records)
    manager.refresh_tails()
    assert len(manager.unacknowledged_tails) == 1


def test_a_tail_with_a_damaged_note_is_still_reported_and_read(manager, cli, tmp_path):
    for path in tmp_path.glob("set-aside/*/unacknowledged"):
        path.write_bytes(b"")
    (tmp_path / "set-aside/notes.txt").touch()
    manager.refresh_tails()
    assert len(manager.unacknowledged_tails) == 2
    assert len(cli("read", tmp_path)[1].splitlines()) == 5


def test_a_wrong_directory_or_topic_is_refused(manager, cli, tmp_path):
    assert "not a broker's data directory" in cli("list", tmp_path / "set-aside")[2]
    assert "no records of topic 'other'" in cli("read", tmp_path, "other")[2]
