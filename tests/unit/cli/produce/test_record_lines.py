"""Parsing of input lines into records."""

from __future__ import annotations

import json
import re
from functools import partial
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.cli.common.record_format import record_document
from flyq.cli.dead_letters.command import letter_document
from flyq.cli.produce import json_splitter
from flyq.cli.produce.json_splitter import JsonSplitter
from flyq.cli.produce.record_lines import LineSplitter, line_parser, parse_header, parse_json
from flyq.client.records import ConsumerRecord
from flyq.dead_letters.letter import Letter
from flyq.model.errors import UsageError
from flyq.records.message import Message


def split(pieces: list[bytes], limit: int = 1000) -> list[bytes]:
    splitter = LineSplitter(limit)
    lines = [line for piece in pieces for line in splitter.feed(piece)]
    lines += splitter.finish()
    assert splitter.count == len(lines)
    return lines


def plain(form: str = "value", **options: object) -> object:
    return line_parser(form, **({"key": None, "delimiter": None, "empty_is_null": False} | options))  # type: ignore[arg-type]


@given(st.lists(st.binary(max_size=8) | st.sampled_from([b"\n", b"a\nb", b"\r\n"]), max_size=12))
@settings(deadline=None)
def test_lines_do_not_depend_on_chunking(pieces: list[bytes]) -> None:
    whole = b"".join(pieces)
    expected = whole.split(b"\n")
    if expected[-1] == b"":
        expected.pop()
    assert split(pieces) == expected


def test_bytes_are_kept_as_they_are() -> None:
    assert split([b"a\r\n\xff\x00\n\n last"]) == [b"a\r", b"\xff\x00", b"", b" last"]


def test_an_oversized_line_is_refused_before_it_is_buffered() -> None:
    splitter = LineSplitter(10)
    list(splitter.feed(b"one\n12345678"))
    with pytest.raises(UsageError, match="line 2 has more than 10 bytes"):
        list(splitter.feed(b"9012"))


def test_key_delimiters_nulls_and_fixed_keys() -> None:
    assert plain()(b"v") == Message(b"v")  # type: ignore[operator]
    assert plain(key=b"k")(b"v") == Message(b"v", b"k")  # type: ignore[operator]
    assert plain(delimiter=b":")(b"k:v:w") == Message(b"v:w", b"k")  # type: ignore[operator]
    assert plain(delimiter=b":")(b":") == Message(b"", b"")  # type: ignore[operator]
    assert plain(delimiter=b":", empty_is_null=True)(b":") == Message(None, None)  # type: ignore[operator]
    assert plain(empty_is_null=True)(b"") == Message(None)  # type: ignore[operator]
    with pytest.raises(UsageError, match="has no key delimiter b':'"):
        plain(delimiter=b":")(b"none")  # type: ignore[operator]


def test_token_lines() -> None:
    parse = line_parser("%d %k=%v\\n", key=None, delimiter=None, empty_is_null=False)
    assert parse(b"17 a=b=c d") == Message(b"b=c d", b"a", None, 17)
    with pytest.raises(UsageError, match="does not match the format"):
        parse(b"17 nothing")
    with pytest.raises(UsageError, match="timestamp b'x'"):
        parse(b"x a=b")
    quoted = line_parser("<%v>", key=b"k", delimiter=None, empty_is_null=True)
    assert quoted(b"<a>") == Message(b"a", b"k")
    assert quoted(b"<>") == Message(None, b"k")
    for wrong in (b"a>", b"<a", b"<a>b", b""):
        with pytest.raises(UsageError, match="does not match"):
            quoted(wrong)
    headers = line_parser("%h|%v", key=None, delimiter=None, empty_is_null=False)
    assert headers(b"a=1,b,a=2|x") == Message(b"x", None, [("a", b"1"), ("b", None), ("a", b"2")])


@pytest.mark.parametrize("form", ["%k", "%v%k", "%v %v", "%v %o", "%t %v", "%q"])
def test_token_formats_that_cannot_be_read(form: str) -> None:
    with pytest.raises(UsageError, match="-f"):
        plain(form)


