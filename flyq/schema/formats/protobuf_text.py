"""Prints a Protobuf descriptor as `.proto` text, which people and JavaScript clients need. No library does that."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

from google.protobuf import message_factory, text_encoding, text_format
from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    Edition,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    ServiceDescriptorProto,
)

_Field = FieldDescriptorProto


def default_json_name(name: str) -> str:
    """Return the name that a field has in JSON unless it sets `json_name`."""
    return re.sub(r"_+(.?)", lambda match: match[1].upper(), name)


def print_file(file: FileDescriptor) -> str:
    """Return the text of a file. Rare features are wrong, so compile the result to check it."""
    return "\n".join(_Printer(file).lines()) + "\n"


def _quoted(text: str) -> str:
    return f'"{text_encoding.CEscape(text.encode(), as_utf8=True)}"'


def _block(heading: str, lines: Iterable[str]) -> Iterator[str]:
    yield f"{heading} {{"
    yield from (f"  {line}" for line in lines)
    yield "}"


def _range(first: int, last: int) -> str:
    return str(first) if first == last else f"{first} to {last}"


class _Printer:
    def __init__(self, file: FileDescriptor) -> None:
        self._pool = file.pool
        self._file = FileDescriptorProto.FromString(file.serialized_pb)

    def lines(self) -> Iterator[str]:
        file = self._file
        if file.syntax == "editions":
            yield f'edition = "{Edition.Name(file.edition).removeprefix("EDITION_")}";'
        else:
            yield f'syntax = "{file.syntax or "proto2"}";'
        if file.package:
            yield f"package {file.package};"
        for position, name in enumerate(file.dependency):
            yield f"import {'public ' if position in file.public_dependency else ''}{_quoted(name)};"
        yield from self._option_lines(file.options)
        for blocks in (
            map(self._message, file.message_type),
            map(self._enum, file.enum_type),
            map(self._extension, file.extension),
            map(self._service, file.service),
        ):
            for block in blocks:
                yield ""
                yield from block

    def _message(self, message: DescriptorProto) -> Iterator[str]:
        return _block(f"message {message.name}", self._members(message))

    def _members(self, message: DescriptorProto) -> Iterator[str]:
        yield from self._option_lines(message.options)
        # A map declares a nested type, and records identify nested types by their position.
        unprinted = list(message.nested_type)
        entries = {nested.name: nested for nested in unprinted if nested.options.map_entry}
        oneofs: set[int] = set()
        for field in message.field:
            repeated = field.label == _Field.LABEL_REPEATED
            if repeated and (entry := entries.pop(field.type_name.rpartition(".")[2], None)) is not None:
                while entry in unprinted and (nested := unprinted.pop(0)) != entry:
                    yield from self._message(nested)
                key, value = map(self._type, entry.field)
                yield self._field(field, f"map<{key}, {value}>")
            elif not field.HasField("oneof_index") or field.proto3_optional:
                yield self._field(field, self._label(field) + self._type(field))
            elif field.oneof_index not in oneofs:
                oneofs.add(field.oneof_index)
                yield from self._oneof(message, field.oneof_index)
        for blocks in (
            map(self._message, unprinted),
            map(self._enum, message.enum_type),
            map(self._extension, message.extension),
        ):
            for block in blocks:
                yield from block
        yield from (f"extensions {_range(each.start, each.end - 1)};" for each in message.extension_range)
        yield from (f"reserved {_range(each.start, each.end - 1)};" for each in message.reserved_range)
        yield from self._reserved_names(message.reserved_name)

    def _oneof(self, message: DescriptorProto, index: int) -> Iterator[str]:
        oneof = message.oneof_decl[index]
        fields = [each for each in message.field if each.HasField("oneof_index") and each.oneof_index == index]
        lines = [self._field(field, self._type(field)) for field in fields]
        return _block(f"oneof {oneof.name}", [*self._option_lines(oneof.options), *lines])

    def _label(self, field: FieldDescriptorProto) -> str:
        if field.label == _Field.LABEL_OPTIONAL and self._file.syntax not in ("", "proto2"):
            return "optional " if field.proto3_optional else ""
        return _Field.Label.Name(field.label).removeprefix("LABEL_").lower() + " "

    @staticmethod
    def _type(field: FieldDescriptorProto) -> str:
        return field.type_name or _Field.Type.Name(field.type).removeprefix("TYPE_").lower()

    def _field(self, field: FieldDescriptorProto, type_: str) -> str:
        options = self._options(field.options)
        if field.json_name and field.json_name != default_json_name(field.name):
            options.insert(0, f"json_name = {_quoted(field.json_name)}")
        if field.HasField("default_value"):
            value = field.default_value  # bytes are escaped already
            literals = {_Field.TYPE_STRING: _quoted(value), _Field.TYPE_BYTES: f'"{value}"'}
            options.insert(0, f"default = {literals.get(field.type, value)}")
        return f"{type_} {field.name} = {field.number}{self._brackets(options)};"

    def _extension(self, field: FieldDescriptorProto) -> Iterator[str]:
        return _block(f"extend {field.extendee}", [self._field(field, self._label(field) + self._type(field))])

    def _enum(self, enum: EnumDescriptorProto) -> Iterator[str]:
        lines = self._option_lines(enum.options)
        lines += [f"{each.name} = {each.number}{self._brackets(self._options(each.options))};" for each in enum.value]
        lines += [f"reserved {_range(each.start, each.end)};" for each in enum.reserved_range]
        return _block(f"enum {enum.name}", lines + self._reserved_names(enum.reserved_name))

    def _service(self, service: ServiceDescriptorProto) -> Iterator[str]:
        lines = self._option_lines(service.options)
        for method in service.method:
            request = ("stream " if method.client_streaming else "") + method.input_type
            response = ("stream " if method.server_streaming else "") + method.output_type
            heading = f"rpc {method.name}({request}) returns ({response})"
            has_body = method.HasField("options")
            lines += _block(heading, self._option_lines(method.options)) if has_body else [f"{heading};"]
        return _block(f"service {service.name}", lines)

    def _reserved_names(self, names: Iterable[str]) -> list[str]:
        return [f"reserved {name if self._file.syntax == 'editions' else _quoted(name)};" for name in names]

    @staticmethod
    def _brackets(options: list[str]) -> str:
        return f" [{', '.join(options)}]" if options else ""

    def _option_lines(self, options: Any) -> list[str]:
        return [f"option {option};" for option in self._options(options)]

    def _options(self, options: Any) -> list[str]:
        try:
            # Only the schema's own pool knows its custom options.
            own_class = message_factory.GetMessageClass(self._pool.FindMessageTypeByName(options.DESCRIPTOR.full_name))
            options = own_class.FromString(options.SerializeToString())
        except KeyError:
            pass
        result = []
        for field, values in options.ListFields():
            name = f"({field.full_name})" if field.is_extension else field.name
            result += [f"{name} = {_option_value(field, each)}" for each in (values if field.is_repeated else [values])]
        return result


def _option_value(field: Any, value: Any) -> str:
    output = text_format.TextWriter(as_utf8=True)
    text_format.PrintFieldValue(field, value, output, as_utf8=True, as_one_line=True)
    return str(output.getvalue())
