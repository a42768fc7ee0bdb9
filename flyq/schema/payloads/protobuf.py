"""Protobuf payloads: message indexes, and then one message."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from functools import cache
from typing import Any, Self

from google.protobuf import message_factory
from google.protobuf.message import DecodeError, Message

from flyq.model.errors import UsageError
from flyq.schema.payloads.base import MAX_TEXT_SIZE, Payloads, check_text_size
from flyq.schema.payloads.message_indexes import MessageIndexes
from flyq.schema.payloads.protobuf_reading import to_data
from flyq.schema.payloads.protobuf_types import SPECIAL_TYPES, TYPE_KEY
from flyq.schema.payloads.protobuf_writing import MAX_NESTING, TOO_DEEP, fill
from flyq.schema.values import Form, Mismatch, NamedDict, named_dict

_MAX_FIELD_SLOTS = 2**26
"""Two bytes can stand for a message with any number of fields, for which the library allocates memory."""
_MAX_DEFAULT_FIELDS = 2**21


class ProtobufPayloads(Payloads):
    """A dict is written as the file's first message, unless it was read as another or `of_message` chooses one.

    The JSON of any other message has its name as `@type`.
    """

    def __init__(self, schema: Any) -> None:
        self.file = file = schema.file
        self._indexes = MessageIndexes(schema)
        self._class_of = cache(message_factory.GetMessageClass)
        self._first = self._dict_type = next(iter(self._indexes.types.values()), None)
        reachable = _reachable_messages(file)
        self._widest = max((len(kind.fields) for kind in reachable), default=0)
        self._longest_name = _longest_name(reachable)

    @property
    def message_names(self) -> list[str]:
        return list(self._indexes.types)

    def split(self, payload: bytes) -> tuple[Any, bytes]:
        """Return the descriptor of the payload's type, and the message's bytes."""
        return self._indexes.split(payload)

    def decode(self, payload: bytes) -> Any:
        kind, body = self.split(payload)
        return self._class_of(kind).FromString(body)

    def encode(self, value: Any, form: Form = Form.PYTHON) -> bytes:
        message = value if isinstance(value, Message) else self._message(value, form)
        indexes = self._indexes.prefix(message.DESCRIPTOR.full_name)
        body = bytes(message.SerializeToString(deterministic=True))  # equal keys must have equal bytes
        if len(body) > 2 * MAX_NESTING:  # each level takes two bytes or more
            try:
                message.FromString(body)
            except DecodeError:
                raise Mismatch(TOO_DEEP) from None
        return indexes + body

    def _message(self, data: Any, form: Form) -> Any:
        kind = self._dict_type
        if isinstance(data, NamedDict):
            kind = self._indexes.types.get(data.names[0], kind)
        elif isinstance(data, Mapping) and TYPE_KEY in data:
            if (kind := self._indexes.types.get(name := str(data[TYPE_KEY]))) is None:
                raise Mismatch(f"{TYPE_KEY}: the schema has no message {name[:100]}")
            data = {key: item for key, item in data.items() if key != TYPE_KEY}
        if kind is None:
            raise ValueError("the schema has no message")
        fill(message := self._class_of(kind)(), data, form)
        return message

    def of_message(self, name: str) -> Self:
        """Return a copy that writes dicts as the message with this name. Raises `UsageError`."""
        for kind in self._indexes.types.values():
            if name in (kind.full_name, kind.full_name.removeprefix(f"{self.file.package}.")):
                chosen = copy(self)
                chosen._dict_type = kind
                return chosen
        raise UsageError(f"the schema has no message {name}; it has {', '.join(list(self._indexes.types)[:20])}")

    def to_dict(self, message: Any, form: Form = Form.PYTHON) -> Any:
        data, kind = to_data(message, form), message.DESCRIPTOR
        if kind is self._first or form is Form.SEARCH or kind.full_name in SPECIAL_TYPES:
            return data
        return {TYPE_KEY: kind.full_name} | data if form is Form.JSON else named_dict(data, (kind.full_name,))

    def _to_json(self, payload: bytes, form: Form) -> Any:
        slots = len(payload) * self._widest
        if slots <= _MAX_FIELD_SLOTS:
            message = self.decode(payload)
            if slots <= _MAX_DEFAULT_FIELDS or _count_fields(message) <= _MAX_DEFAULT_FIELDS:
                document = self.to_dict(message, form)
                if slots * 2 * self._longest_name > MAX_TEXT_SIZE:
                    check_text_size(document, payload)
                return document
        raise ValueError(f"{len(payload)} bytes are too many for messages with up to {self._widest} fields")

    def _from_json(self, document: Any) -> bytes:
        return self.encode(document, Form.JSON)


def _reachable_messages(file: Any) -> set[Any]:
    """Return the file's messages, and those that they can contain."""
    seen, pending = set(), list(file.message_types_by_name.values())
    while pending:
        if (kind := pending.pop()) not in seen:
            seen.add(kind)
            pending += [*kind.nested_types, *(field.message_type for field in kind.fields if field.message_type)]
    return seen


def _longest_name(messages: set[Any]) -> int:
    fields = [field for kind in messages for field in kind.fields]
    values = [value for enum in {field.enum_type for field in fields} if enum is not None for value in enum.values]
    return max((len(each.name) for each in (*fields, *values)), default=0)


def _count_fields(message: Any) -> int:
    count = len(message.DESCRIPTOR.fields)
    for field, value in message.ListFields():
        if field.message_type is not None:
            items = [value] if isinstance(value, Message) else value.values() if hasattr(value, "values") else value
            count += sum(_count_fields(item) for item in items if isinstance(item, Message))
    return count
