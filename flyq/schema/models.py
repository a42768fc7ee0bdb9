"""Converts between payloads and an application's objects."""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any

import msgspec

from flyq.records.codec_checks import check_round_trip, pydantic_validator
from flyq.records.dropped_fields import DroppedFields
from flyq.records.scalars import plain_scalar
from flyq.schema import unions
from flyq.schema.definition import SchemaType
from flyq.schema.derive import is_pydantic_class

Decode = Callable[[bytes], Any]
Encode = Callable[[Any], bytes]
EncodeData = Callable[[Any, Any], bytes]
"""Takes an object and its plain form."""

_MASKED_SECRET = b"**********"
_LOGICAL_CLASSES = {
    "date": date, "timestamp": datetime, "time-": time, "decimal": Decimal, "duration": timedelta,
}  # fmt: skip


class Plain:
    """Dicts, lists and scalars. `payloads` is the `Payloads` for `kind`, and `own` those of the codec's definition."""

    def decoder(self, kind: SchemaType, payloads: Any, own: Any) -> Decode:
        if kind is SchemaType.PROTOBUF:
            return lambda payload: payloads.to_dict(payloads.decode(payload))
        if kind is SchemaType.AVRO and type(own) is type(payloads) and own.parsed != payloads.parsed:
            return partial(payloads.decode, reader=own.parsed)
        decode: Decode = payloads.decode
        return decode

    def encoder(self, kind: SchemaType, payloads: Any) -> Encode:
        encode: Encode = payloads.encode
        return encode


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

    def __init__(self, model: Any, to_json: Encode, from_json: Decode) -> None:
        self._model, self._to_json, self._from_json = model, to_json, from_json
        self._adapter: Any = None
        self._validate: Callable[[Any], Any] = partial(msgspec.convert, type=model, strict=False)
        if is_pydantic_class(model):
            from pydantic import TypeAdapter

            self._adapter = TypeAdapter(model)
            validator, self._aliased = pydantic_validator(self._adapter)
            self._validate = partial(validator.validate_python, strict=False)

    def decoder(self, kind: SchemaType, payloads: Any, own: Any) -> Decode:
        if kind is SchemaType.JSON:
            return self._from_json
        decode, validate = super().decoder(kind, payloads, own), self._validate
        return lambda payload: validate(decode(payload))

    def encoder(self, kind: SchemaType, payloads: Any) -> Encode:
        if kind is SchemaType.JSON:
            return self._json_encoder(payloads)
        if kind is SchemaType.PROTOBUF:
            return lambda value: payloads.encode(msgspec.json.decode(self._to_json(value)))
        # An object stays as it is if the schema has a logical type for it, and otherwise gets its JSON form.
        logical = " ".join(str(schema.get("logicalType")) for schema in payloads.types.walk())
        kept = (bytes, *(each for name, each in _LOGICAL_CLASSES.items() if name in logical))
        decode = self.decoder(kind, payloads, None)
        encode = _avro_encoder(payloads, decode)
        if self._adapter is None:
            return _only(self._model, lambda value: encode(value, _builtins(value, kept, plain_scalar)))
        return _only(self._model, self._pydantic_encoder(encode, decode, kept))

    def _json_encoder(self, payloads: Any) -> Encode:
        # msgspec accepts only unions whose types it can tell apart.
        is_ambiguous = self._adapter is not None and unions.has_untagged_union(self._adapter.core_schema)

        def encode(value: Any) -> bytes:
            payload: bytes = payloads.validated(self._to_json(value))
            if is_ambiguous:
                unions.check_classes(value, self._from_json(payload))
            return payload

        return encode

    def _pydantic_encoder(self, encode: EncodeData, decode: Decode, kept: tuple[type, ...]) -> Encode:
        from pydantic_core import to_jsonable_python

        dump, dropped_fields = self._adapter.serializer.to_python, DroppedFields(self._adapter)

        def encode_model(value: Any) -> bytes:
            payload = encode(value, _builtins(dump(value, by_alias=True, round_trip=True), kept, to_jsonable_python))
            dropped_fields.check(value)
            if _MASKED_SECRET in payload:
                check_round_trip(value, payload, decode, ())
            return payload

        return encode_model


def _avro_encoder(payloads: Any, decode: Decode) -> EncodeData:
    if not unions.has_choices(payloads.types):
        return lambda value, data: payloads.encode(data, has_tuples=True)

    def encode(value: Any, data: Any) -> bytes:
        payload: bytes = payloads.encode(unions.name_branches(value, data, payloads.parsed, payloads.types))
        unions.check_classes(value, decode(payload))
        return payload

    return encode


def _builtins(value: Any, kept: tuple[type, ...], convert: Callable[[Any], Any]) -> Any:
    return msgspec.to_builtins(value, builtin_types=kept, enc_hook=convert, str_keys=True)


def _only(model: type, encode: Encode) -> Encode:
    def encode_instance(value: Any) -> bytes:
        if not isinstance(value, model):
            raise TypeError(f"expected {model.__name__}, not {type(value).__name__}")
        return encode(value)

    return encode_instance
