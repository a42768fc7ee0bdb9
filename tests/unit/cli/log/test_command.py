"""`flyq log` on segment files that a log has written."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import build_batch
from flyq.records.formats.compression import codec_number
from flyq.records.header import iter_headers
from flyq.records.message import Message
from flyq.storage.datadir.directory import is_journal_announced, write_directory_meta
from flyq.storage.datadir.manifest import Manifest
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import JournalEntry
from flyq.storage.journal.file import JournalFile
from flyq.storage.log.log import Log
from tests.support.cli.log import FS, flyq
from tests.support.clock import ManualClock
from tests.support.ownership import GROUP, USER, give_away, needs_root, owners
from tests.unit.storage.log_helpers import batch, marker, new_log, put, transactional


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A partition of three segments: ten batches of ten records, every second one compressed."""
    config = TopicConfig(segment_bytes=4096)
    path = tmp_path / "orders-0"
    log = Log.create(FS, str(path), PartitionIdentity("c", 7, "orders", 0), config, ManualClock())
    log.begin_epoch(1)
    for number in range(10):
        messages = [Message(b"v%d-%d" % (number, i) * 20, b"k\xff", [("h", b"1")], 1000 + number) for i in range(10)]
        data = build_batch(messages, now_ms=0, codec=codec_number("zstd") if number % 2 else 0)
        if not log.ready_to_append(len(data), 0):
            log.prepare_append(len(data), 0)
        log.append(data, list(iter_headers(data)), 1, 0)
    log.close(clean=True)
    return path


def test_a_segment_that_lacks_journal_records_needs_a_replay(capfdbinary, directory, monkeypatch):
    data, last = str(directory.parent), max(directory.glob("*.log"))
    write_directory_meta(FS, data, "c", 1)
    Manifest.create(FS, data, {})
    journal, records = JournalFile(FS, data), last.read_bytes()
    entry = JournalEntry(PartitionId(7, 0), 0, int(last.stem), 0, bytearray(records), 0)
    journal.write(*next(journal.create(1)).next_group([entry]))
    assert flyq(capfdbinary, "log", "verify", data)[0] == 0
    last.write_bytes(b"")
    for command in ("dump", "stat", "verify"):
        for path in (data, directory, last):
            code, out, err = flyq(capfdbinary, "log", command, path)
            assert code and "flyq log replay" in out + err
    assert flyq(capfdbinary, "log", "dump", first_segment(directory))[0] == 0
    assert flyq(capfdbinary, "log", "dump", data, "--ignore-journal")[0] == 0
    with monkeypatch.context() as patch:
        patch.setattr("os.geteuid", lambda: -1)
        assert "as the owner" in flyq(capfdbinary, "log", "replay", data)[2]
    assert flyq(capfdbinary, "log", "replay", data)[0] == 0
    assert last.read_bytes() == records


@needs_root
def test_root_replays_where_its_files_go_to_the_brokers_user(capfdbinary, directory):
    give_away(data := directory.parent)
    write_directory_meta(FS, str(data), "c", 1)
    Manifest.create(FS, str(data), {})
    assert flyq(capfdbinary, "log", "replay", data)[0] == 0
    assert owners(data) == {(USER, GROUP)}
    os.chown(data, 0, GROUP)
    assert "as the owner" in flyq(capfdbinary, "log", "replay", data)[2]


@pytest.mark.parametrize("size", [None, 0, 4096, 8192])
def test_a_missing_or_truncated_journal_is_reported(capfdbinary, directory, size):
    data = str(directory.parent)
    write_directory_meta(FS, data, "c", 1)
    Manifest.create(FS, data, {})
    journal = JournalFile(FS, data)
    next(journal.create(1))
    journal.close()
    file = Path(journal.path)
    if size is None:
        file.unlink()
    else:
        file.write_bytes(file.read_bytes()[:size])
    for command, expected in (("dump", 0), ("stat", 0), ("verify", 10)):
        for path in (data, directory):
            code, out, err = flyq(capfdbinary, "log", command, path)
            assert code == expected and "may lack its newest records" in out + err
    assert flyq(capfdbinary, "log", "replay", data)[0] == 10


