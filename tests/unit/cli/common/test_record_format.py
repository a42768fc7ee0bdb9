"""How records are printed."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.cli.common.record_format import block_formatter, formatter, split_tokens
from flyq.cli.produce.record_lines import parse_json
from flyq.client.records import ConsumerRecord
from flyq.model.errors import UsageError

RECORD = ConsumerRecord("orders", 3, 42, 1700000000123, b"k\xff", b"v1", (("a", b"1"), ("b", None)))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("value", b"v1\n"),
        ("%t %p %o %k %v %s %d", b"orders 3 42 k\xff v1 2 1700000000123"),
        ("%h", b"a=1,b="),
        ("%%t", b"%t"),
        ("%v\\n", b"v1\n"),
        ("%k\\t%v\\r\\n", b"k\xff\tv1\r\n"),
        ("%v\\x00\\xfe", b"v1\x00\xfe"),
        ("%v\\\\n", b"v1\\n"),
        ("ä%o€", "ä42€".encode()),
    ],
)
def test_formats(text: str, expected: bytes) -> None:
    assert formatter(text)(RECORD) == expected


def test_nulls_print_as_nothing_and_count_as_minus_one() -> None:
    tombstone = ConsumerRecord("t", 0, 0, 0, None, None)
    assert formatter("[%k|%v|%s|%h]")(tombstone) == b"[||-1|]"
    assert formatter("value")(tombstone) == b"\n"


EVIL = "a\x1b]0;owned\x07\x9b31m\x7f\r\u202eä\u200d\n\tb".encode() + b"\x9b1m\xff"
SHOWN = "a\\x1b]0;owned\\x07\\xc2\\x9b31m\\x7f\\x0d\\xe2\\x80\\xaeä\u200d%sb\\x9b1m\\xff"
HOSTILE = ConsumerRecord("t", 0, 1, 2, EVIL, EVIL, (("\x1b[2J", EVIL),))


@pytest.mark.parametrize(
    ("form", "expected"),
    [
        ("value", SHOWN % "\n\t" + "\n"),
        ("%k", SHOWN % "\\x0a\\x09"),
        ("%h|%s", "\\x1b[2J=" + SHOWN % "\\x0a\\x09" + f"|{len(EVIL)}"),
        ("\\x1b[1m%v\\x1b[m", "\x1b[1m" + SHOWN % "\n\t" + "\x1b[m"),  # what the user's own format says is obeyed
    ],
)
def test_record_content_is_escaped_on_a_terminal(form: str, expected: str) -> None:
    assert formatter(form, terminal=True)(HOSTILE).decode() == expected
    assert EVIL in formatter(form)(HOSTILE)


def test_json_on_a_terminal_is_the_same_document() -> None:
    text = EVIL[:-4]
    record = ConsumerRecord("t", 0, 1, 2, text, text, (("\x9b", text),))
    line = formatter("json", terminal=True)(record)
    assert json.loads(line) == json.loads(formatter("json")(record))
    assert not {*"\x1b\x07\x7f\x9b\r\u202e"} & {*line.decode()}


def test_json_has_a_fixed_schema() -> None:
    line = formatter("json")(RECORD)
    assert line.endswith(b"\n")
    assert json.loads(line) == {
        "topic": "orders",
        "partition": 3,
        "offset": 42,
        "timestamp": 1700000000123,
        "key": {"base64": "a/8="},
        "value": "v1",
        "headers": [["a", "1"], ["b", None]],
    }


@pytest.mark.slow
@given(
    key=st.none() | st.binary(max_size=20),
    value=st.none() | st.binary(max_size=20) | st.text(max_size=10).map(lambda t: t.encode("utf-8", "ignore")),
    headers=st.lists(st.tuples(st.text(st.characters(codec="utf-8"), max_size=5), st.none() | st.binary(max_size=5))),
)
@settings(deadline=None)
def test_json_lines_can_be_produced_again(
    key: bytes | None, value: bytes | None, headers: list[tuple[str, bytes | None]]
) -> None:
    line = formatter("json")(ConsumerRecord("t", 0, 1, 99, key, value, tuple(headers)))
    assert line.count(b"\n") == 1
    message = parse_json(line)
    assert (message.key, message.value, message.timestamp) == (key, value, 99)
    assert list(message.headers or ()) == headers


@pytest.mark.parametrize(
    ("text", "expected_message"),
    [
        ("%q", "unknown token '%q'; valid tokens: %t, %p"),
        ("%", "unknown token '%'"),
        ("%v\\q", "unknown escape"),
        ("%v\\", "unknown escape"),
        ("%v\\x1", "unknown escape"),
        ("jsn", "-f takes value, json or a format string"),
        ("", "-f takes"),
    ],
)
def test_wrong_formats_are_reported(text: str, expected_message: str) -> None:
    with pytest.raises(UsageError) as caught:
        formatter(text)
    assert expected_message in caught.value.message


@given(st.text(st.characters(codec="utf-8"), max_size=30) | st.sampled_from(["\udcff%v", "%k\udc80"]))
@settings(deadline=None)
def test_any_text_is_a_format_or_a_usage_error(text: str) -> None:
    try:
        write = formatter(text)
    except UsageError:
        return
    assert isinstance(write(RECORD), bytes)


def test_neighbouring_literals_are_one() -> None:
    assert split_tokens("a\\t%%b%v") == [b"a\t%b", "v"]


@pytest.mark.parametrize("form", ["value", "json", "%v", "%%", "<%t %p%o %k:%v %h %d %s %v\\n"])
def test_a_block_is_formatted_like_its_records(form: str) -> None:
    fields = [None, b"", b"a\n%s", b"\xff\x1b"]
    records = [ConsumerRecord("t", 1, 2, 3, key, value, (("h", key),)) for key in fields for value in fields]
    for count in range(len(records) + 1):
        assert block_formatter(form)(records[:count]) == b"".join(map(formatter(form), records[:count]))
