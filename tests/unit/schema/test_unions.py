"""A model's values keep their classes."""

from __future__ import annotations

from datetime import date, datetime
from decimal import Decimal
from io import BytesIO
from typing import Any, Literal

import msgspec
import pytest
from fastavro import schemaless_reader
from pydantic import BaseModel, Field, NaiveDatetime, create_model

from flyq import codecs
from flyq.schema.codec import own_schema
from flyq.schema.definition import SchemaType
from flyq.schema.models import Models


class Opened(BaseModel):
    id: int


class Closed(BaseModel):
    id: int


class Paid(BaseModel):
    kind: Literal["paid"] = "paid"


class Refunded(BaseModel):
    kind: Literal["refunded"] = "refunded"


class History(BaseModel):
    by_day: dict[str, tuple[Paid | Refunded, ...]] | None = Field(serialization_alias="byDay")


class Counter(msgspec.Struct, rename="camel"):
    last_values: tuple[int | str, ...]


def round_trip(value: Any) -> tuple[Any, Any]:
    """Return the value as the model reads it, and as Avro data with the names of the branches."""
    own: Any = own_schema(type(value), "avro", None)
    as_json = codecs.json(type(value))
    models = Models(type(value), as_json.encode, as_json.decode)
    payload = models.encoder(SchemaType.AVRO, own.payloads)(value)
    named = schemaless_reader(BytesIO(payload), own.payloads.parsed, None, return_record_name=True)
    return models.decoder(SchemaType.AVRO, own.payloads, None)(payload), named


def holding(kind: Any, value: Any) -> Any:
    return create_model("Holder", part=(kind, ...))(part=value)


def test_a_value_is_written_as_the_branch_of_its_class() -> None:
    history = History(by_day={"monday": (Refunded(), Paid())})
    decoded, named = round_trip(history)
    assert decoded == history
    assert [name for name, _ in named["byDay"]["monday"]] == ["Refunded", "Paid"]


@pytest.mark.parametrize(
    "value",
    [
        holding(date | int, 5),
        holding(date | str, "2024-01-01"),
        holding(date | str, date(2024, 1, 1)),
        holding(NaiveDatetime, datetime(2024, 1, 2, 3)),
        Counter(("long", 1)),
    ],
)
def test_a_value_is_read_as_it_was_written(value: Any) -> None:
    assert round_trip(value)[0] == value


def test_classes_with_the_same_fields_are_told_apart_by_their_names() -> None:
    value = holding(list[Opened | Closed], [Closed(id=1), Opened(id=2)])
    assert round_trip(value)[0] == value


def test_a_value_that_would_be_read_as_another_type_is_refused() -> None:
    with pytest.raises(ValueError, match=r"value\.part is Decimal, but would be read as str"):
        round_trip(holding(str | Decimal, Decimal("1.5")))


def test_json_refuses_a_value_that_would_be_read_as_another_class() -> None:
    model = create_model("Holder", parts=(list[Opened | Closed], ...))
    own: Any = own_schema(model, "json", None)
    as_json = codecs.json(model)
    encode = Models(model, as_json.encode, as_json.decode).encoder(SchemaType.JSON, own.payloads)
    assert encode(model(parts=[Opened(id=1)])) == b'{"parts":[{"id":1}]}'
    with pytest.raises(ValueError, match=r"value\.parts\.1 is Closed, but would be read as Opened"):
        encode(model(parts=[Opened(id=1), Closed(id=1)]))


def test_a_model_in_an_untyped_field_may_become_a_dict() -> None:
    model = create_model("Holder", id=(int | str, ...), details=(Any, ...))
    own: Any = own_schema(model, "json", None)
    as_json = codecs.json(model)
    encode = Models(model, as_json.encode, as_json.decode).encoder(SchemaType.JSON, own.payloads)
    assert encode(model(id=1, details=Opened(id=2))) == b'{"id":1,"details":{"id":2}}'
