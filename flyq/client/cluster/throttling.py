"""When a quota lets the client send its next request."""

from __future__ import annotations

import asyncio

from flyq.client.cluster.connection import Connection
from flyq.net.client_throttle import PROBE_SECONDS
from flyq.protocol.apis import Api
from flyq.protocol.throttling import EXEMPT_APIS

_RECHECK_SECONDS = PROBE_SECONDS / 2


def write_rate(connection: Connection) -> int:
    """Return the client's write quota in bytes per second, or 0 if none is known."""
    return connection.throttle.write_rate


def retry_time(connection: Connection, api: Api, now: float) -> float:
    """Return 0 if a request may be sent now, or else when to ask again. A raised quota can end the wait early."""
    until = throttled_until(connection, api)
    return min(until, now + _RECHECK_SECONDS) if until > now else 0.0


async def wait_for_quota(connection: Connection, api: Api, max_seconds: float) -> None:
    """Wait out the API's current throttle time. Responses to other requests do not extend the wait."""
    clock = asyncio.get_running_loop().time
    end = min(throttled_until(connection, api), clock() + max_seconds)
    while (now := clock()) < end and not connection.is_closed:
        if not (retry_at := retry_time(connection, api, now)):
            return
        await asyncio.sleep(min(retry_at, end) - now)


def throttled_until(connection: Connection, api: Api) -> float:
    """Return the event loop time at which the API's throttle time ends. It may be in the past."""
    if api.key in EXEMPT_APIS:
        return 0.0
    return connection.throttle.until.get(api.key, 0.0)
