"""Read HTTP request bodies within the broker's memory budget, quotas and time limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from flyq.model.errors import BrokerBusy, InvalidRequest, RecordTooLarge
from flyq.model.limits import FRAME_TIMEOUT_MS, KIB, MIB, STALL_TIMEOUT_MS
from flyq.model.request import Peer
from flyq.net.registry import ConnectionRegistry

MAX_BODY_BYTES = 8 * MIB
"""The size limit of a body after decompression. Processing that much takes most of the request memory budget."""
MAX_WAITING = 64
"""The limit on requests waiting for memory. Each may have buffered the start of its body outside the budget."""
_SMALL_BODY = 64 * KIB
_DISCARD_SECONDS = 2.0
_CONTENT_TYPES = ("application/json", "application/x-ndjson", "application/jsonl")
"""A web page from another origin cannot send these without a CORS preflight, which the broker refuses."""
_BROWSER_HEADERS = ("Origin", "Referer", "Sec-Fetch-Site", "Cookie")


@dataclass
class Body:
    """A request body. Its memory stays reserved until the futures in `in_use` are done."""

    data: bytearray = field(default_factory=bytearray)
    in_use: list[asyncio.Future[Any]] = field(default_factory=list)


class BodyReader:
    """Reads the bodies of routes that have `defer_continue` as their expect handler."""

    def __init__(self, registry: ConnectionRegistry) -> None:
        self._registry = registry
        self._waiting = 0

    @asynccontextmanager
    async def read(self, request: web.Request, peer: Peer) -> AsyncIterator[Body]:
        """Reserve memory and read the body.

        Raises `RecordTooLarge`, `BrokerBusy`, `InvalidRequest` or `HTTPRequestTimeout`.
        """
        _check_size(request.content_length or 0)
        if request.version == HttpVersion11 and request.headers.get("Expect", "").lower() == "100-continue":
            with suppress(ConnectionError):
                await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            request.writer.output_size = 0  # otherwise aiohttp assumes that the final response has started
        body, size = Body(), request.content_length
        deadline = asyncio.get_running_loop().time() + FRAME_TIMEOUT_MS / 1000
        if size is None or "Content-Encoding" in request.headers:
            # The decoded size is unknown. Read the start, and assume the maximum size if the body does not end there.
            await self._fill(request, peer, body.data, _SMALL_BODY, deadline)
            size = len(body.data) if request.content.at_eof() else MAX_BODY_BYTES
        # Reserve memory for the body, the parsed records and their batches, plus the overhead of many small objects.
        cost = 3 * size + min(32 * size, 8 * MIB)
        budget = self._registry.budget
        await self._reserve(cost)
        try:
            await self._fill(request, peer, body.data, MAX_BODY_BYTES, deadline)
            _check_size(len(body.data))
            yield body
        finally:
            body.data = bytearray()
            if body.in_use:
                asyncio.gather(*body.in_use, return_exceptions=True).add_done_callback(lambda _: budget.release(cost))
            else:
                budget.release(cost)

    async def _reserve(self, cost: int) -> None:
        budget, clock = self._registry.budget, asyncio.get_running_loop().time
        if budget.try_take(cost):
            return
        if self._waiting < MAX_WAITING:
            granted, started = asyncio.Event(), clock()
            cancel_wait = budget.wait(cost, granted.set)
            self._waiting += 1
            try:
                with suppress(TimeoutError):
                    await asyncio.wait_for(granted.wait(), STALL_TIMEOUT_MS / 1000)
            except asyncio.CancelledError:
                if granted.is_set():
                    budget.release(cost)
                raise
            finally:
                self._waiting -= 1
                cancel_wait()
            if granted.is_set():
                self._registry.record_memory_wait(clock() - started)
                return
        raise BrokerBusy("request memory is exhausted; retry with backoff")

    async def _fill(self, request: web.Request, peer: Peer, data: bytearray, limit: int, deadline: float) -> None:
        """Read until the body ends or `data` exceeds `limit`."""
        registry, clock = self._registry, asyncio.get_running_loop().time
        try:
            while len(data) <= limit and not request.content.at_eof():
                async with asyncio.timeout_at(min(deadline, clock() + registry.stall_timeout(clock(), is_large=True))):
                    chunk = await request.content.read(_SMALL_BODY)
                data += chunk
                if registry.meter is not None:  # quotas are configured
                    registry.client_quota(peer).received(len(chunk), clock(), requests=0)
                # Yield explicitly, because reads of a compressed body can keep returning without ever yielding.
                await asyncio.sleep(0)
        except TimeoutError:
            raise web.HTTPRequestTimeout(reason="the request body did not arrive in time") from None
        except (ConnectionError, web.RequestPayloadError, HttpProcessingError):
            raise InvalidRequest("the request body is incomplete, or does not match its Content-Encoding") from None


def require_json(request: web.Request) -> None:
    """Raise `HTTPUnsupportedMediaType` unless the request's body is declared as JSON, or it has no route."""
    is_json = request.content_type in _CONTENT_TYPES or _is_command_line_form(request)
    if not is_json and request.match_info.http_exception is None:
        raise web.HTTPUnsupportedMediaType(reason="Content-Type must be application/json; with curl, use --json")


def _is_command_line_form(request: web.Request) -> bool:
    """Return whether curl or wget sent the request with their default, form-encoded content type.

    This must be false for browsers, because any web page can submit a form to the broker (CSRF).
    """
    return (
        request.content_type == "application/x-www-form-urlencoded"
        and not any(name in request.headers for name in _BROWSER_HEADERS)
        and request.headers.get("User-Agent", "").lower().startswith(("curl/", "wget/"))
    )


async def defer_continue(request: web.Request) -> None:
    """Leave `100 Continue` to `BodyReader`, so that a refused client does not send its body."""


async def discard_body(request: web.BaseRequest) -> None:
    """Drain a refused request. Closing with unread data resets the connection, which can hide the response."""
    remaining = MIB if "Content-Encoding" in request.headers else 4 * MAX_BODY_BYTES
    with suppress(TimeoutError, ConnectionError, web.RequestPayloadError, HttpProcessingError):
        async with asyncio.timeout(_DISCARD_SECONDS):
            while (
                remaining > 0 and request.transport is not None and (chunk := await request.content.read(_SMALL_BODY))
            ):
                remaining -= len(chunk)


def _check_size(size: int) -> None:
    if size > MAX_BODY_BYTES:
        raise RecordTooLarge(f"a request body can have at most {MAX_BODY_BYTES} bytes", {"limit": MAX_BODY_BYTES})
