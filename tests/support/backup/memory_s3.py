"""An S3 server in memory, which counts requests. Like Amazon's, it lists 1,000 names at a time."""

from __future__ import annotations

import asyncio
import re
import secrets
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Mapping
from typing import NamedTuple

from aiohttp import web

from tests.support.backup.object_stores import BUCKET

_PAGE_NAMES = 1000


class Object(NamedTuple):
    """`read` can generate the contents, so that a long history needs little memory."""

    size: int
    etag: str
    read: Callable[[], bytes]


class MemoryS3:
    """Pass `handle` to `http_server`. Each response is delayed by `delay` seconds."""

    def __init__(self) -> None:
        self.objects: dict[str, Object] = {}
        self.delay = 0.0
        self.requests: Counter[str] = Counter()
        self._sorted: list[str] = []
        self._added: list[str] = []

    def add(self, key: str, stored: Object) -> None:
        position = bisect_right(self._sorted, key)
        if self._sorted[position - 1 : position] != [key]:
            self._added.append(key)
        self.objects[key] = stored

    def put(self, key: str, data: bytes) -> None:
        self.add(key, Object(len(data), secrets.token_hex(16), lambda: data))

    async def handle(self, request: web.BaseRequest) -> web.Response:
        body, key = await request.content.read(), request.path.removeprefix(f"/{BUCKET}/")
        kind = "LIST" if "list-type" in request.query else "DELETE" if request.method == "POST" else request.method
        self.requests[kind] += 1
        await asyncio.sleep(self.delay)
        if kind == "LIST":
            return web.Response(text=self._page(request.query))
        if kind == "DELETE":
            [key] = re.findall("<Key>(.*?)</Key>", body.decode()) or [key]
            self.objects.pop(key, None)
            return web.Response(text=f"<DeleteResult><Deleted><Key>{key}</Key></Deleted></DeleteResult>")
        old = self.objects.get(key)
        if kind != "PUT":
            return _contents(request, old) if old else web.Response(status=404)
        expected = request.headers.get("If-Match")
        if (old and "If-None-Match" in request.headers) or expected not in (None, old and f'"{old.etag}"'):
            return web.Response(status=412)
        self.put(key, body)
        return web.Response(headers={"ETag": f'"{self.objects[key].etag}"'})

    def _page(self, query: Mapping[str, str]) -> str:
        if self._added:
            self._sorted, self._added = sorted([*self._sorted, *set(self._added)]), []
        prefix, parts = query.get("prefix", ""), []
        start = bisect_right(self._sorted, query.get("continuation-token") or query.get("start-after") or prefix)
        for position in range(start, len(self._sorted)):
            if not (key := self._sorted[position]).startswith(prefix):
                break
            if stored := self.objects.get(key):
                parts.append(
                    f'<Contents><Key>{key}</Key><Size>{stored.size}</Size><ETag>"{stored.etag}"</ETag>'
                    "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                )
            if len(parts) == _PAGE_NAMES:
                parts.append(f"<NextContinuationToken>{key}</NextContinuationToken>")
                break
        return f"<ListBucketResult>{''.join(parts)}</ListBucketResult>"


def _contents(request: web.BaseRequest, stored: Object) -> web.Response:
    data, headers = stored.read(), {"ETag": f'"{stored.etag}"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
    if "Range" not in request.headers:
        return web.Response(body=data, headers=headers | {"Content-Length": str(len(data))})
    start, part = request.http_range.start, data[request.http_range]
    if not part:
        return web.Response(status=416)
    headers["Content-Range"] = f"bytes {start}-{start + len(part) - 1}/{len(data)}"
    return web.Response(status=206, body=part, headers=headers)
