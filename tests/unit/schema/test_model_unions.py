"""A codec skips reading a value back, and a record's name, only where these cannot change the result."""

import dataclasses
import enum
import json
import random
from collections import deque
from decimal import Decimal
from functools import reduce
from operator import or_
from typing import Annotated, Literal
from unittest.mock import patch

import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    BeforeValidator,
    Field,
    PlainSerializer,
    RootModel,
    TypeAdapter,
    create_model,
    model_validator,
)

from flyq import codecs
from flyq.schema import unions
from flyq.schema.model_unions import ModelUnions

NAMES = ("a", "b", "c")


class Card(BaseModel):
    number: str


class Bank(BaseModel):
    iban: str


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Paused(BaseModel):
    kind: Literal["paused"] = "paused"


class Resumed(Paused):
    kind: Literal["resumed"] = "resumed"


def tagged(name, tag):
    return create_model(name, kind=(Literal[tag], tag))


def with_fixed_tag(name):
    return dataclasses.make_dataclass(name, [("kind", Literal[name], dataclasses.field(default=name, init=False))])


class Gift(BaseModel):
    number: str
    is_spent: bool = False


class Opened(BaseModel):
    kind: Literal["opened"] = "opened"


class Closed(BaseModel):
    kind: Literal["closed"] = "closed"


class Tree(BaseModel, defer_build=True):
    children: "list[Tree | Card]"


def holder(kind, **others):
    return create_model("Holder", part=(kind, ...), **{name: (other, ...) for name, other in others.items()})


def encoder(codec):
    return codec._objects.encoder(codec._own.definition.type, codec._own.payloads)


def decoder(codec, writer):
    return codec._objects.decoder(writer._own.definition.type, writer._own.payloads, None)


def outcome(function, argument):
    try:
        return function(argument)
    except (ValueError, TypeError) as error:
        return type(error)


def fill_missing(data):
    return dict.fromkeys(NAMES, 0) | data


def random_class(rng, name):
    """Return a class with some of `NAMES`, and an instance. Each choice can make it accept another's fields."""
    fields, values, validators = {}, {}, {}
    for field in rng.sample(NAMES, rng.randint(1, 2)):
        options = rng.choice(
            [{}] * 4
            + [{"default": 0}, {"default": 0, "exclude": True}, {"serialization_alias": field.upper()}]
            + [{"validation_alias": AliasChoices(field, rng.choice(NAMES))}]
        )
        fields[field], values[field] = (int, Field(**options)), 0
    if rng.random() < 0.5:
        tags = tuple(rng.sample(["x", "y", "z"], rng.randint(1, 2)))
        fields["kind"] = Literal[tags], Field(tags[0], exclude=rng.random() < 0.2)
        values["kind"] = rng.choice(tags)
    if rng.random() < 0.1:
        validators["fill"] = model_validator(mode="before")(classmethod(lambda cls, data: fill_missing(data)))
    kind = create_model(name, __validators__=validators, **fields)
    return kind, kind(**values)


def random_model(rng):
    kinds, parts = zip(*(random_class(rng, name) for name in rng.sample(["One", "Two", "Three"], 2)), strict=True)
    is_list = rng.random() < 0.3
    model = holder(list[reduce(or_, kinds)] if is_list else reduce(or_, kinds))
    return model, [model.model_construct(part=[part] if is_list else part) for part in parts]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["avro", "json"])
def test_a_value_is_refused_exactly_if_reading_it_back_would_refuse_it(form):
    rng, clear = random.Random(1), 0
    for _ in range(120):
        model, values = random_model(rng)
        codec = codecs.schema(model, format=form)
        if codec._objects._unions.has_unclear:
            continue
        clear += 1
        encode = encoder(codec)
        checked = codec._objects._reading_back(encode, decoder(codec, codec))
        for value in values:
            assert outcome(encode, value) == outcome(checked, value), model.model_json_schema()
    assert clear > 20


@pytest.mark.slow
def test_any_writers_record_is_read_as_if_its_name_were_checked():
    rng = random.Random(2)
    for _ in range(100):
        (old, values), (new, _) = random_model(rng), random_model(rng)
        writer = codecs.schema(old)
        for reader in (writer, codecs.schema(new)):
            with patch.object(ModelUnions, "members_by_field", dict):
                checked = decoder(reader, writer)
            for payload in (outcome(encoder(writer), value) for value in values):
                if isinstance(payload, bytes):
                    assert outcome(decoder(reader, writer), payload) == outcome(checked, payload)


