"""A snapshot in parts is stored and sent as if it were joined."""

import pytest
from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import write_durably
from flyq.host.os_filesystem import OsFileSystem
from flyq.raft.snapshot_body import SnapshotParts, checksum
from flyq.raft.store.snapshot import Snapshot, decode_snapshot, encode_snapshot

BODY, JOINED = SnapshotParts([b"abc", b"", b"d", b"efghi", b""]), b"abcdefghi"


def test_parts_have_the_slices_and_checksum_of_the_whole():
    assert (len(BODY), checksum(BODY)) == (len(JOINED), crc32c(JOINED))
    bounds = [None, *range(12)]
    assert all(BODY[start:stop] == JOINED[start:stop] for start in bounds for stop in bounds)


@pytest.mark.parametrize("voters", [(), (1, 2, 3)])
def test_parts_are_stored_without_a_copy(voters, tmp_path):
    data, path = encode_snapshot(Snapshot("c", 5, 1, BODY, voters)), tmp_path / "snapshot"
    assert all(written is part for written, part in zip(data[1:], BODY.parts, strict=True))
    write_durably(OsFileSystem(), str(path), data, sync_bytes=16)
    assert decode_snapshot(path.read_bytes(), "snapshot") == Snapshot("c", 5, 1, JOINED, voters)
