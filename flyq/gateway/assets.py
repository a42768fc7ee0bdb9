"""Serve the dashboard's static files at `/ui`. They contain no cluster data."""

from __future__ import annotations

import asyncio
import os
from hashlib import blake2b
from typing import NamedTuple

from aiohttp import web

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import UnknownApi
from flyq.model.limits import MIB

DIRECTORY = os.path.join(os.path.dirname(__file__), "ui")
_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".json": "application/json",
    ".svg": "image/svg+xml",
}
SECURITY = {
    # No external resources, no inline scripts or styles, and no conversion of strings to markup.
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "object-src 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
PAGES = ("/", "/ui", "/ui/")
"""The paths that a link on another site may open."""


class _File(NamedTuple):
    data: bytes
    tag: str
    kind: str


class Assets:
    """Serves the files from memory. They total a few hundred kilobytes, and are read on the first request."""

    def __init__(self) -> None:
        self._files: dict[str, _File] | None = None

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/", self._to_page),
            web.get("/ui", self._to_page),
            web.get("/ui/", self.file),
            web.get("/ui/{name:.+}", self.file),
        ]

    async def _to_page(self, _: web.Request) -> web.Response:
        return web.Response(status=302, headers={"Location": "/ui/", **SECURITY})

    async def file(self, request: web.Request) -> web.Response:
        """Serve a file. Browsers must revalidate it every time, so that a broker upgrade also updates the page."""
        if self._files is None:
            self._files = await asyncio.to_thread(read_files, DIRECTORY)
        found = self._files.get(request.match_info.get("name") or "index.html")
        if found is None:
            raise UnknownApi(f"path not found: {request.path[:200]}")
        headers = {**SECURITY, "Cache-Control": "no-cache", "ETag": found.tag}
        if request.headers.get("If-None-Match") == found.tag:
            return web.Response(status=304, headers=headers)
        return web.Response(body=found.data, headers={**headers, "Content-Type": found.kind})


def read_files(directory: str) -> dict[str, _File]:
    """Read all servable files, keyed by their path relative to `directory`."""
    fs = OsFileSystem()
    found: dict[str, _File] = {}
    below = [""]
    while below:
        where = below.pop()
        for name in fs.list_dir(os.path.join(directory, where)):
            path = f"{where}{name}"
            kind = _TYPES.get(os.path.splitext(name)[1])
            if kind is not None:
                data = fs.read_bytes(os.path.join(directory, path), limit=MIB)
                found[path] = _File(data, f'"{blake2b(data, digest_size=12).hexdigest()}"', kind)
            elif fs.is_dir(os.path.join(directory, path)):
                below.append(f"{path}/")
    return found
