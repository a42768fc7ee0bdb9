"""Framed keys and values as JSON and back, also with bytes and schemas that are meant to be expensive."""

from dataclasses import make_dataclass
from decimal import Decimal

import pydantic
import pytest

from flyq import codecs
from flyq.model.errors import SchemaMismatch
from flyq.schema import framing
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.payloads.loading import load
from tests.support.schemas.avro import varint
from tests.support.schemas.builders import DECIMAL, PREFIX, array, avro, logical, record


@pytest.mark.parametrize(
    ("data", "expected"),
    [(b"\0\0\0\1\2x", 258), (b"\0\0\0\0\1", 1), (b"\0\0\0\1", None), (b"\0" * 8, None), (b"{...}", None), (None, None)],
)
def test_the_id_is_read_from_the_prefix(data, expected):
    assert framing.schema_id(data) == expected


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("bytes", "AP8="),
        ({"type": "fixed", "name": "F", "size": 2}, "AP8="),
        ("double", "NaN"),
        ("double", "-Infinity"),
        ("long", 2**62),
        (DECIMAL, "-12.50"),
        (["null", DECIMAL], "0.10"),
        (logical("int", "date"), "2024-02-29"),
        (logical("long", "timestamp-millis"), "1969-12-31T23:59:59.500000Z"),
        (logical("long", "local-timestamp-micros"), "2024-01-01T10:00:00"),
        (logical("int", "time-millis"), "10:00:01"),
        (logical("string", "uuid"), "12345678-1234-5678-1234-567812345678"),
        (["null", "bytes", "string"], "AP8="),
        (["null", record("A", a="int"), record("B", b="bytes")], {"b": "AP8="}),
        ({"type": "map", "values": array(["null", "R"])}, {"k": [None, {"x": {}}]}),
    ],
)
def test_avro_survives_its_json_form(kind, value):
    payloads = avro(record(x=kind))
    assert payloads.to_json(PREFIX + payloads.from_json({"x": value})) == {"x": value}


@pytest.mark.parametrize("schema", ["string", {"type": "string"}, ["null", "string"], [record(a="int"), "string"]])
def test_an_avro_schema_need_not_be_a_record(schema):
    assert avro(schema).to_json(PREFIX + avro(schema).from_json("é")) == "é"


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("int", 1.5),
        ("int", True),
        ("int", 2**40),
        ("boolean", None),
        ("boolean", "no"),
        ("double", "1.5"),
        ("null", 3),
        (array("string"), "abc"),
        (array(record("Inner", n="long")), [{"n": 0.5}]),
        ({"type": "enum", "name": "E", "symbols": ["A"]}, "B"),
        (logical("long", "timestamp-millis"), 1.7e9),
        (logical("long", "timestamp-millis"), "2024-01-01T10:00:00"),
    ],
)
def test_avro_refuses_what_the_library_would_change_and_names_the_field(kind, value):
    with pytest.raises(SchemaMismatch, match="amount"):
        avro(record(amount=kind)).from_json({"amount": value})


def test_avro_refuses_an_unknown_field():
    with pytest.raises(SchemaMismatch, match="tpyo"):
        avro(record(a="int")).from_json({"a": 1, "tpyo": 2})


def doubling(depth):
    inner = "null" if depth == 0 else doubling(depth - 1)
    return record(f"L{depth}", a=inner, b="null" if depth == 0 else f"L{depth - 1}")


@pytest.mark.parametrize(
    ("schema", "payload", "cause"),
    [
        (array("null"), varint(9_000_000) + b"\0", "too many values"),
        (array(record()), varint(9_000_000) + b"\0", "too many values"),
        (doubling(25), b"", "too many values"),
        (array(record(b="boolean", **{f"n{i}": "null" for i in range(500)})), b"\1" * 100_000, "too many values"),
        (record(x=["null", DECIMAL]), b"\2" + varint(500_000) + b"\1" * 500_000, "a decimal has"),
        ("string", varint(2**40), "Expected"),
        (array("boolean"), varint(2**40), "cannot read"),
        (record(next=["null", "R"]), b"\2" * 100_000, "recursion"),
        ("int", b"\2\2", "1 bytes are left"),
    ],
    ids=range(9),
)
def test_hostile_avro_is_refused(schema, payload, cause):
    with pytest.raises(SchemaMismatch, match=cause):
        avro(schema).to_json(PREFIX + payload)


