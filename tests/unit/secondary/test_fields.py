"""Extraction of indexed fields from records, and counting of unreadable records."""

from __future__ import annotations

import json
import math
from typing import Any

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.errors import ConfigError, InvalidConfig
from flyq.model.index_fields import canonical_index_fields, index_fields, parse_index_field
from flyq.model.settings.topic_config import canonical_config
from flyq.records.formats.body import Columns
from flyq.secondary.fields import MAX_DOCUMENT, MAX_JSON_DEPTH, MAX_TERMS_PER_RECORD, Extractor


def columns(*values: bytes | None, keys: list[bytes | None] | None = None, headers: Any = None) -> Columns:
    return Columns(None, keys, list(values), headers, None)


def terms(field: str, value: bytes | None) -> tuple[list[bytes], int]:
    (found,) = Extractor([parse_index_field(field)]).extract(columns(value))
    return list(found.terms), found.failures


def test_keys_and_headers() -> None:
    batch = columns(
        b"a", b"b", None,
        keys=[b"k", None, b""],
        headers=[(("t", b"1"), ("u", b"x"), ("t", b"2")), None, (("t", None), ("t", b""))],
    )  # fmt: skip
    key, header = Extractor(index_fields("key,header:t")).extract(batch)
    assert list(zip(key.records, key.terms, strict=True)) == [(0, b"k"), (2, b"")]
    assert list(zip(header.records, header.terms, strict=True)) == [(0, b"1"), (0, b"2"), (2, b"")]
    assert key.failures == header.failures == 0


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"a": {"b": "x"}}, [b"x"]),
        ({"a": {"b": "ü"}}, ["ü".encode()]),
        ({"a": {"b": 12}}, [b"12"]),
        ({"a": {"b": -1.5}}, [b"-1.5"]),
        ({"a": {"b": True}}, [b"true"]),
        ({"a": {"b": False}}, [b"false"]),
        ({"a": {"b": None}}, []),
        ({"a": {"b": {"c": 1}}}, []),
        ({"a": {"b": ["x", 1, None, ["y"], {"z": 1}]}}, [b"x", b"1"]),
        ({"a": [{"b": 1}]}, []),
        ({"a": {}}, []),
        ("text", []),
        ([], []),
        (2**70, []),
    ],
)
def test_json_and_cbor_find_the_same(value: Any, expected: list[bytes]) -> None:
    assert terms("json:a.b", json.dumps(value).encode()) == (expected, 0)
    if value != 2**70:  # a tag in CBOR
        assert terms("cbor:a.b", cbor2.dumps(value)) == (expected, 0)


def test_cbor_byte_strings_are_terms() -> None:
    assert terms("cbor:a", cbor2.dumps({"a": b"\x00\xff"})) == ([b"\x00\xff"], 0)


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"{",
        b"\xff",
        b'{"a": "\xff"}',
        b'{"a": "\\ud800"}',
        b"[" * 100_000,
        b"[" * 900 + b"]" * 900,
        b'{"a":' * (MAX_JSON_DEPTH + 1) + b"1" + b"}" * (MAX_JSON_DEPTH + 1),
        b'{"a": "' + b"x" * MAX_DOCUMENT + b'"}',
        json.dumps({"a": list(range(MAX_TERMS_PER_RECORD + 1))}).encode(),
        b'{"a": 1' + b"0" * 5000 + b"}",
        b'{"a": 1e999}',
        b'{"a": NaN}',
    ],
)
def test_invalid_json_is_counted(value: bytes) -> None:
    assert terms("json:a", value) == ([], 1)


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"\xa1",
        b"\x81" * 1000 + b"\x00",
        b"\x9b" + b"\xff" * 8,
        b"\xbf\xff",
        cbor2.dumps({"a": 1}) + b"\x00",
        cbor2.dumps({1: 2}),
        b"\xc2\x41\x01",
        cbor2.dumps({"a": "x" * MAX_DOCUMENT}),
    ],
)
def test_invalid_cbor_is_counted(value: bytes) -> None:
    assert terms("cbor:a", value) == ([], 1)


def test_json_may_nest_to_the_documented_depth() -> None:
    """Also a short document, which is not looked through."""
    for depth in (1, 63, 65, MAX_JSON_DEPTH - 1):
        assert terms("json:a", b'{"a":"x","b":' + b"[" * depth + b"]" * depth + b"}") == ([b"x"], 0)


def test_the_last_duplicate_name_wins() -> None:
    assert terms("json:a", b'{"a":1,"a":{"b":1},"a":"x"}') == ([b"x"], 0)
    assert terms("cbor:a", b"\xa2" + b"\x61a\x01" * 2) == ([], 1), "strict CBOR has each once"


def test_tombstones_are_no_failures() -> None:
    assert terms("json:a", None) == ([], 0)


def test_wide_documents_are_not_deep() -> None:
    wide = json.dumps({"a": "x", "rows": [{"n": [i]} for i in range(1000)]}).encode()
    assert terms("json:a", wide) == ([b"x"], 0)


_scalars = st.none() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False) | st.text()
_documents = st.recursive(_scalars, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=10)


@pytest.mark.slow
@given(_documents)
@settings(max_examples=150, deadline=None)
def test_json_and_cbor_agree(document: Any) -> None:
    value = {"a": document}
    try:
        text = json.dumps(value, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        return
    if any(isinstance(leaf, float) and math.isinf(leaf) for leaf in _leaves(document)):
        return
    assert terms("json:a", text) == terms("cbor:a", cbor2.dumps(value))


def _leaves(document: Any) -> list[Any]:
    if isinstance(document, list):
        return [leaf for item in document for leaf in _leaves(item)]
    if isinstance(document, dict):
        return [leaf for item in document.values() for leaf in _leaves(item)]
    return [document]


@given(st.binary(max_size=200))
@settings(max_examples=200, deadline=None)
def test_any_bytes_are_extracted_or_counted(value: bytes) -> None:
    for found in Extractor(index_fields("key,header:a,json:a.b,cbor:a")).extract(columns(value, keys=[value])):
        assert found.failures in (0, 1)


@pytest.mark.parametrize(
    "text",
    ["", "keys", "header:", "json:", "json:a..b", "cbor:.", "json", "header:a\nb", "json:a" + ".a" * 16, "x" * 300],
)
def test_invalid_fields(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_index_field(text)


def test_lists_of_fields_have_one_form() -> None:
    assert canonical_index_fields(" key , header:trace-id,json:a.b ") == "key,header:trace-id,json:a.b"
    assert canonical_index_fields("") == ""
    with pytest.raises(ConfigError, match="twice"):
        canonical_index_fields("key,key")
    with pytest.raises(ConfigError, match="16"):
        canonical_index_fields(",".join(f"header:h{i}" for i in range(17)))


def test_topics_take_fields() -> None:
    assert canonical_config({"index.secondary": "key, cbor:order.id"}) == {"index.secondary": "key,cbor:order.id"}
    with pytest.raises(InvalidConfig, match=r"index\.secondary=keys"):
        canonical_config({"index.secondary": "keys"})
