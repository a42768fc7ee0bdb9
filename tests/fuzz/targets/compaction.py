"""Compaction in place, against the code that decodes a batch first."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import compress

from flyq.model.errors import CorruptBatch
from flyq.records.batch_scan import MAX_OFFSET, scan_run
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.decoding.keys import read_keys
from flyq.records.decoding.slices import Slices
from flyq.records.header import HEADER_SIZE, MAGIC, MAGIC_KAFKA, BatchHeader, iter_headers, parse_header
from flyq.records.reader import read_records
from flyq.records.rewriting.conversion import convert
from flyq.records.rewriting.rewrite import filter_body
from flyq.storage.compaction.key_map import SALT_SIZE, KeyMap
from flyq.storage.compaction.record_filter import CompactionFilter
from tests.fuzz.target import Target, exact
from tests.fuzz.targets.kafka_records import BODIES

_SALT = bytes(range(SALT_SIZE))
_SLOTS = 344  # just enough for 255 keys


def compacted(data: bytes) -> None:
    """The input is a record count, a last offset delta and a body."""
    if len(data) < 2 or not data[0]:
        return
    magic = MAGIC if data[2:3] == b"\x85" else MAGIC_KAFKA
    header, body = BatchHeader(7, 0, 0, magic, 0, 0, data[1], 5, 5, -1, -1, -1, data[0]), exact(data[2:])
    kept = bytearray(number % 3 != 1 for number in range(header.record_count))
    key_map = KeyMap(3, _SLOTS, _SALT)
    mapped, latest = key_map.put_body(header, body), key_map.latest_in_body(header, body)
    assert mapped == (latest is not None)
    batch = exact(bytes(HEADER_SIZE) + body)
    if not mapped:
        assert len(key_map) == 0
        for read in (partial(filter_body, header, body, kept), partial(read_keys, batch, header)):
            with suppress(CorruptBatch):
                read()
                raise AssertionError("a malformed body was accepted")
        Slices(header, body)
        raise AssertionError("a valid body was refused")
    filtered, keys, slices = filter_body(header, body, kept), read_keys(batch, header), Slices(header, body)
    records = list(slices.records())
    assert keys == [record.key for record in records if record.key is not None]
    newest = {record.key: record.offset for record in records if record.key is not None}
    assert (len(key_map), key_map.newest(list(newest))) == (len(newest), list(newest.values()))
    assert latest == key_map.latest_in_slice(slices[0])
    assert list(read_records(filtered)) == list(compress(records, kept))


def _long_bodies() -> list[bytes]:
    """Return bodies with enough keys to release the GIL, and with keys of many lengths."""
    keys = [b"k" * (number % 9 * 15) for number in range(40)]
    native = encode_batch(list(range(40)), keys, [None, b"v"] * 20)
    kafka = convert(native, parse_header(native), MAGIC_KAFKA)[0].data
    return [bytes([40, 39]) + batch[HEADER_SIZE:] for batch in (native, kafka)]


def compacted_run(data: bytes) -> None:
    """The input is batches, whose checksums do not matter here. The loops may stop at any of them."""
    run, key_map, rules = exact(data), KeyMap(0, 16, _SALT), (4, {12}, {9})
    size, next_offset = key_map.put_run(run, MAX_OFFSET)
    assert scan_run(data[:size])[:2] == (size, next_offset) and len(key_map) <= key_map.capacity
    key_map.filter_run(run, MAX_OFFSET, *rules)
    if (filtered := key_map.filter_run(run, 1000, *rules)) is None:
        return
    expired, protected, evicted = rules
    one_by_one, written = CompactionFilter(key_map, 1000, expired, protected, evicted=evicted), []
    for position, header in iter_headers(data[: filtered.size]):
        written += one_by_one.feed(header, memoryview(data)[position : position + header.size])
    assert b"".join(part for part, _ in filtered.parts) == b"".join(out.data for out in (*written, *one_by_one.end()))
    for name in ("records_before", "records_after", "tombstone_horizon", "last_tombstone"):
        assert getattr(filtered, name) == getattr(one_by_one, name)


def _runs() -> list[bytes]:
    native = [
        encode_batch([1], [b"key" * (n % 3 * 4 if n % 2 else n)], [b"v" if n % 4 else None], base_offset=n)
        for n in range(1, 10)
    ]
    kafka = [convert(batch, parse_header(batch), MAGIC_KAFKA)[0].data for batch in native]
    epoch = parse_header(native[0]).leader_epoch
    return [b"".join([hole_batch(0, 0, epoch), *batches, hole_batch(10, 20, epoch)]) for batches in (native, kafka)]


TARGETS = (
    Target("compacted", compacted, [*BODIES, *_long_bodies()]),
    Target("compacted_run", compacted_run, _runs(), allowed=()),
)
