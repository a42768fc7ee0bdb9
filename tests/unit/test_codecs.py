"""The ready codecs."""

from dataclasses import dataclass
from datetime import UTC, datetime

import msgspec
import pydantic
import pytest

import flyq
from flyq import codecs

WHEN = datetime(2024, 5, 1, tzinfo=UTC)


@dataclass
class Plain:
    at: datetime
    data: bytes


class Struct(msgspec.Struct):
    at: datetime
    data: bytes


class Model(pydantic.BaseModel):
    created: datetime = pydantic.Field(alias="at")
    data: bytes


@pytest.mark.parametrize("make", [codecs.json, codecs.cbor])
@pytest.mark.parametrize("model", [Plain, Struct, Model])
def test_models_round_trip_and_are_validated(make, model) -> None:
    codec, many, value = make(model), make(list[model]), model(at=WHEN, data=b"x")
    assert codec.decode(codec.encode(value)) == value
    assert many.decode(many.encode([value])) == [value]
    with pytest.raises((msgspec.ValidationError, pydantic.ValidationError)):
        codec.decode(make().encode({"at": "never"}))
    with pytest.raises((ValueError, msgspec.DecodeError), match="trailing"):
        codec.decode(codec.encode(value) + b"1")
    with pytest.raises(TypeError, match=f"expected {model.__name__}, not dict"):
        codec.encode({})


def test_encodings() -> None:
    for codec, value, data in (
        (codecs.text(), "é", b"\xc3\xa9"),
        (codecs.text("latin-1"), "é", b"\xe9"),
        (codecs.json(), {"a": [1]}, b'{"a":[1]}'),
        (codecs.cbor(), {"a": b"\xff"}, b"\xa1\x61a\x41\xff"),
    ):
        assert (codec.encode(value), codec.decode(data)) == (data, value)


@pytest.mark.parametrize(("make", "name"), [(codecs.text, "encoding"), (codecs.json, "model"), (codecs.cbor, "model")])
def test_a_wrong_argument_is_named(make, name) -> None:
    for wrong in (5, "Order"):
        with pytest.raises(flyq.errors.UsageError, match=name):
            make(wrong)


def test_msgspec_decodes_a_bare_record_as_bytes() -> None:
    record = flyq.ConsumerRecord("t", 0, 0, 0, b"k", b"v")
    assert msgspec.json.decode(msgspec.json.encode(record), type=flyq.ConsumerRecord).value == b"v"
