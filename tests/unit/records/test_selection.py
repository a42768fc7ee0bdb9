"""Any records of a batch can be copied out, whatever its format, codec, gaps and size."""

from __future__ import annotations

import pytest

from flyq.model.errors import CorruptBatch
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.formats.compression import codec_number
from flyq.records.header import MAGIC_KAFKA, parse_header
from flyq.records.reader import decode_columns, read_records
from flyq.records.rewriting.conversion import encode_kafka_body
from flyq.records.rewriting.rewrite import with_body
from flyq.records.rewriting.selection import locate_records


@pytest.mark.parametrize("kafka", [False, True])
@pytest.mark.parametrize("codec", [0, codec_number("zstd")])
@pytest.mark.parametrize("deltas", [None, [1, 2, 3, 6, 8]])
@pytest.mark.parametrize("sizes", [[9] * 5, [900_000, 900_000, 900_000, 2_200_000, 9]])
def test_selections_add_up_to_the_batch(kafka, codec, deltas, sizes):
    values, headers = [bytes([n]) * size for n, size in enumerate(sizes)], [(("h", b"v"),)] * 5
    batch = encode_batch(
        range(5), [b"k"] * 5, values, headers, codec=codec, base_offset=10, offset_deltas=deltas,
        last_offset_delta=deltas and 9,
    )  # fmt: skip
    header = parse_header(batch)
    if kafka:
        body = encode_kafka_body(decode_columns(batch, header), header.last_offset_delta)
        batch = with_body(header._replace(magic=MAGIC_KAFKA), body, codec)
    offset, found = 0, []
    while offset < header.next_offset:
        located = locate_records(hole_batch(0, 9, 0) + batch, offset)[0]
        offset, end = located.consecutive(offset)
        if offset < end:
            run, _ = located.fitting(offset, min(end, offset + 2), 2_000_000)
            records = list(read_records(located.select([run])))
            assert [record.offset for record in records] == list(range(offset, offset + len(run)))
            offset += len(run)
            found += records
    assert found == list(read_records(batch))


def test_an_undecodable_batch_ends_the_result_and_then_raises():
    good = encode_batch([1, 1], None, [b"a", b"b"])
    data = good + with_body(parse_header(good)._replace(base_offset=2), b"junk", 0)
    assert [batch.end for batch in locate_records(data, 0)] == [2]
    with pytest.raises(CorruptBatch, match="offsets 2 to 3"):
        locate_records(data, 2)
