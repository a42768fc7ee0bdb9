"""Snapshots and rewritten journals in parts are stored and sent as if they were joined."""

import pytest
from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import write_durably
from flyq.host.os_filesystem import OsFileSystem
from flyq.raft.journal_format import KIND_COMMAND, SALT_SIZE, Entry, JournalHeader
from flyq.raft.snapshot_body import SnapshotParts, checksum
from flyq.raft.store import journal
from flyq.raft.store.snapshot import Snapshot, decode_snapshot, encode_snapshot

BODY, JOINED = SnapshotParts([b"abc", b"", b"d", b"efghi", b""]), b"abcdefghi"


def test_parts_have_the_slices_and_checksum_of_the_whole():
    assert (len(BODY), checksum(BODY)) == (len(JOINED), crc32c(JOINED))
    bounds = [None, *range(12)]
    assert all(BODY[start:stop] == JOINED[start:stop] for start in bounds for stop in bounds)


@pytest.mark.parametrize("voters", [(), (1, 2, 3)])
def test_parts_are_stored_without_a_copy(voters, tmp_path, monkeypatch):
    monkeypatch.setattr("flyq.raft.store.snapshot.MIB", 1)
    data, path = encode_snapshot(Snapshot("c", 5, 1, BODY, voters)), tmp_path / "snapshot"
    assert all(written is part for written, part in zip(data[1:], BODY.parts, strict=True))
    write_durably(OsFileSystem(), str(path), data)
    assert decode_snapshot(path.read_bytes(), "snapshot") == Snapshot("c", 5, 1, JOINED, voters)


@pytest.mark.parametrize("index", [0, 7, 99, 100])
def test_a_journal_is_rewritten_in_parts(index, tmp_path, monkeypatch):
    fs, salt, path, expected = OsFileSystem(), bytes(SALT_SIZE), tmp_path / "journal", tmp_path / "expected"
    entries = [Entry(number, 1, KIND_COMMAND, bytes(number)) for number in range(1, 101)]
    journal.Journal.create(fs, str(expected), JournalHeader("c", index, 1, salt), entries[index:]).close()
    old = journal.Journal.create(fs, str(path), JournalHeader("c", 0, 1, salt), entries)
    sizes, replace, record_at = [], journal.replace, journal.record_at
    monkeypatch.setattr(journal, "PART_BYTES", 100)
    monkeypatch.setattr(journal, "replace", lambda *args: sizes.extend(map(len, args[2])) or replace(*args))
    monkeypatch.setattr(journal, "record_at", lambda *args: sizes.append(len(args[0])) or record_at(*args))
    new = old.rewritten(index, 1, salt)
    assert list(new._read_from(index + 1)) == entries[index:]
    new.close()
    assert path.read_bytes() == expected.read_bytes() and max(sizes) < 300