@pytest.mark.parametrize("form", ["avro", "json"])
@pytest.mark.parametrize(
    ("kind", "part"),
    [
        (Card | Bank, Bank(iban="DE1")),
        (Opened | Closed | None, Closed()),
        (dict[str, list[Card | Bank]], {"a": [Card(number="1")]}),
        (Annotated[Opened | Closed, Field(discriminator="kind")], Closed()),
        (Annotated[Card | Bank, AfterValidator(lambda value: value)], Bank(iban="DE1")),
        (RootModel[Card | Bank], RootModel[Card | Bank](Bank(iban="DE1"))),
        (int | str, "1"),
    ],
)
def test_a_clear_union_is_not_read_back(form, kind, part):
    value = holder(kind)(part=part)
    codec = codecs.schema(type(value), format=form)
    with patch.object(unions, "check_classes", side_effect=AssertionError):
        assert decoder(codec, codec)(encoder(codec)(value)) == value


@pytest.mark.parametrize(
    "kind",
    [
        Card | Gift,
        Card | dict[str, str],
        Card | create_model("Open", __config__={"extra": "allow"}, other=(int, ...)),
        Paused | Resumed,
        Paused | Closed,
        tagged("Red", Color.RED) | tagged("Blue", Color.BLUE),
        with_fixed_tag("First") | with_fixed_tag("Second"),
        Bank | create_model("Hidden", number=(str, Field(exclude=True))),
        Annotated[Card | Bank, BeforeValidator(lambda data: data)],
        Annotated[list[Card | Bank], PlainSerializer(lambda parts: parts)],
        Annotated[int | str, Field(union_mode="left_to_right")],
        Annotated[int, AfterValidator(str)] | str,
        str | Decimal,
    ],
)
def test_a_union_that_may_change_a_value_is_unclear(kind):
    assert ModelUnions(TypeAdapter(holder(kind)).core_schema).has_unclear


@pytest.mark.parametrize("form", ["avro", "json"])
def test_a_model_may_contain_a_dataclass(form):
    point = dataclasses.make_dataclass("Point", [("x", int)])
    value = holder(point)(part=point(1))
    codec = codecs.schema(type(value), format=form)
    assert decoder(codec, codec)(encoder(codec)(value)) == value


def test_the_classes_in_a_deque_choose_their_branches():
    value = holder(deque[Opened | Closed])(part=deque([Closed()]))
    codec = codecs.schema(type(value))
    assert decoder(codec, codec)(encoder(codec)(value)) == value


def test_an_infinity_that_would_be_read_as_text_is_refused():
    model = create_model("Holder", __config__={"ser_json_inf_nan": "strings"}, part=(float | str, ...))
    with pytest.raises(ValueError, match="is float, but would be read as str"):
        encoder(codecs.schema(model, format="json"))(model(part=float("inf")))


@pytest.mark.parametrize("form", ["avro", "json"])
def test_a_recursive_model_with_a_deferred_build_keeps_its_classes(form):
    value = Tree(children=[Card(number="1"), Tree(children=[])])
    codec = codecs.schema(Tree, format=form)
    with patch.object(unions, "check_classes", side_effect=AssertionError):
        assert decoder(codec, codec)(encoder(codec)(value)) == value


def test_a_union_is_found_in_a_field_with_a_name_of_pydantics_schemas():
    model = create_model("Holder", type=(str, ...), default=(str | Decimal, ...))
    assert ModelUnions(TypeAdapter(model).core_schema).has_unclear


def test_a_definition_whose_branches_have_other_names_is_read_back():
    model = holder(Card | Bank)
    text = codecs.schema(model)._own.definition.text.replace('"Bank"', '"Wire"')
    encode = encoder(codecs.schema(model, format="avro", definition=text))
    with pytest.raises(ValueError, match="the record's type is Wire, not Bank"):
        encode(model(part=Bank(iban="DE1")))


def test_a_definition_without_a_union_in_one_field_is_read_back():
    model = holder(int | str, other=int | str)
    schema = json.loads(codecs.schema(model)._own.definition.text)
    schema["fields"][1]["type"] = "double"
    encode = encoder(codecs.schema(model, format="avro", definition=schema))
    with pytest.raises(ValueError, match=r"value\.other is int|validation error"):
        encode(model(part=1, other=2**64 + 1))


def test_a_record_keeps_its_name_if_one_of_its_fields_needs_it():
    old, new = holder(Card | Bank, spare=Card), holder(Card | Bank, spare=Gift | Card)
    writer, card = codecs.schema(old), Card(number="1")
    assert decoder(codecs.schema(new), writer)(encoder(writer)(old(part=card, spare=card))).spare == card
