"""Fills a message from the data that `protobuf_reading` returns.

The library's parser takes bytes for base64, skips what is not base64, and rounds an integer that has an exponent.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal
from numbers import Integral
from typing import Any

from google.protobuf.descriptor import FieldDescriptor

from flyq.schema.payloads import protobuf_types as types
from flyq.schema.values import BAD_VALUE, Form, Mismatch, expected, from_base64, to_float, within

MAX_NESTING = 100
"""Parsers read no more levels. A map's entry counts as one."""
TOO_DEEP = f"the message is nested more than {MAX_NESTING} levels deep"
_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_MAX_INTEGER_DIGITS = 20
_VALUE_KINDS = (
    (type(None), "null_value"),
    (bool, "bool_value"),
    (str, "string_value"),
    (Mapping, "struct_value"),
    (list | tuple, "list_value"),
    (object, "number_value"),
)


def fill(message: Any, data: Any, form: Form, depth: int = 0) -> None:
    """Raises one of `BAD_VALUE`, which names the field."""
    if depth > MAX_NESTING:
        raise Mismatch(TOO_DEEP)
    kind = message.DESCRIPTOR
    if (name := kind.full_name) not in types.SPECIAL_TYPES:
        _fill_fields(message, data, form, depth)
    elif name == types.ANY:
        _fill_any(message, data, form, depth)
    elif name in types.TEXT_TYPES:
        if not isinstance(data, str):
            raise expected(f"the text of a {kind.name}", data)
        message.FromJsonString(data)
    elif name == types.VALUE:
        field = next(field for classes, field in _VALUE_KINDS if isinstance(data, classes))
        _set(message, kind.fields_by_name[field], data, form, depth)
        if field == "number_value" and isinstance(data, int) and message.number_value != data:
            raise Mismatch("a Value holds a double, which would round the integer")
    else:
        _set(message, kind.fields_by_name[types.SOLE_FIELDS[name]], data, form, depth)


def _fill_fields(message: Any, data: Any, form: Form, depth: int) -> None:
    if not isinstance(data, Mapping):
        raise expected("an object with the message's fields", data)
    given: dict[Any, str] = {}
    for name, value in data.items():
        try:
            field = _find_field(message.DESCRIPTOR, name)
            if value is not None or _holds_null(field):
                if (other := given.setdefault(field.containing_oneof or field, name)) != name:
                    raise Mismatch(f"it cannot be given together with {other}")
                _set(message, field, value, form, depth)
        except BAD_VALUE as error:
            raise within(name, error) from None


def _find_field(kind: Any, name: Any) -> Any:
    if (field := kind.fields_by_name.get(name)) is not None:
        return field
    for field in kind.fields:
        if field.json_name == name:
            return field
    for field in kind.file.pool.FindAllExtensions(kind):
        if f"[{field.full_name}]" == name:
            return field
    raise Mismatch(f"the message {kind.full_name} has no such field")


def _holds_null(field: Any) -> bool:
    kind = field.message_type or field.enum_type
    return kind is not None and kind.full_name in (types.VALUE, types.NULL) and not field.is_repeated


def _set(message: Any, field: Any, value: Any, form: Form, depth: int) -> None:
    if not field.is_repeated and field.message_type is None:
        if field.is_extension:
            message.Extensions[field] = _scalar(field, value, form)
        else:
            setattr(message, field.name, _scalar(field, value, form))
        return
    target = message.Extensions[field] if field.is_extension else getattr(message, field.name)
    if not field.is_repeated:
        target.SetInParent()
        fill(target, value, form, depth + 1)
    elif types.is_map(field):
        _fill_map(target, field.message_type.fields_by_name, value, form, depth + 1)
    else:
        _fill_list(target, field, value, form, depth)


