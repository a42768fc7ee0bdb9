"""Converts between payloads and an application's objects."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property, partial
from typing import Any
from uuid import UUID

import msgspec

from flyq.records.codec_checks import check_round_trip, pydantic_validator
from flyq.records.dropped_fields import DroppedFields
from flyq.records.scalars import plain_scalar
from flyq.schema import json_text, unions
from flyq.schema.definition import SchemaType
from flyq.schema.model_classes import core_nodes, has_name, is_pydantic_class, rival_classes
from flyq.schema.model_hints import hints_for
from flyq.schema.model_unions import ModelUnions
from flyq.schema.values import Form, Mismatch

Decode = Callable[[bytes], Any]
Encode = Callable[[Any], bytes]

_MASKED_SECRET = b"**********"
_AVRO_CLASSES = (bytes, bytearray, date, datetime, time, timedelta, Decimal, UUID)
"""These stay objects until the writer knows the type of their field."""
_LONG_NUMBER = re.compile(rb"[0-9.]{17}|[0-9][eE][-+]?[0-9]{3}")


class Plain:
    """Dicts, lists and scalars. `payloads` is the `Payloads` for `kind`, and `own` those of the codec's definition."""

    model: type | None = None
    """The class, if it would read a record of any name."""

    def decoder(self, kind: SchemaType, payloads: Any, own: Any) -> Decode:
        decode: Decode = payloads.decode
        if kind is SchemaType.PROTOBUF:
            return lambda payload: payloads.to_dict(decode(payload))
        if kind is SchemaType.AVRO:
            decode = payloads.decoder(payloads.reading(Form.PYTHON), _reader(payloads, own))
        return decode

    def encoder(self, kind: SchemaType, payloads: Any) -> Encode:
        encode: Encode = payloads.encoder(Form.PYTHON) if kind is SchemaType.AVRO else payloads.encode
        return encode


def _reader(payloads: Any, own: Any) -> Any:
    return own if type(own) is type(payloads) and own.parsed != payloads.parsed else None


class Messages(Plain):
    """Instances of a class that protoc has generated."""

    def __init__(self, model: Any) -> None:
        self._model = model

    def decoder(self, kind: SchemaType, payloads: Any, own: Any) -> Decode:
        name, parse = self._model.DESCRIPTOR.full_name, self._model.FromString

        def decode(payload: bytes) -> Any:
            if kind is not SchemaType.PROTOBUF:
                raise TypeError(f"expected a Protobuf message, but its schema is {kind.lower()}")
            written, body = payloads.split(payload)
            if written.full_name != name:  # Protobuf would read almost any message as any other
                raise TypeError(f"expected the message {name}, not {written.full_name}")
            return parse(body)

        return decode

    def encoder(self, kind: SchemaType, payloads: Any) -> Encode:
        return _only(self._model, payloads.encode)


