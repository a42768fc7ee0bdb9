"""Whether one Protobuf schema reads the records of another without losing or changing a value.

Fields are matched by number, so they can be added, removed and renamed. So can the values of an enum.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto

_WIDER_TYPES = {
    "bool": {"int32", "int64", "uint32", "uint64"},
    "enum": {"int32", "int64"},
    "int32": {"int64", "enum"},
    "uint32": {"int64", "uint64"},
    "sint32": {"sint64"},
    "string": {"bytes"},
}
"""For a written type, the other types that have the same encoding and hold all its values."""


def problems(reader: Any, writer: Any) -> list[str]:
    """Return why the file descriptor `reader` cannot read all records of the file descriptor `writer`."""
    if reader.package != writer.package:
        return [f"the package is {reader.package!r}, but that of the records is {writer.package!r}"]
    readable = {message.full_name: message for message in _with_nested(reader.message_types_by_name.values())}
    compared: set[tuple[str, str]] = set()
    found: list[str] = []
    for message in _with_nested(writer.message_types_by_name.values()):
        if message.full_name in readable:
            found += _message_problems(readable[message.full_name], message, compared)
        else:
            found.append(f"message {message.full_name} is missing")
    for name, enum in writer.enum_types_by_name.items():  # other files may use it
        if name in reader.enum_types_by_name:
            found += _enum_problems(reader.enum_types_by_name[name], enum, compared)
    return found


def _with_nested(messages: Iterable[Any]) -> Iterator[Any]:
    for message in messages:
        if not message.GetOptions().map_entry:
            yield message
            yield from _with_nested(message.nested_types)


def _message_problems(reader: Any, writer: Any, compared: set[tuple[str, str]]) -> Iterator[str]:
    if (reader.full_name, writer.full_name) in compared:
        return
    compared.add((reader.full_name, writer.full_name))
    reserved = _reserved_ranges(reader)
    for field in reader.fields:
        where = f"field {field.full_name} = {field.number}"
        written = writer.fields_by_number.get(field.number)
        namesake = writer.fields_by_name.get(field.name)
        if field.is_required and not (written and written.is_required):
            yield f"{where} is required, but the records can lack it"
        if namesake and namesake.number != field.number and not any(namesake.number in each for each in reserved):
            yield f"{where} has the number {namesake.number} in the records; to drop those values, reserve that number"
        if written is None:
            continue
        if (written.is_repeated and not field.is_repeated) or not _holds(field, written):
            yield f"{where}: {_describe(written)} cannot be read as {_describe(field)}"
        elif field.message_type is not None:
            yield from _message_problems(field.message_type, written.message_type, compared)
        elif field.enum_type is not None and written.enum_type is not None:
            yield from _enum_problems(field.enum_type, written.enum_type, compared)
    yield from _oneof_problems(reader, writer)
    for enum in writer.enum_types:
        if enum.name in reader.enum_types_by_name:
            yield from _enum_problems(reader.enum_types_by_name[enum.name], enum, compared)


def _enum_problems(reader: Any, writer: Any, compared: set[tuple[str, str]]) -> Iterator[str]:
    if (reader.full_name, writer.full_name) in compared:
        return
    compared.add((reader.full_name, writer.full_name))
    for written in writer.values:
        value = reader.values_by_name.get(written.name)
        if value is not None and value.number != written.number:
            yield (
                f"enum value {reader.full_name}.{value.name} = {value.number} has the number {written.number} in the "
                "records"
            )


def _oneof_problems(reader: Any, writer: Any) -> Iterator[str]:
    for oneof in reader.oneofs:
        shared = [
            writer.fields_by_number[each.number] for each in oneof.fields if each.number in writer.fields_by_number
        ]
        if len({(field.containing_oneof or field).full_name for field in shared}) > 1:
            names = ", ".join(field.name for field in shared)
            yield f"oneof {oneof.full_name} keeps one of the fields {names}, but a record can have several"
    for oneof in writer.oneofs:
        unknown = [field for field in oneof.fields if field.number not in reader.fields_by_number]
        if len(unknown) < len(oneof.fields) or oneof.name in reader.oneofs_by_name:
            yield from (
                f"field {field.full_name} is missing, so oneof {oneof.name} would seem unset" for field in unknown
            )


def _reserved_ranges(message: Any) -> list[range]:
    descriptor = DescriptorProto()
    message.CopyToProto(descriptor)
    return [range(each.start, each.end) for each in descriptor.reserved_range]


def _holds(field: Any, written: Any) -> bool:
    if field.type != written.type:
        return _type_name(field) in _WIDER_TYPES.get(_type_name(written), ())
    return field.message_type is None or _message_name(field) == _message_name(written)


def _type_name(field: Any) -> str:
    return FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()


def _message_name(field: Any) -> str:
    message = field.message_type
    if message.GetOptions().map_entry:
        return "map"
    return str(message.full_name.removeprefix(f"{message.file.package}."))


def _describe(field: Any) -> str:
    name = _type_name(field) if field.message_type is None else _message_name(field)
    return f"repeated {name}" if field.is_repeated and name != "map" else name
