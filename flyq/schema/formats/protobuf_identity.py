"""What makes two Protobuf descriptors the same, and the positions of their messages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto

from flyq.schema.formats.protobuf_text import default_json_name

Path = tuple[int, ...]


def all_messages(file: FileDescriptorProto) -> Iterator[DescriptorProto]:
    """Yield a file's messages, including nested ones and the entries of maps."""
    messages = list(file.message_type)
    while messages:
        yield (message := messages.pop())
        messages += message.nested_type


def message_paths(file: FileDescriptorProto, *, count_entries: bool) -> dict[Path, str]:
    """Return the full name of each message by its message indexes, in the file's order."""
    return dict(_paths(file.message_type, (), f"{file.package}." if file.package else "", count_entries))


def _paths(messages: Any, parent: Path, prefix: str, count_entries: bool) -> Iterator[tuple[Path, str]]:
    for index, message in enumerate(each for each in messages if count_entries or not each.options.map_entry):
        if not message.options.map_entry:
            path, name = (*parent, index), prefix + message.name
            yield path, name
            yield from _paths(message.nested_type, path, f"{name}.", count_entries)


def canonical(serialized: bytes) -> bytes:
    """Return a descriptor without what differs between protoc, generated code, Java's text and reformatted text."""
    file = FileDescriptorProto.FromString(serialized)
    file.ClearField("source_code_info")
    public = {file.dependency[position] for position in file.public_dependency}
    file.dependency.sort()
    file.public_dependency[:] = [position for position, name in enumerate(file.dependency) if name in public]
    file.ClearField("weak_dependency")
    _drop_defaults(file.extension)
    _drop_empty_options(method for service in file.service for method in service.method)
    _sort_reserved(file.enum_type)
    for message in all_messages(file):
        message.field.sort(key=lambda field: field.number)
        _drop_defaults([*message.field, *message.extension])
        _sort_reserved([message, *message.enum_type])
        _sort_oneofs(message)
        _sort_entries(message)
    return file.SerializeToString(deterministic=True)


def _drop_defaults(fields: Iterable[Any]) -> None:
    for field in fields:
        if field.json_name == default_json_name(field.name):
            field.ClearField("json_name")
        _drop_empty_options([field])


def _drop_empty_options(elements: Iterable[Any]) -> None:
    for element in elements:
        if not element.options.ByteSize():
            element.ClearField("options")


def _sort_reserved(elements: Iterable[Any]) -> None:
    for element in elements:
        element.reserved_range.sort(key=lambda each: each.start)
        element.reserved_name.sort()


def _sort_oneofs(message: DescriptorProto) -> None:
    """Order them by their first fields. Those of `optional` fields come last."""
    members = [field for field in message.field if field.HasField("oneof_index")]
    used = dict.fromkeys(field.oneof_index for field in sorted(members, key=lambda field: field.proto3_optional))
    positions = {old: new for new, old in enumerate(used)}
    names = {message.oneof_decl[old].name: new for old, new in positions.items()}
    message.oneof_decl.sort(key=lambda oneof: names.get(oneof.name, len(names)))
    for field in members:
        field.oneof_index = positions[field.oneof_index]


def _sort_entries(message: DescriptorProto) -> None:
    """Order the entries of maps by their fields. Other nested messages keep their positions."""
    entries = [nested for nested in message.nested_type if nested.options.map_entry]
    numbers = {field.type_name.rpartition(".")[2]: field.number for field in message.field}
    ordered = [entry.SerializeToString() for entry in sorted(entries, key=lambda entry: numbers.get(entry.name, 0))]
    for entry, serialized in zip(entries, ordered, strict=True):
        entry.ParseFromString(serialized)
