"""Adapts the registry's Protobuf text to Java, which counts message indexes in it. See `protobuf_maps`."""

from __future__ import annotations

import msgspec
from aiohttp import web

from flyq.gateway.query import flag
from flyq.registry.submission import decode_submission
from flyq.schema.definition import SchemaType
from flyq.schema.formats.protobuf_maps import COUNTED_COMMENT, Numbering, for_java, has_entries, with_numbering


def from_client(request: web.Request, body: bytes) -> bytes:
    """Return a submitted schema. With `normalize`, Java skips the entries that it prints. Raises `FlyqError`."""
    if b"map_entry" not in body or not flag(request.query, "normalize"):
        return body
    submission = decode_submission(body)
    if submission.schema_type is SchemaType.PROTOBUF and has_entries(submission.schema):
        submission.schema = with_numbering(submission.schema, Numbering.SKIPPED)
    return msgspec.json.encode(submission)


def for_client(request: web.Request, response: bytes) -> bytes:
    """Return a response with the entries that its schemas count. FlyQ 0.12.0, which uses aiohttp, refuses those."""
    if COUNTED_COMMENT.encode() not in response or "aiohttp/" in request.headers.get("User-Agent", ""):
        return response
    document = msgspec.json.decode(response)
    for version in document if isinstance(document, list) else [document]:
        if isinstance(version, dict) and version.get("schemaType") == SchemaType.PROTOBUF:
            version["schema"] = for_java(version["schema"])
    return msgspec.json.encode(document)
