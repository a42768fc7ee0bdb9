"""JSON responses and the mapping of errors to HTTP statuses."""

from __future__ import annotations

from typing import Any

import msgspec
from aiohttp import web

from flyq.health import codes
from flyq.model import errors
from flyq.model.errors import FlyqError
from flyq.model.messages.core import Message

_encode = msgspec.json.Encoder(order=None).encode

_HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}

_STATUS: dict[type[FlyqError], int] = {
    errors.UnknownTopic: 404,
    errors.UnknownTopicId: 404,
    errors.UnknownPartition: 404,
    errors.UnknownApi: 404,
    errors.UnknownGroup: 404,
    errors.UnknownTransactionalId: 404,
    errors.UnknownBroker: 404,
    errors.UnknownIndex: 404,
    errors.InvalidName: 400,
    errors.InvalidRequest: 400,
    errors.InvalidConfig: 400,
    errors.WrongGroupType: 400,
    errors.MalformedFrame: 400,
    errors.GroupFull: 409,
    errors.GroupHasMembers: 409,
    errors.InvalidRecordState: 409,
    errors.MetadataConflict: 409,
    errors.OffsetConflict: 409,
    errors.InternalTopic: 403,
    errors.RecordTooLarge: 413,
    errors.RejectedByValidator: 422,
    errors.KeyRequired: 422,
    errors.InvalidBatch: 422,
    errors.NotUpgraded: 426,
    errors.NotAuthorized: 403,
    errors.AuthenticationFailed: 401,
    errors.OffsetOutOfRange: 416,
    errors.RequestTimedOut: 504,
}


def json_response(body: Any, status: int = 200) -> web.Response:
    """`body` (plain values or message structs) as JSON."""
    return web.Response(body=_encode(body) + b"\n", status=status, content_type="application/json", headers=_HEADERS)


def error_body(error: FlyqError) -> dict[str, Any]:
    return {
        "error": {
            "code": error.code,
            "name": type(error).__name__,
            "message": error.message,
            "retriable": error.retriable,
            "details": error.details,
        }
    }


def error_response(error: FlyqError, status: int | None = None) -> web.Response:
    """Return an error as JSON, with an HTTP status that generic tools can act on."""
    return json_response(error_body(error), status or status_of(error))


def status_of(error: FlyqError) -> int:
    return _STATUS.get(type(error), 503 if error.retriable else 500)


def message_to_dict(message: Message, without: tuple[str, ...] = ()) -> dict[str, Any]:
    """Convert a message to a dict. Default values are included, so that JSON clients need not know the defaults."""
    found: dict[str, Any] = {}
    for field in message.__struct_fields__:
        if field in without:
            continue
        value = getattr(message, field)
        if isinstance(value, Message):
            value = message_to_dict(value)
        elif isinstance(value, list):
            value = [message_to_dict(item) if isinstance(item, Message) else item for item in value]
        elif isinstance(value, dict):
            value = {k: message_to_dict(v) if isinstance(v, Message) else v for k, v in value.items()}
        found[field] = value
    return found


def left_out_fields(**counts: int) -> dict[str, int]:
    """Return the fields that say how much a limit has removed from a document."""
    return {f"{name}_left_out": count for name, count in counts.items() if count > 0}


def problem_fields(code: str, reason: str) -> dict[str, str]:
    """Return a partition's or a transaction's problem, with the severity of its code."""
    return {"kind": code, "reason": reason, "severity": codes.describe(code).severity}
