"""Execute requests of FlyQ's native protocol on behalf of HTTP clients, on one broker or on all of them."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable

from aiohttp import web
from msgspec.structs import replace

from flyq.gateway.query import flag
from flyq.gateway.upgrade import peer_of
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError, InvalidRequest, UnknownPartition, error_from_code
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages.core import ISOLATION_LEVELS, READ_UNCOMMITTED
from flyq.model.messages.lookup import LookupRequest
from flyq.model.request import ServiceResult
from flyq.net.registry import ConnectionRegistry
from flyq.protocol import apis
from flyq.protocol.apis import Api, Q, R
from flyq.protocol.request import Handler, Reply, Request

_ABOUT_CHANGES = re.compile(r"^the cluster's metadata cannot be changed now: |; nothing was (done|changed|sent)$")


def for_reader(message: str) -> str:
    """Remove what an error tells the sender of a change, because it would confuse a client that only reads."""
    return _ABOUT_CHANGES.sub("", message)


def http_handler(registry: ConnectionRegistry) -> Handler:
    """Return the registry's handler for HTTP clients.

    It checks the session again, because the HTTP request may have waited for its body or its turn. It also changes
    leader hints to the addresses of the client's listener.
    """

    async def readdressed(request: Request) -> Reply | None:
        try:
            result = registry.handler(request)
            reply = result if result is None or isinstance(result, Reply) else await result
        except FlyqError as error:
            registry.readdress(request.peer.listener, error)
            raise
        if reply is not None:
            registry.readdress(request.peer.listener, reply.message)
        return reply

    def handle(request: Request) -> ServiceResult:
        registry.check_session(request.peer.session)
        return readdressed(request) if request.peer.listener else registry.handler(request)

    return handle


def _asks_for_records(request: web.Request) -> bool:
    """Other routes read records only to report a state, such as a lag."""
    is_read = request.method == "GET" and request.path.endswith(("/records", "/lookup"))
    return is_read and request.path.startswith("/v1/topics/")


class RequestDispatcher:
    """A callable that executes a native request for an HTTP request. Errors of the handlers propagate.

    `can_describe_cluster` lets routes avoid requests that would be denied, because a denial is audited and counted.
    """

    def __init__(self, handler: Handler, can_describe_cluster: Callable[[web.Request], bool] = lambda _: True) -> None:
        self._handler = handler
        self.can_describe_cluster = can_describe_cluster

    async def __call__(
        self, request: web.Request, api: Api[Q, R], message: Q, *, broker: int | None = None, payload: bytes = b""
    ) -> tuple[R, Buffer]:
        """Return the response and its payload. Without `broker`, this broker or the partition leader responds."""
        peer = peer_of(request)
        is_own_read = False
        if isinstance(message, m.FetchRequest | LookupRequest):
            is_own_read = not _asks_for_records(request)
            message = replace(message, monitoring=is_own_read or flag(request.query, "monitoring"))
        native_request = Request(api, api.max_version, 0, message, memoryview(payload), peer, broker=broker)
        try:
            result = self._handler(native_request)
            if inspect.isawaitable(result):
                result = await result
        except FlyqError as error:
            if request.method == "GET":
                error.message = for_reader(error.message)
            raise
        if not isinstance(result, Reply) or not isinstance(result.message, api.response):
            raise FlyqError(f"{api.name} returned no response")
        if result.payload and peer.activity is not None and not is_own_read:
            peer.activity.replied(api.name, peer.remote, message, native_request.payload, result)
        return result.message, result.payload[0] if len(result.payload) == 1 else b"".join(result.payload)

    async def topic(self, request: web.Request) -> m.TopicInfo:
        """Return the metadata of the topic that the request's path names. Raises the topic's error."""
        metadata, _ = await self(request, apis.METADATA, m.MetadataRequest(topics=[request.match_info["name"][:255]]))
        topic = metadata.topics[0]
        if topic.error:
            raise error_from_code(topic.error, topic.message, topic.details)
        return topic

    async def topics(self, request: web.Request) -> list[m.TopicInfo]:
        """Return the metadata of all topics that the caller may describe."""
        topics: list[m.TopicInfo] = []
        message = m.MetadataRequest()
        while True:
            page, _ = await self(request, apis.METADATA, message)
            topics += page.topics
            if not page.next_page:
                return topics
            message = m.MetadataRequest(after=page.next_page)

    async def cluster(self, request: web.Request) -> c.DescribeClusterResponse:
        """Describe the cluster."""
        message = c.DescribeClusterRequest()
        own, _ = await self(request, apis.DESCRIBE_CLUSTER, message)
        if own.controller is not None:
            return own
        # This broker may only have lost its link to the controller, and then others have newer metadata.
        ids = [broker.broker_id for broker in own.brokers]
        responses = await self.broadcast(request, apis.DESCRIBE_CLUSTER, message, ids)
        views = [view for view in responses.values() if not isinstance(view, FlyqError)]
        return max([own, *views], key=lambda view: view.index)

    async def brokers(self, request: web.Request) -> list[int]:
        """Return the ids of all registered brokers, including those that are down."""
        metadata, _ = await self(request, apis.METADATA, m.MetadataRequest(topics=[]))
        return sorted(broker.broker_id for broker in metadata.brokers)

    async def broadcast(
        self, request: web.Request, api: Api[Q, R], message: Q, brokers: list[int] | None = None
    ) -> dict[int, R | FlyqError]:
        """Send a request to `brokers` (by default all) concurrently, and return each one's response or error."""

        async def call_broker(broker: int) -> R | FlyqError:
            try:
                return (await self(request, api, message, broker=broker))[0]
            except FlyqError as error:
                return error

        broker_ids = await self.brokers(request) if brokers is None else brokers
        return dict(zip(broker_ids, await asyncio.gather(*map(call_broker, broker_ids)), strict=True))


def broker_of(request: web.Request) -> int | None:
    """Parse `?broker=`, the broker that should respond."""
    broker = request.query.get("broker")
    if broker is None:
        return None
    return number(broker, "broker", 0, 2**31 - 1)


def reads_uncommitted(request: web.Request) -> bool:
    """Parse `?isolation_level=`. Raises `InvalidRequest`."""
    level = request.query.get("isolation_level", ISOLATION_LEVELS[0])
    if level not in ISOLATION_LEVELS:
        raise InvalidRequest(f"`isolation_level` must be {' or '.join(ISOLATION_LEVELS)}, not {level[:20]!r}")
    return level == READ_UNCOMMITTED


def number(text: str, name: str, low: int, high: int) -> int:
    """Parse an integer query parameter in the range `low` to `high`. Raises `InvalidRequest`."""
    if not (text.isascii() and text.isdigit() and len(text) < 20 and low <= int(text) <= high):
        raise InvalidRequest(f"`{name}` must be a number from {low} to {high}, not {text[:20]!r}")
    return int(text)


def partition_of(text: str, topic: str, count: int) -> int:
    """Parse a partition number of a topic with `count` partitions. Raises `InvalidRequest` or `UnknownPartition`."""
    partition = number(text, "partition", 0, 2**31 - 1)
    if partition >= count:
        raise UnknownPartition(f"topic {topic!r} has partitions 0 to {count - 1}, not {partition}")
    return partition
