"""Connect to an address for `flyq doctor`, and find out why that fails."""

from __future__ import annotations

import asyncio
import ipaddress
from typing import TYPE_CHECKING

from flyq.health.facts import Cause, Probe
from flyq.host.names import look_up
from flyq.model.errors import FlyqError, RequestTimedOut
from flyq.net.advice import COMMAND, Advice
from flyq.net.client import ClientConnection
from flyq.net.refusals import CONNECTION_LIMIT, is_refusal

if TYPE_CHECKING:
    from ssl import SSLContext

    from flyq.client.cluster.bootstrap import Address


async def probe(
    address: Address,
    seconds: float,
    expected: int | None = None,
    ssl: SSLContext | None = None,
    advice: Advice = COMMAND,
) -> Probe:
    """Resolve the host, connect, complete the handshake and disconnect."""
    result = Probe(str(address), expected)
    try:
        async with asyncio.timeout(seconds):
            resolved = await look_up(address.host, address.port)
    except OSError as error:
        result.error = f"{address}: cannot resolve the name: {error.strerror or f'no response within {seconds:g} s'}"
        result.error_name, result.cause = "BrokerUnreachable", Cause.NAME_RESOLUTION
        result.timed_out = isinstance(error, TimeoutError)
        return result
    result.loopback = all(ipaddress.ip_address(item.sockaddr[0]).is_loopback for item in resolved)
    loop = asyncio.get_running_loop()
    began = loop.time()
    try:
        connection = await ClientConnection.open(
            address.host, address.port, client_id="flyq-doctor", ssl=ssl, timeout=seconds, advice=advice
        )
    except FlyqError as error:
        result.error, result.error_name = error.message, type(error).__name__
        result.timed_out, result.cause = timed_out(error), _cause(error)
    else:
        hello = connection.hello
        result.broker_id, result.cluster_id, result.version = hello.broker_id, hello.cluster_id, hello.broker_version
        await connection.aclose()
    result.took_ms = round((loop.time() - began) * 1000, 1)
    return result


def timed_out(error: FlyqError) -> bool:
    return isinstance(error, RequestTimedOut) or "timed_out" in error.details


def _cause(error: FlyqError) -> Cause:
    if timed_out(error):
        return Cause.TIMEOUT
    if CONNECTION_LIMIT in error.details:
        return Cause.CONNECTION_LIMIT
    if is_refusal(error):
        return Cause.CREDENTIALS_REFUSED
    if "certificate_rejected" in error.details:
        # Python's `ssl` reports both a missing host name and a missing IP address in these words.
        return Cause.CERTIFICATE_NAME if "is not valid for" in error.message else Cause.CERTIFICATE_REJECTED
    return Cause.REFUSED if error.message.endswith("connection refused") else Cause.OTHER
