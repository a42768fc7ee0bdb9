"""The client side of a connection: HTTP upgrade, then requests matched to responses by correlation id."""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import Callable, Sequence
from ssl import SSLCertVerificationError, SSLContext, SSLError, TLSVersion
from typing import TypeVar

import msgspec

from flyq.host.filesystem import Buffer
from flyq.host.names import HostAddress
from flyq.model.errors import (
    AuthenticationFailed,
    BrokerUnreachable,
    ConnectionLost,
    FlyqError,
    MalformedFrame,
    NotAuthorized,
    NotReady,
    NotUpgraded,
    RequestTimedOut,
    UnsupportedVersion,
)
from flyq.model.limits import KIB, MAX_FETCH_BYTES, MAX_PAYLOAD, MAX_RESPONSE_METADATA
from flyq.model.messages.core import ApiVersionsRequest, ApiVersionsResponse, ErrorResponse, Message
from flyq.model.names import terminal_text
from flyq.model.releases import OLDEST_RELEASE, is_too_old
from flyq.net.advice import PYTHON, Advice
from flyq.net.client_throttle import PROBE_SECONDS, ClientThrottle
from flyq.net.confidential import is_confidential
from flyq.net.connection import FrameConnection, shared_receive_buffer
from flyq.net.dial import open_socket, try_addresses
from flyq.net.refusals import (
    CLOSED_AFTER_TLS,
    CONNECTION_LIMIT,
    LIMIT_REACHED,
    LOGIN_REQUIRED,
    certificate_refusal,
    is_refusal,
)
from flyq.protocol import apis
from flyq.protocol.codec import decode_error, decode_response, encode_message, error_of
from flyq.protocol.frame import Frame, Kind
from flyq.protocol.splitting import ResponseAssembler
from flyq.protocol.throttling import NO_THROTTLING, Throttling
from flyq.security.tls.port_tls import trusted_file
from flyq.version import __version__

UPGRADE_PATH = "/v1/binary"
UPGRADE_PROTOCOL = "flyq/1"

_MAX_HANDSHAKE = 8 * KIB
_JSON_TYPE = re.compile(rb"\r\ncontent-type: *application/json", re.IGNORECASE)
_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *([0-9]{1,9})", re.IGNORECASE)
_TLS_ALERT = b"\x15\x03"
_UNKNOWN_ISSUER_CODES = range(18, 22)
"""OpenSSL's verification errors for a self-signed certificate or a missing issuer."""
_HEARTBEAT_SECONDS = 15.0
"""Seconds between heartbeats on an idle connection. It is closed if nothing arrives this long after a heartbeat."""

M = TypeVar("M", bound=Message)
Response = tuple[Message, memoryview]
OnDone = Callable[[asyncio.Future[Response]], None]


