"""A Protobuf payload begins with its *message indexes*: the path to its type among the file's nested messages."""

from __future__ import annotations

from io import BytesIO
from typing import Any

from fastavro import schemaless_reader, schemaless_writer

_MAX_NESTING = 100


class MessageIndexes:
    """Reads and writes the message indexes of one Protobuf schema.

    Attributes:
        types: The descriptors of its messages by their full names, in the file's order.
    """

    def __init__(self, schema: Any) -> None:
        find = schema.file.pool.FindMessageTypeByName
        self.types: dict[str, Any] = {name: find(name) for name in schema.paths.values()}
        # Indexes that name no message come from a writer that counts the entries of maps in the other way.
        self._by_path = {path: self.types[name] for path, name in (schema.other_paths | schema.paths).items()}
        self._prefixes = {name: _write_indexes(path) for path, name in schema.paths.items()}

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
