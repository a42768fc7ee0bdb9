"""partition.meta, the small checked files, and index strategies by name."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import CorruptState, ForeignFolder
from flyq.storage.files.checked_file import decode_checked, encode_checked
from flyq.storage.files.identity import PartitionIdentity, check_identity, read_identity, write_identity
from tests.unit.storage.log_helpers import IDENTITY

FS = OsFileSystem()


def test_identity_round_trips(tmp_path: Any) -> None:
    write_identity(FS, str(tmp_path), IDENTITY)
    assert read_identity(FS, str(tmp_path)) == IDENTITY
    check_identity(FS, str(tmp_path), IDENTITY)
    assert IDENTITY.directory_name == "orders-0" and str(IDENTITY.partition_id) == "7/0"


@pytest.mark.parametrize(
    "other",
    [
        PartitionIdentity("other", 7, "orders", 0),
        PartitionIdentity("cluster", 8, "orders", 0),
        PartitionIdentity("cluster", 7, "orders", 1),
        PartitionIdentity("cluster", 7, "bills", 0),
    ],
)
def test_another_identity_is_rejected(tmp_path: Any, other: PartitionIdentity) -> None:
    write_identity(FS, str(tmp_path), IDENTITY)
    with pytest.raises(ForeignFolder, match="belongs to cluster cluster"):
        check_identity(FS, str(tmp_path), other)


def test_a_missing_or_damaged_identity_is_rejected(tmp_path: Any) -> None:
    with pytest.raises(ForeignFolder):
        read_identity(FS, str(tmp_path))
    for content in (b"", b"FQPM", encode_checked(b"FQPM", {"topic": 3}), encode_checked(b"FQLS", {})):
        (tmp_path / "partition.meta").write_bytes(content)
        with pytest.raises(ForeignFolder):
            read_identity(FS, str(tmp_path))


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.dictionaries(st.text(max_size=5), st.integers(-(2**63), 2**63 - 1), max_size=4), st.data())
def test_a_checked_file_is_whole_or_refused(content: dict[str, int], data: st.DataObject) -> None:
    good = encode_checked(b"TEST", content)
    assert decode_checked(good, b"TEST", "x") == content
    at = data.draw(st.integers(0, len(good) - 1))
    flipped = bytearray(good)
    flipped[at] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(CorruptState, match="damaged"):  # in any field: it is then not treated as another version
        decode_checked(bytes(flipped), b"TEST", "x")
    for bad in (good[:at], good + b"\0"):
        with pytest.raises(CorruptState, match=r"^x "):
            decode_checked(bad, b"TEST", "x")
