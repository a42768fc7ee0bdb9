"""Routing, retries and timeouts of admin requests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.model.errors import (
    BrokerUnreachable,
    FlyqError,
    OutcomeUnknown,
    RequestTimedOut,
    UnknownApi,
)
from flyq.model.messages import core as m
from flyq.protocol.apis import METADATA, Api, Q, R

T = TypeVar("T")

GRACE_SECONDS = 2.0
"""How much longer the client waits than the timeout that it gives the broker."""
_CONTROLLER_SECONDS = 2.0
_QUIET_SECONDS = 1.0
_BROKER_SECONDS = 3.0
"""The timeout for connecting to or querying a specific broker. It is short because that broker may be down."""


class RequestExecutor:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.broker_timeout = min(_BROKER_SECONDS, cluster.settings.request_timeout_ms / 1000)

    async def read(self, api: Api[Q, R], request: Q) -> R:
        """Send a read-only request to any broker, retrying on retriable errors."""

        async def attempt() -> R:
            return await self.cluster.ask_any(api, request, api.response)

        result: R = await self.cluster.retrying(attempt)
        return result

    async def write(self, api: Api[Q, R], request: Q, timeout_ms: int) -> R:
        """Send a change to the controller or, if it is unreachable, to a broker that forwards it.

        There is no retry: after a lost response, a second attempt could hide that the first succeeded.
        """
        connection = await self._controller()
        seconds = timeout_ms / 1000 + GRACE_SECONDS
        broker = connection.hello.broker_id
        sending = asyncio.ensure_future(self.cluster.request(connection, api, request, api.response, timeout=seconds))
        watching = asyncio.ensure_future(self._wait_until_hung(connection))
        try:
            await asyncio.wait((sending, watching), return_when=asyncio.FIRST_COMPLETED)
            if not sending.done():
                watching.result()
                raise OutcomeUnknown(
                    f"broker {broker} stopped responding during {api.name}; the change may have taken effect"
                )
            return sending.result()[0]
        except UnknownApi:
            raise UnknownApi(f"broker {broker} does not support {api.name}; upgrade it") from None
        finally:
            sending.cancel()
            watching.cancel()

    async def _wait_until_hung(self, connection: Connection) -> None:
        """Return once a metadata request to the broker times out and another broker has become the controller."""
        broker = connection.hello.broker_id
        while True:
            await asyncio.sleep(_QUIET_SECONDS)
            if len(self.cluster.cache.brokers) < 2:
                continue
            received = connection.last_received
            with contextlib.suppress(FlyqError):
                try:
                    await self.send(connection, METADATA, m.MetadataRequest(topics=[]))
                except RequestTimedOut:
                    await self.cluster.refresh((), avoid=(broker,))
                    if connection.last_received == received and self.cluster.cache.controller not in (None, broker):
                        return

    async def _controller(self) -> Connection:
        self.cluster.check_open()
        await self._confirm_controller()
        controller = self.cluster.cache.controller
        if controller is None or controller not in self.cluster.cache.brokers:
            return await self.cluster.any_connection()
        try:
            async with asyncio.timeout(_CONTROLLER_SECONDS):
                return await self.cluster.connection(controller)
        except (TimeoutError, FlyqError):  # nothing was sent: another broker can safely be tried
            return await self.cluster.any_connection(frozenset((controller,)))

    async def _confirm_controller(self) -> None:
        """Refresh the metadata if the controller sent nothing recently: a hung broker keeps its connections open."""
        cluster, controller = self.cluster, self.cluster.cache.controller
        if controller is None or len(cluster.cache.brokers) < 2 or not (known := cluster.ready_connection(controller)):
            return
        if asyncio.get_running_loop().time() - known.last_received > _QUIET_SECONDS:
            with contextlib.suppress(TimeoutError, FlyqError):
                async with asyncio.timeout(_CONTROLLER_SECONDS):
                    await cluster.refresh((), avoid=(controller,))

    async def ask_brokers(
        self, ask: Callable[[Connection], Awaitable[T]], brokers: Iterable[int] | None = None
    ) -> dict[int, T | FlyqError]:
        """Call `ask` concurrently for `brokers` (default: all), and return each result or error."""
        if brokers is None:
            await self.cluster.refresh(())
            brokers = sorted(self.cluster.cache.brokers)

        async def one(broker: int) -> T | FlyqError:
            try:
                async with asyncio.timeout(self.broker_timeout):
                    connection = await self.cluster.connection(broker)
                return await ask(connection)
            except TimeoutError:
                return BrokerUnreachable(f"could not connect to broker {broker} within {self.broker_timeout:g} s")
            except FlyqError as error:
                return error

        wanted = list(brokers)
        return dict(zip(wanted, await asyncio.gather(*map(one, wanted)), strict=True))

    async def send(self, connection: Connection, api: Api[Q, R], request: Q) -> R:
        """Send a request to one broker and wait up to `broker_timeout` seconds."""
        return (await self.cluster.request(connection, api, request, api.response, timeout=self.broker_timeout))[0]

    async def broadcast(self, api: Api[Q, R], request: Q) -> dict[int, R | FlyqError]:
        return await self.ask_brokers(lambda connection: self.send(connection, api, request))
