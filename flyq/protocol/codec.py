"""Encodes and decodes messages and errors as strict CBOR.

"Metadata" here means the part of a frame that holds the encoded message, not the cluster metadata.
"""

from __future__ import annotations

from typing import NoReturn, TypeVar

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model import cbor
from flyq.model.errors import FlyqError, InvalidRequest, MalformedCbor, error_from_code
from flyq.model.messages.core import ErrorResponse, Message
from flyq.protocol.throttling import Throttling, read_throttling

M = TypeVar("M", bound=Message)


def encode_message(message: Message, throttling: Throttling | None = None) -> bytes:
    """Encode a message as a CBOR map, with the nonzero fields of `throttling`."""
    fields = msgspec.to_builtins(message, builtin_types=(bytes,), enc_hook=_refuse)
    if throttling is not None:
        fields.update(item for item in throttling._asdict().items() if item[1])
    return cbor.encode(fields)


def _refuse(value: object) -> NoReturn:
    if cbor.is_simple_value(value):  # a field of any type received it, and the message is being forwarded
        raise InvalidRequest(f"a message cannot contain {value!r}")
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")


def decode_message(kind: type[M], data: Buffer) -> M:
    """Decode a message. Raises `InvalidRequest`, which names the invalid field."""
    try:
        return msgspec.convert(cbor.decode(data), kind, builtin_types=(bytes,))
    except (MalformedCbor, msgspec.ValidationError) as error:
        raise _invalid(kind, error) from None


def decode_response(kind: type[M], data: Buffer) -> tuple[M, Throttling]:
    """Like `decode_message`, but also return the response's throttling fields."""
    try:
        fields = cbor.decode(data)
        return msgspec.convert(fields, kind, builtin_types=(bytes,)), read_throttling(fields)
    except (MalformedCbor, msgspec.ValidationError) as error:
        raise _invalid(kind, error) from None


def _invalid(kind: type[Message], error: Exception) -> InvalidRequest:
    if isinstance(error, MalformedCbor):
        return InvalidRequest(f"the message is not valid CBOR: {error.message}")
    return InvalidRequest(f"the message is not a valid {kind.__name__}: {error}")


def error_message(error: FlyqError) -> ErrorResponse:
    """Convert an error to the metadata of an error frame, truncating its text to 4,000 characters."""
    return ErrorResponse(error.code, error.message[:4000], error.details or None)


def encode_error(error: FlyqError) -> bytes:
    return encode_message(error_message(error))


def decode_error(data: Buffer) -> FlyqError:
    return error_of(decode_message(ErrorResponse, data))


def error_of(error: ErrorResponse) -> FlyqError:
    return error_from_code(error.code, error.message, error.details)
