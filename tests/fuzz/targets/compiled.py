"""Compiled modules against their Python implementations. `tests.fuzz.asan` runs `SANITIZED` under AddressSanitizer."""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import partial
from operator import itemgetter, methodcaller
from typing import Any
from unittest.mock import patch

from flyq.client.consumer import decode
from flyq.client.producer.columns import decode_headers, encode_headers
from flyq.client.records import ConsumerRecord
from flyq.client.settings import ConsumerSettings
from flyq.host import accelerator
from flyq.kafka import commit_request, produce_request, wire
from flyq.kafka.codec import encode
from flyq.kafka.framing import KafkaAssembler
from flyq.kafka.tables.group_offsets import CommitPartition, CommitTopic, OffsetCommitRequest
from flyq.kafka.tables.produce import ProducePartition, ProduceRequest, ProduceTopic
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import ErrorResponse
from flyq.protocol.assembler import ByteBudget, FrameAssembler
from flyq.protocol.codec import decode_message, encode_message
from flyq.protocol.frame import pack_frame
from flyq.records.batch_scan import MAX_OFFSET, python_scan_run, scan_run
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.checks.validation import check_produced
from flyq.records.header import HEADER_SIZE, check_batch, iter_headers, parse_header
from flyq.records.rewriting.conversion import Part, convert, convert_run, is_mislabeled
from flyq.records.verified_runs import clear_producers, list_headers
from flyq.secondary import blocks
from flyq.secondary.file_format import Block, encode_block, encode_marks, with_checksum
from tests.fuzz.target import CBOR, Target, exact
from tests.fuzz.targets import compaction, kafka_records
from tests.fuzz.targets.records import batches, seal_batches
from tests.support.kafka.batches import CODECS, kafka_batch, sample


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


def compare_decoders(data: bytes) -> None:
    if accelerator.ENABLED:  # it must be memory-safe without the checks that the consumer makes first
        records = decode._decode.RecordSequence(ConsumerRecord, "t", 1)
        assert records.load(exact(data), 0, 1000, 1 << 20, False)[0] <= len(data)
        assert records[:] == list(records)
    whole = exact(data[: sum(header.size for _, header in iter_headers(data))])
    for arguments in ((whole, 0, 1000, False), (whole, 2, 1, True)):
        assert consume(decode.read_run, *arguments) == consume(decode.python_read_run, *arguments)


def compare_scans(data: bytes) -> None:
    offset, epoch = struct.unpack_from(">q4xi", data.ljust(16))
    for limit, check_crc in ((MAX_OFFSET, False), (MAX_OFFSET, True), (3, False)):
        arguments = (exact(data), offset, limit, epoch, check_crc)
        assert scan_run(*arguments) == python_scan_run(*arguments)
    for options in ({}, {"max_batches": 2}, {"stop_at": 0xFFF0}):
        assert scan_run(exact(data), **options) == python_scan_run(exact(data), **options)


def compare_run_conversion(data: bytes, max_bytes: int = 700) -> int:
    """Compare `convert_run` with converting each batch in Python. Return the size that it converts to both formats."""
    sizes = []
    for magic in (2, 3):
        size, run = convert_run(exact(data), magic, max_bytes) or (0, None)
        sizes.append(size)
        parts = []
        with patch.object(accelerator, "ENABLED", False):
            for position, header in iter_headers(data[:size]):
                batch = memoryview(data)[position : position + header.size]
                assert not is_mislabeled(batch, header)
                kept = Part(header.base_offset, header.next_offset, batch)
                parts += [kept] if header.magic == magic else convert(batch, header, magic)
        if run is not None:
            assert len(run.data) <= max_bytes
            assert run[:3] == (parts[0].base_offset, parts[-1].next_offset, b"".join(part.data for part in parts))
    return min(sizes)


def result_or_error(function: Callable[..., object], *arguments: object) -> str:
    try:
        return repr(function(*arguments))
    except FlyqError as error:
        return f"{type(error).__name__}: {error}"