def _fill_list(target: Any, field: Any, items: Any, form: Form, depth: int) -> None:
    if not isinstance(items, list | tuple):
        raise expected("a list", items)
    for number, item in enumerate(items):
        try:
            if field.message_type is None:
                target.append(_scalar(field, item, form))
            else:
                fill(target.add(), item, form, depth + 1)
        except BAD_VALUE as error:
            raise within(number, error) from None


def _fill_map(target: Any, fields: Any, items: Any, form: Form, depth: int) -> None:
    if not isinstance(items, Mapping):
        raise expected("a map", items)
    is_bool = fields["key"].type == FieldDescriptor.TYPE_BOOL
    for name, item in items.items():
        try:
            key = _scalar(fields["key"], {"true": True, "false": False}.get(name, name) if is_bool else name, form)
            if key in target:
                raise Mismatch("the map has this key twice")
            if fields["value"].message_type is None:
                target[key] = _scalar(fields["value"], item, form)
            else:
                fill(target[key], item, form, depth + 1)
        except BAD_VALUE as error:
            raise within(name, error) from None


def _fill_any(message: Any, data: Any, form: Form, depth: int) -> None:
    if isinstance(data, Mapping) and not data:
        return
    if not isinstance(data, Mapping) or not isinstance(type_url := data.get(types.TYPE_KEY), str):
        raise expected(f"an object with {types.TYPE_KEY}", data)
    message.type_url = type_url
    content = {name: value for name, value in data.items() if name != types.TYPE_KEY}
    if content.keys() == {types.PACKED_KEY}:
        _set(message, message.DESCRIPTOR.fields_by_name["value"], content[types.PACKED_KEY], form, depth)
        return
    if (packed := types.packed_message(message, type_url)) is None:
        raise Mismatch(f"the schema lacks the type {type_url[:100]}; give its bytes as {types.PACKED_KEY}")
    is_special = packed.DESCRIPTOR.full_name in types.SPECIAL_TYPES
    if is_special and content.keys() != {"value"}:
        raise Mismatch(f"an Any with a {packed.DESCRIPTOR.name} has only {types.TYPE_KEY} and value")
    fill(packed, content["value"] if is_special else content, form, depth + 1)
    message.value = packed.SerializeToString(deterministic=True)


def _scalar(field: Any, value: Any, form: Form) -> Any:
    match field.type:
        case FieldDescriptor.TYPE_STRING:
            return _instance(str, "a string", value)
        case FieldDescriptor.TYPE_BOOL:
            return _instance(bool, "a boolean", value)
        case FieldDescriptor.TYPE_BYTES:
            return from_base64(value) if form is Form.JSON else bytes(_instance(bytes | bytearray, "bytes", value))
        case FieldDescriptor.TYPE_DOUBLE | FieldDescriptor.TYPE_FLOAT:
            # The JSON mapping allows a number as text.
            return to_float(_unquoted(value), Form.JSON, is_single=field.type == FieldDescriptor.TYPE_FLOAT)
        case FieldDescriptor.TYPE_ENUM:
            return _enum_number(field.enum_type, value)
    return _integer(value)


def _instance(kind: Any, what: str, value: Any) -> Any:
    if not isinstance(value, kind):
        raise expected(what, value)
    return value


def _unquoted(value: Any) -> Any:
    return Decimal(value) if isinstance(value, str) and _NUMBER.fullmatch(value) else value


def _integer(value: Any) -> int:
    number = _unquoted(value)
    if not isinstance(number, bool) and isinstance(number, Integral):
        return int(number)
    if isinstance(number, float | Decimal):
        number = Decimal(number)
        if number.is_finite() and number.adjusted() < _MAX_INTEGER_DIGITS and number == int(number):
            return int(number)
    raise expected("an integer", value)


def _enum_number(enum: Any, value: Any) -> int:
    if value is None and enum.full_name == types.NULL:
        return 0
    if not isinstance(_unquoted(value), str):
        return _integer(value)
    if (found := enum.values_by_name.get(value)) is None:
        raise Mismatch(f"the enum {enum.full_name} has no value {value[:100]!r}")
    return int(found.number)
