"""Protobuf files and values of their first messages. Protobuf's own library writes the payloads."""

from datetime import UTC, datetime

from google.protobuf import descriptor_pb2, json_format, message_factory
from google.protobuf.descriptor import FieldDescriptor as Field
from hypothesis import strategies as st

from flyq.schema.definition import Definition, SchemaType
from flyq.schema.formats.parsing import parse
from tests.support.schemas.sample import Sample

_MAX_DEPTH = 3
_KEYS = ("string", "int32", "uint64", "sint64", "bool")
_TYPES = (
    *_KEYS, "bytes", "double", "float", "int64", "fixed32", "Color", "Part", "Order",
    *(f"google.protobuf.{name}" for name in ("Timestamp", "Any", "BytesValue", "Int64Value", "Struct")),
)  # fmt: skip
_IMPORTS = "".join(f'import "google/protobuf/{name}.proto";\n' for name in ("any", "struct", "timestamp", "wrappers"))
_INTEGERS = {
    Field.CPPTYPE_INT32: st.integers(-(2**31), 2**31 - 1),
    Field.CPPTYPE_INT64: st.integers(-(2**63), 2**63 - 1),
    Field.CPPTYPE_UINT32: st.integers(0, 2**32 - 1),
    Field.CPPTYPE_UINT64: st.integers(0, 2**64 - 1),
}
_STRUCTS = st.dictionaries(st.sampled_from("ab"), st.sampled_from([None, True, 1.5, "x", [], [{"c": 2.0}]]))


@st.composite
def definitions(draw):
    def fields():
        lines = []
        for number in range(1, draw(st.integers(1, 5)) + 1):
            kind, rest = draw(st.sampled_from(_TYPES)), f"field_{number} = {number};"
            form = draw(st.sampled_from(["{0} {1}", "optional {0} {1}", "repeated {0} {1}", "map", "oneof"]))
            if form == "map":
                form = f"map<{draw(st.sampled_from(_KEYS))}, {{0}}> {{1}}"
            elif form == "oneof":
                form = f"oneof choice_{number} {{{{ {{0}} {{1}} string other_{number} = {number + 10}; }}}}"
            lines.append("  " + form.format(kind, rest))
        return "\n".join(lines)

    messages = f"message Order {{\n{fields()}\n}}\nmessage Part {{\n{fields()}\n}}\n"
    text = f'syntax = "proto3";\npackage shop;\n{_IMPORTS}{messages}enum Color {{ RED = 0; BLUE = 1; }}\n'
    return Definition(SchemaType.PROTOBUF, text)


@st.composite
def samples(draw, definition):
    file = parse(definition).file
    first = descriptor_pb2.FileDescriptorProto.FromString(file.serialized_pb).message_type[0].name
    message = message_factory.GetMessageClass(file.message_types_by_name[first])()
    value = _fill(draw, message, 0)
    return Sample(b"\0" + message.SerializeToString(deterministic=True), value, value)


def _fill(draw, message, depth):
    """Return what is read for the message."""
    message.SetInParent()
    match message.DESCRIPTOR.full_name.partition("google.protobuf.")[2]:
        case "":
            return _fill_fields(draw, message, depth)
        case "Timestamp":
            message.FromDatetime(draw(st.datetimes(datetime(1, 1, 2), timezones=st.just(UTC))))
            return message.ToJsonString()
        case "Any":
            message.type_url, message.value = "example.com/other.Type", draw(st.binary(max_size=4))
            return {"@type": message.type_url, "@value": message.value}
        case "Struct":
            json_format.ParseDict(value := draw(_STRUCTS), message)
            return value
        case name if name.endswith("Value") and "value" in message.DESCRIPTOR.fields_by_name:
            message.value, value = _scalar(draw, message.DESCRIPTOR.fields_by_name["value"])
            return value
    return json_format.MessageToDict(message)


def _fill_fields(draw, message, depth):
    value = {}
    for field in message.DESCRIPTOR.fields:
        most = 2 if depth < _MAX_DEPTH or field.message_type is None else 0
        target = getattr(message, field.name)
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            value[field.name] = _fill_map(draw, target, field.message_type.fields_by_name, most, depth)
        elif field.is_repeated:
            value[field.name] = [_append(draw, target, field, depth) for _ in range(draw(st.integers(0, most)))]
        elif field.has_presence and not field.is_required and (not most or _is_omitted(draw, message, field)):
            continue
        elif field.message_type is not None:
            value[field.name] = _fill(draw, target, depth + 1)
        else:
            stored, value[field.name] = _scalar(draw, field)
            setattr(message, field.name, stored)
    return value


def _is_omitted(draw, message, field):
    return (field.containing_oneof and message.WhichOneof(field.containing_oneof.name)) or not draw(st.booleans())


def _append(draw, target, field, depth):
    if field.message_type is not None:
        return _fill(draw, target.add(), depth + 1)
    stored, value = _scalar(draw, field)
    target.append(stored)
    return value


def _fill_map(draw, target, fields, most, depth):
    value = {}
    for key in dict.fromkeys(_scalar(draw, fields["key"])[0] for _ in range(draw(st.integers(0, most)))):
        name = str(key).lower() if type(key) is bool else str(key)
        if fields["value"].message_type is not None:
            value[name] = _fill(draw, target[key], depth + 1)
        else:
            target[key], value[name] = _scalar(draw, fields["value"])
    return value


def _scalar(draw, field):
    """Return the value for the message, and the one that is read."""
    if field.enum_type is not None:
        chosen = draw(st.sampled_from(list(field.enum_type.values)))
        return chosen.number, field.enum_type.values_by_number[chosen.number].name
    values = {
        Field.TYPE_BOOL: st.booleans(),
        Field.TYPE_STRING: st.text(max_size=5),
        Field.TYPE_BYTES: st.just(b"abcd") | st.binary(max_size=5),
        Field.TYPE_DOUBLE: st.floats(allow_nan=False) | st.just(float("nan")),
        Field.TYPE_FLOAT: st.sampled_from([0.0, 0.1, -2.5, 3.4028235e38, float("inf")]),
    }
    return (value := draw(values.get(field.type, _INTEGERS.get(field.cpp_type)))), value
