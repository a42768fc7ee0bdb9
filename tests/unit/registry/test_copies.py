"""What a dump says about a record's schema and decoded form."""

import hashlib

import pytest

from flyq.registry.copies import Note, digest, fingerprint, is_same_json
from flyq.schema.definition import Definition, SchemaType


def test_a_fingerprint_never_changes_and_covers_the_references():
    def of(*imports):
        return fingerprint(Definition(SchemaType.AVRO, '"A"', imports))

    assert of(("A", "a"), ("B", "b")) == of(("B", "b"), ("A", "a")) == "6eb06a9aefd6e39e3b061cd55e44855b"
    assert of(("A", "a"), ("B", "b")) != of(("A", "b"), ("B", "a"))


def test_a_digest_never_changes_and_notices_an_edit_of_either_form():
    tie = digest(b"\xff", b'{"a":1.0,"b":2}')
    assert tie == hashlib.sha256(b'\0\0\0\1\xff{"a":1,"b":2}').hexdigest()[:16]
    assert Note(b'{"b": 2, "a": 1}', digest=tie).is_unedited(b"\xff")
    assert not Note(b'{"a":1,"b":2}', digest=tie).is_unedited(b"\xfe")
    assert not Note(b'{"a":1,"b":3}', digest=tie).is_unedited(b"\xff")


@pytest.mark.parametrize(("data", "decoded"), [(b'{"a": 1}', b'{"a":1}'), (b"a", b'"a"'), (b"\xa1\x61a\1", b'{"a":1}')])
def test_the_built_in_codecs_need_no_digest(data, decoded):
    assert Note(decoded).is_unedited(data) and not Note(b"2").is_unedited(data)


@pytest.mark.parametrize(
    ("left", "right", "is_same"),
    [
        (b'{"a":1.0,"b":"\\u00e9"}', '{ "b": "é", "a": 1 }'.encode(), True),
        (b"1.123456789012345678", b"1.1234567890123457", False),
        (b"18446744073709551617", b"18446744073709552000", False),
        (b"[true]", b"[1]", False),
        (b"[1]", b"[1,2]", False),
        (b"1", b"1e99999999999999999999999", False),
        (b"{}", b"\xff", False),
    ],
)
def test_formatting_is_no_edit_but_rounding_is(left, right, is_same):
    assert is_same_json(left, right) == is_same