@pytest.mark.parametrize(
    ("line", "expected_message"),
    [
        (b"", "is not a valid JSON record"),
        (b"{", "is not a valid JSON record"),
        (b"[]", "is not a valid JSON record"),
        (b'{"value": {"base64": "!"}}', "value is not valid base64"),
        (b'{"headers": [["a"]]}', "is not a valid JSON record"),
        (b'{"timestamp": "now"}', "is not a valid JSON record"),
        (b"\xff", "is not a valid JSON record"),
        (b"[" * 5000, "is not a valid JSON record"),
    ],
)
def test_json_lines_that_are_no_records(line: bytes, expected_message: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_json(line)
    assert expected_message in caught.value.message


@given(st.binary(max_size=60) | st.text(max_size=40).map(lambda t: t.encode("utf-8", "ignore")))
@settings(deadline=None)
def test_any_line_is_a_message_or_a_usage_error(line: bytes) -> None:
    for form in ("json", "value", "%k:%v", "%h %v", "%d,%v"):
        try:
            assert type(plain(form)(line)) is Message  # type: ignore[operator]
        except UsageError as error:
            assert error.message


@pytest.mark.parametrize(
    ("line", "expected_message"),
    [
        (b'{"sensor": "b1", "value": 21.5, "unit": "C"}', "unknown fields 'sensor', 'unit', which .* omit -f json"),
        (b'{"value": 1, "extra": 1e999}', "unknown field 'extra'"),
        (b'{"value": 1, "payload": 2}', "unknown field 'payload'"),
        (b'{"value": 1, "ts": 2}', "unknown field 'ts'"),
        (b'{"payload": 1, "unit": "C"}', "unknown field 'unit'"),
        (b'{"value": 1, "committed": true}', "unknown field 'committed'"),
        (b'{"value": 1, "partition": 0, "offset": 1, "id": 7}', "unknown field 'id'"),
        (b'{"value": 1, "timestmap": 2}', 'write "timestamp"'),
        (b'{"value": 1, "headers": {"h": "1", "h": "2"}}', "headers repeat a name"),
        (b'{" Value": 1}', 'write "value"'),
        (b'{"offset": 1, "value": "sho", "cut": {"value": 5}}', "not the whole record"),
        (b'{"offset": 1, "payload": null, "payload_error": "no schema"}', "not the whole record"),
    ],
)
def test_a_json_field_is_never_dropped(line: bytes, expected_message: str) -> None:
    with pytest.raises(UsageError, match=expected_message):
        parse_json(line)


def test_what_other_commands_print_is_read_without_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    record = ConsumerRecord("t", 0, 1, 2, b"k", b"v", [("h", b"1")])
    printed, letter = record_document(record), letter_document(Letter.of(record))
    kcat = {"topic": "t", "partition": 0, "offset": 1, "tstype": "create", "ts": 2, "broker": 1}
    kcat |= {"headers": ["h", "1"], "key": "k", "payload": "v"}
    for document in (
        *(printed, printed | {"committed": None}, printed | {"waiting": True}),
        *(letter, letter | {"waiting": True}, {field: letter[field] for field in letter.keys() - {"name"}}),
        *(kcat, kcat | {"key_schema_id": 1, "value_schema_id": 2}),
    ):
        assert plain("json")(json.dumps(document).encode()) == Message(b"v", b"k", [("h", b"1")], 2)
    assert capsys.readouterr().err == ""


def test_an_ignored_destination_or_delimiter_gets_one_warning(capsys: pytest.CaptureFixture[str]) -> None:
    parse = line_parser("json", key=None, delimiter=b":", empty_is_null=False)
    for _ in range(2):
        assert parse(b'{"value": "v", "partition": 2}') == Message(b"v")
    delimiter, partition = capsys.readouterr().err.splitlines()
    assert "ignoring -K" in delimiter and 'ignoring the field "partition"' in partition


def test_a_tombstone_needs_an_explicit_null() -> None:
    assert plain("json")(b'{"key": "k", "value": null}') == Message(None, b"k")
    for line in b'{"key": "k"}', b'{"headers": {"source": "shop"}}':
        with pytest.raises(UsageError, match='has no "value" field'):
            plain("json")(line)


def test_headers_of_options() -> None:
    assert parse_header("a=b=c") == ("a", b"b=c")
    assert parse_header("a=") == ("a", b"")
    assert parse_header("a") == ("a", None)
    with pytest.raises(UsageError, match="name=value"):
        parse_header("=b")


def test_nested_json_is_stored_as_written() -> None:
    for extra in (b"", b', "offset": 1, "committed": null'):
        message = parse_json(b'{"key": 7, "value": {"total": 9.90, "n": 1e999}, "headers": [["h", [1]]]%s}' % extra)
        assert (message.key, message.value) == (b"7", b'{"total": 9.90, "n": 1e999}')
        assert message.headers == [("h", b"[1]")]


def split_json(data: bytes, size: int, limit: int = 1000) -> list[tuple[int, bytes]]:
    splitter = JsonSplitter(limit)
    pieces = [splitter.feed(data[at : at + size]) for at in range(0, len(data), size)]
    return [(splitter.count, record) for piece in (*pieces, splitter.finish()) for record in piece]


@pytest.mark.parametrize("size", [1, 3, 1000])
def test_json_arrays_and_indented_objects_are_split(size: int) -> None:
    one, two = b'{"value": "}]\\"\\\\"}', b'{\r\n "value": {"a": [{}]}\r\n}'
    assert split_json(b"\n[%s,\r\n%s]\n\xef\xbb\xbf[%s]" % (one, two, one), size) == [(2, one), (3, two), (6, one)]
    assert split_json(two + b"\n" + one, size) == [(1, two), (4, one)]
    assert split_json(one + b"\n" + one, size) == [(1, one), (2, one)]
    assert split_json(b" [ ] ", size) == split_json(b"", size) == []
    for wrong, message in (
        (b"[" + one, "ends inside"),
        (b'[{"value": "a', "ends inside"),
        (b"{", "ends inside"),
        (b'[\n"a"]', "line 2 .* expected an object"),
        (b'[{"value": "' + b"a" * 2000, "more than 1000 bytes"),
    ):
        with pytest.raises(UsageError, match=message):
            split_json(wrong, size)


def test_ignoring_unknown_fields_still_refuses_incomplete_records() -> None:
    parse = line_parser("json", key=None, delimiter=None, empty_is_null=False, ignore_unknown=True)
    assert parse(b'{"payload": "a", "unit": "C"}').value == b"a"
    with pytest.raises(UsageError, match="not the whole record"):
        parse(b'{"unit": "C", "value": "a", "offset": 1, "cut": true}')
    with pytest.raises(UsageError, match='has no "value"'):
        parse(b'{"unit": "C"}')
    with pytest.raises(UsageError, match="needs -f json"):
        line_parser("value", key=None, delimiter=None, empty_is_null=False, ignore_unknown=True)


@pytest.mark.parametrize(
    ("start", "repeated"),
    [(b'[{"value": "', b"abc"), (b'[{"value": "\\', b'"a\\'), (b'[{"value": [', b"1, "), (b"{", b"   ")],
)
def test_an_endless_json_record_is_refused_after_linear_work(monkeypatch, start: bytes, repeated: bytes) -> None:
    def counting(method, data, position=0):
        scanned.append(len(data) - position)
        return method(data, position)

    scanned: list[int] = []
    for name, pattern in vars(json_splitter).items():
        if isinstance(pattern, re.Pattern):
            methods = {each: partial(counting, getattr(pattern, each)) for each in ("search", "match", "fullmatch")}
            monkeypatch.setattr(json_splitter, name, SimpleNamespace(**methods))
    with pytest.raises(UsageError, match=r"line 1 .* more than 30000 bytes"):
        split_json(start + repeated * 20_000, 100, limit=30_000)
    assert 30_000 <= sum(scanned) < 60_000
