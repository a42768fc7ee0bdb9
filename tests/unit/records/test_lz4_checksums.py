"""Stored lz4 frames lose their block checksums for Kafka clients, and nothing else."""

from __future__ import annotations

import random

import pytest
from cramjam import lz4

from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import HEADER_SIZE, parse_header
from flyq.records.message import StoredRecord
from flyq.records.rewriting.lz4_checksums import without_block_checksums
from tests.support.kafka.batches import changed, kafka_batch, kafka_records, lz4_batch_with_checksums, sample

RECORDS = [*sample(3), StoredRecord(3, 1003, None, random.Random(1).randbytes(140_000))]
SMALL = lz4_batch_with_checksums(sample(2))
FRAME = SMALL[HEADER_SIZE:]
KAFKAS_FRAME_HEADER = bytes.fromhex("04224d18604082")


@pytest.mark.parametrize("content_checksum", [False, True])
def test_only_the_checksums_of_compressed_and_uncompressed_blocks_are_removed(content_checksum: bool) -> None:
    stored = lz4_batch_with_checksums(RECORDS, content_checksum, producer_id=7, base_sequence=3, leader_epoch=2)
    sent = bytes(without_block_checksums(stored))
    assert sent[HEADER_SIZE:].startswith(KAFKAS_FRAME_HEADER)
    assert kafka_records(sent) == RECORDS
    assert changed(sent, b"") == changed(stored, b"")


@pytest.mark.parametrize("block_size", [0x40, 0x50, 0x60, 0x70])
@pytest.mark.parametrize("content_size", [b"", bytes(8)])
def test_every_block_size_gets_a_valid_frame_header(block_size: int, content_size: bytes) -> None:
    frame = FRAME[:4] + bytes((0x70 | len(content_size), block_size)) + content_size + FRAME[6:]
    sent = bytes(without_block_checksums(changed(SMALL, frame)))[HEADER_SIZE:]
    assert (sent[4], sent[5], bytes(lz4.decompress(sent))) == (0x60, block_size, bytes(lz4.decompress(FRAME)))


def test_other_batches_are_unchanged() -> None:
    others = kafka_batch(sample(2), "gzip") + encode_batch([1], None, [bytes(99)], codec=3) + hole_batch(0, 3, 0)
    plain = bytes(without_block_checksums(SMALL))
    assert without_block_checksums(data := others + plain) is data
    assert bytes(without_block_checksums(SMALL + others + SMALL)) == plain + others + plain


def test_a_body_that_is_not_one_whole_frame_is_unchanged() -> None:
    with_dictionary, unknown_block_size = FRAME[:4] + b"\x71" + FRAME[5:], FRAME[:5] + b"\x30" + FRAME[6:]
    truncated = [FRAME[:size] for size in range(len(FRAME))]
    for body in (FRAME + FRAME, FRAME + b"\0", FRAME[:-1] + b"\1", with_dictionary, unknown_block_size, *truncated):
        stored = changed(SMALL, body)
        assert bytes(without_block_checksums(stored)) == stored, parse_header(stored).size
