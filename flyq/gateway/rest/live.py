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
from flyq.gateway.query import check_names, flag
from flyq.gateway.quotas import metered
from flyq.gateway.responses import error_response
from flyq.gateway.upgrade import session_of
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import BrokerBusy, FlyqError, InvalidRequest
from flyq.model.limits import KIB, MIB
from flyq.model.security import Credential, Session
from flyq.net.registry import ConnectionRegistry

_log = logging.getLogger("flyq.gateway")

MAX_STREAMS = 32
"""The limit on open streams. It bounds the load, because by default each stream polls its paths once a second."""
MAX_STREAMS_PER_USER = 8
"""The limit on streams per user, so that one unprivileged user cannot lock out the others."""
MAX_STREAMS_PER_SHARED_USER = 24
"""With single sign-on, the limit above applies to each person, and this one to all who share a user."""
MAX_PATHS = 8
MAX_EVENT_BYTES = 2 * MIB
"""The size limit of one event. A larger response is replaced by an error."""
MAX_QUEUED_BYTES = 16 * MIB
"""The limit on queued response bytes, over all streams."""
WRITE_TIMEOUT_SECONDS = 10.0
"""A stream is aborted if the client takes longer than this to read an event."""
HEARTBEAT_SECONDS = 10.0
RESPONSE_REUSE_SECONDS = 0.5
"""How long a response is reused for identical requests."""
_MAX_UNSENT_BYTES = 64 * KIB
_UNSTREAMABLE_PATHS = ("/v1/live", "/v1/binary")


class LiveStreams:
    """Serves live streams. Their responses count towards the quotas of `registry`.

    A stream ends with its session. `require_session` raises `FlyqError` once an anonymous client must log in.
    """

    def __init__(
        self, registry: ConnectionRegistry, require_session: Callable[[web.Request], None] = lambda request: None
    ) -> None:
        self._registry = registry
        self._require_session = require_session
        self.streams: set[_Stream] = set()
        self._shared_responses: dict[Hashable, asyncio.Task[bytes]] = {}

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Stream up to 8 `?path=/v1/...` resources, polling at an interval of `?every=` seconds (default 1).

        With `?confirm=1`, a response that has not changed is confirmed by an event whose data is `null`.
        """
        paths = [_check_path(path) for path in request.query.getall("path", [])]
        interval = number(request.query.get("every", "1"), "every", 1, 60)
        if not 1 <= len(paths) <= MAX_PATHS:
            raise InvalidRequest(f"`path` must be given 1 to {MAX_PATHS} times, not {len(paths)}")
        session = session_of(request)
        self._check_limits(session)
        stream = _Stream(self, request, paths, interval, session)
        self.streams.add(stream)
        try:
            return await stream.run()
        finally:
            self.streams.discard(stream)

    def _check_limits(self, session: Session | None) -> None:
        advice = "close some pages, poll the paths or use another broker"
        # A closed stream would end only at its next write, and each change of page leaves one.
        for closed in (stream for stream in self.streams if not stream.is_connected):
            closed.end()
        streams = [stream for stream in self.streams if stream.is_connected]
        if len(streams) >= MAX_STREAMS:
            raise BrokerBusy(f"{MAX_STREAMS} live streams are already open; {advice}")
        if session is not None:
            people = [it.owner.subject for it in streams if it.owner and it.owner.principal == session.principal]
            if people.count(session.subject) >= MAX_STREAMS_PER_USER or len(people) >= MAX_STREAMS_PER_SHARED_USER:
                raise BrokerBusy(f"{session.principal} already has {len(people)} live streams open; {advice}")

    async def fetch(self, request: web.Request, path: URL) -> bytes:
        """Return the response body of a GET of `path`, even for an error. Streams of one session share the result.

        Raises `FlyqError` if the stream must end, because its client must log in again.
        """
        session = session_of(request)
        self._require_session(request)
        self._registry.check_session(session)
        key = (session, request.headers.get("Host", ""), path)  # broker addresses in a response can depend on Host
        if key not in self._shared_responses:
            self._shared_responses[key] = asyncio.ensure_future(_get(self._registry, request, path))
            asyncio.get_running_loop().call_later(RESPONSE_REUSE_SECONDS, self._shared_responses.pop, key)
        body = await asyncio.shield(self._shared_responses[key])
        self._registry.check_session(session)  # it may have ended during the wait
        return body

    def stop(self) -> None:
        for stream in self.streams:
            stream.end()


class _Stream:
    """One client's event stream."""

    def __init__(
        self, live: LiveStreams, request: web.Request, paths: list[URL], interval: int, owner: Session | None
    ) -> None:
        """`owner` is the client's session, or None if it is anonymous."""
        self.owner = owner
        self._live = live
        self._request = request
        self._paths = paths
        self._poll_interval = interval
        self._confirms = flag(request.query, "confirm")
        self._queued_responses: dict[int, bytes] = {}
        self._wake = asyncio.Event()
        self._ended = False
        self._last_event = b""

    @property
    def queued_bytes(self) -> int:
        """The bytes of queued responses."""
        return sum(map(len, self._queued_responses.values()))

    @property
    def is_connected(self) -> bool:
        transport = self._request.transport
        return transport is not None and not transport.is_closing()

    def end(self) -> None:
        self._ended = True
        self._wake.set()

    async def run(self) -> web.StreamResponse:
        """Send events until the client or the broker ends the stream."""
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
        pollers = [start_loop("flyq-live", self._poll, path_index) for path_index in range(len(self._paths))]
        try:
            await self._send(response)
        except TimeoutError:
            if self._request.transport is not None:
                self._request.transport.abort()
        except ConnectionError:
            pass
        finally:
            for task in pollers:
                task.cancel()
            await asyncio.gather(*pollers, return_exceptions=True)
            self._queued_responses.clear()
        return response

    async def _poll(self, path_index: int) -> None:
        last = b""
        while True:
            try:
                body = await self._live.fetch(self._request, self._paths[path_index])
            except FlyqError as error:
                self._end_session(path_index, error)
                return
            digest = blake2b(body, digest_size=16).digest()
            if digest != last:
                last = digest
                self._put(path_index, body)
            elif self._confirms and path_index not in self._queued_responses:
                self._put(path_index, b"null")
            await asyncio.sleep(self._poll_interval)

    def _end_session(self, path_index: int, error: FlyqError) -> None:
        # A proxy renews an OAuth token when the browser reconnects, and a refusal then has its own error.
        if not _uses_oauth(session_of(self._request)):
            self._last_event = _event(path_index, cast(bytes, error_response(error).body))
        self.end()

    def _put(self, path_index: int, body: bytes) -> None:
        self._queued_responses[path_index] = body
        self._wake.set()
        streams = self._live.streams
        if sum(stream.queued_bytes for stream in streams) > MAX_QUEUED_BYTES:
            max(streams, key=lambda stream: stream.queued_bytes).end()  # evict the stream with the largest backlog

    async def _send(self, response: web.StreamResponse) -> None:
        """Write the queued responses and heartbeats until the stream ends.

        Raises `TimeoutError` if the client stops reading, or `ConnectionError` if it disconnects.
        """
        await response.write(b"retry: 1000\n\n")
        while not self._ended:
            if not self._queued_responses:
                self._wake.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(HEARTBEAT_SECONDS):
                        await self._wake.wait()
            if self._queued_responses:
                path_index = next(iter(self._queued_responses))
                await self._write(response, _event(path_index, self._queued_responses.pop(path_index)))
            else:
                await self._write(response, b":\n\n")
        if self._last_event:
            await self._write(response, self._last_event)

    async def _write(self, response: web.StreamResponse, event: bytes) -> None:
        async with asyncio.timeout(WRITE_TIMEOUT_SECONDS):
            await response.write(event)
            await self._drain()

    async def _drain(self) -> None:
        """Wait until most of what was sent has left this process."""
        transport = self._request.transport
        while transport is not None and transport.get_write_buffer_size() > _MAX_UNSENT_BYTES:
            await asyncio.sleep(0.02)
            transport = self._request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError


def _event(path_index: int, body: bytes) -> bytes:
    return b"event: %d\ndata: %b\n\n" % (path_index, body.rstrip())


def _uses_oauth(session: Session | None) -> bool:
    return session is not None and session.credential is Credential.OAUTH


def _check_path(path: str) -> URL:
    try:
        url = URL(path)
    except ValueError:
        url = URL("")
    if url.is_absolute() or not url.path.startswith("/v1/") or url.path in _UNSTREAMABLE_PATHS:
        raise InvalidRequest(f"`path` must be a path under /v1/, not {path[:200]!r}")
    return url


async def _get(registry: ConnectionRegistry, request: web.Request, path: URL) -> bytes:
    inner = request.clone(rel_url=path)
    found = await request.app.router.resolve(inner)
    inner._match_info = found  # as aiohttp does before it calls a handler
    try:
        if found.http_exception is not None:
            raise InvalidRequest(f"no streamable resource at {path.path[:200]}")
        check_names(inner)
        response = await metered(registry, inner, found.handler)
        body = response.body if isinstance(response, web.Response) else None
        if not isinstance(body, bytes) or len(body) > MAX_EVENT_BYTES:
            raise InvalidRequest(
                f"the response of {path.path[:200]} cannot be streamed; request less data", {"poll": True}
            )
    except FlyqError as error:
        body = error_response(error).body
    except Exception:
        _log.exception("%s cannot be streamed", path)
        body = error_response(FlyqError("the broker's log has the details")).body
    assert isinstance(body, bytes)
    return body
