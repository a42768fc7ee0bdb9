"""Compiles `.proto` text with the protoc in grpcio-tools. It sees only a temporary directory with the given files."""

from __future__ import annotations

import os
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from grpc_tools import _protoc_compiler, protoc

from flyq.host.filesystem import write_new
from flyq.host.temporary import UnflushedFileSystem, temporary_directory
from flyq.model.errors import InvalidSchema
from flyq.schema.formats.base import cause
from flyq.schema.formats.protobuf_identity import all_messages
from flyq.schema.formats.protobuf_imports import with_built_in_files
from flyq.schema.formats.protobuf_maps import with_entry_option

_ENTRY = "flyq-entry.proto"
_MAX_PATH_BYTES = 255
_ENTRY_MARK = "flyq_map_entry"
_MARKED_ENTRY = f"enum {_ENTRY_MARK} {{ {_ENTRY_MARK}_value = 0; }}"
"""Stands for `option map_entry = true`, which protoc refuses."""
_FILES = UnflushedFileSystem()


def compile_file(name: str, files: dict[str, str]) -> list[FileDescriptorProto]:
    """Return the descriptors of what the file `name` imports, and last its own. Raises `InvalidSchema`.

    `files` has the text of that file, and of those that it may import, by import path.
    """
    # protoc prints warnings about the file that it is given, such as for an unused import.
    entry = f'syntax = "proto3"; import public "{name}";'
    with temporary_directory("flyq-protoc-") as directory:
        sources, output = os.path.join(directory, "sources"), os.path.join(directory, "descriptors")
        for path, text in with_built_in_files({**files, _ENTRY: entry}).items():
            _write(sources, path, with_entry_option(text, _MARKED_ENTRY))
        try:
            # Unlike `protoc.main`, this returns the errors instead of printing them.
            _protoc_compiler.get_protos(_ENTRY.encode(), [os.fsencode(sources)])
        except _protoc_compiler.ProtocErrors as errors:
            reasons = "; ".join(each for each in map(_describe, errors.errors()) if not each.startswith(_ENTRY))
            raise InvalidSchema(f"the schema is not valid Protobuf: {cause(ValueError(reasons))}") from None
        if protoc.main(["protoc", f"-I{sources}", "--include_imports", f"--descriptor_set_out={output}", _ENTRY]):
            raise InvalidSchema("protoc could not compile the schema")
        descriptors = list(FileDescriptorSet.FromString(_FILES.read_bytes(output)).file)[:-1]
    for descriptor in descriptors:
        _restore_entries(descriptor)
    return descriptors


def _describe(error: Any) -> str:
    """The library counts lines and columns from 0, and uses the line -1 for a whole file."""
    name, message = (each.decode(errors="replace") for each in (error.filename, error.message))
    return f"{name}: {message}" if error.line < 0 else f"{name}:{error.line + 1}:{error.column + 1}: {message}"


def _restore_entries(file: FileDescriptorProto) -> None:
    if any(enum.name == _ENTRY_MARK for enum in file.enum_type):
        raise InvalidSchema("the schema is not valid Protobuf: map_entry is no option of a file")
    for message in all_messages(file):
        if any(enum.name == _ENTRY_MARK for enum in message.enum_type):
            fields = sorted((field.number, field.name) for field in message.field)
            if fields != [(1, "key"), (2, "value")] or message.nested_type or len(message.enum_type) > 1:
                raise InvalidSchema(f"the map entry {message.name[:200]} must have only key = 1 and value = 2")
            message.ClearField("enum_type")
            message.field.sort(key=lambda field: field.number)
            message.options.map_entry = True


def _write(directory: str, name: str, text: str) -> None:
    is_plain = name.isprintable() and not set(name) & set('"\\') and len(name.encode()) <= _MAX_PATH_BYTES
    if not is_plain or {"", ".", ".."} & set(name.split("/")):
        raise InvalidSchema(
            f"the reference {name[:200]!r} is not a relative import path of up to {_MAX_PATH_BYTES} bytes"
        )
    path = os.path.join(directory, name)
    try:
        _FILES.make_dirs(os.path.dirname(path))
        write_new(_FILES, path, text.encode())
    except (FileExistsError, IsADirectoryError, NotADirectoryError):
        raise InvalidSchema(f"the reference {name[:200]!r} is both a file and a directory") from None
