"""Compiled modules against their Python implementations. `tests.fuzz.asan` runs `SANITIZED` under AddressSanitizer."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from flyq.client.consumer import decode
from flyq.client.producer.columns import decode_headers, encode_headers
from flyq.client.records import ConsumerRecord
from flyq.client.settings import ConsumerSettings
from flyq.host import accelerator
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.records.batch_scan import MAX_OFFSET, python_scan_run, scan_run
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.checks.validation import check_produced
from flyq.records.header import HEADER_SIZE, check_batch, iter_headers, parse_header
from flyq.records.rewriting.conversion import Part, convert, convert_run, is_mislabeled
from flyq.records.verified_runs import clear_producers, list_headers
from tests.fuzz.target import CBOR, Target, exact
from tests.fuzz.targets import compaction, index_blocks, kafka_records, request_parts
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


def compare_headers(data: bytes) -> None:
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


def round_trip_headers(data: bytes) -> None:
    """`decode_headers` only ever reads what the same process has encoded."""
    pairs = [line.partition(b"=") for line in data.split(b"\n")]
    headers = tuple((name.decode("latin-1"), value if found else None) for name, found, value in pairs)
    assert decode_headers(encode_headers(headers)[0]) == headers


_RUN = b"".join(encode_batch([n], [b"k"], [b"v" * 300 * n], [(("é", b"1"),)], base_offset=n) for n in range(4))
_MIXED_RUN = kafka_batch(sample(1)) + _RUN[: parse_header(_RUN).size] + hole_batch(1, 9, 0) + kafka_batch(sample(4))
_BATCH = bytes(encode_batch([1], [b"k"], [b"v"], producer=(7, 1, 2)))

TARGETS = (
    Target("consumed", compare_decoders, [*batches(), _RUN], seal=seal_batches, tree=CBOR._replace(offset=HEADER_SIZE)),
    Target("batch_header", compare_headers, [_RUN]),
    Target("produced_batch", compare_produced, [*batches(), _BATCH], seal=seal_batches),
    Target("verified_run", compare_run_loops, [*batches(), _BATCH + _RUN + _BATCH]),
    Target("sent_headers", round_trip_headers, [b"trace=1\nnull\n\xe9="]),
    Target("batch_run", compare_scans, [*batches(), _RUN, *(kafka_batch(sample(2), name) for name in CODECS)]),
    Target("converted_run", compare_run_conversion, [_MIXED_RUN, _RUN]),
    *request_parts.TARGETS,
    *index_blocks.TARGETS,
)
SANITIZED = (*TARGETS, *kafka_records.TARGETS, *compaction.TARGETS)
"""Every target that reaches compiled code. Add new ones here, and pass their buffers through `exact`."""