class ClientConnection(FrameConnection):
    """A connection to one broker, with pipelined calls. `hello` is the broker's ApiVersions response."""

    hello: ApiVersionsResponse
    _assembler: ResponseAssembler

    def __init__(self, host: str, port: int, advice: Advice = PYTHON) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(
            ResponseAssembler(
                shared_receive_buffer(loop),
                max_metadata=MAX_RESPONSE_METADATA,
                max_payload=MAX_PAYLOAD + MAX_FETCH_BYTES,
            )
        )
        self.host = host
        self.port = port
        self._advice = advice
        self._calls: dict[int, tuple[apis.Api, asyncio.Future[Response], OnDone | None]] = {}
        self._ids = itertools.count(1)
        self._handshake: bytearray | None = bytearray()
        self._upgraded: asyncio.Future[None] = loop.create_future()
        self._drain_waiter: asyncio.Future[None] | None = None
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        self._received_before_heartbeat: float | None = None
        self._close_error: FlyqError | None = None
        self._sent_acks0_write = False
        self._heartbeat_echoes: dict[int, asyncio.Future[None]] = {}
        self.throttle = ClientThrottle()
        self._probe_timer: asyncio.TimerHandle | None = None
        self.on_refusal: Callable[[FlyqError], None] | None = None
        """Called with the errors of requests that expect no response (acks=0)."""
        self.was_refused = False
        """Whether the broker has refused a login, or ended the session."""
        self.principal = ""
        """The identity that the broker has reported, or "" if it is unknown."""
        self._transport_error: Exception | None = None

    @classmethod
    async def open(
        cls,
        host: str,
        port: int,
        *,
        client_id: str = "",
        ssl: SSLContext | None = None,
        token: str = "",
        timeout: float = 10.0,
        advice: Advice = PYTHON,
    ) -> ClientConnection:
        """Connect, upgrade and exchange ApiVersions within `timeout` seconds.

        Raises:
            BrokerUnreachable: The connection failed or timed out.
            NotUpgraded: The server is not a FlyQ client port, or it refused the upgrade.
            NotReady: The broker is starting or has too many clients.
            AuthenticationFailed: The token or the client certificate is not valid.
            UnsupportedVersion: The broker's release is too old for this client.
        """

        async def connect(address: HostAddress) -> ClientConnection:
            _transport, connection = await asyncio.get_running_loop().create_connection(
                lambda: cls(host, port, advice),
                sock=await open_socket(address),
                ssl=ssl,
                server_hostname=host if ssl else None,
            )
            try:
                await connection._upgrade(token)
                await connection._exchange_versions(client_id)
            except BaseException as error:
                connection.abort()
                if isinstance(error, ConnectionLost) and not connection.has_received_data:
                    raise await connection._explain_silent_close(error, ssl) from None
                raise
            connection._heartbeat()
            return connection

        address = _format_address(host, port)
        details: dict[str, bool] = {}
        try:
            return await try_addresses(host, port, connect, cls.abort, timeout=timeout)
        except ConnectionLost as error:
            reason, details = error.message, error.details
        except OSError as error:
            # Only in TLS 1.2 does a broker refuse the client's certificate during the handshake. Otherwise, a reset
            # means an outage: a proxy accepts connections and closes them while its broker is down.
            is_tls_1_2 = ssl is not None and ssl.maximum_version == TLSVersion.TLSv1_2
            may_be_refusal = (is_tls_1_2 and isinstance(error, ConnectionResetError)) or "ALERT" in str(error)
            if ssl and may_be_refusal and (refusal := await certificate_refusal(address, ssl, error)):
                raise refusal from None
            reason, details = _describe_failure(error, ssl, timeout, advice)
        raise BrokerUnreachable(f"{address}: {reason}", {"host": host, "port": port, **details})

    async def _exchange_versions(self, client_id: str) -> None:
        # This client connects to the leaders itself, so the broker must not forward its requests.
        request = ApiVersionsRequest(client_id[:255], __version__, forward=False)
        response, _ = await self.start_call(apis.API_VERSIONS, request)
        assert isinstance(response, ApiVersionsResponse)
        if is_too_old(version := response.broker_version):
            raise UnsupportedVersion(
                f"the broker at {self.address} runs FlyQ {version}; this client needs {OLDEST_RELEASE} or later; "
                f"upgrade the brokers first, or use the client of FlyQ {version} until then"
            )
        self.hello, self.principal = response, response.principal

    async def _explain_silent_close(self, error: ConnectionLost, ssl: SSLContext | None) -> FlyqError:
        if ssl is None:
            return ConnectionLost(f"{error.message}; it may be a Kafka port, or it may require TLS: {self._advice.tls}")
        refusal = await certificate_refusal(self.address, ssl, self._transport_error)
        return refusal or ConnectionLost(
            f"{error.message}; it may not trust a client certificate, or be a Kafka port", {CLOSED_AFTER_TLS: True}
        )

    # -- calls --------------------------------------------------------------------------------------------

    def start_call(
        self,
        api: apis.Api,
        message: Message,
        payload: Sequence[Buffer] = (),
        *,
        expect_reply: bool = True,
        on_done: OnDone | None = None,
    ) -> asyncio.Future[Response]:
        """Send a request and return a future of (response, payload), without creating a task or a timer.

        The future fails with the broker's error or `ConnectionLost`. With `expect_reply=False`, it completes at once.

        `on_done` is a done callback for a request that expects a reply. It runs as soon as the response is read,
        instead of in the next loop iteration, where it would wait for every timer and task that is due.
        """
        future: asyncio.Future[Response] = self._loop.create_future()
        if self._close_error is not None or self.is_closed or self.is_closing:
            error = self._close_error or ConnectionLost(f"the connection to {self.address} is closed")
            _fail_call(future, on_done, error)
            return future
        correlation_id = next(self._ids) & 0xFFFFFFFF
        if expect_reply:
            self._calls[correlation_id] = (api, future, on_done)
        else:
            self._sent_acks0_write = True
            if self.throttle.write_rate:
                self.throttle.on_acks0_write(sum(map(len, payload)))
            future.set_result((message, memoryview(b"")))
        version = apis.version_for(api, message)
        self.send_frame(Kind.REQUEST, api.key, version, correlation_id, encode_message(message), payload)
        return future

    async def call(self, api: apis.Api, message: Message, response: type[M], *, timeout: float) -> M:
        """Send a request without a payload and return its response.

        Raises `RequestTimedOut` after `timeout` seconds, or the errors of `start_call`.
        """
        try:
            async with asyncio.timeout(timeout):
                result, _ = await self.start_call(api, message)
        except TimeoutError:
            raise RequestTimedOut(f"{self.address} did not respond to {api.name} within {timeout:g} s") from None
        assert isinstance(result, response)
        return result

    async def drain(self) -> None:
        """Wait until the write buffer has room, and the broker for acks=0 writes. Raises `ConnectionLost`."""
        if self.throttle.write_rate and self.throttle.needs_confirmation:
            await self.wait_until_read()
        if self._writing_paused and not self.is_closed:
            if self._drain_waiter is None:
                self._drain_waiter = self._loop.create_future()
            await asyncio.shield(self._drain_waiter)
        if self._close_error is not None:
            raise self._close_error

    async def wait_until_read(self) -> None:
        """Wait until the broker has read all acks=0 requests sent so far, or the connection is closed.

        The broker echoes heartbeats in order, so the echo of a heartbeat sent after those requests confirms them.
        """
        if self.is_closing:
            return
        if self._sent_acks0_write:
            self._sent_acks0_write = False
            correlation_id = next(self._ids) & 0xFFFFFFFF
            self._heartbeat_echoes[correlation_id] = self._loop.create_future()
            # Under a write quota it is a probe too, because acks=0 writes get no response that reports a change.
            self.send_frame(Kind.HEARTBEAT, apis.PRODUCE.key if self.throttle.write_rate else 0, 0, correlation_id, b"")
        if self._heartbeat_echoes:
            newest, sent = next(reversed(self._heartbeat_echoes.values())), self.throttle.sent
            await asyncio.wait((newest, self.closed), return_when=asyncio.FIRST_COMPLETED)
            self.throttle.confirmed = sent

    @property
    def is_closing(self) -> bool:
        """Whether the connection is closed or closing, so that nothing more can be sent."""
        return self.is_closed or (self._transport is not None and self._transport.is_closing())

    @property
    def address(self) -> str:
        """The broker's address as `host:port`."""
        return _format_address(self.host, self.port)

    @property
    def has_received_data(self) -> bool:
        """Whether the server has sent any bytes."""
        return self._handshake is None or len(self._handshake) > 0

    @property
    def is_confidential(self) -> bool:
        """Whether the connection uses TLS or stays on this machine."""
        return self._transport is not None and is_confidential(self._transport)

    @property
    def certificate(self) -> bytes | None:
        """The broker's certificate in DER form, or None without TLS."""
        tls = self._transport.get_extra_info("ssl_object") if self._transport is not None else None
        return None if tls is None else tls.getpeercert(binary_form=True)

    async def aclose(self) -> None:
        """Close once the broker has read all acks=0 requests. Closing earlier could discard the unread ones."""
        self._close_error = self._close_error or ConnectionLost(
            f"the connection to {self.address} was closed by the client"
        )
        await self.wait_until_read()
        self.close()
        await self.closed

    # -- receiving ----------------------------------------------------------------------------------------

    def buffer_updated(self, nbytes: int) -> None:
        self.last_received = self._loop.time()
        try:
            if self._handshake is not None:
                self._read_upgrade_response(self._handshake, nbytes)
                return
            for frame in self._assembler.received(nbytes):
                self._handle_frame(frame)
        except FlyqError as error:
            self._fail(error)

    def _handle_frame(self, frame: Frame) -> None:
        header = frame.header
        if header.kind == Kind.HEARTBEAT:
            if header.api_key:
                throttling = decode_response(Message, frame.metadata)[1] if frame.metadata else NO_THROTTLING
                self.throttle.on_probe_response(header.api_key, throttling, self._loop.time())
            if (echo := self._heartbeat_echoes.pop(header.correlation_id, None)) is not None:
                echo.set_result(None)
            return
        call = self._calls.pop(header.correlation_id, None)
        if call is None:
            if header.kind == Kind.ERROR and header.correlation_id == 0:
                self._fail(self._advised(decode_error(frame.metadata)))  # the broker's reason for closing
            elif header.kind == Kind.ERROR and self.on_refusal is not None:
                self.on_refusal(decode_error(frame.metadata))
            return  # no caller is waiting for this frame
        api, future, on_done = call
        if future.done():
            return
        try:
            if header.kind == Kind.ERROR:
                error, throttling = decode_response(ErrorResponse, frame.metadata)
                future.set_exception(self._advised(error_of(error)))
            elif header.kind == Kind.RESPONSE:
                message, throttling = decode_response(api.response, frame.metadata)
                future.set_result((message, frame.payload))
            else:
                raise MalformedFrame(f"{self.address} sent an unexpected frame of kind {header.kind}")
            if throttling is not NO_THROTTLING or self.throttle.until or self.throttle.write_rate:
                self._on_throttling(api.key, throttling)
        except FlyqError as failure:  # the response is unreadable, so the request may have succeeded
            future.set_exception(type(failure)(failure.message, failure.details | {"outcome": "unknown"}))
        if on_done is not None:
            try:
                on_done(future)
            except Exception as bug:  # the other responses of this read must still be delivered
                self._loop.call_exception_handler({"message": "a response callback failed", "exception": bug})

    def _advised(self, error: FlyqError) -> FlyqError:
        """Replace the broker's advice on logging in, because the broker cannot know how this client is configured."""
        self.was_refused |= is_refusal(error)
        if isinstance(error, NotAuthorized) and error.message.startswith(LOGIN_REQUIRED):
            return NotAuthorized(f"{LOGIN_REQUIRED}; {self._advice.login}", error.details)
        return error

    def _on_throttling(self, key: int, throttling: Throttling) -> None:
        now = self._loop.time()
        self.throttle.on_response(key, throttling, now)
        if throttling.api_throttle_ms > PROBE_SECONDS * 1000 and self._probe_timer is None:
            self._probe_timer = self._loop.call_later(PROBE_SECONDS, self._probe)

    def _probe(self) -> None:
        """Ask for the remaining throttle times, which a raised quota shortens."""
        if self.is_closing:
            return
        for key in self.throttle.start_probes(self._loop.time()):
            self.send_frame(Kind.HEARTBEAT, key, 0, 0, b"")
        self._probe_timer = self._loop.call_later(PROBE_SECONDS, self._probe) if self.throttle.until else None

    def _fail(self, error: FlyqError) -> None:
        self._close_error = self._close_error or ConnectionLost(
            f"the connection to {self.address} failed: {error.message}"
        )
        self.abort()

    # -- upgrade ------------------------------------------------------------------------------------------

    async def _upgrade(self, token: str) -> None:
        """Upgrade to the frame protocol. The broker's HTTP server drops any frame sent before its 101 response."""
        authorization = f"Authorization: Bearer {token}\r\n" if token else ""
        request = (
            f"GET {UPGRADE_PATH} HTTP/1.1\r\nHost: {self.address}\r\n{authorization}"
            f"Connection: Upgrade\r\nUpgrade: {UPGRADE_PROTOCOL}\r\n\r\n"
        )
        assert self._transport is not None
        self._transport.write(request.encode("ascii"))
        await self._upgraded

    def _read_upgrade_response(self, received: bytearray, nbytes: int) -> None:
        received += self._assembler.get_buffer()[:nbytes]
        end = received.find(b"\r\n\r\n")
        if end < 0:
            if received.startswith(_TLS_ALERT):
                self._fail_upgrade(f"it requires TLS ({self._advice.tls})")
            elif len(received) > _MAX_HANDSHAKE or not b"HTTP/1.1 ".startswith(received[:9]):
                self._fail_upgrade("its response is not HTTP")
            return
        status = bytes(received[: received.index(b"\r\n")]).decode("latin-1")
        if status.split(" ")[1:2] == ["401"]:
            if (reason := _error_message(received[:end], received[end + 4 :])) is not None:
                self._fail_upgrade("", AuthenticationFailed(reason or "the token is unknown or no longer valid"))
        elif status.split(" ")[1:2] == ["503"]:
            self._fail_upgrade("", _unavailable(self.address, _error_message(received[:end], received[end + 4 :])))
        elif status.split(" ")[1:2] in (["502"], ["504"]):
            self._fail_upgrade(
                "", BrokerUnreachable(f"{self.address}: the proxy cannot reach the broker ({status[:100]!r})")
            )
        elif status.split(" ")[1:2] != ["101"]:
            reason = _error_message(received[:end], received[end + 4 :])
            if reason:
                self._fail_upgrade("", NotUpgraded(f"{self.address} refused the connection ({status[9:12]}): {reason}"))
            elif reason is not None:
                self._fail_upgrade(f"it responded with {status[:100]!r}")
        elif len(received) > end + 4:
            self._fail_upgrade("it sent unsolicited frames")
        elif not self._upgraded.done():  # the attempt may have been cancelled, or have failed on earlier bytes
            self._handshake = None
            self._upgraded.set_result(None)

    def _fail_upgrade(self, reason: str, error: FlyqError | None = None) -> None:
        if not self._upgraded.done():
            self._upgraded.set_exception(
                error
                or NotUpgraded(f"{self.address} is not a FlyQ client port: {reason}; check the address and any proxy")
            )
        self.abort()

    # -- heartbeats and closing ---------------------------------------------------------------------------

    def _heartbeat(self) -> None:
        """Detect a dead broker with heartbeats. TCP alone would take many minutes."""
        idle_seconds = self._loop.time() - self.last_received
        if self.last_received == self._received_before_heartbeat:
            self._fail(ConnectionLost(f"nothing was received for {idle_seconds:.0f} s"))
            return
        if idle_seconds >= _HEARTBEAT_SECONDS / 2:
            self._received_before_heartbeat = self.last_received
            self.send_frame(Kind.HEARTBEAT, 0, 0, 0, b"")
        self._heartbeat_timer = self._loop.call_later(_HEARTBEAT_SECONDS, self._heartbeat)

    def resume_writing(self) -> None:
        super().resume_writing()
        if not self._writing_paused:
            self._wake_writers()

    def _wake_writers(self) -> None:
        waiter, self._drain_waiter = self._drain_waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all calls in flight. Their outcome is unknown."""
        self._transport_error = exc
        if self._close_error is None:
            reason = f": {exc}" if exc else " by the broker"
            self._close_error = ConnectionLost(f"the connection to {self.address} was closed{reason}")
        super().connection_lost(exc)
        for timer in (self._heartbeat_timer, self._probe_timer):
            if timer is not None:
                timer.cancel()
        if not self._upgraded.done():
            self._upgraded.set_exception(self._close_error)
            self._upgraded.exception()  # mark the exception as retrieved: `open` may no longer be waiting
        self._wake_writers()
        calls, self._calls = self._calls, {}
        for _, future, on_done in calls.values():
            if not future.done():
                _fail_call(future, on_done, self._close_error)


def _fail_call(future: asyncio.Future[Response], on_done: OnDone | None, error: FlyqError) -> None:
    """Fail a call that got no response. `on_done` runs later, after the callbacks of the connection's `closed`."""
    future.set_exception(error)
    if on_done is not None:
        future.add_done_callback(on_done)


