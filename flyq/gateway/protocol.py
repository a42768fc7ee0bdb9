"""aiohttp's HTTP protocol with the client port's request timeout and `max_connections` limit.

A native client first upgrades its connection from HTTP to FlyQ's binary frames, with `GET /v1/binary`. A client that
sends frames without requesting that upgrade gets an error frame. A Kafka client is disconnected, with a warning in the
log. Other input that is not HTTP gets a JSON error.
"""

from __future__ import annotations

import asyncio
import enum
import json
import logging
import re
from typing import Any, cast

from aiohttp import StreamReader, web
from aiohttp.web_protocol import RequestHandler

from flyq.gateway.request_body import discard_body
from flyq.gateway.responses import error_body, error_response
from flyq.gateway.slow_readers import UnreadResponse
from flyq.model.errors import BrokerBusy, FlyqError, InvalidRequest, NotUpgraded
from flyq.model.limits import HELLO_TIMEOUT_MS, KIB, MAX_CONNECTIONS
from flyq.model.security import Session
from flyq.net.admission import ConnectionLimit
from flyq.net.client_activity import ClientActivity
from flyq.net.confidential import is_confidential
from flyq.net.paced_tls import PacedTls, wrap_if_tls
from flyq.net.refusals import LIMIT_REACHED
from flyq.net.registry import ConnectionRegistry
from flyq.protocol.codec import encode_error
from flyq.protocol.frame import MAGIC, Kind, pack_frame
from flyq.security.authn.oauth import MAX_TOKEN_LENGTH

_log = logging.getLogger("flyq.gateway")

MAX_LINE = 8 * KIB
MAX_HEADER = MAX_TOKEN_LENGTH + KIB
"""The size limit of a header line. `Authorization` must hold an OAuth token."""
MAX_HEADERS = 64
MAX_REQUEST_BYTES = 64 * KIB
"""The size limit of a request's head and body together. A body for `_LARGE_BODY_PATH` is exempt."""
MAX_EARLY_BYTES = 64 * KIB
"""Early bytes are frames that a client sends before the 101 response. Reading pauses once this many are buffered."""

_UPGRADE_PATH = "/v1/binary"
_UPGRADE_START = f"GET {_UPGRADE_PATH} ".encode()
_LARGE_BODY_PATH = re.compile(r"/v1/topics/[^/]+/records(\?|$)|/registry/")
"""A POST to these paths has records or a schema, whose handler limits the body."""
_HEAD_END = b"\r\n\r\n"
_KAFKA_START = re.compile(rb"\0\0..\0[\x03\x11\x12]\0", re.DOTALL)
"""The size, API key and version of a Kafka client's first request: Metadata, SaslHandshake or ApiVersions."""
_KAFKA_WARNING_SECONDS = 10.0


class _State(enum.Enum):
    """What the next bytes are: not yet known, HTTP, the head of an upgrade request, or frames sent after that head."""

    START = enum.auto()
    HTTP = enum.auto()
    HEAD = enum.auto()
    EARLY = enum.auto()


class GatewayCounts(ConnectionLimit):
    """The connection limit, with the counters of HTTP errors."""

    def __init__(self, limit: int = MAX_CONNECTIONS) -> None:
        super().__init__(limit)
        self.bad_requests = 0
        self.kafka_warned_at = -_KAFKA_WARNING_SECONDS
        self.origin_rejections = 0
        """Requests refused for a disallowed `Host`, or for coming from another site."""


