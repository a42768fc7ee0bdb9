"""A topic's codec, timestamp type and timestamp limits, applied to batches of both formats."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from flyq.model.errors import InvalidBatch, RecordTooLarge
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import build_batch
from flyq.records.formats.compression import codec_name, codec_number
from flyq.records.header import MAGIC, MAGIC_KAFKA, TIMESTAMP_LOG_APPEND, check_batch, parse_header, seal
from flyq.records.message import Message, StoredRecord
from flyq.records.reader import read_records
from flyq.records.rewriting.conversion import convert
from flyq.records.rewriting.stored_form import check_timestamps, needs_rewrite, rewrite
from tests.support.kafka.batches import CODECS, kafka_batch, kafka_records, sample

NOW = 1_800_000_000_000
APPEND_TIME = TopicConfig(message_timestamp_type="LogAppendTime")
formats = pytest.mark.parametrize("magic", [MAGIC_KAFKA, MAGIC])


def produced(magic, records, codec="none"):
    batch = kafka_batch(records, codec, producer_id=7, producer_epoch=1, base_sequence=40)
    if magic == MAGIC:  # not converted, because that can split a large batch
        messages = [Message(r.value, r.key, r.headers, r.timestamp) for r in records]
        native = build_batch(messages, now_ms=0, codec=codec_number(codec))
        header = parse_header(native)._replace(producer_id=7, producer_epoch=1, base_sequence=40)
        seal(native, header, codec_number(codec))
        batch = bytes(native)
    return batch, parse_header(batch)


def timed(*times):
    return [StoredRecord(n, time, b"k", b"v", ()) for n, time in enumerate(times)]


@formats
@pytest.mark.parametrize("source", CODECS)
def test_every_codec_becomes_every_other(magic, source):
    records = sample(50)
    batch, header = produced(magic, records, source)
    for target in CODECS:
        config = TopicConfig(compression_type=target.replace("none", "uncompressed"))
        assert needs_rewrite(config, header) == (source != target)
        result = rewrite(batch, header, config, NOW)
        stored = check_batch(result, 0, len(result))
        assert (codec_name(stored.codec), stored.magic, stored[6:]) == (target, magic, header[6:])
        assert (kafka_records(result) if magic == MAGIC_KAFKA else list(read_records(result))) == records


@formats
@pytest.mark.parametrize("codec", ["none", "zstd"])
@pytest.mark.parametrize(
    "records",
    [
        timed(5),
        timed(5, 5, 5),
        timed(10**12, 0),
        timed(1000, 1000, 2**40, 999),
        sample(300),
        [StoredRecord(n, n * 10**6, None, bytes(size), ()) for n, size in enumerate([56, 57, 58, 3 << 20, 1])],
    ],
)
def test_readers_that_ignore_the_timestamp_type_see_the_append_time(magic, codec, records):
    batch, header = produced(magic, records, codec)
    result = rewrite(batch, header, APPEND_TIME, NOW)
    stored, expected = parse_header(result), [replace(record, timestamp=NOW) for record in records]
    assert stored.attributes == header.attributes | TIMESTAMP_LOG_APPEND
    assert list(read_records(result)) == expected
    as_kafka = [result] if magic == MAGIC_KAFKA else [piece.data for piece in convert(result, stored, MAGIC_KAFKA)]
    assert [record for piece in as_kafka for record in kafka_records(piece)] == expected
    assert all(parse_header(piece).attributes & TIMESTAMP_LOG_APPEND for piece in as_kafka)


@formats
def test_the_size_limit_applies_after_recompression(magic):
    batch, header = produced(magic, sample(100), "zstd")
    size = len(rewrite(batch, header, TopicConfig(compression_type="uncompressed"), NOW))
    assert len(rewrite(batch, header, TopicConfig(compression_type="uncompressed", max_message_bytes=size), 0)) == size
    with pytest.raises(RecordTooLarge, match=r"compression\.type=uncompressed") as caught:
        rewrite(batch, header, TopicConfig(compression_type="uncompressed", max_message_bytes=size - 1), NOW)
    assert caught.value.details == {"limit": size - 1}


def test_a_full_native_batch_that_compression_would_enlarge_stays_uncompressed():
    batch, header = produced(MAGIC, [StoredRecord(0, 5, None, Random(0).randbytes(2000), ())])
    assert rewrite(batch, header, TopicConfig(compression_type="gzip", max_message_bytes=len(batch)), NOW) == batch


@formats
def test_records_outside_the_timestamp_limits_are_named(magic):
    config = TopicConfig(message_timestamp_before_max_ms=100, message_timestamp_after_max_ms=10)
    check_timestamps(*produced(magic, timed(NOW, NOW - 100, NOW + 10), "lz4"), config, NOW)
    for times, positions, text in (
        ((NOW, NOW - 101, NOW, NOW + 11), [1, 3], "101 ms before.*before.max.ms=100"),
        ((NOW + 11,), [0], "11 ms after.*after.max.ms=10"),
    ):
        with pytest.raises(InvalidBatch, match=text) as caught:
            check_timestamps(*produced(magic, timed(*times), "lz4"), config, NOW)
        assert caught.value.details == {"timestamps": positions}


def test_a_record_without_a_timestamp_is_within_the_limits():
    config = TopicConfig(message_timestamp_before_max_ms=0)
    check_timestamps(*produced(MAGIC_KAFKA, timed(-1, NOW)), config, NOW)
    with pytest.raises(InvalidBatch):
        check_timestamps(*produced(MAGIC_KAFKA, timed(0, NOW)), config, NOW)
