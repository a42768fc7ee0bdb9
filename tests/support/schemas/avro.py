"""Avro schemas and values. No library writes the payloads, because it would choose the branches."""

import json
import struct
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import count

from hypothesis import strategies as st

from flyq.schema.definition import Definition, SchemaType
from flyq.schema.formats.parsing import parse
from flyq.schema.payloads.avro_types import AvroTypes, branch_name
from tests.support.schemas.sample import Sample

_EPOCH = datetime(1970, 1, 1)
_MAX_DEPTH = 6
_PRIMITIVES = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
_LOGICAL = (
    {"type": "int", "logicalType": "date"},
    {"type": "int", "logicalType": "time-millis"},
    {"type": "long", "logicalType": "time-micros"},
    {"type": "long", "logicalType": "timestamp-millis"},
    {"type": "long", "logicalType": "timestamp-micros"},
    {"type": "long", "logicalType": "local-timestamp-millis"},
    {"type": "long", "logicalType": "local-timestamp-micros"},
    {"type": "string", "logicalType": "uuid"},
    {"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 18},
    {"type": "bytes", "logicalType": "decimal", "precision": 4},
)
_FIXED = (
    {"size": 3},
    {"size": 16, "logicalType": "uuid"},
    {"size": 12, "logicalType": "duration"},
    {"size": 16, "logicalType": "decimal", "precision": 30, "scale": 2},
)
# Few names, and some of them those of branches, so that values often resemble those of another branch.
_FIELD_NAMES = st.lists(st.sampled_from(["a", "b", "string"]), unique=True, min_size=1)
_TEXTS = st.sampled_from(["A", "AAAA", "NaN", "1.5", "2024-01-01", "a", "string"]) | st.text(max_size=5)


@st.composite
def definitions(draw):
    numbers, defined = count(), []

    def named(kind, **attributes):
        defined.append(name := f"shop.T{next(numbers)}")
        return {"type": kind, "name": name, **attributes}

    def record(depth):
        schema = named("record")
        defined.remove(schema["name"])  # only a union may refer to it from within
        fields = [{"name": name, "type": any_type(depth + 1)} for name in draw(_FIELD_NAMES)]
        if draw(st.integers(0, 5)) == 5:
            fields.append({"name": "next", "type": ["null", schema["name"]], "default": None})
        defined.append(schema["name"])
        return schema | {"fields": fields}

    def union(depth):
        branches = {}
        for _ in range(draw(st.integers(1, 4))):
            known = list(defined)
            branch = any_type(depth + 1, may_be_union=False)
            name = branch if isinstance(branch, str) else branch.get("name", branch["type"])
            if branches.setdefault(name, branch) is not branch:
                defined[:] = known
        if draw(st.booleans()):
            fields = [{"name": "a", "type": "string"}]
            branches |= {each["name"]: each for each in (named("record", fields=fields) for _ in range(2))}
        return list(branches.values())

    def any_type(depth, may_be_union=True):
        kinds = ["primitive", "logical", "enum", "fixed", *(["reference"] if defined else [])]
        if depth < 3:
            kinds += ["record", "array", "map", *(["union"] * 4 if may_be_union else [])]
        match draw(st.sampled_from(kinds)):
            case "primitive":
                return draw(st.sampled_from(_PRIMITIVES))
            case "logical":
                return draw(st.sampled_from(_LOGICAL))
            case "enum":
                return named("enum", symbols=["A", "AAAA", "NaN"])
            case "fixed":
                return named("fixed", **draw(st.sampled_from(_FIXED)))
            case "reference":
                return draw(st.sampled_from(defined))
            case "record":
                return record(depth)
            case "array":
                return {"type": "array", "items": any_type(depth + 1)}
            case "map":
                return {"type": "map", "values": any_type(depth + 1)}
        return union(depth)

    schema = record(0) if draw(st.integers(0, 3)) < 3 else any_type(0)
    return Definition(SchemaType.AVRO, json.dumps(_with_sized_items(schema)))


def _with_sized_items(schema):
    """Replace null outside unions, because FlyQ refuses an array whose items take no bytes."""
    if isinstance(schema, list):
        return [branch if branch == "null" else _with_sized_items(branch) for branch in schema]
    if isinstance(schema, str):
        return "boolean" if schema == "null" else schema
    inner = {key: _with_sized_items(schema[key]) for key in ("items", "values") if key in schema}
    if "fields" in schema:
        inner["fields"] = [field | {"type": _with_sized_items(field["type"])} for field in schema["fields"]]
    return schema | inner


def varint(number):
    number, data = number << 1 ^ number >> 63, b""
    while number > 127:
        number, data = number >> 7, data + bytes([number & 127 | 128])
    return data + bytes([number])


def _sized(data):
    return varint(len(data)) + data


@st.composite
def samples(draw, definition):
    types = AvroTypes(parse(definition).parsed)
    sample = _sample(draw, types, types.root, 0)
    if types.resolve(types.root)["type"] != "bytes":
        return sample
    return sample._replace(payload=sample.payload[1:])  # Confluent omits the length, which is one byte here


def _sample(draw, types, schema, depth):
    schema = types.resolve(schema)
    most = 2 if depth < _MAX_DEPTH else 0
    match schema["type"]:
        case "union":
            branches = schema["branches"]
            number = branches.index("null") if not most and "null" in branches else None
            number = draw(st.integers(0, len(branches) - 1)) if number is None else number
            inner = _sample(draw, types, branches[number], depth + 1)
            name = branch_name(types.resolve(branches[number]))
            return Sample(varint(number) + inner.payload, inner.value, (name, inner.given))
        case "record" | "error":
            fields = {each["name"]: _sample(draw, types, each["type"], depth + 1) for each in schema["fields"]}
            return _mapping(b"".join(each.payload for each in fields.values()), fields)
        case "array":
            items = [_sample(draw, types, schema["items"], depth + 1) for _ in range(draw(st.integers(0, most)))]
            payload = _blocks([item.payload for item in items])
            return Sample(payload, [item.value for item in items], [item.given for item in items])
        case "map":
            keys = draw(st.lists(_TEXTS, unique=True, max_size=most))
            items = {key: _sample(draw, types, schema["values"], depth + 1) for key in keys}
            return _mapping(_blocks([_sized(key.encode()) + item.payload for key, item in items.items()]), items)
    payload, value = _logical(draw, schema) or _scalar(draw, schema)
    return Sample(payload, value, value)


def _blocks(items):
    return (varint(len(items)) if items else b"") + b"".join(items) + b"\0"


def _mapping(payload, parts):
    return Sample(payload, *({key: getattr(part, side) for key, part in parts.items()} for side in ("value", "given")))


def _scalar(draw, schema):
    match kind := schema["type"]:
        case "null":
            return b"", None
        case "boolean":
            return bytes([value := draw(st.booleans())]), value
        case "int" | "long":
            limit = 2**31 if kind == "int" else 2**63
            return varint(value := draw(st.integers(-limit, limit - 1))), value
        case "float" | "double":
            value = draw(st.floats(width=32 if kind == "float" else 64, allow_nan=False) | st.just(float("nan")))
            return struct.pack("<f" if kind == "float" else "<d", value), value
        case "bytes":
            return _sized(value := draw(st.binary(max_size=6))), value
        case "string":
            return _sized((value := draw(_TEXTS)).encode()), value
        case "enum":
            return varint(schema["symbols"].index(value := draw(st.sampled_from(schema["symbols"])))), value
    return (value := draw(st.binary(min_size=schema["size"], max_size=schema["size"]))), value


def _logical(draw, schema):
    name = schema.get("logicalType", "")
    unit = timedelta(milliseconds=1) if name.endswith("millis") else timedelta(microseconds=1)
    match name.removesuffix("-millis").removesuffix("-micros"):
        case "date":
            return varint(((value := draw(st.dates())) - date(1970, 1, 1)).days), value
        case "time":
            number = draw(st.integers(0, timedelta(days=1) // unit - 1))
            return varint(number), (_EPOCH + number * unit).time()
        case "timestamp" | "local-timestamp":
            number = (draw(st.datetimes()) - _EPOCH) // unit
            return varint(number), (_EPOCH + number * unit).replace(tzinfo=None if name.startswith("local") else UTC)
        case "uuid":
            value = draw(st.uuids())
            return (value.bytes if schema["type"] == "fixed" else _sized(str(value).encode())), value
        case "duration":
            days, milliseconds = draw(st.integers(0, 10**6)), draw(st.integers(0, 86_399_999))
            return struct.pack("<III", 0, days, milliseconds), timedelta(days, milliseconds=milliseconds)
        case "decimal":
            limit = 10 ** schema["precision"] - 1
            number = draw(st.integers(-limit, limit))
            data = number.to_bytes(schema.get("size", number.bit_length() // 8 + 1), signed=True)
            return (data if "size" in schema else _sized(data)), Decimal(f"{number}e-{schema.get('scale', 0)}")
    return None
