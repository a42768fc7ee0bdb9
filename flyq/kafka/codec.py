"""Encode and decode Kafka messages from their class definitions.

Fields are declared in wire order. Each has a default, which it takes in versions that lack it. `X | None` is nullable,
`Sequence[X]` is an array, and `V` restricts the versions. A codec is built when a version is first used.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from functools import cache
from types import NoneType
from typing import Annotated, Any, NamedTuple, TypeVar, cast, get_args, get_origin, get_type_hints

import msgspec

from flyq.host.filesystem import Buffer
from flyq.kafka.wire import Reader, pack_length, pack_string, pack_varint
from flyq.model.errors import MalformedFrame
from flyq.model.limits import MAX_KAFKA_ITEMS

Int8 = Annotated[int, "b"]
Int16 = Annotated[int, "h"]
UInt16 = Annotated[int, "H"]
Int32 = Annotated[int, "i"]
Int64 = Annotated[int, "q"]
Uuid = Annotated[bytes, "16s"]
NO_UUID = bytes(16)

_FORMATS = {bool: "?", float: "d"}


class Message(msgspec.Struct):
    """Base of Kafka requests, responses and their nested structures."""


M = TypeVar("M", bound=Message)


class V(NamedTuple):
    """A field's version range, from `first` to `last` inclusive.

    `nullable` is the first version in which the field may be null. `tag` is set for a tagged field.
    """

    first: int = 0
    last: int = 32_767
    nullable: int = 0
    tag: int | None = None


class Field(NamedTuple):
    """A field in one version. `kind` is a `struct` format, `str`, `bytes`, a message class or `[kind]`."""

    name: str
    kind: Any
    nullable: bool
    tag: int | None


class _Codec(NamedTuple):
    read: Callable[[Reader], Any]
    write: Callable[[Any], bytes]


def decode(kind: type[M], version: int, flexible: bool, data: Buffer, max_items: int = MAX_KAFKA_ITEMS) -> M:
    """Decode a message, ignoring unknown tags and trailing bytes.

    Raises:
        MalformedFrame: The data is not such a message.
        FrameTooLarge: The message has more than `max_items` array items.
    """
    reader = Reader(memoryview(data), flexible)
    reader.items = MAX_KAFKA_ITEMS - max_items
    return cast(M, _structure(kind, version, flexible).read(reader))


def encode(message: Message, version: int, flexible: bool) -> bytes:
    """Encode a message. None is written as an empty value in versions that do not allow null."""
    return _structure(type(message), version, flexible).write(message)


@cache
def fields(kind: type[Message], version: int) -> tuple[Field, ...]:
    """Return the fields that a message has in this version."""
    hints = get_type_hints(kind, include_extras=True)
    found = []
    for name in kind.__struct_fields__:
        hint = hints[name]
        versions = next((note for note in get_args(hint) if isinstance(note, V)), V())
        if versions.first <= version <= versions.last:
            base_type = get_args(hint)[0] if get_origin(hint) is Annotated else hint
            nullable = NoneType in get_args(base_type) and version >= versions.nullable
            found.append(Field(name, _kind(hint), nullable, versions.tag))
    return tuple(found)


def _kind(hint: Any) -> Any:
    arguments = get_args(hint)
    if not arguments:
        return _FORMATS.get(hint, hint)
    if get_origin(hint) in (Sequence, list):
        return [_kind(arguments[0])]
    return arguments[1] if isinstance(arguments[1], str) else _kind(arguments[0])


@cache
def _structure(kind: type[Message], version: int, flexible: bool) -> _Codec:
    codecs = [(field, _value(field.kind, field.nullable, version, flexible)) for field in fields(kind, version)]
    untagged = [(field.name, *codec) for field, codec in codecs if field.tag is None]
    tagged = sorted((field.tag, field.name, codec) for field, codec in codecs if field.tag is not None)
    defaults = kind()

    def read(reader: Reader) -> Message:
        values = {name: read_field(reader) for name, read_field, _ in untagged}
        if present := reader.tags():
            for tag, name, codec in tagged:
                if tag in present:
                    inner = Reader(present[tag], flexible)
                    # The count of array items is shared, because its limit applies to the whole request.
                    inner.items = reader.items
                    values[name] = codec.read(inner)
                    reader.items = inner.items
        return kind(**values)

    def write(message: Message) -> bytes:
        parts = [write_field(getattr(message, name)) for name, _, write_field in untagged]
        if flexible:
            tags = []
            for tag, name, codec in tagged:
                if (value := getattr(message, name)) != getattr(defaults, name):
                    data = codec.write(value)
                    tags.append(pack_varint(tag) + pack_varint(len(data)) + data)
            parts += pack_varint(len(tags)), *tags
        return b"".join(parts)

    return _Codec(read, write)


def _value(kind: Any, nullable: bool, version: int, flexible: bool) -> _Codec:
    if isinstance(kind, str):
        layout = struct.Struct(">" + kind)
        return _Codec(lambda reader: reader.unpack(layout)[0], layout.pack)
    empty: object
    if isinstance(kind, list):
        codec, empty = _array(_value(kind[0], False, version, flexible), flexible), ()
    elif kind is str:
        codec, empty = _Codec(Reader.string, lambda text: pack_string(text, flexible)), ""
    elif kind is bytes:
        codec, empty = _bytes(flexible), b""
    else:
        codec = _structure(kind, version, flexible)
        return _optional_structure(codec) if nullable else codec
    return codec if nullable else _required(codec, empty)


def _array(item: _Codec, flexible: bool) -> _Codec:
    def read(reader: Reader) -> list[Any] | None:
        count = reader.count()
        return None if count < 0 else [item.read(reader) for _ in range(count)]

    def write(items: Sequence[Any] | None) -> bytes:
        if items is None:
            return pack_length(-1, flexible)
        return b"".join([pack_length(len(items), flexible), *map(item.write, items)])

    return _Codec(read, write)


def _bytes(flexible: bool) -> _Codec:
    return _Codec(
        lambda reader: None if (size := reader.length()) < 0 else bytes(reader.take(size)),
        lambda data: pack_length(-1, flexible) if data is None else pack_length(len(data), flexible) + data,
    )


def _optional_structure(codec: _Codec) -> _Codec:
    return _Codec(
        lambda reader: None if reader.take(1)[0] > 127 else codec.read(reader),
        lambda message: b"\xff" if message is None else b"\1" + codec.write(message),
    )


def _required(codec: _Codec, empty: object) -> _Codec:
    def read(reader: Reader) -> Any:
        if (value := codec.read(reader)) is None:
            raise MalformedFrame("a required field is null")
        return value

    return _Codec(read, lambda value: codec.write(empty if value is None else value))