def test_a_replay_reports_records_for_a_missing_directory(capfdbinary, directory):
    data, partition = str(directory.parent), PartitionId(7, 1)
    write_directory_meta(FS, data, "c", 1)
    Manifest.create(FS, data, {partition: "orders"})
    journal = JournalFile(FS, data)
    journal.write(*next(journal.create(1)).next_group([JournalEntry(partition, 0, 0, 0, bytearray(batch()), 0)]))
    journal.close()
    code, _, err = flyq(capfdbinary, "log", "replay", data)
    assert code == 10 and f"delete {journal.pending_path}" in err and "partition orders-1" in err
    code, out, _ = flyq(capfdbinary, "log", "verify", data)
    assert code == 10 and journal.pending_path in out
    Path(journal.pending_path).rename(f"{journal.pending_path}.tmp")  # as a crash during its creation leaves it
    assert flyq(capfdbinary, "log", "replay", data)[0] == 0
    assert not is_journal_announced(FS, data) and not list(directory.parent.glob("append-journal*"))


def first_segment(directory: Path) -> Path:
    return min(directory.glob("*.log"))


def test_dump_lists_batches(directory: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    code, out, err = flyq(capfdbinary, "log", "dump", directory)
    assert (code, err) == (0, "")
    lines = out.splitlines()
    assert len(lines) == 11
    assert lines[1].split()[:4] == ["0-9", "10", lines[1].split()[2], "none"]
    assert lines[10].split()[0] == "90-99"


def test_dump_as_json_with_records(directory: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    _, out, _ = flyq(
        capfdbinary, "log", "dump", directory, "--print-data", "--format", "json", "--from-offset", 35, "-n", 2
    )
    rows: list[dict[str, Any]] = [json.loads(line) for line in out.splitlines()]
    assert [row["base_offset"] for row in rows] == [30, 40]
    assert [row["codec"] for row in rows] == ["zstd", "none"]
    assert rows[0]["data"][4] == {
        "offset": 34,
        "timestamp": 1003,
        "key": {"base64": "a/8="},
        "value": "v3-4" * 20,
        "headers": [["h", "1"]],
    }


def test_dump_with_records_as_text(directory: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    _, out, _ = flyq(capfdbinary, "log", "dump", first_segment(directory), "--print-data", "-n", 1)
    lines = out.splitlines()
    assert len(lines) == 12
    assert json.loads(lines[2])["offset"] == 0


@pytest.mark.parametrize("form", ["table", "json"])
def test_dumped_records_cannot_act_on_a_terminal(
    tmp_path: Path, form: str, capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    evil = "\x1b[2J\x9b31m"
    data = build_batch([Message(evil.encode())], now_ms=0)
    log = Log.create(FS, str(tmp_path / "t-0"), PartitionIdentity("c", 7, "t", 0), TopicConfig(), ManualClock())
    log.begin_epoch(1)
    log.append(data, list(iter_headers(data)), 1, 0)
    log.close(clean=True)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    _, out, _ = flyq(capfdbinary, "log", "dump", tmp_path / "t-0", "--print-data", "--format", form)
    assert "\\u001b[2J\\u009b31m" in out
    assert out.replace("\n", "").isprintable()


def test_verify_finds_nothing_in_a_good_log(directory: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    assert flyq(capfdbinary, "log", "verify", directory, "--deep") == (0, "", "no problems found\n")
    _, out, _ = flyq(capfdbinary, "log", "verify", directory, "--format", "json")
    assert json.loads(out) == {"path": str(directory), "healthy": True, "problems": []}


def test_verify_finds_damage(directory: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    segment = first_segment(directory)
    data = bytearray(segment.read_bytes())
    data[100] ^= 1
    segment.write_bytes(data)
    code, out, _ = flyq(capfdbinary, "log", "verify", directory, "--format", "json")
    document = json.loads(out)
    assert (code, document["healthy"]) == (10, False)
    assert document["problems"][0]["kind"] == "damage"
    assert document["problems"][0]["path"] == str(segment)
    code, out, err = flyq(capfdbinary, "log", "dump", directory)
    assert code == 1
    assert f"{segment}: at byte 0, offset 0" in err


def test_a_torn_tail_is_reported_and_is_not_corruption(
    directory: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    last = max(directory.glob("*.log"))
    last.write_bytes(last.read_bytes() + b"\x00" * 30)
    code, out, _ = flyq(capfdbinary, "log", "verify", directory, "--format", "json")
    assert (code, [p["kind"] for p in json.loads(out)["problems"]]) == (0, ["tail"])


def test_stat(directory: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    _, out, _ = flyq(capfdbinary, "log", "stat", directory, "--format", "json")
    [document] = json.loads(out)["folders"]
    assert document["identity"] == {"cluster_id": "c", "topic_id": 7, "topic": "orders", "partition": 0}
    assert document["epochs"] == [[1, 0]]
    assert sum(segment["records"] for segment in document["segments"]) == 100
    assert sum(segment["codecs"].get("zstd", 0) for segment in document["segments"]) == 5
    assert len(document["segments"]) > 1
    code, out, _ = flyq(capfdbinary, "log", "stat", directory)
    assert code == 0
    assert len(out.splitlines()) == 1 + len(document["segments"])


def test_reindex_repairs_an_index(directory: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    index = min(directory.glob("*.index"))
    index.write_bytes(b"garbage")
    assert flyq(capfdbinary, "log", "verify", directory)[0] == 10
    assert flyq(capfdbinary, "log", "reindex", directory, "--dry-run")[0] == 0
    assert index.read_bytes() == b"garbage"
    code, out, _ = flyq(capfdbinary, "log", "reindex", directory, "--index-strategy", "per-batch", "--format", "json")
    assert code == 0
    assert json.loads(out)["reindexed"][0]["entries"] > 1
    assert flyq(capfdbinary, "log", "verify", directory)[0] == 0


def test_reindex_refuses_the_logs_of_a_running_broker(directory, capfdbinary, monkeypatch, tmp_path_factory) -> None:
    link = tmp_path_factory.mktemp("elsewhere") / "link"
    link.symlink_to(directory)
    monkeypatch.chdir(directory)
    (directory.parent / "flyq.meta").write_text("x")
    lock = FS.lock_directory(str(directory.parent))
    for path in (directory, first_segment(directory), directory.parent, ".", first_segment(directory).name, link):
        code, _, err = flyq(capfdbinary, "log", "reindex", path)
        assert code == 1
        assert "in use by another broker" in err
    directory.symlink_to(shutil.move(directory, link.with_name("moved")))
    assert "in use by another broker" in flyq(capfdbinary, "log", "reindex", directory)[2]
    lock.release()
    assert flyq(capfdbinary, "log", "reindex", directory.parent)[0] == 0


@pytest.mark.parametrize("command", ["dump", "verify", "stat", "reindex"])
def test_paths_without_a_log(command: str, tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    for path in (tmp_path, tmp_path / "missing"):
        code, out, err = flyq(capfdbinary, "log", command, path)
        assert (code, out, len(err.splitlines())) == (4, "", 1)
    (tmp_path / "flyq.meta").write_text("x")
    assert "contains no partitions" in flyq(capfdbinary, "log", command, tmp_path)[2]


def test_reindex_refuses_unknown_strategies(directory: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    code, _, err = flyq(capfdbinary, "log", "reindex", directory, "--index-strategy", "per-bach")
    assert code == 2
    assert "did you mean 'per-batch'" in err


def test_dump_shows_transactions(tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    log = new_log(tmp_path)
    put(log, batch(), transactional(7, b"a"), marker(7, commit=False), marker(8, commit=True))
    log.close(clean=True)
    lines = flyq(capfdbinary, "log", "dump", log.directory)[1].splitlines()
    assert [line.rpartition("  ")[2].strip() for line in lines] == [
        "TRANSACTION",
        "-",
        "records 7/0",
        "abort 7/0",
        "commit 8/0",
    ]
    out = flyq(capfdbinary, "log", "dump", log.directory, "--print-data", "--format", "json")[1]
    rows = [(row["transaction"], row["decision_index"], len(row["data"])) for row in map(json.loads, out.splitlines())]
    assert rows == [(None, None, 1), ("records", None, 1), ("abort", 9, 0), ("commit", 9, 0)]
