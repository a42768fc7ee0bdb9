"""The compiled loops of compaction, against the Python code that decodes a batch first."""

from __future__ import annotations

from itertools import compress

from flyq.host import accelerator
from flyq.model.errors import CorruptBatch
from flyq.records.builder import encode_batch
from flyq.records.decoding.keys import read_keys
from flyq.records.decoding.slices import Slices
from flyq.records.header import HEADER_SIZE, MAGIC, MAGIC_KAFKA, BatchHeader, parse_header
from flyq.records.reader import read_records
from flyq.records.rewriting.conversion import convert
from flyq.records.rewriting.rewrite import filter_body
from flyq.storage.compaction.key_map import SALT_SIZE, KeyMap
from tests.fuzz.target import Target, exact
from tests.fuzz.targets.kafka_records import BODIES

_SALT = bytes(range(SALT_SIZE))
_SLOTS = 344  # just enough for 255 keys


def compacted(data: bytes) -> None:
    """The input is a record count, a last offset delta and a body. The accelerator may leave any body to Python."""
    if len(data) < 2 or not data[0] or not accelerator.ENABLED:
        return
    magic = MAGIC if data[2:3] == b"\x85" else MAGIC_KAFKA
    header, body = BatchHeader(7, 0, 0, magic, 0, 0, data[1], 5, 5, -1, -1, -1, data[0]), exact(data[2:])
    kept = bytearray(number % 3 != 1 for number in range(header.record_count))
    key_map = KeyMap(3, _SLOTS, _SALT)
    mapped, latest = key_map.put_body(header, body), key_map.latest_in_body(header, body)
    filtered = filter_body(header, body, kept)
    assert mapped == (latest is not None)
    keys = read_keys(exact(bytes(HEADER_SIZE) + body), header)
    assert mapped == (keys is not None)
    if not mapped:
        assert len(key_map) == 0 and filtered is None
        return
    try:
        slices = Slices(header, body)
    except CorruptBatch as error:
        raise AssertionError("the accelerator accepted a malformed body") from error
    records = list(slices.records())
    assert keys == [record.key for record in records if record.key is not None]
    newest = {record.key: record.offset for record in records if record.key is not None}
    assert (len(key_map), key_map.newest(list(newest))) == (len(newest), list(newest.values()))
    assert latest == key_map.latest_in_slice(slices[0])
    assert filtered is None or list(read_records(filtered)) == list(compress(records, kept))


def _long_bodies() -> list[bytes]:
    """Return bodies with more keys than are hashed together, and with keys of several BLAKE2s blocks."""
    keys = [b"k" * (number % 9 * 16) for number in range(40)]
    native = encode_batch(list(range(40)), keys, [None, b"v"] * 20)
    kafka = convert(native, parse_header(native), MAGIC_KAFKA)[0].data
    return [bytes([40, 39]) + batch[HEADER_SIZE:] for batch in (native, kafka)]


TARGETS = (Target("compacted", compacted, [*BODIES, *_long_bodies()], allowed=()),)
