"""Apply quotas to HTTP clients, responding with 429 and `Retry-After` when one is exceeded."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

from aiohttp import web

from flyq.gateway.client_tracking import record_error
from flyq.gateway.registry import is_registry, registry_error
from flyq.gateway.responses import error_response
from flyq.gateway.upgrade import peer_of
from flyq.model.errors import BrokerBusy
from flyq.net.registry import ConnectionRegistry
from flyq.security.quotas import BYTES_IN, BYTES_OUT, OTHER_RATES, READ_RATES, WRITE_RATES

UNMETERED_PATHS = frozenset(("/livez", "/readyz", "/healthz", "/login", "/logout", "/v1/binary"))
"""Paths exempt from quotas. Health checks and logins must always work. `/v1/binary` upgrades the connection to the
native protocol, whose requests are charged individually."""
_RECORD_ROUTES = frozenset(("/v1/topics/{name}/records", "/v1/topics/{name}/lookup"))


def _rates_of(request: web.Request) -> tuple[str, ...]:
    resource = request.match_info.route.resource
    if resource is None or resource.canonical not in _RECORD_ROUTES:
        return OTHER_RATES
    return WRITE_RATES if request.method == "POST" else READ_RATES


async def metered(
    registry: ConnectionRegistry, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Call `handler`, and charge the request and response to the client's quotas."""
    meter = registry.meter
    if meter is None or request.path in UNMETERED_PATHS:
        return await handler(request)
    clock = asyncio.get_running_loop().time
    client_quota, rates = meter.client_quota(peer_of(request)), _rates_of(request)
    if (wait := client_quota.wait(clock(), 0, rates)) > 0:
        seconds = math.ceil(wait)
        record_error(request, BrokerBusy)
        error = BrokerBusy(f"quota exceeded; retry in {seconds} s")
        rejection = registry_error(request, error, 429) if is_registry(request) else error_response(error, 429)
        rejection.headers["Retry-After"] = str(seconds)
        return rejection
    head_size = len(request.path_qs) + sum(len(name) + len(value) for name, value in request.raw_headers)
    client_quota.received(head_size if BYTES_IN in rates else 0, clock())
    response = await handler(request)
    if BYTES_OUT in rates and isinstance(response, web.Response) and isinstance(response.body, bytes):
        client_quota.sent(len(response.body), clock())
    return response
