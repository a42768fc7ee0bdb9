"""Models and their instances. One description yields a pydantic model, a dataclass and a `msgspec.Struct`."""

import dataclasses
import enum
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import reduce
from itertools import count
from operator import or_
from typing import Annotated, Literal
from uuid import UUID

import msgspec
import pydantic
from hypothesis import strategies as st

KINDS = ("pydantic", "dataclass", "struct")
_LOCAL = "local datetime"


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Status(enum.StrEnum):
    NEW = "new"
    IN_TRANSIT = "in-transit"


_SCALARS = {
    bool: st.booleans(),
    int: st.integers(-(2**63), 2**63),
    float: st.floats(allow_nan=False, allow_infinity=False),
    str: st.sampled_from(["red", "1.5", "2024-01-01"]) | st.text(max_size=4),
    bytes: st.sampled_from([b"", b"abcd", b"\xff"]),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False, places=18),
    UUID: st.uuids(),
    date: st.dates(),
    time: st.times(),
    timedelta: st.timedeltas(timedelta(-9999), timedelta(9999)),
    datetime: st.datetimes(timezones=st.sampled_from([UTC, timezone(timedelta(hours=2)), UTC, None])),
    _LOCAL: st.datetimes(),
    Color: st.sampled_from(Color),
    Status: st.sampled_from(Status),
    Literal["a", "b"]: st.sampled_from("ab"),
}


def _records(parts):
    return st.tuples(st.just("record"), st.lists(st.tuples(parts, st.booleans()), min_size=1, max_size=3))


def descriptions(*, has_unions):
    """Only pydantic accepts any union."""

    def containers(parts):
        unions = [
            st.tuples(st.just("union"), st.lists(parts, min_size=2, max_size=3)),
            _records(parts).map(lambda record: ("union", [record, record])),
        ]
        simple = st.tuples(st.sampled_from(["list", "dict", "optional"]), parts)
        return st.one_of(simple, _records(parts), *(unions if has_unions else ()))

    return _records(st.recursive(st.sampled_from(list(_SCALARS)), containers, max_leaves=4))


def build(description, kind):
    """Return the class, and a strategy for its instances."""
    return _build(description, kind, count())


def _build(description, kind, numbers):
    if description == _LOCAL:
        local = pydantic.NaiveDatetime if kind == "pydantic" else Annotated[datetime, msgspec.Meta(tz=False)]
        return local, _SCALARS[_LOCAL]
    if not isinstance(description, tuple):
        return description, _SCALARS[description]
    shape, inner = description
    if shape == "record":
        return _record(inner, kind, numbers)
    if shape == "union":
        members = [_build(member, kind, numbers) for member in inner]
        return reduce(or_, (member for member, _ in members)), st.one_of(*(values for _, values in members))
    part, values = _build(inner, kind, numbers)
    if shape == "list":
        return list[part], st.lists(values, max_size=2)
    if shape == "dict":
        return dict[str, part], st.dictionaries(st.sampled_from(["f0", "map"]), values)
    return part | None, st.none() | values


def _record(parts, kind, numbers):
    name, fields, values = f"Model{next(numbers)}", [], {}
    for number, (part, is_optional) in enumerate(sorted(parts, key=lambda each: each[1])):
        declared, values[f"f{number}"] = _build(("optional", part) if is_optional else part, kind, numbers)
        fields.append((f"f{number}", declared, None) if is_optional else (f"f{number}", declared))
    if kind == "pydantic":
        model = pydantic.create_model(
            name, **{field: (declared, *(rest or [...])) for field, declared, *rest in fields}
        )
    else:
        model = (dataclasses.make_dataclass if kind == "dataclass" else msgspec.defstruct)(name, fields)
    return model, st.builds(model, **values)
