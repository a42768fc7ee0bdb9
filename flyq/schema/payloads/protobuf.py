"""Protobuf payloads: message indexes, and then one message."""

from __future__ import annotations

from copy import copy
from functools import cache
from typing import Any, Self

from google.protobuf import json_format, message_factory
from google.protobuf.message import Message

from flyq.model.errors import UsageError
from flyq.schema.payloads.base import Payloads
from flyq.schema.payloads.message_indexes import MessageIndexes

_MAX_FIELD_SLOTS = 2**26
"""Two bytes can stand for a message with any number of fields, for which the library allocates memory."""
_MAX_DEFAULT_FIELDS = 2**21


class ProtobufPayloads(Payloads):
    """A dict is written as the file's first message, unless `of_message` chooses another."""

    def __init__(self, schema: Any) -> None:
        self.file = file = schema.file
        self._indexes = MessageIndexes(schema)
        self._class_of = cache(message_factory.GetMessageClass)
        self._dict_type = next(iter(self._indexes.types.values()), None)
        self._widest = _most_fields(file)

    def split(self, payload: bytes) -> tuple[Any, bytes]:
        """Return the descriptor of the payload's type, and the message's bytes."""
        return self._indexes.split(payload)

    def decode(self, payload: bytes) -> Any:
        kind, body = self.split(payload)
        return self._class_of(kind).FromString(body)

    def encode(self, value: Any) -> bytes:
        if not isinstance(value, Message):
            if not isinstance(value, dict):
                raise TypeError(f"expected an object with the message's fields, not {type(value).__name__}")
            if self._dict_type is None:
                raise ValueError("the schema has no message")
            empty = self._class_of(self._dict_type)()
            value = json_format.ParseDict(value, empty, descriptor_pool=self.file.pool)
        indexes = self._indexes.prefix(value.DESCRIPTOR.full_name)
        # Equal keys must have equal bytes.
        return indexes + bytes(value.SerializeToString(deterministic=True))

    def of_message(self, name: str) -> Self:
        """Return a copy that writes dicts as the message with this name. Raises `UsageError`."""
        for kind in self._indexes.types.values():
            if name in (kind.full_name, kind.full_name.removeprefix(f"{self.file.package}.")):
                chosen = copy(self)
                chosen._dict_type = kind
                return chosen
        raise UsageError(f"the schema has no message {name}; it has {', '.join(list(self._indexes.types)[:20])}")

    def to_dict(self, message: Message) -> Any:
        """Use Protobuf's JSON form, but with the schema's field names, default values and unquoted integers."""
        return json_format.MessageToDict(
            message,
            always_print_fields_with_no_presence=True,
            preserving_proto_field_name=True,
            descriptor_pool=self.file.pool,
            unquote_int64_if_possible=True,
        )

    def _to_json(self, payload: bytes) -> Any:
        slots = len(payload) * self._widest
        if slots <= _MAX_FIELD_SLOTS:
            message = self.decode(payload)
            if slots <= _MAX_DEFAULT_FIELDS or _count_fields(message) <= _MAX_DEFAULT_FIELDS:
                return self.to_dict(message)
        raise ValueError(f"{len(payload)} bytes are too many for messages with up to {self._widest} fields")

    def _from_json(self, document: Any) -> bytes:
        return self.encode(document)


def _most_fields(file: Any) -> int:
    """Return the number of fields in the widest message that the file's messages can contain."""
    seen, pending = set(), list(file.message_types_by_name.values())
    while pending:
        if (kind := pending.pop()) not in seen:
            seen.add(kind)
            pending += [*kind.nested_types, *(field.message_type for field in kind.fields if field.message_type)]
    return max((len(kind.fields) for kind in seen), default=0)


def _count_fields(message: Any) -> int:
    count = len(message.DESCRIPTOR.fields)
    for field, value in message.ListFields():
        if field.message_type is not None:
            items = [value] if isinstance(value, Message) else value.values() if hasattr(value, "values") else value
            count += sum(_count_fields(item) for item in items if isinstance(item, Message))
    return count
