"""Enter the users of the HTTP API in the broker's table of clients. Probes, scrapes and static files are left out."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast

from aiohttp import web

from flyq.gateway.protocol import GatewayProtocol
from flyq.gateway.upgrade import peer_of
from flyq.model.errors import FlyqError, InvalidRequest
from flyq.net.client_table import ClientTable


@contextmanager
def tracking_client(clients: ClientTable, request: web.Request, *, refused: bool = False) -> Iterator[None]:
    """Count a request as a connection of its client, and record the error that it raises.

    An upgrade counts only if its login is `refused`. Otherwise the native connection enters the table itself.
    """
    route = _route_of(request)
    if not route.startswith(("/v1/", "/registry/")) or (route == "/v1/binary" and not refused):
        yield
        return
    peer, clock = peer_of(request), asyncio.get_running_loop().time
    peer.library, _, peer.library_version = request.headers.get("User-Agent", "").partition(" ")[0].partition("/")
    protocol = cast(GatewayProtocol, request.protocol)
    activity = protocol.activity = clients.join(peer, "http", clock())
    try:
        yield
    except (FlyqError, web.HTTPError) as error:
        record_error(request, type(error) if isinstance(error, FlyqError) else InvalidRequest)
        raise
    finally:
        protocol.activity = None
        clients.leave(activity, clock())


def record_error(request: web.Request, error: type[FlyqError]) -> None:
    """Make `error` the last one of the request's client."""
    if (activity := cast(GatewayProtocol, request.protocol).activity) is not None:
        activity.failed(f"{request.method} {_route_of(request)}", error.__name__, request.match_info.get("name"))


def _route_of(request: web.Request) -> str:
    """Return the route's pattern. Unlike the path, it names no topic or group."""
    resource = request.match_info.route.resource
    return "" if resource is None else resource.canonical
