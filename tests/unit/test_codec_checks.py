"""The codecs' fast checks give the same verdict as a traversal of the whole value."""

import dataclasses
import enum
import math
import uuid
from collections import OrderedDict, deque
from datetime import UTC, datetime
from decimal import Decimal
from functools import cached_property
from typing import Annotated, Any
from unittest.mock import patch

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq import codecs
from flyq.records import codec_checks


class Color(enum.Enum):
    RED = "red"


class Measure(float):
    pass


class Box(pydantic.BaseModel):
    content: Any = None
    note: None = None

    @cached_property
    def cycle(self):
        return [self, math.nan]


class Open(pydantic.BaseModel, extra="allow"):
    note: None = None


class Empty(pydantic.BaseModel, extra="allow"):
    pass


class Indifferent(Box):
    def __eq__(self, other):
        return True


@dataclasses.dataclass
class Uncompared:
    _content: Any = dataclasses.field(compare=False)


def used(box: Box) -> Box:
    assert box.cycle
    return box


LEAVES = [
    None, 1, 2**70, 1.5, math.nan, math.inf, -math.inf, Measure(2), Measure("nan"), "red", "**********", b"red",
    b"\xcb\x7f\xf8", Color.RED, Decimal("1.5"), uuid.UUID(int=1), datetime(2024, 5, 1),
    datetime(2024, 5, 1, tzinfo=UTC), pydantic.SecretStr("hunter2"), {1}, frozenset({math.inf}), {1: 2},
    {uuid.UUID(int=1): 2}, Box.model_construct(),
]  # fmt: skip
WRAPPERS = [
    lambda it: (Any, it),
    lambda it: (list[Any], [1, it]),
    lambda it: (tuple[Any, ...], (it, 1)),
    lambda it: (deque[Any], deque([it])),
    lambda it: (dict[str, Any], {"a": 1, "b": it}),
    lambda it: (OrderedDict[str, Any], OrderedDict(a=it)),
    lambda it: (Box, Box(content=it)),
    lambda it: (Box, used(Box(content=it))),
    lambda it: (Open, Open(more=it)),
    lambda it: (Empty, Empty(more=it)),
    lambda it: (Indifferent, Indifferent(content=it)),
    lambda it: (Uncompared, Uncompared(it)),
    lambda it: (pydantic.RootModel[Any], pydantic.RootModel[Any](it)),
]


def make_codecs(kind: Any) -> list[tuple[Any, codecs.Codec[Any]]]:
    """Return models with one field of this type, which decoding restores, and a codec for each."""
    plain = pydantic.create_model("Plain", field=(kind, ...), note=(None, None))
    aliased = pydantic.create_model("Aliased", field=(kind, pydantic.Field(serialization_alias="f")))
    return [(plain, codecs.json(plain)), (aliased, codecs.json(aliased)), (aliased, codecs.cbor(aliased))]


def verdict(codec: codecs.Codec[Any], value: Any) -> bytes | str:
    try:
        return codec.encode(value)
    except ValueError as error:
        return str(error)


def visit_every_part(value: Any) -> bool:
    if isinstance(value, float):
        return not math.isfinite(value)
    parts = value if isinstance(value, set | frozenset) else (codec_checks.parts_of(value) or {}).values()
    return any(map(visit_every_part, parts))


def assert_same_verdicts(pairs: list[tuple[Any, codecs.Codec[Any]]], field: Any) -> None:
    for model, codec in pairs:
        value = model.model_construct(field=field)
        fast = verdict(codec, value)
        with (
            patch.object(codecs, "has_non_finite", visit_every_part),
            patch.object(codec_checks, "is_unchanged", lambda value, decoded: False),
        ):
            assert fast == verdict(codec, value), value


@pytest.mark.slow
@pytest.mark.parametrize("wrap", WRAPPERS)
def test_every_leaf_in_every_container(wrap) -> None:
    pairs = make_codecs(wrap(None)[0])
    for leaf in LEAVES:
        assert_same_verdicts(pairs, wrap(leaf)[1])


@pytest.mark.slow
@pytest.mark.parametrize("wrap", WRAPPERS)
def test_nested_values(wrap) -> None:
    pairs = make_codecs(wrap(None)[0])

    def extend(inner):
        return st.builds(lambda wrap, it: wrap(it)[1], st.sampled_from(WRAPPERS), inner) | st.lists(inner, max_size=3)

    @settings(max_examples=25, deadline=None, database=None)
    @given(st.recursive(st.sampled_from(LEAVES) | st.floats(), extend, max_leaves=6))
    def check(content) -> None:
        assert_same_verdicts(pairs, wrap(content)[1])

    check()


def test_a_field_without_a_value_is_left_to_the_traversal() -> None:
    for model, codec in make_codecs(list[Any]):
        partial = model.model_construct()
        assert not codec_checks.has_non_finite(partial)
        assert not codec_checks.is_unchanged(partial, codec.decode(codec.encode(model(field=[]))))


def test_an_ordinary_model_is_not_traversed() -> None:
    class Item(pydantic.BaseModel):
        price: float | None
        at: datetime

    items = [Item(price=price, at=datetime.now(UTC)) for price in (1.5, None)]
    for model, codec in make_codecs(dict[str, list[Item]]):
        with patch.object(codec_checks, "parts_of", side_effect=AssertionError):
            data = codec.encode(value := model(field={"a": items}))
        assert codec.decode(data) == value


@attrs.define
class Private:
    _limit: float


class Unlimited(msgspec.Struct, omit_defaults=True):
    limit: float = math.inf


@pytest.mark.parametrize(
    ("content", "as_dict"), [(Private(math.nan), attrs.asdict), (Unlimited(), msgspec.structs.asdict)]
)
def test_a_number_in_a_field_that_msgspec_omits_is_refused(content, as_dict) -> None:
    model = pydantic.create_model("Rule", content=(Annotated[Any, pydantic.PlainSerializer(as_dict)], ...))
    with pytest.raises(ValueError, match=r"value\.content\._?limit would be decoded as a different value: JSON has no"):
        codecs.json(model).encode(model(content=content))
