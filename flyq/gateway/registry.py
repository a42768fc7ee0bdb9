"""`/registry`: the REST API of Confluent's schema registry."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from aiohttp import web

from flyq.gateway.dispatcher import http_handler, number
from flyq.gateway.query import flag
from flyq.gateway.registry_protobuf import for_client, from_client
from flyq.gateway.request_body import BodyReader, defer_continue
from flyq.gateway.upgrade import peer_of
from flyq.model.errors import FlyqError, InvalidSchema, NotRegistered
from flyq.model.messages.core import Message
from flyq.model.messages.registry import (
    LATEST,
    Alteration,
    AlterSchemasRequest,
    DescribeSchemasRequest,
    Query,
    RegisterSchemaRequest,
)
from flyq.net.registry import ConnectionRegistry
from flyq.protocol import apis
from flyq.protocol.request import Reply, Request
from flyq.registry.errors import DETAIL, Code
from flyq.registry.queries import DEFAULT_CONTEXT_NAME
from flyq.registry.submission import MAX_ID, MAX_SUBJECT, decode_submission
from flyq.schema.definition import SchemaType

PREFIX = "/registry"
CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
_HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff", "Content-Type": CONTENT_TYPE}
_MAX_SETTING_BYTES = 4096
_BASIC_CHALLENGE = 'Basic realm="FlyQ", charset="UTF-8"'

_SUBJECT = "{subject:[^/]+}"
_VERSIONS = f"/subjects/{_SUBJECT}/versions"
_VERSION = f"{_VERSIONS}/{{version}}"
_QUERIES = {
    "/schemas": Query.SCHEMAS,
    "/schemas/ids/{id}": Query.SCHEMA,
    "/schemas/ids/{id}/versions": Query.USES,
    "/schemas/guids/{guid}": Query.SCHEMA,
    "/schemas/guids/{guid}/ids": Query.IDS,
    "/subjects": Query.SUBJECTS,
    _VERSIONS: Query.VERSIONS,
    _VERSION: Query.VERSION,
    f"{_VERSION}/referencedby": Query.REFERRERS,
    "/config": Query.CONFIG,
    f"/config/{_SUBJECT}": Query.CONFIG,
    "/mode": Query.MODE,
    f"/mode/{_SUBJECT}": Query.MODE,
    "/owner": Query.OWNER,
}
_ALTERATIONS = {
    ("DELETE", f"/subjects/{_SUBJECT}"): Alteration.DELETE,
    ("DELETE", _VERSION): Alteration.DELETE,
    ("PUT", "/config"): Alteration.SET_CONFIG,
    ("PUT", f"/config/{_SUBJECT}"): Alteration.SET_CONFIG,
    ("DELETE", "/config"): Alteration.DELETE_CONFIG,
    ("DELETE", f"/config/{_SUBJECT}"): Alteration.DELETE_CONFIG,
    ("PUT", "/mode"): Alteration.SET_MODE,
    ("PUT", f"/mode/{_SUBJECT}"): Alteration.SET_MODE,
    ("DELETE", "/mode"): Alteration.DELETE_MODE,
    ("DELETE", f"/mode/{_SUBJECT}"): Alteration.DELETE_MODE,
    ("PUT", "/owner"): Alteration.SET_OWNER,
}


class RegistryApi:
    """Turns the registry's routes into native requests, whose responses are the JSON to send."""

    def __init__(self, connections: ConnectionRegistry) -> None:
        self._handler = http_handler(connections)
        self._bodies = BodyReader(connections)

    def routes(self) -> list[web.RouteDef]:
        table: list[tuple[str, str, Callable[[web.Request], Any]]] = [
            *(("GET", path, partial(self._describe, query)) for path, query in _QUERIES.items()),
            *((method, path, partial(self._alter, change)) for (method, path), change in _ALTERATIONS.items()),
            ("GET", "", partial(_constant, {})),
            ("GET", "/contexts", partial(_constant, [DEFAULT_CONTEXT_NAME])),
            ("GET", "/schemas/types", partial(_constant, list(SchemaType))),
            ("GET", "/schemas/ids/{id}/schema", partial(self._schema_only, Query.SCHEMA)),
            ("GET", "/schemas/ids/{id}/subjects", self._subjects_of_id),
            ("GET", f"{_VERSION}/schema", partial(self._schema_only, Query.VERSION)),
            ("POST", _VERSIONS, self._register),
            ("POST", f"/subjects/{_SUBJECT}", self._look_up),
            ("POST", f"/compatibility{_VERSIONS}", self._check),
            ("POST", f"/compatibility{_VERSION}", self._check),
        ]
        return [
            web.route(method, PREFIX + path + ending, handler, expect_handler=defer_continue)
            for ending in ("", "/")  # some clients end a path with a slash
            for method, path, handler in table
        ]

    async def _call(self, request: web.Request, api: apis.Api, message: Message, body: bytes = b"") -> bytes:
        reply = self._handler(Request(api, api.max_version, 0, message, memoryview(body), peer_of(request)))
        if inspect.isawaitable(reply):
            reply = await reply
        assert isinstance(reply, Reply)
        return bytes(reply.payload[0])

    async def _query(self, query: Query, request: web.Request, body: bytes = b"") -> bytes:
        body = body and from_client(request, body)
        return for_client(request, await self._call(request, apis.DESCRIBE_SCHEMAS, _query_of(query, request), body))

    async def _describe(self, query: Query, request: web.Request) -> web.Response:
        return _response(await self._query(query, request))

    async def _schema_only(self, query: Query, request: web.Request) -> web.Response:
        return _response(msgspec.json.decode(await self._query(query, request))["schema"].encode())

    async def _subjects_of_id(self, request: web.Request) -> web.Response:
        uses = msgspec.json.decode(await self._query(Query.USES, request))
        return _response(msgspec.json.encode(sorted({use["subject"] for use in uses})))

    async def _look_up(self, request: web.Request) -> web.Response:
        async with self._bodies.read(request, peer_of(request)) as body:
            return _response(await self._query(Query.LOOKUP, request, bytes(body.data)))

    async def _check(self, request: web.Request) -> web.Response:
        async with self._bodies.read(request, peer_of(request)) as body:
            verdict = msgspec.json.decode(await self._query(Query.COMPATIBILITY, request, bytes(body.data)))
        if not flag(request.query, "verbose"):
            del verdict["messages"]
        return _response(msgspec.json.encode(verdict))

    async def _register(self, request: web.Request) -> web.Response:
        message = RegisterSchemaRequest(_subject_of(request) or "")
        async with self._bodies.read(request, peer_of(request)) as body:
            submission = decode_submission(bytes(body.data))
            data = from_client(request, bytes(body.data))
            version = b""
            # Producers register their schemas at every start. That is no change, so it needs no leader and no audit.
            if submission.chosen_id is None and (submission.version or 0) <= 0:
                lookup = DescribeSchemasRequest(Query.LOOKUP, message.subject, exact=True)
                with contextlib.suppress(NotRegistered):
                    version = await self._call(request, apis.DESCRIBE_SCHEMAS, lookup, data)
            version = version or await self._call(request, apis.REGISTER_SCHEMA, message, data)
        # Clients cache this text under the id, and Python's reads Protobuf only in the form that it has sent.
        fields = msgspec.json.decode(version) | {"schema": submission.schema}
        if not submission.references:  # the text may have written them out
            fields.pop("references", None)
        return _response(msgspec.json.encode(fields))

    async def _alter(self, alteration: Alteration, request: web.Request) -> web.Response:
        permanent, force = flag(request.query, "permanent"), flag(request.query, "force")
        message = AlterSchemasRequest(alteration, _subject_of(request), _version_of(request), permanent, force)
        async with self._bodies.read(request, peer_of(request)) as body:
            if len(body.data) > _MAX_SETTING_BYTES:
                raise Code.INVALID_CONFIG.error(f"a setting can have at most {_MAX_SETTING_BYTES} bytes")
            message.setting = body.data.decode(errors="replace") if request.method == "PUT" else ""
        return _response(await self._call(request, apis.ALTER_SCHEMAS, message))


