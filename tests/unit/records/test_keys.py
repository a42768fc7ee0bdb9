"""Keys that are read in place equal the decoded ones."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.limits import SMALL_BODY_BYTES
from flyq.records.builder import encode_batch
from flyq.records.decoding.keys import read_keys
from flyq.records.formats.compression import codec_number
from flyq.records.header import MAGIC_KAFKA, parse_header
from flyq.records.rewriting.conversion import convert


@given(st.lists(st.none() | st.binary(max_size=300), min_size=1, max_size=10), st.sampled_from(["none", "zstd"]))
@settings(max_examples=30, deadline=None)
def test_both_formats_give_the_keys_that_are_not_null(keys: list[bytes | None], codec: str) -> None:
    count = len(keys)
    native = encode_batch([1] * count, keys, [b"v" * 100] * count, [(("h", b"1"),)] * count, codec=codec_number(codec))
    expected = [key for key in keys if key is not None]
    for batch in (native, convert(native, parse_header(native), MAGIC_KAFKA)[0].data):
        assert read_keys(batch, parse_header(batch)) == expected


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_a_batch_that_needs_the_memory_budget_is_left_to_the_caller(codec: str) -> None:
    batch = encode_batch([1], [b"k"], [bytes(SMALL_BODY_BYTES)], codec=codec_number(codec))
    assert read_keys(batch, parse_header(batch)) is None
