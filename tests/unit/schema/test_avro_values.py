"""Avro values that the generated ones do not cover: defaults, far times, other writers' schemas and limits."""

import enum
import json
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Literal
from uuid import UUID

import pydantic
import pytest

from flyq import codecs
from flyq.model.errors import SchemaMismatch
from flyq.schema.definition import SchemaType
from flyq.schema.derive import definition_of
from flyq.schema.formats.parsing import parse_new
from tests.support.schemas.avro import varint
from tests.support.schemas.builders import DECIMAL, PREFIX, array, avro, logical, record

OPENED, CLOSED = record("bank.Opened", account="string"), record("bank.Closed", account="string")
EVENT = record("Event", body=[OPENED, CLOSED])
A_CLOSED_ACCOUNT = b"\2\2a"
AT = datetime(2027, 1, 8, 9, tzinfo=UTC)


class Opened(pydantic.BaseModel, frozen=True):
    account: str


class Closed(pydantic.BaseModel, frozen=True):
    account: str


def read(model, schema, payload, definition=None):
    codec = codecs.schema(model, definition=definition, format=definition and "avro")
    return codec._objects.decoder(SchemaType.AVRO, avro(schema), definition and codec._own.payloads)(payload)


def write(value, schema):
    return codecs.schema(type(value))._objects.encoder(SchemaType.AVRO, avro(schema))(value)


def event(kind):
    return pydantic.create_model("Event", body=(kind, ...))


@pytest.mark.parametrize("definition", [None, record("Event", body=["null", CLOSED, OPENED])])
def test_a_model_reads_a_branch_as_the_class_of_its_name(definition):
    assert type(read(event(Opened | Closed), EVENT, A_CLOSED_ACCOUNT, definition).body) is Closed


def test_the_name_also_decides_if_only_the_model_has_a_union():
    assert type(read(event(Opened | Closed), record("Event", body=CLOSED), b"\2a").body) is Closed


@pytest.mark.parametrize(
    ("model", "schema", "payload"),
    [
        (event(Opened), EVENT, A_CLOSED_ACCOUNT),
        (make_dataclass("Event", [("body", make_dataclass("Opened", [("account", str)]))]), EVENT, A_CLOSED_ACCOUNT),
        (event(frozenset[Opened]), record(body=array([OPENED, CLOSED])), b"\2" + A_CLOSED_ACCOUNT + b"\0"),
        (event(Opened), record(first=CLOSED, body=[OPENED, "bank.Closed"]), b"\0" + A_CLOSED_ACCOUNT),
        (Opened, [OPENED, CLOSED], A_CLOSED_ACCOUNT),
    ],
)
def test_a_branch_without_a_class_is_refused(model, schema, payload):
    with pytest.raises(ValueError, match=r"type is bank\.Closed, not Opened"):
        read(model, schema, payload)


def test_an_alias_gives_a_class_another_name():
    class Ended(Closed):
        __schema_aliases__ = ("Closed",)

    model = event(Opened | Ended)
    assert type(read(model, EVENT, A_CLOSED_ACCOUNT).body) is Ended
    assert write(model(body=Ended(account="a")), EVENT) == A_CLOSED_ACCOUNT
    old, new = (parse_new(definition_of(kind, SchemaType.AVRO)) for kind in (Closed, Ended))
    assert new.problems_reading(old) == []


def test_an_ambiguous_value_needs_the_name_of_its_branch():
    payloads = avro(EVENT)
    assert payloads.to_json_text(PREFIX + A_CLOSED_ACCOUNT) == b'{"body":{"bank.Closed":{"account":"a"}}}'
    assert payloads.to_json(PREFIX + A_CLOSED_ACCOUNT) == {"body": {"account": "a"}}
    for named in (("bank.Closed", {"account": "a"}), {"-type": "bank.Closed", "account": "a"}):
        assert payloads.encode({"body": named}) == A_CLOSED_ACCOUNT
    with pytest.raises(ValueError, match=r"body: the value fits both bank\.Opened and bank\.Closed"):
        payloads.encode({"body": {"account": "a"}})
    with pytest.raises(SchemaMismatch, match=r'body: .* as in \{"bank\.Opened": VALUE\}'):
        payloads.from_json_text(b'{"body": {"account": "a"}}')


def test_dicts_get_the_defaults_and_promotions_of_their_definition():
    wanted = record("Event", body=[CLOSED, OPENED], count="double")
    wanted["fields"].append({"name": "total", "type": DECIMAL, "default": "\u0001"})
    value = read(dict, record("Event", body=[OPENED, CLOSED], count="int"), A_CLOSED_ACCOUNT + b"\2", wanted)
    assert value == {"body": {"account": "a"}, "count": 1.0, "total": Decimal("0.01")}
    assert avro(EVENT).encode({"body": value["body"]}) == A_CLOSED_ACCOUNT


