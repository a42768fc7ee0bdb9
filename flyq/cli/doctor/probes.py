"""Connect to an address for `flyq doctor`, and find out why that fails."""

from __future__ import annotations

import asyncio
import ipaddress
from enum import StrEnum
from typing import TYPE_CHECKING

import msgspec

from flyq.host.names import look_up
from flyq.model.errors import FlyqError, RequestTimedOut
from flyq.net.advice import COMMAND, Advice
from flyq.net.client import ClientConnection
from flyq.net.refusals import CONNECTION_LIMIT, is_refusal

if TYPE_CHECKING:
    from ssl import SSLContext

    from flyq.client.cluster.bootstrap import Address


class Cause(StrEnum):
    """Why a connection failed."""

    NAME_RESOLUTION = "name resolution"
    REFUSED = "refused"
    TIMEOUT = "timeout"
    CERTIFICATE_NAME = "certificate name"
    CERTIFICATE_REJECTED = "certificate rejected"
    CREDENTIALS_REFUSED = "credentials refused"
    CONNECTION_LIMIT = "connection limit"
    OTHER = "other"


class Probe(msgspec.Struct):
    """The result of connecting to an address: the broker's identity, or an error message and its class name.

    `expected` is the ID of the broker that should respond, or None for any broker. `timed_out` means that there was no
    response, so the broker may only be slow. `loopback` means that the address leads to this machine's loopback.
    """

    address: str
    expected: int | None = None
    broker_id: int | None = None
    cluster_id: str = ""
    version: str = ""
    took_ms: float = 0.0
    error: str = ""
    error_name: str = ""
    timed_out: bool = False
    cause: Cause | None = None
    loopback: bool = False

    @property
    def host(self) -> str:
        return self.address.rpartition(":")[0].strip("[]")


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
