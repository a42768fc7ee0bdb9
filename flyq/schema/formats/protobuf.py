"""Protobuf schemas. Java and people register text, and Python a descriptor in base64; both are the same schema."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable
from functools import cache, cached_property
from typing import Self

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError

from flyq.model.errors import InvalidSchema
from flyq.schema.definition import Definition
from flyq.schema.formats import protobuf_changes
from flyq.schema.formats.base import ParsedSchema, cause, digest
from flyq.schema.formats.protobuf_imports import built_in_files
from flyq.schema.formats.protobuf_text import default_json_name, print_file
from flyq.schema.formats.protoc import compile_file

_OWN_NAME = "(schema)"
_BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")  # text always has a space or a semicolon
_LONE_RETURN = re.compile(r"\r(?!\n)")  # protoc would continue a comment past it


class ProtobufSchema(ParsedSchema):
    """A Protobuf schema.

    Attributes:
        file: Its descriptor, in a pool of its own.
    """

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        imports = [(name, text) for name, text in definition.imports if name not in built_in_files()]
        self._sources = {name: _LONE_RETURN.sub("\n", text) for name, text in (*imports, (_OWN_NAME, definition.text))}
        self._pool = DescriptorPool()
        self._files: dict[str, FileDescriptor] = {}
        self.file = self._load(_OWN_NAME)

    @cached_property
    def identity(self) -> str:
        used: dict[str, str] = {}
        files = [self.file]
        while files:
            file = files.pop()
            if file.name in self._sources and file.name not in used:
                used[file.name] = _canonical(file).hex()
                files += file.dependencies
        return digest("protobuf", used)

    @cached_property
    def text(self) -> str:
        source = self._sources[_OWN_NAME]
        if not _BASE64.fullmatch(source):
            return source
        printed = print_file(self.file)
        try:
            same = ProtobufSchema(Definition(self._definition.type, printed, self._definition.imports)).identity
        except InvalidSchema:
            return source
        return printed if same == self.identity else source  # the printer omits rare features, such as groups

    @property
    def serialized(self) -> str:
        descriptor = FileDescriptorProto.FromString(self.file.serialized_pb)
        descriptor.name = "default"
        return base64.b64encode(descriptor.SerializeToString()).decode()

    def problems_reading(self, writer: Self) -> list[str]:
        return protobuf_changes.problems(self.file, writer.file)

    def _load(self, name: str) -> FileDescriptor:
        if name not in self._files:
            for descriptor in self._descriptors(name):
                self._add(descriptor)
        return self._files[name]

    def _descriptors(self, name: str) -> list[FileDescriptorProto]:
        """Return the descriptor of a file, after those of its imports that are not loaded yet."""
        if name not in self._sources:
            if name not in built_in_files():
                raise InvalidSchema(f"the schema imports {name[:200]!r}, which is not among its references")
            return _compile_built_in(name)
        if not _BASE64.fullmatch(self._sources[name]):
            return compile_file(name, self._texts(name))
        try:
            descriptor = FileDescriptorProto.FromString(base64.b64decode(self._sources[name]))
        except (ValueError, DecodeError):
            raise InvalidSchema("the schema is neither Protobuf text nor a file descriptor in base64") from None
        descriptor.name = name
        for dependency in descriptor.dependency:
            self._load(dependency)
        return [descriptor]

    def _texts(self, name: str) -> dict[str, str]:
        """Return the text of a file and of those that it may import, which precede it."""
        texts = {}
        for other, source in self._sources.items():
            texts[other] = print_file(self._load(other)) if _BASE64.fullmatch(source) else source
            if other == name:
                break
        return texts

    def _add(self, descriptor: FileDescriptorProto) -> None:
        if descriptor.name not in self._files:
            try:
                self._pool.Add(descriptor)
            except TypeError as error:
                raise InvalidSchema(f"the schema is not valid Protobuf: {cause(error)}") from None
            self._files[descriptor.name] = self._pool.FindFileByName(descriptor.name)


@cache
def _compile_built_in(name: str) -> list[FileDescriptorProto]:
    return compile_file(name, {})


def _canonical(file: FileDescriptor) -> bytes:
    """Return a descriptor without what differs between protoc, generated code and reformatted text."""
    descriptor = FileDescriptorProto.FromString(file.serialized_pb)
    descriptor.ClearField("source_code_info")
    if not descriptor.public_dependency and not descriptor.weak_dependency:  # these are positions
        descriptor.dependency.sort()
    _drop_default_json_names(descriptor.extension)
    messages: list[DescriptorProto] = list(descriptor.message_type)
    while messages:
        message = messages.pop()
        message.field.sort(key=lambda field: field.number)
        _drop_default_json_names([*message.field, *message.extension])
        messages += message.nested_type
    return descriptor.SerializeToString(deterministic=True)


def _drop_default_json_names(fields: Iterable[FieldDescriptorProto]) -> None:
    for field in fields:
        if field.json_name == default_json_name(field.name):
            field.ClearField("json_name")
