"""The HTTP server behind the `--listen` option of long-running commands."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import NamedTuple

from flyq.client.cluster.bootstrap import Address, parse_bootstrap
from flyq.model.errors import FlyqError, UsageError
from flyq.net.listen import listen_addresses


class Page(NamedTuple):
    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    status: int = 200


def listen_address(text: str) -> Address:
    """Return the address given to `--listen`. Raises `UsageError`."""
    try:
        [address] = parse_bootstrap(text)
    except (UsageError, ValueError):
        raise UsageError(f"--listen takes HOST:PORT, such as 0.0.0.0:9308, not {text!r}") from None
    return address


@asynccontextmanager
async def serve_pages(address: Address, pages: Mapping[str, Callable[[], Page]]) -> AsyncIterator[None]:
    """Serve `pages` by path. Raises `FlyqError` if the address cannot be bound."""
    from aiohttp import web

    async def respond(request: web.Request) -> web.Response:
        page = pages[request.path]()
        headers = {"Content-Type": page.content_type, "Cache-Control": "no-store"}
        return web.Response(body=page.body, status=page.status, headers=headers)

    application = web.Application()
    application.add_routes([web.get(path, respond) for path in pages])
    runner = web.AppRunner(application, access_log=None, handle_signals=False, shutdown_timeout=1.0)
    await runner.setup()
    try:
        host, port = address
        try:
            for resolved in await listen_addresses(host):
                await web.TCPSite(runner, resolved, port, reuse_address=True).start()
        except OSError as error:
            raise FlyqError(f"cannot listen on {address}: {error.strerror or error}") from None
        yield
    finally:
        await runner.cleanup()
