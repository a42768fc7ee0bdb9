"""A run yields the encoded records, and ends at damage as decoding each batch does."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq import ConsumerRecord, TopicPartition
from flyq.client.consumer.cursor import Cursor
from flyq.client.consumer.decode import read_inline, read_run
from flyq.client.settings import ConsumerSettings
from flyq.model.cbor import encode
from flyq.model.errors import CorruptBatch
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.formats.body import encode_body
from flyq.records.header import HEADER_SIZE, MAGIC_KAFKA, parse_header
from flyq.records.rewriting.conversion import convert
from tests.fuzz.targets.compiled import compare_decoders, compare_scans, consume, read_one_batch
from tests.fuzz.targets.records import seal_batches
from tests.support.kafka.batches import CODECS, changed, kafka_batch, sample

TP = TopicPartition("t", 1)
BYTES = st.none() | st.binary(max_size=30) | st.sampled_from([bytes(255), bytes(256)])
HEADERS = st.lists(st.tuples(st.text("aé", max_size=2), BYTES), max_size=3).map(tuple)
ROWS = st.lists(st.tuples(st.integers(0, 2**50), BYTES, BYTES, HEADERS), max_size=4)


@st.composite
def logs(draw, mixed=False):
    """Consecutive batches, including holes and compacted ones, with their records and end offset.

    With `mixed`, most have Kafka's format.
    """
    batches, records, base = [], [], 0
    for number, rows in enumerate(draw(st.lists(ROWS, min_size=1, max_size=4))):
        step, epoch = draw(st.integers(1, 2)), number // 3
        end = base + (step * len(rows) or 3)
        if rows:
            times, keys, values, headers = map(list, zip(*rows, strict=True))
            columns = (times, keys if set(keys) != {None} else None, values, [pairs or None for pairs in headers])
            sparse = {"offset_deltas": range(0, end - base, 2), "last_offset_delta": end - base - 1} if step > 1 else {}
            codec = draw(st.sampled_from([0, 0, 0, 0, 1, 2, 3, 4]))
            batches.append(encode_batch(*columns, base_offset=base, leader_epoch=epoch, codec=codec, **sparse))
        else:
            batches.append(hole_batch(base, end - 1, epoch))
        if mixed and draw(st.integers(0, 3)) < 3:
            batches[-1] = convert(batches[-1], parse_header(batches[-1]), MAGIC_KAFKA)[0].data
        records += [ConsumerRecord(*TP, base + step * n, *row, epoch) for n, row in enumerate(rows)]
        base = end
    return batches, records, base


@pytest.mark.slow
@settings(deadline=None)
@given(logs(), st.integers(0, 5), st.integers(1, 9))
def test_valid_batches(log, offset, limit):
    batches, records, end = log
    data = memoryview(b"".join(batches))
    for read in (read_one_batch, read_run):
        assert consume(read, data, offset, limit, True) == [*(r for r in records if r.offset >= offset), end]
    found, size, _ = read_run(TP, data, 0, 100, ConsumerSettings())
    assert size == len(data)
    assert found[1:-1] == records[1:-1]
    assert list(Cursor(found, 1)) == records[1:]


@pytest.mark.slow
@settings(deadline=None)
@given(logs(mixed=True), st.integers(0, 5), st.integers(1, 9))
def test_valid_batches_of_both_formats(log, offset, limit):
    batches, records, end = log
    expected = [*(r for r in records if r.offset >= offset), end]
    for read in (read_one_batch, read_run):
        assert consume(read, memoryview(b"".join(batches)), offset, limit, True) == expected


@pytest.mark.slow
@settings(deadline=None)
@given(logs() | logs(mixed=True), st.randoms(use_true_random=True))
def test_damaged_batches(log, random):
    for _ in range(20):
        batches = [bytearray(batch) for batch in log[0]]
        batch = random.choice(batches)
        at = random.randrange(len(batch))
        batch[at : at + random.choice([0, 1, 1, 1, 9])] = random.randbytes(1)
        if random.random() < 0.8:
            batch[:] = seal_batches(batch)
        compare_scans(b"".join(batches))
        with suppress(CorruptBatch):  # invalid lengths never reach a decoder
            compare_decoders(b"".join(batches))


@pytest.mark.parametrize(
    "headers", [[["a", "AAAA"]], [[b"a", b""]], [[None, b""]], [["a"]], [["a", b"", b""]], [["a", None]] * 1001, b""]
)
def test_records_before_an_invalid_batch_are_returned(headers):
    good = bytes(encode_batch([1], None, [b"v"]))
    bad = seal_batches(good[:HEADER_SIZE] + encode([None, None, [b"v"], [headers], None]))
    record, offset, (kind, message, _) = consume(read_run, memoryview(good + bad + good), 0, 9, True)
    assert (record.value, offset, kind) == (b"v", 1, CorruptBatch) and "headers column" in message


def test_one_call_decompresses_a_bounded_amount():
    tiny, small, large = (bytes(encode_batch([1], None, [bytes(size)], codec=2)) for size in (1, 100_000, 300_000))
    for data, count in ((tiny * 300, 256), (small * 9, 2), (small + large, 1), (large * 2, 1)):
        assert len(read_run(TP, memoryview(data), 0, 1000, ConsumerSettings())[0]) == count
    with pytest.raises(CorruptBatch, match="max_decompressed_bytes"):
        read_run(TP, memoryview(small), 0, 100, ConsumerSettings(max_decompressed_bytes=99_999))


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_compressed_kafka_batches_as_a_released_broker_sends_them_to_workers(codec):
    data = memoryview(kafka_batch(sample(50), codec))
    assert [r.value for r in read_run(TP, data, 0, 100, ConsumerSettings())[0]] == [r.value for r in sample(50)]
    with pytest.raises(CorruptBatch, match="to more than max_decompressed_bytes=2000"):
        read_run(TP, data, 0, 100, ConsumerSettings(max_decompressed_bytes=2000))


def test_small_kafka_batches_of_every_codec_are_decoded_together_without_a_thread():
    batches = [kafka_batch(sample(5), codec, base_offset=5 * n) for n, codec in enumerate(CODECS[::-1] * 2)]
    data = memoryview(b"".join(batches))
    found, size, next_offset = read_inline(TP, data, 2, 1000, ConsumerSettings())
    assert ([r.offset for r in found], size, next_offset) == (list(range(2, 50)), len(data), 50)
    assert read_inline(TP, data, 0, 6, ConsumerSettings())[1:] == (len(batches[0] + batches[1]), 10)


def test_the_event_loop_decompresses_a_bounded_amount_of_kafka_batches():
    small, large = (kafka_batch(sample(count), "zstd") for count in (800, 3000))
    assert len(read_inline(TP, memoryview(small * 9), 0, 10_000, ConsumerSettings())[0]) == 1600
    assert len(read_inline(TP, memoryview(small + large), 0, 10_000, ConsumerSettings())[0]) == 800
    assert read_inline(TP, memoryview(large), 0, 10_000, ConsumerSettings()) is None
    found = read_run(TP, memoryview(large * 2), 0, 10_000, ConsumerSettings())[0]
    assert len(found) == 3000


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_a_kafka_batch_with_a_wrong_checksum_ends_the_run(codec):
    good = kafka_batch(sample(2), codec)
    bad = bytearray(changed(good, base_offset=2))
    bad[30] ^= 1  # a timestamp, so that only the checksum shows it
    *records, offset, (kind, message, _) = consume(read_run, memoryview(good + bad), 0, 9, True)
    assert (len(records), offset, kind) == (2, 2, CorruptBatch) and "checksum mismatch" in message


@pytest.mark.parametrize(("base", "delta"), [(2**63 - 1, 2**63 - 1), (-(2**63), -1), (5, -(2**63)), (2**62, 2**62)])
def test_a_timestamp_beyond_64_bits_does_not_wrap(base, delta):
    body = encode_body([0, delta], None, [b"a", b"b"], None)
    batch = changed(encode_batch([9, 9], None, [b"", b""]), body, base_timestamp=base)
    found = read_run(TP, memoryview(batch), 0, 9, ConsumerSettings())[0]
    assert [record.timestamp for record in found] == [base, base + delta]
