"""`flyq produce --key-field`, and blank lines in the input."""

from __future__ import annotations

import re
from typing import Any

import pytest

from flyq.cli.produce.command import Job, _parse_block
from flyq.cli.produce.record_lines import LineParser, LineSplitter, line_parser
from flyq.client.producer.checked_record import fields_of
from flyq.model.errors import UsageError


def parser(form: str = "value", **options: Any) -> LineParser:
    return line_parser(form, **({"key": None, "delimiter": None, "empty_is_null": False} | options))


@pytest.mark.parametrize(
    ("path", "line", "key"),
    [
        ("id", b' { "n" : 1.50 , "id" :  "a b" } ', b"a b"),
        ("id", rb'{"id": "caf\u00e9 \ud83d\ude00\""}', 'café 😀"'.encode()),
        ("id", b'{"id":  7 }', b"7"),
        ("id", b'{"id": 123456789012345678901234567890}', b"123456789012345678901234567890"),
        ("id", b'{"id": -1.50e3}', b"-1.50e3"),
        ("id", b'{"id": false}', b"false"),
        ("id", b'{"id": ""}', b""),
        ("id", b'{"id": "null"}', b"null"),
        (".a.b.c", b'{"c": 1, "a": { "b": {"c": 2}}}', b"2"),
        (r"a.b\.c", b'{"a": {"b": {"c": 1}, "b.c": 2}}', b"2"),
        ("clé", '{"clé": 1}'.encode(), b"1"),
    ],
)
def test_the_field_is_the_key_and_the_line_is_the_value(path: str, line: bytes, key: bytes) -> None:
    message = parser(key_field=path, key=b"default")(line)
    assert (message.key, message.value) == (key, line)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b"{}", "has no field 'a.id'; -k KEY"),
        (b'{"a": null}', "has null in 'a'; -k KEY"),
        (b'{"a": {"id": null}}', "has null in 'a.id'; -k KEY"),
        (b'{"a": {"ids": 1}}', "has no field 'a.id'; it has 'ids'"),
    ],
)
def test_a_missing_field_needs_a_default(line: bytes, problem: str) -> None:
    with pytest.raises(UsageError, match=re.escape(problem)):
        parser(key_field="a.id")(line)
    assert parser(key_field="a.id", key=b"default")(line).key == b"default"


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b'{"a": {"id": [1]}}', "has an array in 'a.id'"),
        (b'{"a": {"id": {}}}', "has an object in 'a.id'"),
        (b'{"a": [{"id": 1}]}', "because 'a' is not an object"),
        (b'{"a.id": 1}', "write a backslash before each dot"),
        (b'[{"a": {"id": 1}}]', "is not a JSON object"),
        (b'{"a": {"id": 1}} {"a": {"id": 2}}', "is not a JSON object"),
        (b"{", "one object on each line"),
        (b'{"a": {"id": "\xe9"}}', "is not valid UTF-8"),
        (b'{"b": ' + b"[" * 100_000, "is not a JSON object"),
    ],
    ids=lambda value: str(value[:30]),
)
def test_invalid_lines_are_refused_even_with_a_default(line: bytes, problem: str) -> None:
    with pytest.raises(UsageError, match=re.escape(problem)):
        parser(key_field="a.id", key=b"default")(line)


def test_other_options() -> None:
    assert parser(key_field="id", empty_is_null=True)(b'{"id": ""}').key is None
    for options, problem in (({"delimiter": b":"}, "omit -K"), ({"form": "json"}, "omit -f")):
        with pytest.raises(UsageError, match=problem):
            parser(key_field="id", **options)
    for path in ("", "a..b", "a."):
        with pytest.raises(UsageError, match="--key-field takes a name"):
            parser(key_field=path)


def records(parse: LineParser, data: bytes, limit: int = 100) -> tuple[list[tuple[Any, Any]], str | None]:
    splitter = LineSplitter()
    job = Job("t", (), None, parse, (), None, None, None)
    block, error = _parse_block(job, splitter, splitter.feed(data), limit)
    sends = [fields_of("t", item, None) for item in block.records]
    return [(key, value) for _, value, key, *_ in sends], error and error.message


@pytest.mark.parametrize("options", [{"delimiter": b":"}, {"form": "%k:%v"}])
def test_blank_lines_are_skipped_but_counted(options: dict[str, Any]) -> None:
    both = [(b"a", b"1"), (b"b", b"2")]
    assert records(parser(**options), b"\na:1\n \t\nb:2\n\r\n\n") == (both, None)
    assert records(parser(**options), b"\n\n\na:1\n\nb:2\nc:3\n", limit=2) == (both, None)
    assert records(parser(**options), b"\na:1\n\nbad\n")[1].startswith("line 4 ")


def test_a_blank_line_that_is_a_record_is_kept() -> None:
    assert records(parser(), b"a\n\n") == ([(None, b"a"), (None, b"")], None)
    assert records(parser(delimiter=b"\t"), b"\t\n") == ([(b"", b"")], None)


def test_a_blank_line_does_not_decide_how_the_delimiter_is_read() -> None:
    assert records(parser(delimiter=rb"\t"), b"\na\\t1\n") == ([(b"a", b"1")], None)
