"""Malformed batch bodies raise only typed errors, which name the offsets."""

from __future__ import annotations

import contextlib
from array import array
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.cbor import encode
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.model.limits import MAX_HEADERS_PER_RECORD
from flyq.records.builder import encode_batch
from flyq.records.formats.objects import decode_body
from flyq.records.header import HEADER, BatchHeader, check_batch, computed_crc
from flyq.records.reader import decode_columns, decode_records


def batch_of(body: bytes, *, count: int = 2, last_delta: int = 1, codec: int = 0) -> bytes:
    """A batch with a valid header and checksum around any body."""
    batch = bytearray(HEADER.pack(40, 49 + len(body), 1, 3, 0, codec, last_delta, 0, 0, -1, -1, -1, count) + body)
    batch[17:21] = computed_crc(batch, 0, len(batch)).to_bytes(4, "big")
    return bytes(batch)


def deltas(code: str, *values: int) -> bytes:
    return array(code, values).tobytes()


GOOD = [None, None, [b"a", b"b"], None, None]


def test_a_valid_batch_decodes() -> None:
    batch = batch_of(encode(GOOD))
    assert [record.offset for record in decode_records(batch, check_batch(batch, 0, len(batch)))] == [40, 41]


@pytest.mark.parametrize(
    ("body", "count"),
    [
        (None, 2), (5, 2), ({}, 2), ([], 2), (GOOD[:4], 2), ([*GOOD, None], 2), (GOOD, 1), (GOOD, 3), (GOOD, 2**31 - 1),
        ([None, None, None, None, None], 2),
        ([None, None, [b"a", "text"], None, None], 2),
        ([None, None, [b"a", 5], None, None], 2),
        ([None, None, {"a": 1}, None, None], 2),
        ([None, [b"k"], [b"a", b"b"], None, None], 2),
        ([None, ["k", b"k"], [b"a", b"b"], None, None], 2),
        ([deltas("q", 1), None, [b"a", b"b"], None, None], 2),
        ([[1, 2], None, [b"a", b"b"], None, None], 2),
        ([b"x" * 15, None, [b"a", b"b"], None, None], 2),
        ([None, None, [b"a", b"b"], None, deltas("i", 0)], 2),
        ([None, None, [b"a", b"b"], None, deltas("i", 1, 1)], 2),
        ([None, None, [b"a", b"b"], None, deltas("i", 1, 0)], 2),
        ([None, None, [b"a", b"b"], None, deltas("i", -1, 0)], 2),
        ([None, None, [b"a", b"b"], None, deltas("i", 0, 2)], 2),
        ([None, None, [b"a", b"b"], [None], None], 2),
        ([None, None, [b"a", b"b"], [None, "ab"], None], 2),
        ([None, None, [b"a", b"b"], [None, ["ab"]], None], 2),
        ([None, None, [b"a", b"b"], [None, [["n"]]], None], 2),
        ([None, None, [b"a", b"b"], [None, [["n", b"v", 1]]], None], 2),
        ([None, None, [b"a", b"b"], [None, [[b"n", b"v"]]], None], 2),
        ([None, None, [b"a", b"b"], [None, [["n", "v"]]], None], 2),
        ([None, None, [b"a", b"b"], [None, [["n", [b"v"]]]], None], 2),
        ([None, None, [b"a", b"b"], [None, {"n": b"v"}], None], 2),
        ([None, None, [b"a", b"b"], [None, [["n", b"v"]] * (MAX_HEADERS_PER_RECORD + 1)], None], 2),
        ([None, None, [b"a", b"b"], [None, [["n", [[[[[b"deep"]]]]]]]], None], 2),
    ],
)  # fmt: skip
def test_a_body_of_another_shape_is_corrupt(body: Any, count: int) -> None:
    batch = batch_of(encode(body), count=count, last_delta=1)
    with pytest.raises(CorruptBatch) as caught:
        decode_records(batch, check_batch(batch, 0, len(batch)))
    assert caught.value.details == {"offset": 40, "last_offset": 41}


@pytest.mark.parametrize(
    "body", [b"", b"\x85", encode(GOOD) + b"\x00", encode(GOOD)[:-1], b"\x9f\xff", b"\xd8\x1c" + encode(GOOD)]
)
def test_a_body_that_is_no_strict_cbor_is_corrupt(body: bytes) -> None:
    batch = batch_of(body)
    with pytest.raises(CorruptBatch, match="offsets 40 to 41 cannot be decoded"):
        decode_records(batch, check_batch(batch, 0, len(batch)))


def test_the_header_must_count_what_the_body_holds() -> None:
    batch = batch_of(encode(GOOD), count=2, last_delta=5)
    with pytest.raises(CorruptBatch, match="incorrect record count"):
        decode_columns(batch, check_batch(batch, 0, len(batch)))


def test_an_unknown_codec_is_named() -> None:
    batch = batch_of(encode(GOOD), codec=7)
    with pytest.raises(UnsupportedCodec, match="codec 7"):
        decode_records(batch, check_batch(batch, 0, len(batch)))


@pytest.mark.slow
@given(
    body=st.binary(max_size=200),
    count=st.integers(0, 2**31 - 1),
    delta=st.integers(0, 2**31 - 1),
    codec=st.integers(0, 7),
)
@settings(deadline=None, max_examples=400)
def test_any_body_gives_records_or_a_typed_error(body: bytes, count: int, delta: int, codec: int) -> None:
    batch = batch_of(body, count=count, last_delta=delta, codec=codec)
    header = check_batch(batch, 0, len(batch))
    try:
        assert len(decode_records(batch, header)) == count
    except (CorruptBatch, UnsupportedCodec) as error:
        assert error.details["offset"] == 40


@pytest.mark.slow
@given(st.data())
@settings(deadline=None, max_examples=300)
def test_a_damaged_body_behind_a_valid_checksum_gives_a_typed_error(data: st.DataObject) -> None:
    """A hostile client can seal what it likes: the consumer meets it here."""
    codec = data.draw(st.integers(0, 4))
    good = encode_batch(
        [1, 2, 3],
        [b"a", None, b"c"],
        [b"x" * 30, None, b"z"],
        [None, (("h", b"v"),), None],
        codec=codec,
        base_offset=40,
    )
    at = data.draw(st.integers(61, len(good) - 1))
    good[at] = data.draw(st.integers(0, 255))
    cut = data.draw(st.integers(0, 3))
    body = bytes(good[61 : len(good) - cut])
    batch = batch_of(body, count=3, last_delta=2, codec=codec)
    with contextlib.suppress(CorruptBatch):
        assert len(decode_records(batch, check_batch(batch, 0, len(batch)))) == 3


@given(body=st.binary(max_size=100), count=st.integers(0, 2**31 - 1))
@settings(deadline=None, max_examples=200)
def test_decode_body_raises_only_corrupt_batch(body: bytes, count: int) -> None:
    with contextlib.suppress(CorruptBatch):
        assert len(decode_body(body, 3, count, count - 1).values) == count


def test_a_batch_without_records_decodes_to_none_whatever_its_body() -> None:
    batch = batch_of(b"anything", count=0)
    assert decode_records(batch, BatchHeader._make(HEADER.unpack_from(batch))) == []
