"""Translates the REST routes that FlyQ's own clients use into native requests, which carry the same JSON."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

import msgspec

from flyq.model.errors import UsageError
from flyq.model.messages.core import Message
from flyq.model.messages.registry import (
    LATEST,
    Alteration,
    AlterSchemasRequest,
    DescribeSchemasRequest,
    Query,
    RegisterSchemaRequest,
)
from flyq.protocol import apis

_FLAGS = {
    "deleted": "deleted",
    "latestOnly": "latest_only",
    "defaultToGlobal": "inherited",
    "mayLag": "may_lag",
    "exact": "exact",
    "topLevel": "top_level",
}


def native_request(
    method: str, path: str, body: Any, params: Mapping[str, str]
) -> tuple[apis.Api[Any, Any], Message, list[bytes]]:
    """Return the API, message and payload."""
    route = [method, *map(unquote, path.split("/")[1:])]
    data = b"" if body is None else msgspec.json.encode(body)
    match route:
        case ["POST", "subjects", subject, "versions"]:
            return apis.REGISTER_SCHEMA, RegisterSchemaRequest(subject), [data]
        case ["DELETE", "subjects", subject, *rest]:
            version, permanent = _version(rest[1]) if rest else None, params.get("permanent") == "true"
            return apis.ALTER_SCHEMAS, AlterSchemasRequest(Alteration.DELETE, subject, version, permanent), []
        case ["PUT", "config" | "mode" | "owner" as setting, *rest]:
            change = AlterSchemasRequest(Alteration(f"set {setting}"), rest[0] if rest else None, setting=data.decode())
            return apis.ALTER_SCHEMAS, change, []
    query = _query(route)
    query.prefix = params.get("subjectPrefix", "")
    for name, attribute in _FLAGS.items():
        setattr(query, attribute, params.get(name) == "true")
    return apis.DESCRIBE_SCHEMAS, query, [data] if data else []


def _query(route: list[str]) -> DescribeSchemasRequest:
    match route:
        case ["GET", "schemas", "ids", number, *rest]:
            return DescribeSchemasRequest(Query.USES if rest else Query.SCHEMA, schema_id=int(number))
        case ["GET", "schemas", "guids", guid]:
            return DescribeSchemasRequest(Query.SCHEMA, guid=guid)
        case ["GET", "subjects", subject, "versions"]:
            return DescribeSchemasRequest(Query.VERSIONS, subject)
        case ["GET", "subjects", subject, "versions", version, *rest]:
            return DescribeSchemasRequest(Query.REFERRERS if rest else Query.VERSION, subject, _version(version))
        case ["GET", "schemas" | "subjects" | "config" | "mode" | "owner" as name, *rest] if len(rest) <= 1:
            return DescribeSchemasRequest(Query(name), rest[0] if rest else None)
        case ["POST", "subjects", subject]:
            return DescribeSchemasRequest(Query.LOOKUP, subject)
        case ["POST", "compatibility", "subjects", subject, "versions", *rest]:
            return DescribeSchemasRequest(Query.COMPATIBILITY, subject, _version(rest[0]) if rest else None)
    raise UsageError(f"the registry has no native request for {' '.join(route)}")


def _version(text: str) -> int:
    return LATEST if text == "latest" else int(text)
