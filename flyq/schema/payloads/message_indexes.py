"""A Protobuf payload begins with its *message indexes*: the path to its type among the file's nested messages."""

from __future__ import annotations

from collections.abc import Iterator
from io import BytesIO
from typing import Any

from fastavro import schemaless_reader, schemaless_writer
from google.protobuf import descriptor_pb2

_MAX_NESTING = 100


class MessageIndexes:
    """Reads and writes the message indexes of one Protobuf schema.

    Attributes:
        types: The descriptors of its messages by their full names, in the file's order.
    """

    def __init__(self, schema: Any) -> None:
        file = schema.file
        # `message_types_by_name` does not promise the order of the file.
        declared = descriptor_pb2.FileDescriptorProto.FromString(file.serialized_pb).message_type
        self._by_path = dict(_message_types(declared, file.message_types_by_name, ()))
        self._prefixes = {kind.full_name: _write_indexes(path) for path, kind in self._by_path.items()}
        self.types: dict[str, Any] = {kind.full_name: kind for kind in self._by_path.values()}

    def split(self, payload: bytes) -> tuple[Any, bytes]:
        """Return the descriptor of the payload's type, and the message's bytes. Raises `ValueError`."""
        path, size = ((0,), 1) if payload[:1] == b"\0" else _read_indexes(payload)
        if path not in self._by_path:
            raise ValueError(f"the schema has no message with the indexes {list(path)}")
        return self._by_path[path], payload[size:]

    def prefix(self, full_name: str) -> bytes:
        """Return the bytes that precede a message of this type. Raises `TypeError`."""
        if (prefix := self._prefixes.get(full_name)) is None:
            raise TypeError(f"the schema has no message {full_name}")
        return prefix


def _message_types(declared: Any, by_name: Any, parent: tuple[int, ...]) -> Iterator[tuple[tuple[int, ...], Any]]:
    for index, each in enumerate(declared):
        if not each.options.map_entry:  # protoc adds such a message for each map, and Confluent counts it
            kind, path = by_name[each.name], (*parent, index)
            yield path, kind
            yield from _message_types(each.nested_type, kind.nested_types_by_name, path)


# The indexes and their number are zigzag varints, like Avro's integers.


def _read_indexes(payload: bytes) -> tuple[tuple[int, ...], int]:
    stream = BytesIO(payload)
    count: Any = schemaless_reader(stream, "int")
    if not 0 < count <= _MAX_NESTING:
        raise ValueError("the payload does not begin with Protobuf message indexes")
    path: tuple[Any, ...] = tuple(schemaless_reader(stream, "int") for _ in range(count))
    return path, stream.tell()


def _write_indexes(path: tuple[int, ...]) -> bytes:
    stream = BytesIO()
    for number in (0,) if path == (0,) else (len(path), *path):
        schemaless_writer(stream, "int", number)
    return stream.getvalue()
