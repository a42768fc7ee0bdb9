"""A case for each GET route of the client port."""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from urllib.parse import quote

import aiohttp
from yarl import URL

from bench.aged import sizes as names
from bench.aged.cluster import Failed
from bench.aged.meter import Meter
from bench.aged.subjects import Connections

LOGINS = frozenset({"/v1/binary"})
"""These are measured by opening a connection."""
_LONG, _ABORTED = f"/v1/topics/{names.LONG_TOPIC}", f"/v1/topics/{names.ABORTED_TOPIC}"

CASES = {
    "/": ["/"],
    "/healthz": ["/healthz"],
    "/livez": ["/livez"],
    "/login": ["/login"],
    "/metrics": ["/metrics"],
    "/readyz": ["/readyz"],
    "/registry/schemas": ["/registry/schemas"],
    "/registry/subjects": ["/registry/subjects"],
    "/ui": ["/ui"],
    "/ui/": ["/ui/"],
    "/ui/manual/{name}": ["/ui/manual/index.md"],
    "/ui/{name}": ["/ui/app.js"],
    "/v1/activity": ["/v1/activity"],
    "/v1/brokers": ["/v1/brokers"],
    "/v1/cluster": ["/v1/cluster"],
    "/v1/cluster/brokers": ["/v1/cluster/brokers"],
    "/v1/cluster/health": ["/v1/cluster/health", "/v1/cluster/health?lag=1"],
    "/v1/compaction": ["/v1/compaction"],
    "/v1/dead-letters": ["/v1/dead-letters"],
    "/v1/dead-letters/{name}": [f"/v1/dead-letters/{names.LONG_TOPIC}"],
    "/v1/dead-letters/{name}/history": [f"/v1/dead-letters/{names.LONG_TOPIC}/history"],
    "/v1/groups": ["/v1/groups", "/v1/groups?lag=1"],
    "/v1/groups/{group}": [f"/v1/groups/{names.group_name(0)}", f"/v1/groups/{names.QUEUE}"],
    "/v1/groups/{group}/departures": [f"/v1/groups/{names.group_name(0)}/departures"],
    "/v1/groups/{group}/jobs": [f"/v1/groups/{names.QUEUE}/jobs"],
    "/v1/history": ["/v1/history"],
    "/v1/live": ["/v1/live?path=/v1/cluster"],
    "/v1/partitions": ["/v1/partitions", "/v1/partitions?segments=1"],
    "/v1/partitions/health": ["/v1/partitions/health?leaders=1", "/v1/partitions/health?unhealthy=1"],
    "/v1/permissions/{kind}/{name}": [f"/v1/permissions/group/{names.QUEUE}"],
    "/v1/session": ["/v1/session"],
    "/v1/subjects": ["/v1/subjects"],
    "/v1/topics": ["/v1/topics"],
    "/v1/topics/{name}": [_LONG],
    "/v1/topics/{name}/groups": ["/v1/topics/topic-0/groups"],
    "/v1/topics/{name}/indexes": [f"{_ABORTED}/indexes"],
    "/v1/topics/{name}/lookup": [f"{_ABORTED}/lookup?field=key&value=key"],
    "/v1/topics/{name}/partitions": [f"{_LONG}/partitions?segments=1"],
    "/v1/topics/{name}/partitions/health": [f"{_LONG}/partitions/health?leaders=1"],
    "/v1/topics/{name}/records": [
        f"{_LONG}/records?backwards=1",
        f"{_LONG}/records?key=absent",
        f"{_ABORTED}/records",
    ],
    "/v1/clients": ["/v1/clients"],
    "/v1/clients/notices": ["/v1/clients/notices"],
    "/v1/transactions": ["/v1/transactions", "/v1/transactions?all=1"],
    "/v1/transactions/{id}": [f"/v1/transactions/{names.transactional_id(0)}"],
}
"""The paths to request, by route."""


async def _get(http: aiohttp.ClientSession, path: str) -> str:
    """Read a response, or the first event of a stream. Return its `next_page`."""
    async with http.get(URL(path, encoded=True)) as response:
        # A partition at its limit of producers is a health problem.
        is_unhealthy = path == "/healthz" and response.status == HTTPStatus.SERVICE_UNAVAILABLE
        if not response.ok and not is_unhealthy:
            raise Failed(f"status {response.status}: {await response.text()}")
        if response.content_type == "text/event-stream":
            await response.content.readuntil(b"data:")
        elif response.content_type == "application/json":
            return str((await response.json()).get("next_page") or "")
        else:
            await response.read()
    return ""


async def _read_all_pages(http: aiohttp.ClientSession, path: str) -> None:
    after = await _get(http, path)
    while after:
        after = await _get(http, f"{path}{'&' if '?' in path else '?'}after={quote(after, safe='%')}")


async def measure(meter: Meter, connections: Connections) -> None:
    async def upgrade() -> None:
        async with connections.native():
            pass

    await meter.repeat("GET /v1/binary", upgrade)
    async with connections.http() as http:
        for paths in CASES.values():
            for path in paths:
                await meter.repeat(f"GET {path}", partial(_read_all_pages, http, path))