class GatewayProtocol(RequestHandler):
    """Handles one connection until it is closed or upgraded."""

    __slots__ = (
        "_buffered",
        "_counts",
        "_large_body",
        "_lost",
        "_open_transport",
        "_paced",
        "_previous_tail",
        "_registry",
        "_request_bytes",
        "_seen_requests",
        "_state",
        "_unread_response",
        "activity",
        "binding",
        "is_confidential",
        "listener",
        "session",
        "successor",
    )  # fmt: skip

    def __init__(
        self,
        server: web.Server,
        counts: GatewayCounts,
        registry: ConnectionRegistry,
        *,
        timeout: float | None = None,
    ) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            keepalive_timeout=HELLO_TIMEOUT_MS / 1000 if timeout is None else timeout,
            logger=cast(Any, _log),
            access_log=None,  # type: ignore[arg-type]
            max_line_size=MAX_LINE,
            max_field_size=MAX_HEADER,
            max_headers=MAX_HEADERS,
            lingering_time=0,
            read_bufsize=MAX_EARLY_BYTES,
        )
        self.binding: tuple[str, bytes] | None = None
        """The type and data of the TLS channel binding, or None for plain text."""
        self.is_confidential = False
        self.listener = ""
        """The name of the listener that accepted the connection; empty for the default listener."""
        self.session: Session | None = None
        """The session of the current request, or None if it is anonymous."""
        self.activity: ClientActivity | None = None
        """The entry of the current request's client in the table of clients."""
        self.successor: asyncio.BaseProtocol | None = None
        """The protocol that has taken over the transport after an upgrade."""
        self._counts = counts
        self._registry = registry
        self._paced: PacedTls | None = None
        """The wrapper that adds flow control for writes to a TLS transport, or None for plain text."""
        self._unread_response: UnreadResponse | None = None
        self._open_transport: asyncio.Transport | None = None
        """Set until the connection is lost. aiohttp clears `transport` as soon as it starts to close it."""
        self._lost: asyncio.Future[None] | None = None
        self._state = _State.START
        self._buffered = bytearray()
        self._previous_tail = b""
        self._request_bytes = 0
        self._seen_requests = 0
        self._large_body: StreamReader | None = None
        """The body of the latest request for `_LARGE_BODY_PATH`, until its response is sent."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        raw_transport = cast(asyncio.Transport, transport)
        self._paced = wrap_if_tls(raw_transport)
        super().connection_made(self._paced or raw_transport)
        self.is_confidential = is_confidential(transport)
        self._open_transport = self.transport
        if not self._counts.admit(self, transport):
            self._refuse(BrokerBusy(f"{LIMIT_REACHED} {self._counts.limit} connections"), 503)

    def connection_lost(self, exc: BaseException | None) -> None:
        # A TLS transport may have scheduled this call before the upgrade, and then never calls the successor.
        successor, self.successor = self.successor, None
        if successor is not None:
            successor.connection_lost(cast("Exception | None", exc))
        if self._open_transport is not None:
            self._open_transport = None
            self._counts.release(self)
            if self._lost is not None:
                self._lost.set_result(None)
        self._on_drained()
        self._paced = None
        super().connection_lost(exc)

    async def finish_closing(self, timeout: float) -> None:
        """Give the client `timeout` seconds to read its last response and close TLS, and then abort the connection."""
        if (transport := self._open_transport) is None:
            return
        lost = self._lost = self._loop.create_future()
        await asyncio.wait([lost], timeout=timeout)
        if not lost.done():
            transport.abort()
            await asyncio.wait([lost], timeout=timeout)

    def pause_writing(self) -> None:
        if self._paced is not None:
            self._paced.pause()
        if not self._paused:
            super().pause_writing()
        if self._unread_response is None and self.transport is not None:
            self._unread_response = UnreadResponse(self._registry, self.transport, self._loop.time())

    def resume_writing(self) -> None:
        if self._paced is not None:
            self._paced.resume()
            if self._paced.is_full:
                return
        self._on_drained()
        super().resume_writing()

    def _on_drained(self) -> None:
        if self._unread_response is not None:
            self._unread_response.release()
            self._unread_response = None

    def data_received(self, data: bytes) -> None:
        """Pass HTTP to aiohttp, but buffer the bytes after an upgrade request: aiohttp would drop or misparse them."""
        if self._state is _State.HTTP:
            self._find_upgrade(data)
        elif self._state is _State.EARLY:
            self._buffer_early_bytes(data)
        elif self._state is _State.HEAD:
            self._pass_head(data)
        else:
            self._check_start(data)

    def take_early_bytes(self) -> bytes | None:
        """Return the bytes received after the upgrade request, or None if the connection cannot be upgraded."""
        if self._state is not _State.EARLY or self._unread_response is not None:
            return None
        early, self._buffered = bytes(self._buffered), bytearray()
        self.keep_alive(False)
        return early

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Send a response.

        The connection is then closed if an upgrade was refused or a large body was not fully read, because the bytes
        that follow are not an HTTP request.
        """
        unread = request.content is self._large_body and not request.content.at_eof()
        if unread or request.path == _UPGRADE_PATH:
            resp.force_close()
        result = await super().finish_response(request, resp, start_time)
        if unread:
            await discard_body(request)
        if request.content is self._large_body:
            self._large_body = None
        return result

    def _check_start(self, data: bytes) -> None:
        """Identify the protocol from the first bytes, waiting for more while they are ambiguous."""
        self._buffered += data
        start = bytes(self._buffered)
        if len(start) < len(MAGIC) and MAGIC.startswith(start):
            return
        if len(start) == 4 and start.startswith(b"\0\0"):  # some Kafka clients send the size separately
            return
        self._buffered.clear()
        if start.startswith(MAGIC):
            self._refuse_frames()
        elif _KAFKA_START.match(start):
            self._refuse_kafka()
        else:
            self._state = _State.HTTP
            self._find_upgrade(start)

    def _find_upgrade(self, data: bytes) -> None:
        """Look for the request line of an upgrade, which may be split between reads."""
        seen = self._previous_tail + data
        start = seen.find(_UPGRADE_START)
        if start < 0:
            self._previous_tail = seen[1 - len(_UPGRADE_START) :]
            self._pass_http(data)
            return
        length = start + len(_UPGRADE_START) - len(self._previous_tail)
        self._state, self._previous_tail = _State.HEAD, b""
        self._pass_http(data[:length])
        self._pass_head(data[length:])

    def _pass_head(self, data: bytes) -> None:
        """Pass the request head to aiohttp. Its terminator may span reads, so the last three bytes are kept."""
        seen = self._previous_tail + data
        end = seen.find(_HEAD_END)
        if end < 0:
            self._previous_tail = seen[-3:]
            self._pass_http(data)
            return
        length = end + len(_HEAD_END) - len(self._previous_tail)
        self._previous_tail = b""
        self._pass_http(data[:length])
        # Ask aiohttp's parser to confirm: the upgrade's request line can also occur in a header or body of any request.
        if self._messages and getattr(self._messages[-1][0], "path", "") == _UPGRADE_PATH:
            self._state = _State.EARLY
            self._buffer_early_bytes(data[length:])
        else:
            self._state = _State.HTTP
            self._pass_http(data[length:])

    def _pass_http(self, data: bytes) -> None:
        """Pass data to aiohttp, and enforce `MAX_REQUEST_BYTES`. Flow control bounds a large body."""
        while self.transport is not None:
            body = self._large_body
            if body is not None and not body.is_eof():
                self._feed(data)
                return
            if self._seen_requests != self._request_count:
                self._seen_requests = self._request_count
                self._request_bytes = 0
            remaining = MAX_REQUEST_BYTES - self._request_bytes
            allowed, data = data[:remaining], data[remaining:]
            self._request_bytes += len(allowed)
            self._feed(allowed)
            if not data:
                return
            if self._large_body is body:
                self._counts.bad_requests += 1
                # Send no error while such a request is in flight: the client would mistake it for that response.
                if body is None:
                    self._refuse(InvalidRequest(f"an HTTP request can have at most {MAX_REQUEST_BYTES} bytes"), 431)
                self.force_close()

    def _feed(self, data: bytes) -> None:
        super().data_received(data)
        for message, body in self._messages:
            if getattr(message, "method", "") == "POST" and _LARGE_BODY_PATH.match(getattr(message, "path", "")):
                self._large_body = body

    def _buffer_early_bytes(self, data: bytes) -> None:
        self._buffered += data
        if len(self._buffered) >= MAX_EARLY_BYTES and self.transport is not None:
            self.transport.pause_reading()

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Respond to a request that is not valid HTTP (400), or to an internal error (500)."""
        if status < 500:
            self._counts.bad_requests += 1
            lines = (message or "it cannot be parsed").strip().splitlines()
            response = error_response(InvalidRequest(f"this is not an HTTP request: {lines[0][:200]}"), status)
        else:
            _log.error("an HTTP request failed", exc_info=exc)
            response = error_response(FlyqError("the broker's log has the details"), status)
        response.force_close()
        return response

    def _refuse_frames(self) -> None:
        """Send an error frame to a client that sent native frames without upgrading."""
        self._counts.bad_requests += 1
        error: FlyqError = NotUpgraded(
            "send `GET /v1/binary` with `Upgrade: flyq/1` and wait for the 101, then send frames"
        )
        if self.transport is not None:
            self.transport.write(pack_frame(Kind.ERROR, 0, 0, 0, encode_error(error)))
        self.force_close()

    def _refuse_kafka(self) -> None:
        """Disconnect a Kafka client. The warning is rate limited, because such clients reconnect constantly."""
        self._counts.bad_requests += 1
        now = self._loop.time()
        if self.transport is not None and now - self._counts.kafka_warned_at >= _KAFKA_WARNING_SECONDS:
            self._counts.kafka_warned_at = now
            _log.warning(
                "a Kafka client at %s connected to the native port; start the broker with --kafka (kafka.enabled) and "
                "set bootstrap.servers to the Kafka port (9092 by default)",
                (self.transport.get_extra_info("peername") or ("an unknown address",))[0],
            )
        self.force_close()

    def _refuse(self, error: FlyqError, status: int) -> None:
        if self.transport is not None:
            body = json.dumps(error_body(error)).encode()
            head = f"HTTP/1.1 {status} {type(error).__name__}\r\nContent-Type: application/json\r\n"
            head += f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
            self.transport.write(head.encode("ascii") + body)
        self.force_close()
