"""The objects of tiered storage."""

from __future__ import annotations

import hashlib

from fastcrc.crc32 import iscsi as crc32c

from flyq.model.errors import CorruptState, UnsupportedVersion
from flyq.model.remote_description import DescribedTopic, Description, decode_description, encode_description
from flyq.records.header import iter_headers
from flyq.records.isolation.visibility import with_holes
from flyq.records.object_format import DamagedObject, UnknownVersion, check_block, parse_index
from flyq.remote.block import Block
from tests.fuzz.target import Target, exact, seal_end
from tests.support.storage.remote_objects import encoded, stored_batch

_OBJECT = encoded([stored_batch(5 + 2 * n, 2, epoch=n // 4, producer=n % 3 - 1) for n in range(9)], 400)
_INDEX = bytes(_OBJECT.data[_OBJECT.size :])
_ENTRY = parse_index(_INDEX, _OBJECT.size)[0]
_DESCRIPTION = Description(3, 70, DescribedTopic("orders", 1, 2, 3, 3, {"retention.ms": "-1"}, {"segment.ms": "1000"}))


def _index(data: bytes) -> None:
    entries = parse_index(exact(data), _OBJECT.size)
    assert sum(entry.size for entry in entries) == _OBJECT.size
    for entry in entries:
        assert 0 <= entry.base_offset < entry.next_offset
        check_block(_OBJECT.data[entry.position : entry.position + entry.size], entry)


def _block(data: bytes) -> None:
    """Whatever passes the check can be read in every way, and has exactly the offsets of its entry."""
    entry = _ENTRY._replace(size=len(data), crc=crc32c(data))
    check_block(exact(data), entry)
    block, first, end = Block(entry, exact(data)), entry.base_offset, entry.next_offset
    batches, next_offset = block.read(block.position_of(first), len(data), end)
    assert next_offset == end and [header.next_offset for _, header in iter_headers(batches)][-1] == end
    assert b"".join(block.read_backwards(first, end, len(data), end)) == data
    with_holes(batches, block.is_aborted)
    found = block.first_since(0, first, end, committed=True)
    assert found is None or first <= found[0] < end


def _description(data: bytes) -> None:
    description = decode_description(data, "topic-a")
    assert decode_description(encode_description(description), "topic-a") == description


def _seal_description(data: bytes) -> bytes:
    body = data.partition(b"\n")[2]
    return f"flyq-topic 1 {hashlib.sha256(body).hexdigest()}\n".encode() + body


TARGETS = (
    Target(
        "remote-description",
        _description,
        [encode_description(_DESCRIPTION)],
        (CorruptState, UnsupportedVersion),
        _seal_description,
    ),
    Target("remote-index", _index, [_INDEX], (DamagedObject, UnknownVersion), seal_end),
    Target("remote-block", _block, [bytes(_OBJECT.data[: _ENTRY.size])], (DamagedObject,)),
)