def assert_same(function: Callable[..., object], *arguments: object) -> None:
    """Assert that a function has the same result or error with and without the accelerator."""
    compiled = result_or_error(function, *arguments)
    with patch.object(accelerator, "ENABLED", False):
        assert compiled == result_or_error(function, *arguments), arguments


def assemble(
    data: bytes, max_metadata: int = 2000, max_payload: int = 5000, kind: type[FrameAssembler] = FrameAssembler
) -> object:
    budget = ByteBudget()
    assembler = kind(exact(data), budget, max_metadata=max_metadata, max_payload=max_payload)
    frames = assembler.received(len(data))
    return [(frame.header, bytes(frame.metadata), bytes(frame.payload), frame.cost) for frame in frames], budget.used


def compare_request_parsers(data: bytes) -> None:
    assert_same(assemble, data)
    assert_same(lambda: encode_message(decode_message(ErrorResponse, exact(data))))
    assert_same(check_batch, exact(data), 0, len(data))


def compare_run_loops(data: bytes) -> None:
    def cleared(run: bytes) -> object:
        clear_producers(copy := exact(run))
        return list_headers(exact(run), 7), bytes(copy)

    assert_same(cleared, data[: scan_run(data).size])
    if accelerator.ENABLED:
        cleared(data)  # it must be memory-safe without the scan


def compare_produced(data: bytes) -> None:
    for magic in (2, 3):
        assert_same(check_produced, exact(data), 2000, magic)


_READER_METHODS = (
    "varint",
    "length",
    "count",
    "required_count",
    "string",
    "name",
    "tags",
    "request_header",
    "response_header",
)


def copied(value: Any) -> Any:
    """Replace memoryviews with bytes, so that `repr` shows their content."""
    if isinstance(value, dict):
        value = list(value.items())
    if isinstance(value, list | tuple):
        return [copied(item) for item in value]
    return bytes(value) if isinstance(value, memoryview) else value


def compare_kafka_parsers(data: bytes) -> None:
    def read(kind: Any, flexible: bool, function: Callable[[Any], object]) -> object:
        reader = kind(exact(data), flexible)
        return copied(function(reader)), reader.position, reader.items

    assert_same(assemble, data, 0, 5000, KafkaAssembler)
    pairs = [(methodcaller(name), methodcaller(name)) for name in _READER_METHODS]
    commit_readers = commit_request.read_commit, commit_request.python_read_commit
    pairs += [[partial(function, version=version) for function in commit_readers] for version in (2, 5, 6, 7)]
    for compiled, python in (*pairs, (produce_request.read_produce, produce_request.python_read_produce)):
        for flexible in (False, True):
            expected = result_or_error(read, wire.PythonReader, flexible, python)
            assert result_or_error(read, wire.Reader, flexible, compiled) == expected


def round_trip_headers(data: bytes) -> None:
    """`decode_headers` only ever reads what the same process has encoded."""
    pairs = [line.partition(b"=") for line in data.split(b"\n")]
    headers = tuple((name.decode("latin-1"), value if found else None) for name, found, value in pairs)
    assert decode_headers(encode_headers(headers)[0]) == headers


def _index_pairs(body: bytes) -> list[tuple[bytes, int]]:
    block = Block(memoryview(with_checksum(body)), 0)
    entries = range(int.from_bytes(body[:2]))
    return [(block.term(entry), offset) for entry in entries for offset in block.offsets(entry)]


def merge_index_blocks(data: bytes) -> None:
    """Merge `data` as a block without its checksum. It need not be sorted, because that is not checked."""
    if not accelerator.ENABLED:
        return
    merged = list(blocks._blocks.merge([([data, data], 0), ([_INDEX_BODY], 0)]))
    found = [pair for body, _, _ in merged for pair in _index_pairs(body)]
    assert sorted(found) == sorted(2 * _index_pairs(data) + _index_pairs(_INDEX_BODY))
    for body, first_term, marks in merged:
        terms = Block(memoryview(with_checksum(body)), 0).postings().terms
        assert (first_term, marks) == (terms[0], encode_marks(terms))