class Models(Plain):
    """Instances of a pydantic model, a dataclass or a `msgspec.Struct`. The functions convert their JSON."""

    model: type

    def __init__(self, model: Any, to_json: Encode, from_json: Decode) -> None:
        self.model, self._to_json, self._from_json = model, to_json, from_json
        self._adapter: Any = None
        self._validate: Callable[[Any], Any] = partial(msgspec.convert, type=model, strict=False)
        if is_pydantic_class(model):
            from pydantic import TypeAdapter

            self._adapter = TypeAdapter(model)
            self._validate = _validator(self._adapter)

    @cached_property
    def _core_types(self) -> set[str]:
        """msgspec needs none of the checks that depend on this. It accepts only unions that it can tell apart."""
        return set() if self._adapter is None else {node["type"] for node in core_nodes(self._adapter.core_schema)}

    @cached_property
    def _unions(self) -> ModelUnions:
        return ModelUnions({"type": "any"} if self._adapter is None else self._adapter.core_schema)

    @cached_property
    def _rivals(self) -> dict[type, Callable[[Any], Any]]:
        if "union" not in self._core_types:
            return {}
        from pydantic import TypeAdapter

        return {kind: _validator(TypeAdapter(kind)) for kind in rival_classes(self._adapter.core_schema)}

    def decoder(self, kind: SchemaType, payloads: Any, own: Any) -> Decode:
        if kind is SchemaType.JSON:
            return self._from_exact_json if "decimal" in self._core_types else self._from_json
        if kind is SchemaType.PROTOBUF:
            return self._protobuf_decoder(payloads)
        hints, reader = hints_for(self.model, self._rivals), _reader(payloads, own)
        if reader is None:  # otherwise, the model does not get the writer's fields
            hints = hints._replace(members=self._unions.members_by_field())
        reading = payloads.reading(Form.MODEL, hints)
        decode, validate = payloads.decoder(reading, reader), self._validate
        if reading.has_names:
            fields = reading.fields_with_names() | (set() if reader is None else reader.types.renamed_fields())
            validate = partial(self._validate_names, unions.NameCheck(self._rivals, fields).check)
        return lambda payload: validate(decode(payload))

    def _from_exact_json(self, payload: bytes) -> Any:
        """pydantic parses a decimal's number as a float, but its string exactly."""
        return self._from_json(
            msgspec.json.encode(json_text.decode(payload)) if _LONG_NUMBER.search(payload) else payload
        )

    def _validate_names(self, check: Callable[[Any, Any], None], data: Any) -> Any:
        value = self._validate(data)
        try:
            check(data, value)
        except Mismatch:
            # Only now, because a model's own validators expect plain data.
            value = self._validate(unions.with_instances(data, self._rivals))
            check(data, value)
        return value

    def _own_messages(self, payloads: Any) -> list[str]:
        return [name for name in payloads.message_names if has_name(self.model, (name,))]

    def _protobuf_decoder(self, payloads: Any) -> Decode:
        own_messages = self._own_messages(payloads)

        def decode(payload: bytes) -> Any:
            message = payloads.decode(payload)
            if own_messages and (name := message.DESCRIPTOR.full_name) not in own_messages:
                raise Mismatch(unions.other_type(name, self.model))
            return self._validate(payloads.to_dict(message))

        return decode

    def encoder(self, kind: SchemaType, payloads: Any) -> Encode:
        decode = self.decoder(kind, payloads, None)
        is_ambiguous = self._unions.has_unclear
        encode: Encode
        if kind is SchemaType.JSON:
            encode = partial(_validated, payloads, self._to_json)
        elif kind is SchemaType.PROTOBUF:
            if own_messages := self._own_messages(payloads):
                payloads = payloads.of_message(own_messages[0])
            encode = self._data_encoder(lambda value, data: payloads.encode(data), decode, (bytes, bytearray))
            is_ambiguous = "union" in self._core_types  # the message has defaults for the fields that a value lacks
        else:
            write, choices = payloads.encoder(Form.MODEL), payloads.choices()
            name_parts = partial(unions.name_parts, choices.fields()) if choices else None
            encode = self._data_encoder(
                lambda value, data: write(data if name_parts is None else name_parts(value, data)),
                decode,
                _AVRO_CLASSES,
            )
            is_ambiguous |= not choices.are(self._unions.clear())
        return self._reading_back(encode, decode) if is_ambiguous else encode

    def _data_encoder(self, write: Callable[[Any, Any], bytes], decode: Decode, kept: tuple[type, ...]) -> Encode:
        """`write` takes an object and its plain form."""
        if self._adapter is None:
            return _only(self.model, lambda value: write(value, _builtins(value, kept, plain_scalar)))
        from pydantic_core import to_jsonable_python

        dump, dropped_fields = self._adapter.serializer.to_python, DroppedFields(self._adapter)

        def encode(value: Any) -> bytes:
            payload = write(value, _builtins(dump(value, by_alias=True, round_trip=True), kept, to_jsonable_python))
            dropped_fields.check(value)
            if _MASKED_SECRET in payload:
                check_round_trip(value, payload, decode, ())
            return payload

        return _only(self.model, encode)

    def _reading_back(self, encode: Encode, decode: Decode) -> Encode:
        has_untyped_fields = self._adapter is None or "any" in self._core_types

        def encode_checked(value: Any) -> bytes:
            payload = encode(value)
            unions.check_classes(value, decode(payload), has_untyped_fields)
            return payload

        return encode_checked


def _validator(adapter: Any) -> Callable[[Any], Any]:
    return partial(pydantic_validator(adapter)[0].validate_python, strict=False)


def _validated(payloads: Any, to_json: Encode, value: Any) -> bytes:
    payload: bytes = payloads.validated(to_json(value))
    return payload


def _builtins(value: Any, kept: tuple[type, ...], convert: Callable[[Any], Any]) -> Any:
    return msgspec.to_builtins(value, builtin_types=kept, enc_hook=convert, str_keys=True)


def _only(model: type, encode: Encode) -> Encode:
    def encode_instance(value: Any) -> bytes:
        if not isinstance(value, model):
            raise TypeError(f"expected {model.__name__}, not {type(value).__name__}")
        return encode(value)

    return encode_instance
