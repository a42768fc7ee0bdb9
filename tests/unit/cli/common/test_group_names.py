"""Ids of groups and members as text."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.cli.common.group_names import member_bytes, member_text, select_groups
from flyq.model.errors import UsageError
from flyq.model.inputs.typed_names import group_bytes, id_bytes, id_text


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.binary(max_size=40) | st.text(max_size=20).map(lambda text: text.encode("utf-8", "replace")))
def test_displayed_names_can_be_parsed(data: bytes) -> None:
    shown = id_text(data)
    assert id_bytes(shown) == data
    assert shown.isprintable()


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        (b"billing", "billing"),
        ("größe 1".encode(), "größe 1"),
        (b"a\nb", "a\\x0ab"),
        (b"\xff\x00", "\\xff\\x00"),
        (b"a\\x41", "a\\x5cx41"),
        ("\u202egnp".encode(), "\\xe2\\x80\\xaegnp"),
        (b"\x1b[31m", "\\x1b[31m"),
    ],
)
def test_forms(data: bytes, shown: str) -> None:
    assert id_text(data) == shown


def test_invalid_groups() -> None:
    assert group_bytes("x" * 255) == b"x" * 255
    for text in ("", "x" * 256):
        with pytest.raises(UsageError, match="1 to 255 bytes"):
            group_bytes(text)


def test_by_name_and_by_expression() -> None:
    known = [b"shop-1", b"shop-2", b"\xff", b"other"]
    assert select_groups(["b", "a", "b"], known, regex=False) == [b"b", b"a"]
    assert select_groups(["shop-.*"], known, regex=True) == [b"shop-1", b"shop-2"]
    assert select_groups([r"\\xff"], known, regex=True) == [b"\xff"]
    assert select_groups(["shop"], known, regex=True) == []
    with pytest.raises(UsageError, match="regular expression"):
        select_groups(["("], known, regex=True)


def test_members() -> None:
    assert member_bytes(member_text(b"\x00\xff")) == b"\x00\xff"
    assert member_text(b"rdkafka-0a1b2c3d-4e5f") == "rdkafka-0a1b2c3d-4e5f"
    for member in (b"rdkafka-0a1b2c3d-4e5f", b"ab" * 11, b"\x1b" * 20):
        assert member_bytes(member_text(member)) == member
    for text in ("", "xyz", "abc"):
        with pytest.raises(UsageError, match="hexadecimal"):
            member_bytes(text)