def sort_index_terms(data: bytes) -> None:
    if not accelerator.ENABLED:
        return
    terms = tuple(term[:255] for term in data.split(b" "))
    offsets = tuple(range(number, number + 1 + sum(term[:2])) for number, term in enumerate(terms[:20]))
    offsets += tuple(range(len(offsets), len(terms)))
    found = [pair for body in blocks._blocks.sorted_bodies(terms, offsets, 0) for pair in _index_pairs(body)]
    lists = [[each] if isinstance(each, int) else each for each in offsets]
    expected = [(term, offset) for term, each in zip(terms, lists, strict=True) for offset in each]
    assert found == sorted(expected, key=itemgetter(0))


_INDEX_BODY = encode_block([b"", b"a", b"bc"], b"\1\1\2", [7, 5, 6, 2**32 - 1], 0)[:-4]
_MESSAGE = encode_message(ErrorResponse(1, "é" * 300, {"a": [True, None, -300, 2**40], "b": {"c": b"bytes"}}))
_FRAME = pack_frame(1, 7, 1, 9, b"meta", 3) + b"abc"
_RUN = b"".join(encode_batch([n], [b"k"], [b"v" * 300 * n], [(("é", b"1"),)], base_offset=n) for n in range(4))
_MIXED_RUN = kafka_batch(sample(1)) + _RUN[: parse_header(_RUN).size] + hole_batch(1, 9, 0) + kafka_batch(sample(4))
_BATCH = bytes(encode_batch([1], [b"k"], [b"v"], producer=(7, 1, 2)))
_PRODUCE = ProduceRequest("id", topic_data=[ProduceTopic("é", [ProducePartition(n, _BATCH * n) for n in range(3)])])
_KAFKA = [encode(_PRODUCE, 8, False), encode(_PRODUCE, 9, True), b"\0\0\0\x0b\0\0\0\x09corr\0\1c" * 2, b"\1\5\2ab"]
_COMMITTED = CommitTopic("é", [CommitPartition(1, 2**40, -7, "é"), CommitPartition(-1, -1, 3, None)])
_KAFKA += [
    encode(OffsetCommitRequest("g", -1, "m", "i", topics=[_COMMITTED] * count), version, version >= 8)
    for version in (2, 5, 6, 7, 8)
    for count in (1, 2)
]

TARGETS = (
    Target("consumed", compare_decoders, [*batches(), _RUN], seal=seal_batches, tree=CBOR._replace(offset=HEADER_SIZE)),
    Target("request_parts", compare_request_parsers, [_MESSAGE, _FRAME * 2, _RUN], tree=CBOR),
    Target("produced_batch", compare_produced, [*batches(), _BATCH], seal=seal_batches),
    Target("verified_run", compare_run_loops, [*batches(), _BATCH + _RUN + _BATCH]),
    Target("kafka_parts", compare_kafka_parsers, _KAFKA),
    Target("sent_headers", round_trip_headers, [b"trace=1\nnull\n\xe9="]),
    Target("batch_run", compare_scans, [*batches(), _RUN, *(kafka_batch(sample(2), name) for name in CODECS)]),
    Target("converted_run", compare_run_conversion, [_MIXED_RUN, _RUN]),
    Target("merged_index", merge_index_blocks, [_INDEX_BODY], (ValueError,)),
    Target("sorted_index", sort_index_terms, [b"b  ab a b " + b"x" * 255, b"\1 " * 300]),
)
SANITIZED = (*TARGETS, *kafka_records.TARGETS, *compaction.TARGETS)
"""Every target that reaches compiled code. Add new ones here, and pass their buffers through `exact`."""
