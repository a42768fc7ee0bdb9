"""Files of committed offsets."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.cli.admin.groups.offset_files import FileOffset, csv_text, json_document, parse_offsets
from flyq.model.errors import UsageError

OFFSETS = st.lists(
    st.builds(
        FileOffset,
        st.binary(min_size=1, max_size=10),
        st.from_regex(r"[a-z][a-z.-]{0,8}", fullmatch=True),
        st.integers(0, 99),
        st.integers(0, 2**62),
        st.binary(max_size=20),
    ),
    unique_by=lambda at: at[:3],
)


@pytest.mark.slow
@settings(deadline=None)
@given(OFFSETS)
def test_round_trip(offsets: list[FileOffset]) -> None:
    assert parse_offsets(csv_text(offsets).encode()) == offsets
    read = parse_offsets(msgspec.json.encode(json_document(offsets)))
    assert sorted(read) == sorted(offsets)


def test_columns_may_be_left_out() -> None:
    assert parse_offsets(b"topic,partition,offset\norders,1,5\n") == [FileOffset(None, "orders", 1, 5)]
    assert parse_offsets(b"\xef\xbb\xbfoffset,partition,topic\r\n5,1,orders\r\n") == [FileOffset(None, "orders", 1, 5)]


def test_one_group_is_a_document() -> None:
    one = b'{"format":1,"group":"g","offsets":[{"topic":"orders","partition":0,"offset":3}]}'
    assert parse_offsets(one) == [FileOffset(b"g", "orders", 0, 3)]


@pytest.mark.parametrize(
    ("data", "expected_message"),
    [
        (b"", "expected a CSV header"),
        (b"topic,partition\n", "expected a CSV header"),
        (b"topic,partition,offset,Consumer Group\n", "rename it to 'group'"),
        (b"topic,partition,offset,gruop\n", "rename it to 'group'"),
        (b"topic,partition,offset,offset\n", "'offset' is repeated"),
        (b"topic,partition,offset\norders,x,5\n", "line 2 of the file"),
        (b"topic,partition,offset\norders,-1,5\n", "line 2 of the file"),
        (b"topic,partition,offset\norders,1,-5\n", "line 2 of the file"),
        (b"topic,partition,offset\norders,1\n", "number of values"),
        (b"topic,partition,offset\norders,1,2,3\n", "number of values"),
        (b"topic,partition,offset\norders,1,2\norders,1,3\n", "lists orders-1 twice"),
        (b"topic,partition,offset,metadata\norders,1,2," + b"m" * 4097, "more than 4096 bytes"),
        (b"group,topic,partition,offset\n" + b"g" * 256 + b",orders,1,2\n", "1 to 255 bytes"),
        (b'topic,partition,offset\n"orders,1,2\n', "CSV"),
        (b"\xff\xfe\x00", "CSV"),
        (b"{", "JSON"),
        (b'{"format":2,"groups":[]}', "format version 2"),
        (b'{"format":1}', "neither groups nor offsets"),
        (b'{"format":1,"offsets":[{"topic":"t","partition":0,"offset":"x"}]}', "JSON"),
        (b'{"format":1,"offsets":[{"topic":"t","partition":0,"offset":true}]}', "JSON"),
        (b"{" * 100_000, "JSON"),
    ],
)
def test_invalid_files_are_reported(data: bytes, expected_message: str) -> None:
    with pytest.raises(UsageError, match=expected_message):
        parse_offsets(data)


@settings(deadline=None)
@given(st.binary(max_size=200) | st.text(max_size=100).map(str.encode))
def test_any_bytes_are_offsets_or_a_usage_error(data: bytes) -> None:
    try:
        parse_offsets(data)
    except UsageError as error:
        assert error.message


def test_extra_columns_are_ignored_with_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    clean = parse_offsets(b"group,topic,partition,offset\ng,t,0,5\ng,t,1,6\n")
    assert parse_offsets(b'Lag,group,topic,partition,offset,note\n3,g,t,0,5,"a, b"\n,g,t,1,6\n') == clean
    assert "ignoring the columns 'lag', 'note'" in capsys.readouterr().err
