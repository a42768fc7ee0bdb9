"""Complete HTTP requests to the client port: headers, paths, queries and the resulting broker requests."""

from __future__ import annotations

import asyncio
import atexit
import functools
import zlib
from asyncio import _set_running_loop
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from copy import copy
from functools import partial
from itertools import count
from typing import Any, cast

import msgspec
from aiohttp import web

from flyq.broker.monitoring.health import HealthFacts
from flyq.gateway.app import Gateway
from flyq.gateway.protocol import GatewayCounts, GatewayProtocol
from flyq.host.concurrency.tasks import task_failures
from flyq.model.messages import core as m
from flyq.model.messages.lookup import SEARCH_COMPLETE, LookupResponse, LookupResult
from flyq.model.messages.registry import SchemasResponse
from flyq.model.security import ANONYMOUS, MIN_SCRAM_ITERATIONS, Acl, Operation, ResourceKind, SecurityView, Token, User
from flyq.net.registry import ConnectionRegistry
from flyq.protocol import apis
from flyq.protocol.codec import decode_message, encode_message
from flyq.protocol.request import Reply, Request
from flyq.records.builder import encode_batch
from flyq.security.authn.logins import Logins
from flyq.security.authn.scram import make_credential
from flyq.security.authn.tokens import secret_hash, token_text
from flyq.telemetry.metrics import Metrics
from tests.fuzz.examples import example
from tests.fuzz.target import Target

_BATCH = bytes(encode_batch([1, 2, 3], [b"k", None, b"k"], [b"a", b"b", None], [None, (("h", b"v"),), None]))


def _respond(request: Request) -> Reply:
    """Respond as if every topic had two partitions of three records. Other requests get an example response."""
    message: Any = request.message
    assert decode_message(request.api.request, encode_message(message)) == message, "request cannot be encoded"
    if request.api is apis.METADATA:
        partitions = [m.PartitionInfo(number, 1, 1, [1], [1]) for number in range(2)]
        topics = [m.TopicInfo(name=name, topic_id=5, partitions=partitions) for name in message.topics or ("t",)]
        return Reply(m.MetadataResponse("c", 1, 1, [m.BrokerInfo(1, "h", 7171)], topics))
    if request.api is apis.LIST_OFFSETS:
        offsets = [{m.AT_EARLIEST: 0, m.AT_LATEST: 3}.get(query.at, 1) for query in message.partitions]
        return Reply(m.ListOffsetsResponse([m.OffsetResult(offset=offset) for offset in offsets]))
    if request.api is apis.FETCH:
        data = [_BATCH] if message.partitions[0].offset < 3 else []
        return Reply(m.FetchResponse([m.FetchResult(size=sum(map(len, data)), high_watermark=3)]), data)
    if request.api is apis.LOOKUP:
        return Reply(LookupResponse([LookupResult(offsets=[0, 2], next=SEARCH_COMPLETE)]), [_BATCH])
    if request.api is apis.DESCRIBE_SCHEMAS:
        return Reply(SchemasResponse(), [b"[]"])
    response = copy(_example_response(request.api.response))
    if hasattr(response, "next_page"):
        position = message.before if request.api is apis.DEAD_LETTER_HISTORY else cast(Any, message).after
        response.next_page = _next_page(response.next_page, last=bool(position))
    return Reply(response)


@functools.cache
def _example_response(kind: type[m.Message]) -> Any:
    """Return a response with every field set, except errors."""
    return _without_errors(example(kind))


def _without_errors(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_errors(item) for item in value]
    if not isinstance(value, m.Message):
        return value
    fields = {name: _without_errors(item) for name, item in msgspec.structs.asdict(value).items()}
    return type(value)(**fields | ({"error": 0} if isinstance(value, m.Result) else {}))


def _next_page(page: str | int | list[Any], *, last: bool) -> str | int | list[Any] | None:
    """Every listing has two pages."""
    if isinstance(page, int):
        return None if last else 1
    if isinstance(page, str):
        return "" if last else page
    return None if last else ["t", 1]