def _describe_failure(
    error: OSError, ssl: SSLContext | None, timeout: float, advice: Advice
) -> tuple[str, dict[str, bool]]:
    """Return why a connection could not be opened, and the details of the error to raise."""
    if isinstance(error, TimeoutError):
        return f"no response within {timeout:g} s while connecting", {"timed_out": True}
    if isinstance(error, ConnectionRefusedError):
        return "connection refused", {}
    if isinstance(error, SSLCertVerificationError):
        reason = f"certificate verification failed: {error.verify_message.rstrip('.')}"
        if error.verify_code in _UNKNOWN_ISSUER_CODES:
            reason += f"; {advice.for_unknown_authority(trusted_file(ssl) if ssl else '')}"
        return reason + advice.tls_origin, {"certificate_rejected": True}
    if isinstance(error, SSLError):
        return f"TLS handshake failed ({error.reason or error}); check that this port uses TLS{advice.tls_origin}", {}
    reason = error.strerror or str(error) or "closed by the broker during the TLS handshake"
    if ssl and isinstance(error, ConnectionResetError):
        reason += "; unless the broker is overloaded, check that this port uses TLS and is not a Kafka port"
        reason += advice.tls_origin
    return reason, {}


def _unavailable(address: str, reason: str | None) -> NotReady:
    if reason and reason.startswith(LIMIT_REACHED):
        return NotReady(f"{address} has too many clients: {reason} (limits.max_connections)", {CONNECTION_LIMIT: True})
    return NotReady(f"{address} is starting, or has too many clients; retry shortly")


def _error_message(head: bytearray, body: bytearray) -> str | None:
    """Return the message of a broker's HTTP error, "" for any other response, or None while the body is incomplete."""
    length = _CONTENT_LENGTH.search(head)
    if length is None or int(length[1]) > _MAX_HANDSHAKE or not _JSON_TYPE.search(head):
        return ""
    if len(body) < int(length[1]):
        return None
    try:
        return terminal_text(str(msgspec.json.decode(body)["error"]["message"])[:1000])
    except (msgspec.DecodeError, ValueError, KeyError, TypeError, RecursionError):
        return ""


def _format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
