"""Strict CBOR decoding: rejected input raises only the typed error."""

from __future__ import annotations

import contextlib
import io
from typing import Any

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.cbor import KNOWN_TAGS, decode, decode_next, encode
from flyq.model.errors import MalformedCbor
from flyq.model.limits import MAX_CBOR_DEPTH

plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False) | st.binary() | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.slow
@given(plain)
@settings(deadline=None)
def test_plain_values_survive(value: Any) -> None:
    assert decode(encode(value), max_depth=100) == value


@pytest.mark.slow
@given(st.binary(max_size=200))
@settings(deadline=None, max_examples=500)
def test_any_bytes_decode_or_raise_the_typed_error(data: bytes) -> None:
    try:
        value = decode(data)
    except MalformedCbor:
        return
    assert decode(encode(value), max_depth=100) == value or value != value or "nan" in repr(value)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
def test_any_buffer_is_taken(kind: Any) -> None:
    assert decode(kind(encode({"a": [1, b"x"]}))) == {"a": [1, b"x"]}


@pytest.mark.slow
def test_the_list_of_tags_has_every_tag_that_the_library_knows() -> None:
    """A tag that cbor2 gives a meaning to never reaches the tag hook, so each of them is refused by number."""
    known = set()
    for tag in range(70_000):
        data = cbor2.dumps(cbor2.CBORTag(tag, None))
        try:
            value = cbor2.loads(data)
        except (cbor2.CBORError, ValueError, TypeError, AttributeError, OverflowError, RecursionError):
            known.add(tag)  # it has a decoder, which did not like null
            continue
        if type(value) is not cbor2.CBORTag:
            known.add(tag)
    assert known <= set(KNOWN_TAGS)


@pytest.mark.parametrize("tag", [*KNOWN_TAGS, 6, 24, 63, 255, 999, 2**31, 2**64 - 1])
@pytest.mark.parametrize("content", [None, 0, 1.5, b"\x01", "a", [], [1, 2], {}, "2020-01-01T00:00:00Z", "(a+)+$"])
def test_every_tag_is_refused_with_any_content(tag: int, content: Any) -> None:
    item = cbor2.dumps(cbor2.CBORTag(tag, content))
    for data in (item, b"\x81" + item, b"\xa1\x61a" + item):
        with pytest.raises(MalformedCbor):
            decode(data)


@pytest.mark.parametrize(
    ("data", "what"),
    [
        (b"", "empty"),
        (b"\x82\x01", "cut array"),
        (b"\x5f\x41a\xff", "indefinite bytes"),
        (b"\x7f\x61a\xff", "indefinite text"),
        (b"\x9f\x01\xff", "indefinite array"),
        (b"\xbf\x61a\x01\xff", "indefinite map"),
        (b"\xff", "break alone"),
        (b"\x01\x02", "trailing byte"),
        (b"\xa2\x61a\x01\x61a\x02", "repeated key"),
        (b"\xa1\x80\x01", "array as key"),
        (b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff", "endless array"),
        (b"\xbb\x7f\xff\xff\xff\xff\xff\xff\xff", "endless map"),
        (b"\x5b\x7f\xff\xff\xff\xff\xff\xff\xff", "endless bytes"),
        (b"\x5a\xff\xff\xff\xff", "4 GiB of bytes"),
        (b"\x7b\x7f\xff\xff\xff\xff\xff\xff\xffa", "endless text"),
        (b"\x61\xff", "text that is no UTF-8"),
        (b"\x1c", "reserved length"),
        (b"\xd8\x1c\x81\xd8\x1d\x00", "a cycle by shared references"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_forms_are_refused(data: bytes, what: str) -> None:
    with pytest.raises(MalformedCbor):
        decode(data)


def test_depth_is_bounded() -> None:
    assert decode(b"\x81" * 10 + b"\x01")
    with pytest.raises(MalformedCbor):
        decode(b"\x81" * 50 + b"\x01")
    with pytest.raises(MalformedCbor):
        decode(b"\x81" * 100_000 + b"\x01")
    with pytest.raises(MalformedCbor):
        decode(b"\xa1\x61a" * 100_000 + b"\x01")
    with pytest.raises(MalformedCbor):
        decode(b"\xd9\xff\xff" * 100_000 + b"\x01")


def test_trailing_bytes_are_counted() -> None:
    with pytest.raises(MalformedCbor, match="3 bytes follow the CBOR item"):
        decode(encode(1) + b"abc")


@pytest.mark.parametrize("lack", [MemoryError, RecursionError])
def test_a_local_resource_error_is_not_a_decode_error(lack: type[Exception]) -> None:
    class Starved(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            raise lack

    with pytest.raises(lack):
        decode_next(Starved(b"\x01"), max_depth=1)


@pytest.mark.parametrize("earlier", [b"\x82\x01\x02", b"\x01\x02\x03", b"\x82\x81\x81", b"\xd8\x1c\x80", b"\x63a"])
def test_an_input_does_not_affect_the_next_one(earlier: bytes) -> None:
    deepest = b"\x81" * MAX_CBOR_DEPTH + b"\x07"
    with contextlib.suppress(MalformedCbor):
        decode(earlier, immutable=True)
    assert decode(deepest) == cbor2.loads(deepest)
    with pytest.raises(MalformedCbor):
        decode(deepest, max_depth=MAX_CBOR_DEPTH - 1)
    assert decode(b"\x81" + deepest, max_depth=MAX_CBOR_DEPTH + 1) == cbor2.loads(b"\x81" + deepest)
    with pytest.raises(MalformedCbor):
        decode(b"\x81" + deepest)