class _InlineExecutor(ThreadPoolExecutor):
    """An executor that runs work in the calling thread."""

    def submit(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        done: Future[Any] = Future()
        try:
            done.set_result(work(*args, **kwargs))
        except Exception as error:
            done.set_exception(error)
        return done


class _Transport(asyncio.Transport):
    """A transport that discards all writes."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 5), "sockname": ("127.0.0.1", 7171)})
        self.closing = False
        self.protocol: Any = None

    def write(self, data: Any) -> None:
        assert len(data)

    def is_closing(self) -> bool:
        return self.closing

    def is_reading(self) -> bool:
        return True

    def close(self) -> None:
        self.closing = True

    abort = close

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def _no_op(self, *_: Any, **__: Any) -> None:
        """There is no buffer."""

    pause_reading = resume_reading = set_write_buffer_limits = _no_op

    def get_write_buffer_size(self) -> int:
        return 0


class _Protocol(GatewayProtocol):
    """Reports server errors (5xx) to the loop's exception handler."""

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        if status >= 500:
            asyncio.get_running_loop().call_exception_handler({"message": str(exc), "exception": exc})
        return super().handle_error(request, status, exc, message)


class _Port:
    """The client port without a socket, on a loop of its own that never waits."""

    def __init__(self, logins: Logins) -> None:
        self.loop = asyncio.SelectorEventLoop()
        atexit.register(self.loop.close)
        self.loop.set_exception_handler(self._failed)
        self._failures: list[BaseException] = []
        self.loop.set_default_executor(_InlineExecutor(1))
        self.counts = GatewayCounts()
        facts = HealthFacts(started=True, leader=1)
        self.registry = ConnectionRegistry(_respond)
        gateway = Gateway(self.registry, lambda: facts, Metrics(), logins=logins)
        self._runner = web.AppRunner(gateway._application(), access_log=None, handle_signals=False)
        self.loop.run_until_complete(self._runner.setup())

    def serve(self, data: bytes) -> None:
        """Serve one connection that sends `data` and closes."""
        self._failures.clear()
        _set_running_loop(self.loop)
        try:
            task_failures()._times.clear()
            self._serve(data)
            assert not task_failures()._times, "a background task failed"
        finally:
            _set_running_loop(None)
        if self._failures:
            raise self._failures[0]

    def _failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Record a failure of a request or a background task."""
        self._failures.append(context.get("exception") or AssertionError(context["message"]))

    def _serve(self, data: bytes) -> None:
        transport = _Transport()
        protocol = _Protocol(cast(Any, self._runner.server), self.counts, self.registry)
        protocol.connection_made(transport)
        protocol.data_received(data)
        self._run_ready_callbacks()
        (transport.protocol or protocol).connection_lost(None)
        self._run_ready_callbacks()
        for task in asyncio.all_tasks():
            task.cancel()
        self._run_ready_callbacks()
        cast(Any, self.loop)._scheduled.clear()

    def _run_ready_callbacks(self) -> None:
        """Run ready callbacks until only timers remain. Running the loop would also poll sockets and read the clock."""
        ready: deque[Any] = cast(Any, self.loop)._ready
        while ready:
            handle = ready.popleft()
            if not handle.cancelled():
                handle._run()


@functools.cache
def _port() -> _Port:
    """Return a port that serves both known users and anonymous clients.

    Its clock advances an hour per reading, so that failed logins cause no delay.
    """
    view = SecurityView(
        True,
        b"c" * 32,
        {"ann": User("ann", make_credential("secret", bytes(16), MIN_SCRAM_ITERATIONS), created_ms=5, changed_index=7)},
        {"ab" * 8: Token("ab" * 8, "User:ann", secret_hash(_SECRET), ())},
        tuple(Acl(principal, Operation.ALL, ResourceKind.ALL, "*") for principal in ("User:ann", ANONYMOUS)),
    )
    return _Port(Logins(lambda: view, lambda: 0, partial(next, count(0, 3600))))


_PATHS = (
    "/livez",
    "/readyz",
    "/healthz",
    "/metrics",
    "/ui/",
    "/v1/topics?after=a",
    "/v1/topics/t",
    "/v1/topics/t/partitions",
    "/v1/topics/t/partitions/health",
    "/v1/topics/t/indexes?after=t:0&broker=1",
    "/v1/partitions?topics=a,b",
    "/v1/partitions/health",
    "/v1/compaction?compacted=1&after=t:0",
    "/v1/session",
    "/v1/permissions/group/g%FF",
    "/v1/subjects?prefix=t-",
    "/registry/subjects/t%2Fv/versions/latest?deleted=True",
    "/registry/schemas/ids/1/versions?offset=1&limit=2",
    "/v1/brokers",
    "/v1/cluster",
    "/v1/cluster/health",
    "/v1/cluster/brokers",
    "/v1/history?last=60",
    "/v1/dead-letters",
    "/v1/dead-letters/t?limit=5&error_type=E",
    "/v1/dead-letters/t?error=a&message=b&cursor=0:5,1:2&ids=1",
    "/v1/dead-letters/t/history?limit=5&before=3",
    "/v1/activity?last=60&limit=5",
    "/v1/groups?lag=1&after=%ff",
    "/v1/groups/g%00%ff",
    "/v1/groups/g/jobs?limit=5&state=running",
    "/v1/clients?topic=%ff&limit=1",
    "/v1/transactions?all=1&after=%ff",
    "/v1/transactions/t%00%ff",
    "/v1/topics/t/lookup?field=key&value=k&prefix=1&order=oldest&limit=5&partition=1&cursor=t1:0",
    "/v1/topics/t/records?from=@5&limit=9&partition=0,1&header=h=v&value=a&cut=1&key=k&field=a.b=1",
    "/v1/topics/t/records?backwards=1&cursor=0:3,1:2",
    "/v1/topics/t/records?from=2",
    "/v1/topics/t/records?cursor=0:1,1-:@5&partial=1",
    "/v1/topics/t/records?from=end&backwards=1",
    "/v1/live?path=/v1/brokers&every=1",
)
_HEAD = " HTTP/1.1\r\nHost: localhost:7171\r\nOrigin: http://localhost:7171\r\nAccept: text/html\r\n"
_UPGRADE = b"GET /v1/binary HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: flyq/1\r\n\r\n"
_REQUESTS = [f"GET {path}{_HEAD}\r\n".encode() for path in _PATHS]

_SECRET = b"s" * 32


def _form(body: bytes, *headers: str) -> bytes:
    length = "" if "Transfer-Encoding: chunked" in headers else f"Content-Length: {len(body)}"
    head = "\r\n".join(("Content-Type: application/x-www-form-urlencoded", *headers, length)).rstrip()
    return f"POST /login{_HEAD}{head}\r\n\r\n".encode() + body


def _settle(body: bytes) -> bytes:
    head = f"Content-Type: application/json\r\nContent-Length: {len(body)}"
    return f"POST /v1/dead-letters/t/settle{_HEAD}{head}\r\n\r\n".encode() + body


_SETTLEMENTS = [
    _settle(b'{"action": "discard", "ids": ["0:1"], "reason": "a test", "dry_run": true}'),
    _settle(b'{"action": "replay", "ids": ["0:1"], "value": {"a": 1.50}, "to": "u"}'),
]


def _logins() -> list[bytes]:
    """Return requests that log in by form, cookie and token."""
    token = token_text("ab" * 8, _SECRET)
    return [
        _form(b"user=ann&password=secret"),
        _form(f"user=&password={token}".encode()),
        _form(b"5\r\nuser=\r\n3\r\nann\r\n0\r\n\r\n", "Transfer-Encoding: chunked"),
        _form(zlib.compress(b"user=ann&password=secret"), "Content-Encoding: deflate"),
        f"GET /login{_HEAD}\r\n".encode(),
        f"POST /logout{_HEAD}Content-Length: 0\r\n\r\n".encode(),
        f"GET /v1/topics{_HEAD}Authorization: Bearer {token}\r\n\r\n".encode(),
        f"GET /metrics{_HEAD}Cookie: flyq_login=token:{'ab' * 8}:9999999:00\r\n\r\n".encode(),
    ]


TARGETS = (
    Target(
        "http",
        lambda data: _port().serve(data),
        [*_REQUESTS, _REQUESTS[0] + _REQUESTS[5], _UPGRADE, *_logins(), *_SETTLEMENTS],
        allowed=(),
    ),
)
