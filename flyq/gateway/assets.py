"""Serve the dashboard's static files at `/ui`, and the manual's pages at `/ui/manual`. They contain no cluster data."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from hashlib import blake2b
from typing import NamedTuple

from aiohttp import web

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import UnknownApi
from flyq.model.limits import MIB

DIRECTORY = os.path.join(os.path.dirname(__file__), "ui")
_PACKAGE = os.path.dirname(os.path.dirname(__file__))
_MANUAL_TYPES = {".md": "text/markdown; charset=utf-8"}
_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".json": "application/json",
    ".svg": "image/svg+xml",
}
SECURITY_HEADERS = {
    # This policy forbids external resources, inline scripts and styles, and the conversion of strings to markup.
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "object-src 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
PAGES = ("/", "/ui", "/ui/")
"""The paths that lead to the dashboard's HTML page. A link on another site may open them."""


class _File(NamedTuple):
    data: bytes
    etag: str
    content_type: str


class Assets:
    """Serves the files from memory. The dashboard and the manual (about 1 MB) are each read at first use."""

    def __init__(self) -> None:
        self._files: dict[str, _File] | None = None
        self._manual: dict[str, _File] | None = None

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/", self._redirect_to_ui),
            web.get("/ui", self._redirect_to_ui),
            web.get("/ui/", self.file),
            web.get("/ui/manual/{name:.+}", self.manual_page),
            web.get("/ui/{name:.+}", self.file),
        ]

    async def _redirect_to_ui(self, _: web.Request) -> web.Response:
        return web.Response(status=302, headers={"Location": "/ui/", **SECURITY_HEADERS})

    async def file(self, request: web.Request) -> web.Response:
        """Serve a file. Browsers must revalidate it every time, so that a broker upgrade updates the dashboard."""
        if self._files is None:
            self._files = await asyncio.to_thread(read_files, DIRECTORY)
        return _response(request, self._files.get(request.match_info.get("name") or "index.html"))

    async def manual_page(self, request: web.Request) -> web.Response:
        """Serve the Markdown source of a page, which the dashboard renders."""
        if self._manual is None:
            self._manual = await asyncio.to_thread(_read_manual)
        return _response(request, self._manual.get(request.match_info["name"]))


def _response(request: web.Request, found: _File | None) -> web.Response:
    if found is None:
        raise UnknownApi(f"path not found: {request.path[:200]}")
    headers = {**SECURITY_HEADERS, "Cache-Control": "no-cache", "ETag": found.etag}
    if request.headers.get("If-None-Match") == found.etag:
        return web.Response(status=304, headers=headers)
    return web.Response(body=found.data, headers={**headers, "Content-Type": found.content_type})


def _read_manual() -> dict[str, _File]:
    # A wheel has the manual inside the package, and the source tree beside it.
    for parent in (_PACKAGE, os.path.dirname(_PACKAGE)):
        directory = os.path.join(parent, "docs")
        if OsFileSystem().exists(os.path.join(directory, "runbook.md")):
            return read_files(directory, _MANUAL_TYPES)
    return {}


def read_files(directory: str, types: Mapping[str, str] = _TYPES) -> dict[str, _File]:
    """Read the files whose suffix is in `types`, keyed by their path relative to `directory`."""
    fs = OsFileSystem()
    found: dict[str, _File] = {}
    pending_dirs = [""]
    while pending_dirs:
        prefix = pending_dirs.pop()
        for name in fs.list_dir(os.path.join(directory, prefix)):
            path = f"{prefix}{name}"
            content_type = types.get(os.path.splitext(name)[1])
            if content_type is not None:
                data = fs.read_bytes(os.path.join(directory, path), limit=MIB)
                found[path] = _File(data, f'"{blake2b(data, digest_size=12).hexdigest()}"', content_type)
            elif fs.is_dir(os.path.join(directory, path)):
                pending_dirs.append(f"{path}/")
    return found
