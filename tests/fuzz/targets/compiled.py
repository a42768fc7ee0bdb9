"""The accelerator's modules, against simpler code. `tests.fuzz.asan` runs `SANITIZED` under AddressSanitizer."""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from flyq.client.consumer import decode
from flyq.client.producer.checked_record import check_record
from flyq.client.records import ConsumerRecord
from flyq.client.settings import ConsumerSettings
from flyq.model.errors import CorruptBatch, FlyqError, UnsupportedCodec
from flyq.model.ids import TopicPartition
from flyq.records.batch_scan import BLOCK_CHECKSUMS, MAX_OFFSET, MISLABELED, scan_run, without_empty_batches
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.decoding.sequence import RecordSequence
from flyq.records.formats.kafka_compression import decompress
from flyq.records.header import HEADER_SIZE, BatchHeader, check_batch, computed_crc, iter_headers, parse_header
from flyq.records.rewriting.conversion import Part, convert, convert_run, is_mislabeled
from flyq.records.rewriting.lz4_checksums import without_block_checksums
from tests.fuzz.target import CBOR, Target, exact
from tests.fuzz.targets import compaction, index_blocks, kafka_records, records, request_parts
from tests.fuzz.targets.records import batches, seal_batches
from tests.support.kafka.batches import CODECS, kafka_batch, lz4_batch_with_checksums, sample


def consume(read_run: Callable[..., Any], data: memoryview, offset: int, limit: int, check_crcs: bool) -> list[Any]:
    """Return the records of whole batches, followed by the final offset and any error."""
    settings = ConsumerSettings(check_crcs=check_crcs, max_decompressed_bytes=1 << 20)
    found, next_offset = [], offset
    try:
        while data:
            records, size, next_offset = read_run(TopicPartition("t", 1), data, offset, limit, settings)
            found += records
            data = data[size:]
    except FlyqError as error:
        return [*found, next_offset, (type(error), error.message, error.details)]
    return [*found, next_offset]


def read_one_batch(
    tp: TopicPartition, data: memoryview, from_offset: int, max_records: int, settings: ConsumerSettings
) -> decode.Decoded:
    """Like `read_run`, through the code that decodes a single batch into columns."""
    header = parse_header(data)
    batch = data[: header.size]
    decode.check(batch, header, check_crc=settings.check_crcs, max_decompressed=settings.max_decompressed_bytes)
    if not scan_run(batch).size:
        raise CorruptBatch("invalid header")
    return decode.to_records(*tp, batch, header, from_offset), header.size, header.next_offset


def compare_decoders(data: bytes) -> None:
    sequence = RecordSequence(ConsumerRecord, "t", 1)
    with suppress(CorruptBatch, UnsupportedCodec):  # it must be memory-safe without the consumer's checks
        sequence.load(exact(data), 0, 1000, 1 << 20, 1 << 20, False)
    assert sequence.size <= len(data) and sequence[:] == list(sequence)
    whole = exact(data[: sum(header.size for _, header in iter_headers(data))])
    for arguments in ((whole, 0, 1000, False), (whole, 2, 1, True)):
        found, expected = consume(decode.read_run, *arguments), consume(read_one_batch, *arguments)
        if type(expected[-1]) is tuple:  # of several faults, either may be reported
            assert type(found.pop()) is type(expected.pop())
        assert found == expected


def is_kafka_start(header: BatchHeader, body: bytes) -> bool:
    """Whether a body in Kafka's format can start like this, by the signatures in each codec's specification."""
    zstd, name = b"\x28\xb5\x2f\xfd", dict(enumerate(CODECS)).get(header.attributes & 7)
    if name == "none":
        return bool(body) and body[0] % 2 == 0
    if name == "snappy":
        return body[4:8] != zstd
    signature = {"gzip": b"\x1f\x8b\x08", "lz4": b"\x04\x22\x4d\x18", "zstd": zstd}.get(name, b"")
    return body.startswith(signature) or body[1:4] == b"\x2a\x4d\x18"


def expected_run(
    data: bytes,
    offset: int | None = None,
    limit: int = MAX_OFFSET,
    epoch: int | None = None,
    check_crc: bool = False,
    max_batches: int = MAX_OFFSET,
    stop_at: int = 0,
) -> tuple[int, ...]:
    """Compute the result of `scan_run` with `struct` and fastcrc."""
    size, next_offset, count, records, formats, attributes, timestamp = 0, offset or 0, 0, 0, 0, 0, -1
    with suppress(CorruptBatch):
        for at, h in iter_headers(data):
            if count >= max_batches or h.magic not in (2, 3) or h.last_offset >= limit or h.attributes & stop_at:
                break
            if (offset is not None and h.base_offset != next_offset) or epoch not in (None, h.leader_epoch):
                break
            if check_crc and computed_crc(data, at, h.size) != h.crc:
                break
            size, next_offset, count, records = at + h.size, h.next_offset, count + 1, records + h.record_count
            formats, attributes = formats | 1 << h.magic, attributes | h.attributes & 0xFFFF
            timestamp = max(timestamp, h.max_timestamp)
            if h.magic == 2 and h.record_count and not is_kafka_start(h, bytes(data[at + HEADER_SIZE : size])):
                formats |= MISLABELED
            if h.magic == 2 and h.attributes & 7 == 3:
                start = bytes(data[at + HEADER_SIZE : size][:5]).ljust(5, b"\0")
                formats |= BLOCK_CHECKSUMS * (start[:4] == b"\x04\x22\x4d\x18" and start[4] & 0x30 == 0x30)
    return size, next_offset, count, records, formats, attributes, timestamp


