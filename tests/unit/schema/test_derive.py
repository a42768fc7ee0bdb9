"""Schemas that are derived from models or read from files, and the objects that survive them."""

import enum
import json
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest

from flyq import codecs
from flyq.model.errors import InvalidSchema, UsageError
from flyq.schema.definition import SchemaType
from flyq.schema.derive import definition_of
from flyq.schema.formats.parsing import parse_new


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Size(enum.IntEnum):
    SMALL = 1


class Part(pydantic.BaseModel):
    name: str = "bolt"
    parts: list["Part"] = []


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"
    name: str


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    name: str


def round_trip(value, form):
    codec = codecs.schema(type(value), format=form)
    assert not isinstance(codec._own, Exception), codec._own
    kind, payloads = codec._own.definition.type, codec._own.payloads
    parse_new(codec._own.definition)  # the registry's check, which includes the defaults
    return codec._objects.decoder(kind, payloads, None)(codec._objects.encoder(kind, payloads)(value))


CASES = [
    (int, -(2**63)),
    (float, 0.1),
    (bool, True),
    (bytes, b"abc"),
    (str | None, "x"),
    (int | str | None, None),
    (int | float, 1.5),
    (Decimal, Decimal("1.50")),
    (datetime, datetime(1969, 12, 31, 23, 59, 59, 999_999, UTC)),
    (date | None, date(2024, 2, 29)),
    (time, time(10, 30)),
    (timedelta, timedelta(days=1, microseconds=1)),
    (UUID, UUID(int=5)),
    (Color, Color.BLUE),
    (Color | None, Color.BLUE),
    (Size, Size.SMALL),
    (Literal["a-b", "c"], "a-b"),
    (list[int | None], [1, None]),
    (set[int], {1, 2}),
    (tuple[int, ...] | None, (1, 2)),
    (dict[int, list[str]], {1: ["a"]}),
    (Part, Part(parts=[Part(name="nut")])),
    (list[Part | None] | None, [Part(), None]),
    (list[Cat | Dog], [Dog(name="a"), Cat(name="b")]),
    (pydantic.HttpUrl, pydantic.HttpUrl("https://example.com/a")),
]


@pytest.mark.parametrize("form", ["avro", "json"])
@pytest.mark.parametrize(("kind", "value"), CASES, ids=lambda each: str(each)[:30])
def test_a_field_survives_with_and_without_a_default(kind, value, form):
    model = pydantic.create_model("Model", required=(kind, ...), optional=(kind, value))
    assert round_trip(model(required=value), form) == model(required=value)


@pytest.mark.parametrize("form", ["avro", "json"])
def test_aliases_and_computed_fields(form):
    class Model(pydantic.BaseModel):
        order_id: int = pydantic.Field(alias="orderId")
        user_name: str = pydantic.Field(serialization_alias="userName")

        @pydantic.computed_field
        def double(self) -> int:
            return 2 * self.order_id

    assert round_trip(value := Model(orderId=1, user_name="a"), form) == value


@dataclass
class Line:
    at: datetime
    raw: bytes
    color: Color = Color.RED
    tags: list[str] = field(default_factory=list)


class Bill(msgspec.Struct):
    lines: list[Line]
    total: Decimal | None = None


@pytest.mark.parametrize("form", ["avro", "json"])
def test_dataclasses_and_structs(form):
    bill = Bill([Line(datetime(2024, 1, 1, tzinfo=UTC), b"\xff")], Decimal("2.5"))
    assert round_trip(bill, form) == bill


def test_a_new_optional_field_has_a_default_in_avro():
    model = pydantic.create_model(
        "Order", a=(str | None, None), b=(str | None, "x"), c=(list[int], pydantic.Field(default_factory=list))
    )
    assert json.loads(definition_of(model, SchemaType.AVRO).text)["fields"] == [
        {"name": "a", "type": ["null", "string"], "default": None},
        {"name": "b", "type": ["string", "null"], "default": "x"},
        {"name": "c", "type": {"type": "array", "items": "long"}, "default": []},
    ]


@pytest.mark.parametrize("kind", [Any, dict, list, tuple[int, str]])
def test_a_field_without_an_avro_type_is_named(kind):
    with pytest.raises(UsageError, match="Avro has no type for extra"):
        definition_of(pydantic.create_model("Model", extra=(kind, ...)), SchemaType.AVRO)


@pytest.mark.parametrize("form", ["avro", "json"])
def test_a_secret_is_not_written_as_its_mask(form):
    with pytest.raises(ValueError, match="secret"):
        round_trip(pydantic.create_model("Login", password=(pydantic.SecretStr, ...))(password="x"), form)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_gives_the_format(tmp_path, encoding):
    (path := tmp_path / "KEY.AVSC").write_text('{"type": "string",\r\n"doc": "é"}\r\n', encoding=encoding)
    assert codecs.schema(definition=path)._own.definition.type is SchemaType.AVRO


@pytest.mark.parametrize(
    ("options", "error", "cause"),
    [
        ({"model": {"type": "string"}}, UsageError, "definition="),
        ({"definition": '"string"'}, UsageError, "needs format"),
        ({"definition": "order.avsc"}, UsageError, "pathlib.Path"),
        ({"definition": "{", "format": "avro"}, InvalidSchema, "JSON"),
        ({"format": "avro"}, UsageError, "needs a model"),
        ({"model": Line, "format": "xml"}, UsageError, "avro, protobuf or json"),
    ],
)
def test_a_mistaken_argument_is_explained(options, error, cause):
    with pytest.raises(error, match=cause):
        codecs.schema(**options)
