"""Parsing of the `--where` option."""

from __future__ import annotations

import pytest

from flyq.cli.consume.where import Where, parse_where
from flyq.model.errors import UsageError


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("key=a", Where("key", b"a", False)),
        ("key=", Where("key", b"", False)),
        ("key=*", Where("key", b"", True)),
        ("header.trace-id=abc*", Where("header:trace-id", b"abc", True)),
        ("header.a.b=c=d", Where("header:a.b", b"c=d", False)),
        ("json.user.id=12", Where("json:user.id", b"12", False)),
        ("cbor.x=a\\*", Where("cbor:x", b"a*", False)),
        ("json.x=\udcff", Where("json:x", b"\xff", False)),
    ],
)
def test_fields_and_values(text: str, expected: Where) -> None:
    assert parse_where(text) == expected


@pytest.mark.parametrize("text", ["", "key", "keys=1", "header=1", "json.=1", "json.a..b=1", "=1", "value.x=1"])
def test_invalid_conditions(text: str) -> None:
    with pytest.raises(UsageError, match="--where takes"):
        parse_where(text)