def compare_scans(data: bytes) -> None:
    offset, epoch = struct.unpack_from(">q4xi", data.ljust(16))
    for limit, check_crc in ((MAX_OFFSET, False), (MAX_OFFSET, True), (3, False)):
        arguments = (exact(data), offset, limit, epoch, check_crc)
        assert scan_run(*arguments) == expected_run(*arguments)
    for options in ({}, {"max_batches": 2}, {"stop_at": 0xFFF0}):
        assert scan_run(exact(data), **options) == expected_run(data, **options)
    run = data[: expected_run(data)[0]]
    with_records = [run[at : at + header.size] for at, header in iter_headers(run) if header.record_count]
    assert bytes(without_empty_batches(exact(run))) == b"".join(with_records)


def compare_run_conversion(data: bytes, max_bytes: int = 700) -> int:
    """Compare `convert_run` with converting each batch. Return the size that it converts to both formats."""
    sizes = []
    for magic in (2, 3):
        size, run = convert_run(exact(data), magic, max_bytes) or (0, None)
        sizes.append(size)
        parts = []
        for position, header in iter_headers(data[:size]):
            batch = memoryview(data)[position : position + header.size]
            assert not is_mislabeled(batch, header)
            kept = Part(header.base_offset, header.next_offset, batch)
            parts += [kept] if header.magic == magic else convert(batch, header, magic)
        if run is not None:
            assert len(run.data) <= max_bytes
            assert run[:3] == (parts[0].base_offset, parts[-1].next_offset, b"".join(part.data for part in parts))
    return min(sizes)


def compare_lz4_frames(data: bytes) -> None:
    """Removing block checksums changes no header field, and no records that could be read before."""
    stored = data[: expected_run(data)[0]]
    sent = bytes(without_block_checksums(exact(stored)))
    for (at, before), (to, after) in zip(iter_headers(stored), iter_headers(sent), strict=True):
        assert after._replace(batch_length=before.batch_length, crc=before.crc) == before
        if after != before:
            assert computed_crc(sent, to, after.size) == after.crc
            try:
                body = decompress(before.codec, stored[at + HEADER_SIZE : at + before.size])
            except CorruptBatch:
                continue
            assert decompress(after.codec, sent[to + HEADER_SIZE : to + after.size]) == body


def compare_batch_check(data: bytes) -> None:
    """`check_batch` accepts exactly the batch that `expected_run` does, whatever the position."""
    size = expected_run(data, limit=2**64, check_crc=True, max_batches=1)[0]
    try:
        header = check_batch(exact(b"pad" + data), 3, len(data) + 9)
    except CorruptBatch:
        assert not size
    else:
        assert (header, header.size) == (parse_header(data), size)


def round_trip_headers(data: bytes) -> None:
    """`decoded_headers` only ever reads what the same process has encoded."""
    pairs = [line.partition(b"=") for line in data.split(b"\n")]
    headers = tuple((name.decode("latin-1"), value if found else None) for name, found, value in pairs)
    assert check_record(("t", None, None, headers, None, None), 0).decoded_headers() == headers


_RUN = b"".join(encode_batch([n], [b"k"], [b"v" * 300 * n], [(("é", b"1"),)], base_offset=n) for n in range(4))
_MIXED_RUN = kafka_batch(sample(1)) + _RUN[: parse_header(_RUN).size] + hole_batch(1, 9, 0) + kafka_batch(sample(4))
_BATCH = bytes(encode_batch([1], [b"k"], [b"v"], producer=(7, 1, 2)))

TARGETS = (
    Target("consumed", compare_decoders, [*batches(), _RUN], seal=seal_batches, tree=CBOR._replace(offset=HEADER_SIZE)),
    Target("checked_batch", compare_batch_check, [*batches(), _BATCH], seal=seal_batches),
    Target("sent_headers", round_trip_headers, [b"trace=1\nnull\n\xe9="]),
    Target("batch_run", compare_scans, [*batches(), _RUN, *(kafka_batch(sample(2), name) for name in CODECS)]),
    Target("lz4_frames", compare_lz4_frames, [lz4_batch_with_checksums(sample(2), flag) for flag in (False, True)]),
    Target("converted_run", compare_run_conversion, [_MIXED_RUN, _RUN]),
    *request_parts.TARGETS,
    *index_blocks.TARGETS,
)
SANITIZED = (*TARGETS, *records.TARGETS, *kafka_records.TARGETS, *compaction.TARGETS)
"""Every target that reaches compiled code. Add new ones here, and pass their buffers through `exact`."""
