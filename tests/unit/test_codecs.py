"""The built-in codecs."""

import uuid
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from typing import Any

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


class Written(pydantic.BaseModel):
    total: int = pydantic.Field(0, serialization_alias="totalCents")


class Read(pydantic.BaseModel):
    total: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("cents", pydantic.AliasPath("sum", 0)))


@pydantic.dataclasses.dataclass
class Line:
    total: int = pydantic.Field(0, serialization_alias="t", validation_alias="cents")


class Nested(pydantic.BaseModel):
    type: list[Written]
    fields: dict[str, Read]
    line: Line


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr | None = None
    cache: int = pydantic.Field(0, exclude=True)


class Revealed(pydantic.BaseModel):
    password: pydantic.SecretStr

    @pydantic.field_serializer("password")
    def reveal(self, secret):
        return secret.get_secret_value()


class Bag(pydantic.BaseModel):
    content: Any = None


@pytest.mark.parametrize("make", [codecs.json, codecs.cbor])
def test_aliases_round_trip_in_the_released_format(make) -> None:
    nested = Nested(type=[Written(total=1)], fields={"a": Read(cents=2)}, line=Line(cents=3))
    for value, stored in (
        (Written(total=995), {"totalCents": 995}),
        (Read(cents=995), {"total": 995}),
        (nested, {"type": [{"totalCents": 1}], "fields": {"a": {"total": 2}}, "line": {"t": 3}}),
        (Revealed(password="**********x"), {"password": "**********x"}),
        (Login(), {"password": None}),
    ):
        codec = make(type(value))
        assert codec.encode(value) == make().encode(stored)
        assert codec.decode(make().encode(stored)) == value
    assert make(Read).decode(make().encode({"sum": [5], "total": 6})).total == 5


@pytest.mark.parametrize("make", [codecs.json, codecs.cbor])
def test_secrets_are_refused_and_excluded_fields_left_out(make) -> None:
    assert make(Login).encode(Login(cache=1)) == make().encode({"password": None})
    for value, message in (
        (Login(password="hunter2"), "value.password .* masks secrets"),
        (Bag(content=[pydantic.SecretBytes(b"hunter2")]), "value.content.0 .* masks secrets"),
    ):
        with pytest.raises(ValueError, match=message) as raised:
            make(type(value)).encode(value)
        assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("make", [codecs.json, codecs.cbor])
def test_conversions_of_other_fields_are_not_refused(make) -> None:
    class Cached(Bag):
        cache: int = pydantic.Field(0, exclude=True)

    class Renamed(Bag, Written):
        pass

    content = {"id": uuid.UUID(int=1), "note": "**********"}
    for model in (Bag, Cached, Renamed):
        codec = make(model)
        assert codec.decode(codec.encode(model(content=content))).content == content | {"id": str(content["id"])}
    secret = pydantic.SecretStr("hunter2")
    for content in ({secret}, {secret: 1}):
        with pytest.raises(ValueError, match="masks secrets"):
            codecs.json(Bag).encode(Bag(content=content))


@pytest.mark.parametrize("number", [float("inf"), float("-inf"), float("nan")])
@pytest.mark.parametrize("kind", [float, float | None, Any])
def test_json_refuses_non_finite_numbers_and_cbor_keeps_them(number, kind) -> None:
    for model in (
        make_dataclass("A", [("x", kind)]),
        msgspec.defstruct("B", [("x", kind)]),
        pydantic.create_model("C", x=(kind, ...)),
    ):
        with pytest.raises(ValueError, match="no NaN or infinity"):
            codecs.json(list[model]).encode([model(x=number)])
        codec = codecs.cbor(model)
        assert repr(codec.decode(codec.encode(model(x=number))).x) == repr(number)
    with pytest.raises(ValueError, match="no NaN or infinity"):
        codecs.json().encode({"big": 2**70, "a": ({number},)})
    assert codecs.json().encode([None, 1.5, 2**70]) == b"[null,1.5,1180591620717411303424]"


def test_a_text_encoding_does_not_substitute_characters() -> None:
    with pytest.raises(ValueError, match="shift_jis would replace"):
        codecs.text("shift_jis").encode("¥100")
