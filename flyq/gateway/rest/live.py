"""`GET /v1/live?path=...`: stream REST responses as server-sent events whenever they change.

An event's name is the index of its path in the query. Only the latest response per path is queued, so a slow client
skips updates and uses bounded memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Hashable
from hashlib import blake2b
from typing import cast

from aiohttp import web
from yarl import URL

from flyq.gateway.dispatcher import number
from flyq.gateway.quotas import metered
from flyq.gateway.responses import error_response
from flyq.gateway.upgrade import session_of
from flyq.model.errors import BrokerBusy, FlyqError, InvalidRequest
from flyq.model.limits import KIB, MIB
from flyq.model.security import Session
from flyq.net.registry import ConnectionRegistry

_log = logging.getLogger("flyq.gateway")

MAX_STREAMS = 32
"""Pages that are open at once; each asks once a second."""
MOST_OF_ONE = 8
"""Of these, of one user: whoever may do little can keep nobody else from looking."""
MAX_PATHS = 8
MAX_EVENT = 2 * MIB
"""A longer answer is not followed: ask for less of it."""
MAX_WAITING = 16 * MIB
"""Answers that wait to be sent, of all streams."""
PATIENCE_SECONDS = 10.0
"""So long a browser may take nothing."""
HEARTBEAT_SECONDS = 10.0
SHARED_SECONDS = 0.5
"""So long an answer counts as new."""
_UNSENT = 64 * KIB
_NOT_FOLLOWED = ("/v1/live", "/v1/binary")


class LiveStreams:
    """`serve` is the handler. `stop` ends all streams. `who` tells who sends a request, as of now: a page may stay open
    for longer than its login is good; raises `FlyqError` when it is not. Answers count for the quotas of `registry`."""

    def __init__(
        self, registry: ConnectionRegistry, who: Callable[[web.Request], Session | None] = lambda request: None
    ) -> None:
        self._registry = registry
        self._who = who
        self.streams: set[_Stream] = set()
        self._answers: dict[Hashable, tuple[float, asyncio.Task[bytes]]] = {}

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """`?path=/v1/...`, up to 8 times; `&every=` seconds, 1 if it is not said."""
        paths = [_checked(path) for path in request.query.getall("path", [])]
        every = number(request.query.get("every", "1"), "every", 1, 60)
        if not 1 <= len(paths) <= MAX_PATHS:
            raise InvalidRequest(f"`path` must be given 1 to {MAX_PATHS} times, not {len(paths)}")
        if len(self.streams) >= MAX_STREAMS:
            raise BrokerBusy(f"{MAX_STREAMS} live streams are already open; close some pages or use another broker")
        session = session_of(request)
        owner = session.principal if session is not None else ""
        if owner and sum(stream.owner == owner for stream in self.streams) >= MOST_OF_ONE:
            raise BrokerBusy(
                f"{owner} already has {MOST_OF_ONE} live streams open; close some pages or use another broker"
            )
        stream = _Stream(self, request, paths, every, owner)
        self.streams.add(stream)
        try:
            return await stream.run()
        finally:
            self.streams.discard(stream)

    async def answer(self, request: web.Request, path: URL) -> bytes:
        """What a GET of the path gives, errors too; pages of one user that look at the same time share it."""
        try:
            who = self._who(request)
        except FlyqError as error:
            return cast(bytes, error_response(error).body)
        now = asyncio.get_running_loop().time()
        for key in [key for key, (until, _) in self._answers.items() if until <= now]:
            del self._answers[key]
        key = (who, request.headers.get("Host", ""), path)  # brokers' addresses may depend on the one that was dialed
        if key not in self._answers:
            self._answers[key] = now + SHARED_SECONDS, asyncio.ensure_future(_get(self._registry, request, path))
        return await asyncio.shield(self._answers[key][1])

    def stop(self) -> None:
        for stream in self.streams:
            stream.end()


class _Stream:
    """One page."""

    def __init__(self, live: LiveStreams, request: web.Request, paths: list[URL], every: int, owner: str) -> None:
        """`owner`: a principal, empty = a stranger."""
        self.owner = owner
        self._live = live
        self._request = request
        self._paths = paths
        self._every = every
        self._newest: dict[int, bytes] = {}
        self._wake = asyncio.Event()
        self._over = False

    @property
    def waiting(self) -> int:
        """Bytes of answers that are not sent yet."""
        return sum(map(len, self._newest.values()))

    def end(self) -> None:
        self._over = True
        self._wake.set()

    async def run(self) -> web.StreamResponse:
        """Until either side ends it."""
        response = web.StreamResponse(
            headers={
                "Content-Type": "text/event-stream",
                "Cache-Control": "no-store",
                "X-Content-Type-Options": "nosniff",
                "X-Accel-Buffering": "no",
            }
        )
        response.force_close()
        await response.prepare(self._request)
        following = [asyncio.ensure_future(self._follow(at)) for at in range(len(self._paths))]
        try:
            await self._send(response)
        except TimeoutError:
            if self._request.transport is not None:
                self._request.transport.abort()
        except ConnectionError:
            pass
        finally:
            for task in following:
                task.cancel()
            await asyncio.gather(*following, return_exceptions=True)
            self._newest.clear()
        return response

    async def _follow(self, at: int) -> None:
        last = b""
        while True:
            body = await self._live.answer(self._request, self._paths[at])
            digest = blake2b(body, digest_size=16).digest()
            if digest != last:
                last = digest
                self._put(at, body)
            await asyncio.sleep(self._every)

    def _put(self, at: int, body: bytes) -> None:
        self._newest[at] = body
        self._wake.set()
        streams = self._live.streams
        if sum(stream.waiting for stream in streams) > MAX_WAITING:
            max(streams, key=lambda stream: stream.waiting).end()  # whoever does not read makes room for the others

    async def _send(self, response: web.StreamResponse) -> None:
        """Raises `TimeoutError` when the browser does not read, `ConnectionError` when it is gone."""
        await response.write(b"retry: 1000\n\n")
        while not self._over:
            if not self._newest:
                self._wake.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(HEARTBEAT_SECONDS):
                        await self._wake.wait()
            if self._newest:
                at = next(iter(self._newest))
                body = self._newest.pop(at)
                event = b"event: %d\ndata: %b\n\n" % (at, body.rstrip())
            else:
                event = b":\n\n"
            async with asyncio.timeout(PATIENCE_SECONDS):
                await response.write(event)
                await self._taken()

    async def _taken(self) -> None:
        """Wait until most of what was sent has left this process."""
        transport = self._request.transport
        while transport is not None and transport.get_write_buffer_size() > _UNSENT:
            await asyncio.sleep(0.02)
            transport = self._request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError


def _checked(path: str) -> URL:
    try:
        url = URL(path)
    except ValueError:
        url = URL("")
    if url.is_absolute() or not url.path.startswith("/v1/") or url.path in _NOT_FOLLOWED:
        raise InvalidRequest(f"`path` must be a path under /v1/, not {path[:200]!r}")
    return url


async def _get(registry: ConnectionRegistry, request: web.Request, path: URL) -> bytes:
    inner = request.clone(rel_url=path)
    found = await request.app.router.resolve(inner)
    inner._match_info = found  # as aiohttp does before it calls a handler
    try:
        if found.http_exception is not None:
            raise InvalidRequest(f"no streamable resource at {path.path[:200]}")
        response = await metered(registry, inner, found.handler)
        body = response.body if isinstance(response, web.Response) else None
        if not isinstance(body, bytes) or len(body) > MAX_EVENT:
            raise InvalidRequest(f"the response of {path.path[:200]} cannot be streamed; request less data")
    except FlyqError as error:
        body = error_response(error).body
    except Exception:
        _log.exception("%s cannot be streamed", path)
        body = error_response(FlyqError("the broker's log has the details")).body
    assert isinstance(body, bytes)
    return body
