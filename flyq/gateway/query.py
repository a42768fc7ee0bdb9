"""Read query strings so that a mistake in one is reported, and does not silently select the default."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice

from aiohttp import web

from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_LOOKUP_VALUE
from flyq.model.nearest import misspelled

_HEALTH = "after led unhealthy leaders"
PARAMETERS = {
    "/healthz": "strict",
    "/v1/activity": "last limit",
    "/v1/clients": "topic limit",
    "/v1/cluster/health": "lag partial",
    "/v1/compaction": "after broker topic compacted",
    "/v1/dead-letters/{name}": "limit cursor error error_type message name ids",
    "/v1/dead-letters/{name}/history": "before limit",
    "/v1/groups": "after lag active_first",
    "/v1/groups/{group}/jobs": "limit state scheduled names",
    "/v1/history": "last",
    "/v1/live": "path every confirm",
    "/v1/partitions": "after topics segments",
    "/v1/partitions/health": f"{_HEALTH} topics",
    "/v1/subjects": "prefix",
    "/v1/topics": "after",
    "/v1/topics/{name}/groups": "after",
    "/v1/topics/{name}/indexes": "after broker",
    "/v1/topics/{name}/lookup": "field value value_hex prefix order limit partition cursor isolation_level partial "
    "raw monitoring",
    "/v1/topics/{name}/partitions": "after segments",
    "/v1/topics/{name}/partitions/health": _HEALTH,
    "/v1/topics/{name}/records": "from backwards partition limit key header value cut cursor isolation_level "
    "dead_letters partial key_hex header_hex value_hex field raw monitoring",
    "/v1/transactions": "after all",
}
"""The parameters of each GET route."""
_MAX_CHECKED_NAMES = 32
_TRUE, _FALSE = ("1", "true", "yes", "on"), ("0", "false", "no", "off", "")


def check_names(request: web.Request) -> None:
    """Raise `InvalidRequest` for a misspelled parameter. Others are allowed: browsers and proxies add their own."""
    resource = request.match_info.route.resource
    if resource is None or request.method == "POST" or not request.query:
        return
    known = PARAMETERS.get(resource.canonical, "").split()
    absent = [name for name in known if name not in request.query]
    for name in islice((name for name in request.query if name not in known), _MAX_CHECKED_NAMES):
        if intended := misspelled(name, absent):
            raise InvalidRequest(f"unknown query parameter {name[:100]!r}; did you mean {intended!r}?")


def refuse_parameters(request: web.Request) -> None:
    """Raise `InvalidRequest` if an action has a query. Ignoring `?dry_run=1` would make the change."""
    if request.query:
        raise InvalidRequest("this route takes no query parameters; put them in the body")


def hex_bytes(query: Mapping[str, str], name: str) -> bytes | None:
    """Parse bytes in hexadecimal, which are None if absent. Raises `InvalidRequest`."""
    if name not in query:
        return None
    try:
        data = bytes.fromhex(query[name])
    except ValueError:
        raise InvalidRequest(f"`{name}` must be pairs of hexadecimal digits, not {query[name][:20]!r}") from None
    if len(data) > MAX_LOOKUP_VALUE:
        raise InvalidRequest(f"`{name}` has {len(data)} bytes; {MAX_LOOKUP_VALUE} are allowed")
    return data


def flag(query: Mapping[str, str], name: str) -> bool:
    """Parse a switch, which is off if absent. Raises `InvalidRequest`."""
    text = query.get(name, "")
    if text.lower() not in (*_TRUE, *_FALSE):
        raise InvalidRequest(f"`{name}` must be 1 or 0, not {text[:20]!r}")
    return text.lower() in _TRUE
