"""Encodes and decodes messages and errors as strict CBOR.

"Metadata" here means the part of a frame that holds the encoded message, not the cluster metadata.
"""

from __future__ import annotations

from typing import TypeVar

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError, InvalidRequest, MalformedCbor, error_from_code
from flyq.model.messages.core import ErrorResponse, Message
from flyq.records import plain_cbor

M = TypeVar("M", bound=Message)

THROTTLE = "throttle_ms"
"""An optional extra field of any response: how long the client should pause its requests on this connection."""
_MAX_THROTTLE_MS = 3_600_000


def encode_message(message: Message, throttle_ms: int = 0) -> bytes:
    """Encode a message as a CBOR map. A nonzero `throttle_ms` is added to the map as the `THROTTLE` field."""
    fields = msgspec.to_builtins(message, builtin_types=(bytes,))
    if throttle_ms:
        fields[THROTTLE] = throttle_ms
    return plain_cbor.encode(fields)


def decode_message(kind: type[M], data: Buffer) -> M:
    """Decode a message. Raises `InvalidRequest`, which names the invalid field."""
    return decode_response(kind, data)[0]


def decode_response(kind: type[M], data: Buffer) -> tuple[M, int]:
    """Like `decode_message`, but also return the response's `THROTTLE` value, or 0 if it has no valid one."""
    try:
        fields = plain_cbor.decode(data)
        message = msgspec.convert(fields, kind, builtin_types=(bytes,))
        throttle_ms = fields.get(THROTTLE, 0)
        return message, throttle_ms if type(throttle_ms) is int and 0 < throttle_ms <= _MAX_THROTTLE_MS else 0
    except MalformedCbor as error:
        raise InvalidRequest(f"the message is not valid CBOR: {error.message}") from None
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"the message is not a valid {kind.__name__}: {error}") from None


def error_message(error: FlyqError) -> ErrorResponse:
    """Convert an error to the metadata of an error frame, truncating its text to 4,000 characters."""
    return ErrorResponse(error.code, error.message[:4000], error.details or None)


def encode_error(error: FlyqError) -> bytes:
    return encode_message(error_message(error))


def decode_error(data: Buffer) -> FlyqError:
    return error_of(decode_message(ErrorResponse, data))


def error_of(error: ErrorResponse) -> FlyqError:
    return error_from_code(error.code, error.message, error.details)
