"""Converts a message to Protobuf's JSON mapping, with the declared field names and default values.

The library's converter gives Python base64 for bytes, and fails on an unknown `Any` or a time after 9999.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError

from flyq.schema.payloads import protobuf_types as types
from flyq.schema.values import Form, float_for_json, shortest_single, to_base64


def to_data(message: Any, form: Form) -> Any:
    name = message.DESCRIPTOR.full_name
    if name not in types.SPECIAL_TYPES:
        return _fields(message, form)
    if name == types.ANY:
        return _any(message, form)
    if name in types.TEXT_TYPES:
        with suppress(ValueError, OverflowError):
            return message.ToJsonString()
        return _fields(message, form)
    field_name = message.WhichOneof("kind") if name == types.VALUE else types.SOLE_FIELDS[name]
    if field_name is None:
        return None
    return _field(message.DESCRIPTOR.fields_by_name[field_name], getattr(message, field_name), form)


def _fields(message: Any, form: Form) -> dict[str, Any]:
    data = {
        f"[{field.full_name}]" if field.is_extension else field.name: _field(field, value, form)
        for field, value in message.ListFields()
    }
    for field in message.DESCRIPTOR.fields:
        if field.name not in data and not field.has_presence:
            data[field.name] = _field(field, () if field.is_repeated else field.default_value, form)
    return data


def _field(field: Any, value: Any, form: Form) -> Any:
    if not field.is_repeated:
        return _item(field, value, form)
    if types.is_map(field):
        inner = field.message_type.fields_by_name["value"]
        # The library's order differs between processes.
        return {_key(key): _item(inner, value[key], form) for key in sorted(value)}
    return [_item(field, item, form) for item in value]


def _key(key: Any) -> str:
    return str(key).lower() if type(key) is bool else str(key)


def _item(field: Any, value: Any, form: Form) -> Any:
    kind = type(value)
    if kind is str or kind is bool:
        return value
    if kind is int:
        if (enum := field.enum_type) is not None:
            found = enum.values_by_number.get(value)
            return None if enum.full_name == types.NULL else value if found is None else found.name
        return str(value) if float(value) != value and form.is_json else value
    if kind is float:
        number = shortest_single(value) if field.type == FieldDescriptor.TYPE_FLOAT else value
        return float_for_json(number) if form.is_json else number
    if kind is bytes:
        if field.type == FieldDescriptor.TYPE_STRING:  # proto2 does not require UTF-8
            return value.decode(errors="backslashreplace")
        return to_base64(value) if form.is_json else value
    return to_data(value, form)


def _any(message: Any, form: Form) -> dict[str, Any]:
    if not message.ListFields():
        return {}
    if (packed := types.packed_message(message, message.type_url)) is not None:
        with suppress(DecodeError):
            packed.ParseFromString(message.value)
            data = to_data(packed, form)
            is_special = packed.DESCRIPTOR.full_name in types.SPECIAL_TYPES
            return {types.TYPE_KEY: message.type_url} | ({"value": data} if is_special else data)
    value = to_base64(message.value) if form.is_json else message.value
    return {types.TYPE_KEY: message.type_url, types.PACKED_KEY: value}