@pytest.mark.parametrize(
    ("kind", "default", "expected"),
    [
        ("bytes", "\u00ff", b"\xff"),
        ({"type": "fixed", "name": "F", "size": 1}, "\u00ff", b"\xff"),
        ([DECIMAL, "null"], "\u0001", Decimal("0.01")),
        (array(record("Inner", raw="bytes")), [{"raw": "a"}], [{"raw": b"a"}]),
        (logical("long", "timestamp-millis"), 0, datetime(1970, 1, 1, tzinfo=UTC)),
        ([{"type": "string", "connect.default": "a"}, "null"], None, None),
    ],
)
def test_an_omitted_field_gets_its_default(kind, default, expected):
    payloads = avro({"type": "record", "name": "R", "fields": [{"name": "x", "type": kind, "default": default}]})
    assert payloads.decode(payloads.encode({})) == payloads.decode(payloads.from_json({})) == {"x": expected}


@pytest.mark.parametrize(
    ("kind", "number"),
    [
        (logical("long", "timestamp-millis"), 253402318799000),
        (logical("int", "date"), 35 * 86400),
        (logical("long", "time-micros"), 86400000000),
    ],
)
def test_a_time_that_python_lacks_is_read_as_its_number_but_not_written(kind, number):
    schema, payload = record(id="int", until=kind), b"\2" + varint(number)
    assert avro(schema).decode(payload) == json.loads(avro(schema).to_json_text(PREFIX + payload))
    assert avro(schema).decode(payload) == {"id": 1, "until": number}
    assert read(make_dataclass("R", [("id", int)]), schema, payload).id == 1
    with pytest.raises(ValueError, match="until"):
        read(pydantic.create_model("R", until=(datetime, ...)), schema, payload)
    with pytest.raises(ValueError, match=r"until: the \w+ is outside"):
        avro(schema).encode({"id": 1, "until": number})


def test_another_writers_odd_values_are_read():
    schema = record(id=logical("string", "uuid"), total=logical("bytes", "decimal", precision=2))
    assert avro(schema).decode(b"\2x\4\x30\x39") == {"id": "x", "total": 12345}


def test_a_duration_keeps_its_months_and_days_apart():
    payloads = avro(logical("fixed", "duration") | {"name": "D", "size": 12})
    assert payloads.to_json(PREFIX + payloads.encode(timedelta(days=45))) == "P45D"
    assert payloads.to_json(PREFIX + payloads.from_json("P1M45DT0.5S")) == "P1M45DT0.5S"


@pytest.mark.parametrize("make", [make_dataclass, lambda name, fields: pydantic.create_model(name, **dict(fields))])
def test_a_model_may_declare_the_underlying_type(make):
    schema = record(id=logical("string", "uuid"), at=["null", logical("long", "timestamp-millis")])
    value = make("R", [("id", str), ("at", int | None)])(id=str(UUID(int=1)), at=5)
    assert read(type(value), schema, write(value, schema)) == value


def test_a_dataclass_reads_and_writes_the_strings_that_earlier_releases_derived():
    color = enum.Enum("Color", {"RED": "red"})
    value = make_dataclass("R", [("at", datetime), ("color", color)])(AT.replace(tzinfo=None), color.RED)
    schema = record(at="string", color="string")
    assert write(value, schema) == b"\x262027-01-08T09:00:00\6red"
    assert read(type(value), schema, write(value, schema)) == value


def test_a_default_that_avro_cannot_hold_is_left_out():
    @dataclass(frozen=True)
    class Period:
        start: datetime

    model = make_dataclass("R", [("period", Period, Period(AT)), ("end", datetime | int, 0)])
    definition = definition_of(model, SchemaType.AVRO)
    parse_new(definition)
    period, end = json.loads(definition.text)["fields"]
    assert "default" not in period and end["type"] == ["long", "string"]


def test_the_schema_bytes_has_no_length():
    assert avro("bytes").encode(b"hello") == b"hello"
    assert avro({"type": "bytes"}).decode(b"\x08abcd") == b"\x08abcd"


@pytest.mark.parametrize("depth", [10, 67, 68, 5000])
def test_nesting_is_written_only_if_it_is_read(depth):
    payloads, value = avro(record(next=["null", "R"])), None
    for _ in range(depth):
        value = {"next": value}
    if depth <= 67:
        assert json.loads(payloads.to_json_text(PREFIX + payloads.encode(value))) == value
    else:
        with pytest.raises(ValueError, match="nested more deeply"):
            payloads.encode(value)


def test_what_the_reader_would_refuse_as_too_many_values_is_not_written():
    with pytest.raises(ValueError, match="too many values"):
        avro(array("null")).encode([None])


@pytest.mark.parametrize(
    "item", [{"type": "enum", "name": "E", "symbols": ["A" * 5000]}, record(**{"a" * 5000: "int"})]
)
def test_long_names_cannot_multiply_the_size_of_the_json(item):
    payloads = avro(array(item))
    assert len(payloads.to_json(PREFIX + varint(100) + bytes(101))) == 100
    with pytest.raises(SchemaMismatch, match="with the schema's names"):
        payloads.to_json_text(PREFIX + varint(10_000) + bytes(10_001))


def test_a_literal_field_chooses_the_class_whatever_its_name():
    first, second = (pydantic.create_model(f"Class{n}", kind=(Literal[n], n)) for n in "ab")
    tagged = record(body=[record("A", kind="string"), record("B", kind="string")])
    assert type(read(event(first | second), tagged, b"\2\2b").body) is second
    with pytest.raises(ValueError, match="type is B, not Classa"):
        read(event(first | second), record(body=[record("A", kind="string"), record("B")]), b"\2")
