"""Raft's files: journal, snapshot, term, marker and hints."""

from __future__ import annotations

import re

from fastcrc.crc32 import iscsi as crc32c

from flyq.raft import hints, journal_format, voter_set
from flyq.raft.store import history, marker, snapshot, term_file
from tests.fuzz.target import Target, seal_end

_CLUSTER = "fuzz"
_SALT = b"12345678"


def _journals() -> list[bytes]:
    head = journal_format.encode_header(journal_format.JournalHeader(_CLUSTER, 4, 1, _SALT))
    entries = [journal_format.Entry(5 + i, 1, 0, b"command" * i) for i in range(4)]
    group = journal_format.encode_group(_SALT, len(head), 4, entries)
    return [head, head + group, head + group + journal_format.encode_group(_SALT, len(head) + len(group), 8)]


_PARTS = re.compile(b"\xf1GRP|\xf1REC")


def _seal_journal(data: bytes) -> bytes:
    """Recompute the checksums of the header and of everything that starts like a group or a record."""
    sealed, salt = bytearray(data), data[28:36]

    def seal(position: int, crc: int) -> None:
        if position + 4 <= len(sealed):
            sealed[position : position + 4] = crc.to_bytes(4, "big")

    end = 36 + int.from_bytes(data[10:12], "big")
    seal(end, crc32c(data[:end]))
    for part in _PARTS.finditer(data):
        position = part.start()
        if part[0] == b"\xf1GRP":
            seal(position + 12, crc32c(salt + position.to_bytes(8, "big") + data[position : position + 12]))
        else:
            size = int.from_bytes(data[position + 5 : position + 9], "big")
            seal(
                position + 25,
                crc32c(data[position + 29 : position + 29 + size], crc32c(salt + data[position : position + 25])),
            )
    return bytes(sealed)


def _journal(data: bytes) -> None:
    found = journal_format.scan(data, "journal")
    assert found.end <= len(data)
    assert [entry.index for entry in found.entries] == list(
        range(found.header.base_index + 1, found.header.base_index + 1 + len(found.entries))
    )


TARGETS = (
    Target("journal", _journal, _journals(), seal=_seal_journal),
    Target(
        "snapshot",
        lambda data: snapshot.decode_snapshot(data, "s"),
        [
            b"".join(snapshot.encode_snapshot(snapshot.Snapshot(_CLUSTER, 5, 1, b"body", voters)))
            for voters in ((), (1, 2))
        ],
    ),
    Target("voter_set", voter_set.decode_voters, [voter_set.encode_voters((1, 2, 3))]),
    Target("history", lambda data: history.decode_history(data, "h"), [history.encode_history(7)], seal=seal_end),
    Target("hints", lambda data: hints.highest_hinted_commit(data, _CLUSTER), [hints.encode_hint(_CLUSTER, 9) * 3], ()),
    Target(
        "marker",
        lambda data: marker.decode_marker(data, "m"),
        [marker.encode_marker(marker.Marker(_CLUSTER, 1))],
        seal=seal_end,
    ),
    Target(
        "term",
        lambda data: term_file.decode_term(data, "t", _CLUSTER, 1),
        [term_file.encode_term(_CLUSTER, 1, term_file.TermVote(7, 2))],
        seal=seal_end,
    ),
)