PROTO = """syntax = "proto3"; package shop;
message First { int64 id = 1; string user_name = 2; }
message Second { map<string, int32> counts = 1; message Inner { bool ok = 1; } }
"""


@pytest.mark.slow
def test_protobuf_finds_its_message_by_the_indexes():
    payloads = load(Definition(SchemaType.PROTOBUF, PROTO))
    assert payloads.from_json({"id": 5}) == b"\0\x08\x05"
    assert payloads.to_json(PREFIX + b"\0\x08\x05") == {"id": 5, "user_name": ""}
    assert payloads.to_json(PREFIX + b"\2\0\x08\x05")["id"] == 5
    assert payloads.of_message("Second.Inner").encode({"ok": True}) == b"\4\2\0\x08\1"
    assert payloads.to_json(PREFIX + b"\4\2\2\x08\1") == {"ok": True}
    for hostile in (b"", b"\2\x20", b"\2\1", b"\1", varint(2**30), b"\0\xff"):
        with pytest.raises(SchemaMismatch):
            payloads.to_json(PREFIX + hostile)


@pytest.mark.slow
@pytest.mark.parametrize("count", [5_000, 500_000])
def test_many_empty_messages_with_many_fields_are_refused(count):
    fields = " ".join(f"int64 f{number} = {number};" for number in range(1, 1000))
    text = f'syntax = "proto3"; message List {{ repeated Wide items = 1; }} message Wide {{ {fields} }}'
    with pytest.raises(SchemaMismatch, match="too many"):
        load(Definition(SchemaType.PROTOBUF, text)).to_json(PREFIX + b"\0" + b"\x0a\0" * count)


def test_json_is_validated_only_when_it_is_written():
    payloads = load(Definition(SchemaType.JSON, '{"properties": {"id": {"type": "integer"}}}'))
    assert payloads.to_json(PREFIX + b'{"id": "x"}') == {"id": "x"}
    with pytest.raises(SchemaMismatch, match="id: "):
        payloads.from_json({"id": "x"})
    with pytest.raises(SchemaMismatch):
        payloads.to_json(PREFIX + b"[" * 100_000)


def test_a_protobuf_file_without_a_message_cannot_write_a_dict():
    payloads = load(Definition(SchemaType.PROTOBUF, 'syntax = "proto3"; enum Color { RED = 0; }'))
    with pytest.raises(SchemaMismatch, match="the schema has no message"):
        payloads.from_json({})


@pytest.mark.parametrize(
    "model", [pydantic.create_model("M", amount=(Decimal, ...)), make_dataclass("M", [("amount", Decimal)])]
)
def test_a_models_decimal_is_read_from_a_json_number_exactly(model):
    decode = codecs.schema(model)._objects.decoder(SchemaType.JSON, None, None)
    for text in ("1.123456789012345678", "0.1", "12345678901234567890123", "1e400"):
        assert decode(f'{{"amount": {text}}}'.encode()).amount == Decimal(text)


def test_a_decimal_is_a_json_number_unless_the_schema_demands_a_string():
    assert load(Definition(SchemaType.JSON, "{}")).encode(Decimal("1.50")) == b"1.50"
    assert load(Definition(SchemaType.JSON, '{"type": "string"}')).encode(Decimal("1.50")) == b'"1.50"'


def test_json_is_written_only_as_deeply_as_pydantic_reads():
    payloads = load(Definition(SchemaType.JSON, "{}"))
    assert pydantic.TypeAdapter(list).validate_json(payloads.from_json_text(b"[" * 200 + b"1" + b"]" * 200))
    with pytest.raises(SchemaMismatch, match="nested more than 200"):
        payloads.from_json_text(b"[" * 201 + b"1" + b"]" * 201)