async def _constant(value: object, request: web.Request) -> web.Response:
    return _response(msgspec.json.encode(value))


def _query_of(query: Query, request: web.Request) -> DescribeSchemasRequest:
    message = DescribeSchemasRequest(query, _subject_of(request), _version_of(request))
    message.guid = request.match_info.get("guid", "")[:100]
    if (text := request.match_info.get("id")) is not None:
        if not _is_number(text, 0):
            raise Code.NO_SCHEMA.error(f"Schema {text[:100]} not found")
        message.schema_id = int(text)
    if request.query_string:
        given = request.query
        message.prefix = given.get("subjectPrefix", "").removeprefix(":*:")  # that wildcard means every context
        message.deleted, message.deleted_only = flag(given, "deleted"), flag(given, "deletedOnly")
        message.latest_only = flag(given, "latestOnly")
        message.exact, message.top_level = flag(given, "exact"), flag(given, "topLevel")
        message.serialized, message.inherited = given.get("format") == "serialized", flag(given, "defaultToGlobal")
        message.offset = number(given.get("offset", "0"), "offset", 0, MAX_ID)
        if not (limit := given.get("limit", "-1")).startswith("-"):
            message.limit = number(limit, "limit", 0, MAX_ID)
    return message


def _subject_of(request: web.Request) -> str | None:
    subject = request.match_info.get("subject")
    if subject is not None and len(subject) > 4 * MAX_SUBJECT:  # other registries allow longer ones than FlyQ
        raise Code.INVALID_SUBJECT.error(f"a subject must have 1 to {MAX_SUBJECT} printable characters")
    return subject


def _version_of(request: web.Request) -> int | None:
    text = request.match_info.get("version")
    if text is None:
        return None
    if text.lower() in ("latest", "-1"):
        return LATEST
    if not _is_number(text, 1):
        raise Code.INVALID_VERSION.error(
            f"The specified version '{text[:100]}' is not a valid version id. "
            'Allowed values are between [1, 2^31-1] and the string "latest"'
        )
    return int(text)


def _is_number(text: str, lowest: int) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 10 and lowest <= int(text) <= MAX_ID


def _response(body: bytes, status: int = 200) -> web.Response:
    return web.Response(body=body, status=status, headers=_HEADERS)


def is_registry(request: web.Request) -> bool:
    """Return whether a request is for the registry, whose clients expect errors in its own format."""
    return request.path == PREFIX or request.path.startswith(PREFIX + "/")


def registry_error(request: web.Request, error: FlyqError, status: int) -> web.Response:
    """Return an error in the registry's format. `status` applies unless the error has a number of its own."""
    code = error.details.get(DETAIL) or (Code.INVALID_SCHEMA if isinstance(error, InvalidSchema) else None)
    if code is None:
        # Clients take 404 with a longer number as proof that a schema does not exist.
        code = status * 100 + 1 if status in (401, 403, 500, 503) else status
    message = f"Invalid schema: {error.message}" if code == Code.INVALID_SCHEMA else error.message
    response = _response(msgspec.json.encode({"error_code": code, "message": message}), int(str(int(code))[:3]))
    if status == 401:
        # A browser would cover the dashboard with a password dialog.
        response.headers["WWW-Authenticate"] = "Bearer" if "Sec-Fetch-Site" in request.headers else _BASIC_CHALLENGE
    return response
