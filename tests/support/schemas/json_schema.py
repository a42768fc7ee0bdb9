"""JSON Schemas and their documents, whose numbers may have more digits than a float."""

import json
from decimal import Decimal

import msgspec
from hypothesis import strategies as st

from flyq.schema.definition import Definition, SchemaType
from tests.support.schemas.sample import Sample

_LONG_DECIMALS = st.integers(10**19, 10**30).map(lambda digits: Decimal(f"{digits}7e-18"))
_SCALARS = {
    "null": st.none(),
    "boolean": st.booleans(),
    "integer": st.integers(-(10**30), 10**30),
    "number": st.floats(allow_nan=False, allow_infinity=False) | _LONG_DECIMALS,
    "string": st.text(max_size=5),
}
_encode = msgspec.json.Encoder(decimal_format="number").encode


def _objects(parts):
    return st.dictionaries(st.sampled_from("abc"), parts, min_size=1).map(
        lambda fields: {
            "type": "object",
            "properties": fields,
            "required": [min(fields)],
            "additionalProperties": False,
        }
    )


def _containers(parts):
    arrays = parts.map(lambda items: {"type": "array", "items": items})
    return _objects(parts) | arrays | st.lists(parts, min_size=2, max_size=3).map(lambda each: {"anyOf": each})


def definitions():
    parts = st.recursive(st.sampled_from([{"type": kind} for kind in _SCALARS]), _containers, max_leaves=6)
    return _objects(parts).map(lambda schema: Definition(SchemaType.JSON, json.dumps(schema)))


def _documents(schema):
    if "anyOf" in schema:
        return st.one_of(*map(_documents, schema["anyOf"]))
    if schema["type"] == "array":
        return st.lists(_documents(schema["items"]), max_size=2)
    if schema["type"] == "object":
        optional = {name: _documents(part) for name, part in schema["properties"].items()}
        return st.fixed_dictionaries({name: optional.pop(name) for name in schema["required"]}, optional=optional)
    return _SCALARS[schema["type"]]


def samples(definition):
    return _documents(json.loads(definition.text)).map(lambda value: Sample(_encode(value), value, value))
