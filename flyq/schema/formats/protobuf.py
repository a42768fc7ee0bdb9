"""Protobuf schemas. Java and people register text, and Python a descriptor in base64; both are the same schema."""

from __future__ import annotations

import base64
import re
from functools import cache, cached_property
from typing import Self

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError

from flyq.model.errors import InvalidSchema
from flyq.schema.definition import Definition
from flyq.schema.formats import protobuf_changes, protobuf_maps
from flyq.schema.formats.base import ParsedSchema, cause, digest
from flyq.schema.formats.identity import with_variant
from flyq.schema.formats.protobuf_identity import all_messages, canonical, message_paths
from flyq.schema.formats.protobuf_imports import built_in_files
from flyq.schema.formats.protobuf_maps import Numbering
from flyq.schema.formats.protobuf_source import without_custom_options
from flyq.schema.formats.protobuf_text import print_file
from flyq.schema.formats.protoc import compile_file

_OWN_NAME = "(schema)"
_BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")  # text always has a space or a semicolon
_LONE_RETURN = re.compile(r"\r(?!\n)")  # protoc would continue a comment past it


class ProtobufSchema(ParsedSchema):
    """A Protobuf schema.

    Attributes:
        file: Its descriptor, in a pool of its own.
        paths: The full name of each message by the message indexes that writers use, in the file's order.
        other_paths: The same in the other `Numbering`. It differs only if a map precedes a nested message.
    """

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        imports = [(name, text) for name, text in definition.imports if name not in built_in_files()]
        sources = {name: _LONE_RETURN.sub("\n", text) for name, text in (*imports, (_OWN_NAME, definition.text))}
        self._source = source = sources[_OWN_NAME]
        self._fault = ""
        try:
            self._compile(sources)
        except InvalidSchema as error:
            self._fault = error.message
            self._compile_without_options(sources)
        self._is_generated = bool(_BASE64.fullmatch(source)) or protobuf_maps.has_entries(source)
        implied = Numbering.COUNTED if self._is_generated else Numbering.SKIPPED
        self._numbering = protobuf_maps.stated_numbering(source) or implied
        descriptor = FileDescriptorProto.FromString(self.file.serialized_pb)
        self.paths = message_paths(descriptor, count_entries=self._numbering is not Numbering.SKIPPED)
        self.other_paths = message_paths(descriptor, count_entries=self._numbering is Numbering.SKIPPED)

    def _compile(self, sources: dict[str, str]) -> None:
        self._sources = sources
        self._pool = DescriptorPool()
        self._files: dict[str, FileDescriptor] = {}
        self.file = self._load(_OWN_NAME)

    def _compile_without_options(self, sources: dict[str, str]) -> None:
        """Confluent's registry does not resolve options, so it stores schemas that lack their definitions."""
        available = sources.keys() | built_in_files().keys()
        reduced = {name: without_custom_options(text, available) for name, text in sources.items()}
        if reduced == sources:
            raise InvalidSchema(self._fault) from None
        try:
            self._compile(reduced)
        except InvalidSchema:
            raise InvalidSchema(self._fault) from None

    @cached_property
    def identity(self) -> str:
        used: dict[str, str] = {}
        files = [self.file]
        while files:
            file = files.pop()
            if file.name in self._sources and file.name not in used:
                used[file.name] = canonical(file.serialized_pb).hex()
                files += file.dependencies
        if self._fault:  # the descriptors lack the options
            used["(texts)"] = digest(self._source, self._definition.imports)
        identity = digest("protobuf", used)
        if self.paths == self.other_paths:
            return identity
        is_ambiguous = any(self.other_paths.get(path, name) != name for path, name in self.paths.items())
        return with_variant(identity, self._numbering.name, is_ambiguous=is_ambiguous)

    @cached_property
    def text(self) -> str:
        if not self._is_generated:
            return self._source
        printed = print_file(self.file)
        if self.paths != self.other_paths and self._numbering is not Numbering.SKIPPED:
            printed = protobuf_maps.with_numbering(printed, self._numbering)
        try:
            same = ProtobufSchema(Definition(self._definition.type, printed, self._definition.imports)).identity
        except InvalidSchema:
            return self._source
        return printed if same == self.identity else self._source  # the printer omits rare features, such as groups

    @property
    def serialized(self) -> str:
        descriptor = FileDescriptorProto.FromString(self.file.serialized_pb)
        descriptor.name = "default"
        if self._numbering is Numbering.SKIPPED:  # a descriptor's readers count entries
            for message in all_messages(descriptor):
                message.nested_type.sort(key=lambda nested: nested.options.map_entry)
        return base64.b64encode(descriptor.SerializeToString()).decode()

    def check_new(self) -> None:
        if self._fault:
            raise InvalidSchema(self._fault)
        if protobuf_maps.has_entries(self._source) and protobuf_maps.has_shifting_map(self._source):
            raise InvalidSchema("the schema has both map<K, V> and the option map_entry; write all maps in one way")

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
