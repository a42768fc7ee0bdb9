"""A codec warns once if it leaves out the fields of a pydantic subclass."""

from collections.abc import Sequence
from dataclasses import make_dataclass
from types import SimpleNamespace
from typing import Annotated, Any, Literal

import pydantic
import pytest
from pydantic import BaseModel, Discriminator, Field, RootModel, SerializeAsAny, Tag, create_model
from pydantic_core import core_schema
from typing_extensions import TypedDict

from flyq import codecs
from flyq.records.dropped_fields import DroppedFields


@pytest.fixture
def classes():
    """New classes, because each causes only one warning."""
    event = create_model("Event", id=(int, 1))
    return event, create_model("OrderPlaced", __base__=event, cents=(int, 1250))


def holder(annotation, value, **field):
    model = create_model("Holder", item=(annotation, Field(**field)))
    return model, model(item=value)


DROPPING = {
    "itself": lambda base, value: (base, value),
    "optional": lambda base, value: (base | None, value),
    "list": lambda base, value: (list[base], [base(), value]),
    "field": holder,
    "optional field": lambda base, value: holder(base | None, value, default=None),
    "deep": lambda base, value: holder(*holder(dict[str, tuple[int, base]], {"a": (1, value)})),
    "sequence": lambda base, value: holder(Sequence[base], [value]),
    "validated": lambda base, value: holder(Annotated[base, pydantic.AfterValidator(lambda each: each)], value),
    "deprecated": lambda base, value: holder(base, value, deprecated=True),
    "root": lambda base, value: (RootModel[list[base]], RootModel[list[base]]([value])),
    "dataclass": lambda base, value: holder(row := make_dataclass("Row", [("event", base)]), row(value)),
    "slots": lambda base, value: holder(row := make_dataclass("Row", [("event", base)], slots=True), row(value)),
    "typed dict": lambda base, value: holder(TypedDict("Row", {"n": int, "event": base}), {"n": 1, "event": value}),
    "labelled union": lambda base, value: holder(Annotated[base, Tag("event")] | Annotated[int, Tag("n")], value),
    "tagged union": lambda base, value: holder(
        Annotated[base, Tag("event")] | Annotated[int, Tag("n")], value, discriminator=Discriminator(lambda _: "event")
    ),
}
KEEPING = {
    "union": lambda base, value: (base | type(value), value),
    "union field": lambda base, value: holder(base | type(value), value),
    "as any": lambda base, value: (SerializeAsAny[base], value),
    "as any field": lambda base, value: holder(list[SerializeAsAny[base]], [value]),
    "any field": lambda base, value: holder(Any, value),
}


@pytest.mark.parametrize("codec", [codecs.json, codecs.cbor])
@pytest.mark.parametrize("shape", DROPPING)
def test_one_warning_and_the_same_bytes(classes, caplog, shape, codec):
    model, value = DROPPING[shape](classes[0], classes[1]())
    for _ in range(2):
        assert b"cents" not in codec(model).encode(value)
    assert codecs.json(model).encode(value) == pydantic.TypeAdapter(model).dump_json(value)
    (message,) = caplog.messages
    assert "OrderPlaced as its declared class Event, and so leaves out cents" in message


@pytest.mark.parametrize("shape", KEEPING)
def test_the_advice_keeps_the_fields(classes, caplog, shape):
    model, value = KEEPING[shape](classes[0], classes[1]())
    assert b'"cents":1250' in codecs.json(model).encode(value) and not caplog.messages


def test_no_warning_if_nothing_is_left_out_by_mistake(classes, caplog):
    event, placed = classes
    codecs.json(event).encode(create_model("Same", __base__=event)())
    codecs.json(event).encode(create_model("Hidden", __base__=event, secret=(int, Field(1, exclude=True)))())
    model, value = holder(event, placed(), exclude=True)
    assert codecs.json(model).encode(value) == b"{}" and not caplog.messages


def test_a_recursive_model_whose_subclass_is_defined_later(caplog):
    class Node(BaseModel):
        kind: Literal["node"] = "node"
        children: list["Node"] = []

    codec = codecs.json(Node)
    codec.encode(Node(children=[Node()]))

    class Leaf(Node):
        weight: int = 1

    codec.encode(Node(children=[Node(children=[Leaf()])]))
    assert len(caplog.messages) == 1 and "leaves out weight" in caplog.text


def test_without_a_model_each_value_has_its_own_class(classes, caplog):
    event, placed = classes
    assert codecs.json().encode(placed()) == b'{"id":1,"cents":1250}'
    assert codecs.json().encode({"all": [event(), placed()]}) == b'{"all":[{"id":1},{"id":1,"cents":1250}]}'
    assert not caplog.messages
    for annotation, value, cause in [(float, float("nan"), "NaN"), (pydantic.SecretStr, "s", "secret")]:
        with pytest.raises(ValueError, match=cause):
            codecs.json().encode(holder(annotation, value)[1])


def test_a_subclass_is_noticed_after_values_of_the_declared_class(classes, caplog):
    codec = codecs.json(classes[0])
    for kind in classes:
        codec.encode(kind())
    assert "leaves out cents" in caplog.text


def test_the_subclass_of_a_dataclass(caplog):
    row = make_dataclass("Row", [("id", int)])
    model, value = holder(row, make_dataclass("PricedRow", [("cents", int)], bases=(row,))(1, 1250))
    codecs.json(model).encode(value)
    assert "PricedRow as its declared class Row, and so leaves out cents;" in caplog.text


def test_a_union_may_also_have_a_collection_without_classes(classes, caplog):
    model, value = holder(classes[0] | list[int], [1])
    assert codecs.json(model).encode(value) == b'{"item":[1]}' and not caplog.messages


# These forms of schema come from custom types, or from only some versions of pydantic.
def model_of(kind, **settings):
    return core_schema.model_schema(kind, core_schema.any_schema(), **settings)


def check(schema, *values):
    dropped = DroppedFields(SimpleNamespace(core_schema=schema))
    for value in values:
        dropped.check(value)


@pytest.mark.parametrize(
    "settings",
    [
        {"config": {"polymorphic_serialization": True}},
        {"serialization": core_schema.wrap_serializer_function_ser_schema(print, schema=core_schema.any_schema())},
    ],
    ids=["polymorphic", "wrapped as any"],
)
def test_no_warning_for_a_schema_that_encodes_each_value_as_its_own_class(classes, caplog, settings):
    check(model_of(classes[0], **settings), classes[1]())
    assert not caplog.messages


def test_a_union_that_contains_itself(classes, caplog):
    tree = core_schema.definition_reference_schema("Tree")
    union = core_schema.union_schema([model_of(classes[0]), core_schema.list_schema(tree), tree], ref="Tree")
    check(core_schema.definitions_schema(tree, [union]), [[classes[1]()]])
    assert len(caplog.messages) == 1 and "leaves out cents" in caplog.text


def test_a_tag_that_stands_for_another(classes, caplog):
    check(core_schema.tagged_union_schema({"event": model_of(classes[0]), "alias": "event"}, "kind"), classes[1]())
    assert len(caplog.messages) == 1 and "leaves out cents" in caplog.text


def test_a_schema_that_cannot_be_read_is_reported_once(caplog):
    check({}, 1, 2)
    assert caplog.messages == ["a codec cannot check whether it leaves out the fields of subclasses"]
