"""Avro payloads."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from io import BytesIO
from typing import Any

from fastavro import schemaless_reader, schemaless_writer

from flyq.schema.model_hints import ModelHints
from flyq.schema.payloads.avro_checks import Checks
from flyq.schema.payloads.avro_choices import Choices
from flyq.schema.payloads.avro_limits import AvroLimits
from flyq.schema.payloads.avro_reading import HOLDER_FIELD, Reading, needs_holder, prepared
from flyq.schema.payloads.avro_types import AvroTypes
from flyq.schema.payloads.base import Payloads, check_text_size
from flyq.schema.values import Form, Mismatch

_TOO_MANY_VALUES = "the schema lets a few bytes stand for too many values, as an array of nulls does"


class AvroPayloads(Payloads):
    """With the schema `"bytes"`, the payload is the value without its length, as in Confluent's serializers."""

    def __init__(self, schema: Any) -> None:
        self.types = AvroTypes(schema.parsed)
        self.parsed = self.types.root
        self._limits = AvroLimits(self.types)
        root = self.types.resolve(self.parsed)
        self._is_bytes = root["type"] == "bytes"
        self._decoder_for = cache(lambda form: self.decoder(self.reading(form)))
        self._encoder_for = cache(self._encoder)

    def decode(self, payload: bytes) -> Any:
        return self._decoder_for(Form.PYTHON)(payload)

    def encode(self, value: Any) -> bytes:
        """In a union, a pair is a branch's name and its value."""
        return self.encoder(Form.PYTHON)(value)

    def choices(self) -> Choices:
        return Choices(self.types)

    def reading(self, form: Form, hints: ModelHints | None = None) -> Reading:
        return Reading(self.types, form, hints)

    def decoder(self, reading: Reading, reader: AvroPayloads | None = None) -> Callable[[bytes], Any]:
        """`reader` has the schema whose defaults, aliases and promotions apply."""
        is_held = needs_holder(reading.root) or (reader is not None and needs_holder(reader.parsed))
        schema, max_size, is_bytes = reading.schema(is_held=is_held), self._limits.max_size, self._is_bytes
        wanted = None if reader is None else prepared(reader.parsed, reader.types.named, is_held=is_held)

        def decode(payload: bytes) -> Any:
            if is_bytes:
                payload = _with_length(payload)
            if len(payload) > max_size:
                raise ValueError(_TOO_MANY_VALUES)
            stream = BytesIO(payload)
            value: Any = schemaless_reader(stream, schema, wanted)
            if stream.tell() != len(payload):
                raise ValueError(f"{len(payload) - stream.tell()} bytes are left after the Avro data")
            return value[HOLDER_FIELD] if is_held else value

        return decode

    def encoder(self, form: Form) -> Callable[[Any], bytes]:
        return self._encoder_for(form)

    def _encoder(self, form: Form) -> Callable[[Any], bytes]:
        check = Checks(self.types, form).of(self.parsed)
        if self._is_bytes:
            return check
        thorough = cache(lambda: Checks(self.types, form, is_thorough=True).of(self.parsed))
        plain, limits = Reading(self.types, None), self._limits
        schema = plain.schema(is_held=(is_held := needs_holder(plain.root)))

        def encode(value: Any) -> bytes:
            stream = BytesIO()
            try:
                data = check(value)
                schemaless_writer(stream, schema, {HOLDER_FIELD: data} if is_held else data)
                payload = stream.getvalue()
                if len(payload) > limits.max_size:
                    raise Mismatch(_TOO_MANY_VALUES)
                if limits.may_nest_deeply:
                    schemaless_reader(BytesIO(payload), schema)
            except RecursionError:
                raise Mismatch("the data is nested more deeply than Avro's reader allows") from None
            except Mismatch:
                raise
            except (ValueError, OverflowError):
                thorough()(value)  # its error names the field
                raise
            return payload

        return encode

    def _to_json(self, payload: bytes, form: Form) -> Any:
        document = self._decoder_for(form)(payload)
        if len(payload) > self._limits.max_size_of_short_text:
            check_text_size(document, payload)
        return document

    def _from_json(self, document: Any) -> bytes:
        return self._encoder_for(Form.JSON)(document)


def _with_length(data: bytes) -> bytes:
    stream = BytesIO()
    schemaless_writer(stream, "bytes", data)
    return stream.getvalue()
