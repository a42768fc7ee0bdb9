"""Routing, retries and timeouts of admin requests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TypeVar

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.model.errors import (
    BrokerUnreachable,
    FlyqError,
    InvalidRequest,
    OutcomeUnknown,
    RequestTimedOut,
    UnknownApi,
)
from flyq.model.messages import core as m
from flyq.model.releases import needs_upgrade_text
from flyq.protocol.apis import METADATA, Api, Q, R

T = TypeVar("T")

GRACE_SECONDS = 2.0
"""The client waits this much longer for a response than the timeout that it sends in the request."""
_CONTROLLER_TIMEOUT_SECONDS = 2.0
_IDLE_SECONDS = 1.0
"""How long the controller may send nothing before the client checks that it is still responsive."""
_BROKER_TIMEOUT_SECONDS = 3.0
"""The timeout for connecting to or querying a specific broker. It is short because that broker may be down."""


@contextlib.contextmanager
def operator_action(action: str) -> Iterator[None]:
    """Explain the error of a broker that is too old to know an operation."""
    try:
        yield
    except UnknownApi:
        raise InvalidRequest(needs_upgrade_text(action)) from None


class RequestExecutor:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._confirmed_at = float("-inf")

    @property
    def broker_timeout(self) -> float:
        return self.cluster.short_wait(_BROKER_TIMEOUT_SECONDS)

    async def read(self, api: Api[Q, R], request: Q) -> R:
        """Send a read-only request to any broker, retrying on retriable errors."""

        async def attempt() -> R:
            return await self.cluster.request_any_broker(api, request, api.response)

        result: R = await self.cluster.retrying(attempt)
        return result

    async def write(self, api: Api[Q, R], request: Q, timeout_ms: int) -> R:
        """Send a change to the controller or, if it is unreachable, to a broker that forwards it.

        There is no retry: after a lost response, a second attempt could fail (with `TopicExists`, for example) only
        because the first succeeded.
        """
        connection = await self._controller_connection()
        seconds = timeout_ms / 1000 + GRACE_SECONDS
        broker = connection.hello.broker_id
        request_task = asyncio.ensure_future(
            self.cluster.request(connection, api, request, api.response, timeout=seconds)
        )
        hang_detector = asyncio.ensure_future(self._wait_until_hung(connection))
        try:
            await asyncio.wait((request_task, hang_detector), return_when=asyncio.FIRST_COMPLETED)
            if not request_task.done():
                hang_detector.result()
                raise OutcomeUnknown(
                    f"broker {broker} stopped responding during {api.name}; the change may have taken effect"
                )
            return request_task.result()[0]
        finally:
            request_task.cancel()
            hang_detector.cancel()

    async def write_operator_action(self, api: Api[Q, R], request: Q, timeout_ms: int) -> R:
        """Like `write`, for an operation of feature level 14, which a broker of 0.12.0 does not know."""
        with operator_action(api.name.replace("_", " ")):
            return await self.write(api, request, timeout_ms)

    async def _wait_until_hung(self, connection: Connection) -> None:
        """Return once a metadata request to the broker times out and another broker has become the controller."""
        broker = connection.hello.broker_id
        # Not `broker_timeout`: the new controller is the evidence, and a long timeout would only delay the report.
        seconds = min(_BROKER_TIMEOUT_SECONDS, self.broker_timeout)
        while True:
            await asyncio.sleep(_IDLE_SECONDS)
            if len(self.cluster.cache.brokers) < 2:
                continue
            previous_receive = connection.last_received
            with contextlib.suppress(FlyqError):
                try:
                    probe = m.MetadataRequest(topics=[])
                    await self.cluster.request(connection, METADATA, probe, m.MetadataResponse, timeout=seconds)
                except RequestTimedOut:
                    await self.cluster.refresh((), avoid=(broker,))
                    if connection.last_received == previous_receive and self.cluster.cache.controller not in (
                        None,
                        broker,
                    ):
                        return

    async def _controller_connection(self) -> Connection:
        self.cluster.check_open()
        await self._confirm_controller()
        controller = self.cluster.cache.controller
        if controller is None or controller not in self.cluster.cache.brokers:
            return await self.cluster.any_connection()
        try:
            async with asyncio.timeout(_CONTROLLER_TIMEOUT_SECONDS):
                return await self.cluster.connection(controller)
        except (TimeoutError, FlyqError):  # nothing was sent: another broker can safely be tried
            return await self.cluster.any_connection(frozenset((controller,)))

    async def _confirm_controller(self) -> None:
        """Ask another broker who the controller is, unless that was just done and the controller is responsive.

        A hung broker keeps its connections open, and one that is cut off from the other brokers even responds.
        """
        cluster, controller = self.cluster, self.cluster.cache.controller
        if (
            controller is None
            or len(cluster.cache.brokers) < 2
            or not (connection := cluster.ready_connection(controller))
        ):
            return
        now = asyncio.get_running_loop().time()
        if now - min(connection.last_received, self._confirmed_at) > _IDLE_SECONDS:
            with contextlib.suppress(TimeoutError, FlyqError):
                async with asyncio.timeout(_CONTROLLER_TIMEOUT_SECONDS):
                    await cluster.refresh((), avoid=(controller,))
                self._confirmed_at = now

    async def ask_brokers(
        self, query: Callable[[Connection], Awaitable[T]], brokers: Iterable[int] | None = None
    ) -> dict[int, T | FlyqError]:
        """Call `query` concurrently for `brokers` (default: all), and return each result or error."""
        if brokers is None:
            await self.cluster.refresh(())
            brokers = sorted(self.cluster.cache.brokers)

        async def query_broker(broker: int) -> T | FlyqError:
            seconds = self.broker_timeout
            try:
                async with asyncio.timeout(seconds):
                    connection = await self.cluster.connection(broker)
                return await query(connection)
            except TimeoutError:
                message = f"could not connect to broker {broker} within {seconds:g} s"
                return BrokerUnreachable(self.cluster.explain(message), {"timed_out": True})
            except FlyqError as error:
                return error

        broker_ids = list(brokers)
        return dict(zip(broker_ids, await asyncio.gather(*map(query_broker, broker_ids)), strict=True))

    async def send(self, connection: Connection, api: Api[Q, R], request: Q) -> R:
        """Send a request to one broker and wait up to `broker_timeout` seconds."""
        return (await self.cluster.request(connection, api, request, api.response, timeout=self.broker_timeout))[0]

    async def broadcast(self, api: Api[Q, R], request: Q) -> dict[int, R | FlyqError]:
        return await self.ask_brokers(lambda connection: self.send(connection, api, request))
