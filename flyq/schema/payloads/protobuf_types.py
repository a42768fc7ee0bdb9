"""The Protobuf types that have a JSON form of their own."""

from __future__ import annotations

from typing import Any

from google.protobuf import message_factory

TYPE_KEY = "@type"
PACKED_KEY = "@value"
"""Holds the bytes of an `Any` whose type the schema lacks."""

ANY, VALUE, STRUCT, LIST, NULL = (
    f"google.protobuf.{name}" for name in ("Any", "Value", "Struct", "ListValue", "NullValue")
)
TEXT_TYPES = frozenset(f"google.protobuf.{name}" for name in ("Timestamp", "Duration", "FieldMask"))
_WRAPPED = ("Double", "Float", "Int64", "UInt64", "Int32", "UInt32", "Bool", "String", "Bytes")
SOLE_FIELDS = {f"google.protobuf.{name}Value": "value" for name in _WRAPPED} | {STRUCT: "fields", LIST: "values"}
"""The types that have the form of their only field."""
SPECIAL_TYPES = frozenset((ANY, VALUE, *TEXT_TYPES, *SOLE_FIELDS))


def is_map(field: Any) -> bool:
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def packed_message(holder: Any, type_url: str) -> Any:
    """Return an empty message of the type that an `Any` names, or None if its schema lacks that."""
    try:
        kind = holder.DESCRIPTOR.file.pool.FindMessageTypeByName(type_url.rpartition("/")[2])
    except KeyError:
        return None
    return message_factory.GetMessageClass(kind)()
