"""Golden files of the batch format stay readable, and uncompressed batches are still written identically."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import HEADER, BatchHeader, check_batch, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_columns, decode_records, read_records

FORMATS = Path(__file__).parents[2] / "formats"
GOLDEN: dict[str, Any] = json.loads((FORMATS / "batches.json").read_text())


def stored(name: str) -> bytes:
    return (FORMATS / f"batch_{name}.bin").read_bytes()


def records_of(name: str) -> list[StoredRecord]:
    def data(text: str | None) -> bytes | None:
        return None if text is None else bytes.fromhex(text)

    return [
        StoredRecord(
            record["offset"],
            record["timestamp"],
            data(record["key"]),
            data(record["value"]),
            tuple((header, data(value)) for header, value in record["headers"]),
        )
        for record in GOLDEN[name]["records"]
    ]


def test_every_file_has_its_meaning_and_every_codec_its_file() -> None:
    assert {path.stem.removeprefix("batch_") for path in FORMATS.glob("batch_*.bin")} == set(GOLDEN)
    assert {parse_header(stored(name)).codec for name in GOLDEN} == {0, 1, 2, 3, 4}


@pytest.mark.parametrize("name", sorted(GOLDEN))
def test_a_golden_batch_is_read_as_it_was_meant(name: str) -> None:
    data = stored(name)
    header = check_batch(data, 0, len(data))
    assert header == BatchHeader(**GOLDEN[name]["header"])
    assert HEADER.pack(*header) == data[:61]
    assert decode_records(data, header) == records_of(name)


@pytest.mark.parametrize("name", [name for name in sorted(GOLDEN) if parse_header(stored(name)).codec == 0])
def test_uncompressed_batches_are_still_written_with_the_same_bytes(name: str) -> None:
    """Compressed ones may change with the compressor; what they inflate to may not."""
    data = stored(name)
    header = check_batch(data, 0, len(data))
    if header.is_hole:
        assert hole_batch(header.base_offset, header.last_offset, header.leader_epoch, header.base_timestamp) == data
        return
    columns = decode_columns(data, header)
    base = header.base_timestamp
    again = encode_batch(
        [base] * header.record_count if columns.timestamps is None else [base + delta for delta in columns.timestamps],
        columns.keys,
        columns.values,
        columns.headers,
        base_offset=header.base_offset,
        leader_epoch=header.leader_epoch,
        producer=(header.producer_id, header.producer_epoch, header.base_sequence),
        offset_deltas=columns.offsets,
        last_offset_delta=header.last_offset_delta,
    )
    assert again == data


def test_all_codecs_hold_the_same_records() -> None:
    plain = records_of("all_columns_none")
    for codec in ("gzip", "zstd", "lz4", "snappy"):
        assert records_of(f"all_columns_{codec}") == plain


def test_consecutive_batches_are_read_together() -> None:
    names = sorted(GOLDEN)
    data = b"".join(stored(name) for name in names)
    assert list(read_records(data)) == [record for name in names for record in records_of(name)]
