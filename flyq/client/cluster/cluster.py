"""The client's broker connections and cluster metadata.

There is one connection per broker, opened on demand and reopened with backoff. Requests that any broker can serve are
hedged (also sent to another broker if the first is slow), so that an unresponsive broker does not block them.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Iterable, Sequence
from random import Random
from typing import Any, TypeVar

from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.broker_selector import BrokerSelector
from flyq.client.cluster.causes import Causes
from flyq.client.cluster.connection import Connection, Connector
from flyq.client.cluster.hedging import AllFailed, RequestFailed, broker_errors, hedge
from flyq.client.cluster.leader_watch import LeaderWatch
from flyq.client.cluster.metadata import MetadataCache, TopicView
from flyq.client.cluster.refresher import Refresher
from flyq.client.cluster.silence import Silence
from flyq.client.cluster.throttling import wait_for_quota
from flyq.client.coroutines import wait_for_started
from flyq.client.credentials.tokens import TOKEN_UNAVAILABLE
from flyq.client.event_loop import check_loop
from flyq.client.events import Notifier
from flyq.client.retry import Backoff
from flyq.client.settings import ClientSettings
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import (
    BrokerUnreachable,
    ClientClosed,
    FlyqError,
    InvalidName,
    MetadataError,
    NotUpgraded,
    OutcomeUnknown,
    QuotaExceeded,
    RequestTimedOut,
    UnknownTopic,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import Message
from flyq.model.names import check_topic_name
from flyq.net.refusals import LOGIN_REFUSED
from flyq.protocol.apis import Api

M = TypeVar("M", bound=Message)
T = TypeVar("T")

_MAX_CAUSES = 3
_WAIT_PER_CONNECT_TIME = 3
"""Connecting takes three to eight round trips, so a wait that is this much longer leaves room for several requests."""


class _BrokerLink:
    """The connection state of one broker."""

    __slots__ = ("broker_id", "connection", "failures", "not_before", "opening")

    def __init__(self, broker_id: int) -> None:
        self.broker_id = broker_id
        self.connection: Connection | None = None
        self.opening: asyncio.Task[Connection] | None = None
        self.failures = 0
        self.not_before = 0.0


class Cluster:
    """Shared by all producers and consumers of a client. Runs in one event loop.

    The heartbeat thread has a second one, which takes newer broker addresses from `main_cache`.
    """

    def __init__(
        self,
        bootstrap: Iterable[Address],
        settings: ClientSettings,
        connector: Connector,
        *,
        random: Random | None = None,
        events: Notifier | None = None,
        main_cache: MetadataCache | None = None,
    ) -> None:
        self.settings = settings
        self.cache = MetadataCache()
        self.events = events or Notifier()
        self.random = random or Random()
        self.backoff = Backoff(settings.retry_backoff_ms / 1000, settings.retry_backoff_max_ms / 1000, self.random)
        self.spare_producer_ids: dict[int, list[tuple[int, int]]] = {}
        """Producer IDs and epochs that closed producers left for later producers to reuse, by process ID. If a forked
        child used its parent's, brokers would discard new batches as duplicates."""
        self.on_replaced: set[Callable[[FlyqError], None]] = set()
        """Callbacks for when a different cluster is found at this cluster's addresses."""
        self.schemas: Any = None
        """The client's `SchemaCache`, once it needs one."""
        self.waits_in_full = False
        """Whether `short_wait` is `request_timeout_ms`, because the user of a command chose that timeout."""
        self._main_cache = main_cache
        self._bootstrap = tuple(bootstrap)
        self._connector = connector
        self._links: dict[int, _BrokerLink] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._loop = asyncio.get_running_loop()
        self._selector = BrokerSelector(self.random, settings.request_timeout_ms / 1000)
        self._refresher = Refresher(self)
        self.watch = LeaderWatch(self, settings.request_timeout_ms / 1000)
        self.silence = Silence(self)
        self._causes = Causes()
        self._connect_seconds: dict[Address, float] = {}
        self._connecting: list[tuple[Address, float]] = []
        self._unreachable = False
        self._replaced = False
        self._closed = False

    # -- lifecycle ----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Connect to one broker and discover the others. Raises `BrokerUnreachable`, listing every address tried."""
        await self.refresh(())
        self.own(start_loop("flyq-metadata", self._refresh_periodically))

    async def aclose(self) -> None:
        """Close all connections, then wait for asynchronous callbacks. Each step may take `close_timeout_ms`."""
        if self._closed:
            return
        self._closed = True
        for task in self._tasks:
            task.cancel()
        connections = self.connections
        closing = [asyncio.ensure_future(connection.aclose()) for connection in connections]
        try:
            if waiting := [*self._tasks, *closing]:
                await asyncio.wait(waiting, timeout=self.settings.close_timeout_ms / 1000)
        finally:
            for connection in connections:
                if not connection.is_closed:
                    connection.abort()
            for task in closing:
                task.cancel()
        self._links.clear()
        self.events.emit("closed", "the client is closed")
        await wait_for_started(self.settings.close_timeout_ms / 1000)  # the end of the loop would cancel them

    def spawn(self, work: Any, name: str) -> asyncio.Task[Any]:
        """Start one operation, which is cancelled when the client closes. Awaiting it raises its exception."""
        # Not `create_task`: an eager task factory would run the work before the caller has stored the task.
        return self.own(asyncio.Task(work, loop=self._loop, name=name))

    def own(self, task: asyncio.Task[Any]) -> asyncio.Task[Any]:
        """Cancel `task` when the client closes, and return it."""
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # mark it as retrieved, so that asyncio does not log it if the task is never awaited

    def check_open(self) -> None:
        """Raise `ClientClosed` after `aclose`, or `UsageError` if the caller runs in another event loop."""
        if self._closed:
            raise ClientClosed("the client is closed")
        check_loop(self._loop)

    def check_loop(self) -> None:
        """Raise `UsageError` if the client is open and the caller runs in another event loop."""
        if not self._closed:
            check_loop(self._loop)

    # -- timeouts -----------------------------------------------------------------------------------------

    @property
    def last_error(self) -> str:
        """The recent unresolved errors and the brokers that are not responding, or "". Any thread may read this."""
        now = self._loop.time()
        causes = self._causes.recent(now)
        for address, began in self._connecting.copy():
            if now - began >= self._selector.hedge_delay:
                causes.append(f"{address}: still connecting after {now - began:.1f} s")
        for broker, link in self._links.copy().items():
            if (open_ := link.connection) and (seconds := self._selector.silence(broker, open_.last_received, now)):
                causes.append(f"broker {broker} has not responded for {seconds:.1f} s")
        return "; ".join(list(dict.fromkeys(causes))[:_MAX_CAUSES])

    def explain(self, message: str, error: FlyqError | None = None) -> str:
        """Add the cause to a timeout's message: the caller's own last `error`, or else `last_error`. Thread-safe."""
        cause = self.last_error if error is None else error.message
        return f"{message}; last error: {cause}" if cause else message

    def short_wait(self, seconds: float) -> float:
        """Return how long to wait for a broker that may be down or only slow."""
        if self.waits_in_full and self.cache.controller is not None:  # without one, some requests never complete
            return self.settings.request_timeout_ms / 1000
        return self.link_wait(seconds)

    def link_wait(self, seconds: float) -> float:
        """Return `seconds`, or more over a slow link. For waits that an offline partition would use up."""
        # The fastest address shows the link's speed; a slow one may be an overloaded broker.
        for_link = round(_WAIT_PER_CONNECT_TIME * min(self._connect_seconds.values(), default=0.0), 1)
        return min(self.settings.request_timeout_ms / 1000, max(seconds, for_link))

    # -- connections --------------------------------------------------------------------------------------

    @property
    def addresses(self) -> list[Address]:
        """The addresses of the known brokers, then the other bootstrap addresses."""
        known = (Address(broker.host, broker.port) for broker in self.cache.brokers.values())
        return list(dict.fromkeys([*known, *self._bootstrap]))

    @property
    def connections(self) -> list[Connection]:
        return [link.connection for link in self._links.values() if link.connection is not None]

    async def responds(self) -> bool:
        """Return whether any broker responds to a request or, because that can wait behind others, to a connection."""

        async def connect(address: Address) -> None:
            self.check_open()
            with contextlib.suppress(QuotaExceeded):  # the refusal of another connection is a response too
                (await self._connect(address)).abort()

        attempts = [functools.partial(self.refresh, ()), *(functools.partial(connect, each) for each in self.addresses)]
        try:
            await hedge(attempts, self._selector.hedge_delay)
        except AllFailed:
            return False
        return True

    def ready_connection(self, broker_id: int) -> Connection | None:
        link = self._links.get(broker_id)
        if link is None or link.connection is None or not _is_usable(link.connection):
            return None
        return link.connection

    def open_soon(self, broker_id: int) -> asyncio.Task[Connection]:
        """Connect to a broker in the background, first waiting out any backoff from an earlier failure."""
        link = self._links.setdefault(broker_id, _BrokerLink(broker_id))
        if link.opening is None:
            link.opening = self.spawn(self._open(link), f"flyq-connect-{broker_id}")
        return link.opening

    async def connection(self, broker_id: int) -> Connection:
        """Return a connection to a broker, connecting if needed. Raises `BrokerUnreachable` or the handshake error."""
        self.check_open()
        ready = self.ready_connection(broker_id)
        return ready if ready is not None else await asyncio.shield(self.open_soon(broker_id))

    async def any_connection(self, avoid: frozenset[int] = frozenset()) -> Connection:
        """Return a connection to the first broker that responds, trying the brokers in `avoid` last.

        Raises `BrokerUnreachable`, listing each address and its error.
        """
        self.check_open()
        return await self._first_success(self._connection_attempts(avoid))

    async def request_any_broker(
        self,
        api: Api,
        message: Message,
        response: type[M],
        *,
        avoid: frozenset[int] = frozenset(),
        accept: Callable[[int, Message], None] | None = None,
    ) -> M:
        """Send a request that any broker can serve, and return the first acceptable response.

        The request is hedged, so several brokers may receive it. `accept` rejects a response by raising. Raises the
        last error from a broker that was reached, or otherwise the same errors as `any_connection`.
        """
        self.check_open()
        opened: dict[object, Connection] = {}  # so that a repeated attempt at a bootstrap address needs no new login

        async def send(get_connection: Callable[[], Awaitable[Connection]]) -> M:
            connection = opened.get(get_connection)
            if connection is None or not _is_usable(connection):
                connection = opened[get_connection] = await get_connection()
            broker = connection.hello.broker_id
            self._selector.record_request(broker, self._loop.time())
            try:
                result, _ = await self.request(connection, api, message, response)
                self._selector.record_response(broker)
                if accept is not None:
                    accept(broker, result)
            except FlyqError as error:
                if error.retriable or isinstance(error, OutcomeUnknown):
                    self._causes.failed(api.name, error.message, self._loop.time())
                raise RequestFailed(error) from None
            self._causes.clear(api.name)
            return result

        return await self._first_success(
            [functools.partial(send, get_connection) for get_connection in self._connection_attempts(avoid)]
        )

    async def _first_success(self, attempts: Sequence[Callable[[], Awaitable[T]]]) -> T:
        try:
            result = await hedge(attempts, self._selector.hedge_delay)
        except AllFailed as failed:
            request_errors = broker_errors(failed.errors)
            if request_errors:
                raise request_errors[-1] from None
            tried = [error.message for error in failed.errors]
            logins = [it for it in failed.errors if LOGIN_REFUSED in it.details or TOKEN_UNAVAILABLE in it.details]
            message = ("cannot log in" if logins else "no broker responded") + "; tried "
            message += "; ".join(dict.fromkeys(tried))
            if self._is_replaced(failed.errors):
                replaced = BrokerUnreachable(
                    "the cluster was replaced: " + "; ".join(dict.fromkeys(tried)),
                    {"tried": tried[:50], "cluster_replaced": True},
                )
                self.events.emit("unreachable", replaced.message, quiet=self._replaced, cluster_replaced=True)
                self._unreachable = self._replaced = True
                for listener in list(self.on_replaced):
                    listener(replaced)
                raise replaced from None
            self.events.emit("unreachable", message, quiet=self._unreachable)
            self._unreachable = True
            details: dict[str, object] = {"tried": tried[:50]}
            if any(error.details.get("certificate_rejected") for error in failed.errors):
                details["certificate_rejected"] = True
            if logins:
                details |= {key: True for key in (LOGIN_REFUSED, TOKEN_UNAVAILABLE) if key in logins[0].details}
            elif not all(isinstance(it, NotUpgraded) or "certificate_rejected" in it.details for it in failed.errors):
                message += ". Is the broker running, and is this its client port (default 7171)?"
            raise BrokerUnreachable(message, details) from None
        self._unreachable = self._replaced = False
        return result

    def check_for_replacement(self, _error: FlyqError) -> None:
        """Contact the brokers, because another thread has found the cluster replaced. Safe in any thread."""

        def refresh() -> None:
            if not self._closed and not self._replaced:
                self.refresh_soon(())

        with contextlib.suppress(RuntimeError):  # the loop has been closed
            self._loop.call_soon_threadsafe(refresh)

    def _is_replaced(self, errors: Sequence[FlyqError]) -> bool:
        """Whether a different cluster responded at all bootstrap addresses, or at a majority of broker addresses.

        Fewer such responses prove nothing, because another cluster may just have reused an address.
        """
        other_cluster_addresses = {error.details.get("foreign_address") for error in errors}
        known = {str(Address(address.host, address.port)) for address in self.cache.brokers.values()}
        return other_cluster_addresses.issuperset(map(str, self._bootstrap)) or 2 * len(
            other_cluster_addresses & known
        ) > len(known)

    def _connection_attempts(self, avoid: frozenset[int]) -> list[Callable[[], Awaitable[Connection]]]:
        """Return connection attempts in order: known brokers, other bootstrap addresses, then brokers in `avoid`."""
        if (main := self._main_cache) is not None and main.index > self.cache.index:
            # Another thread replaces `main.brokers`, but never modifies it.
            self.cache.cluster_id, self.cache.brokers = main.cluster_id, main.brokers
        known = {broker: Address(address.host, address.port) for broker, address in self.cache.brokers.items()}
        ready = {b: connection for b in self._links if (connection := self.ready_connection(b)) is not None}
        for broker, connection in ready.items():
            self._selector.record_contact(broker, connection.last_received)
        order = self._selector.order({*known, *ready}, frozenset(ready), avoid, self._loop.time())
        attempts: list[Callable[[], Awaitable[Connection]]] = []
        attempts += [functools.partial(self.connection, broker) for broker in order if broker not in avoid]
        attempts += [
            functools.partial(self._connect_and_register, address)
            for address in self._selector.addresses(self._bootstrap, known.values())
        ]
        return attempts + [functools.partial(self.connection, broker) for broker in order if broker in avoid]

    async def _connect_and_register(self, address: Address) -> Connection:
        return self._register(await self._connect(address))

    async def _open(self, link: _BrokerLink) -> Connection:
        try:
            wait = link.not_before - self._loop.time()
            if wait > 0:
                await asyncio.sleep(wait)
            broker = self.cache.brokers.get(link.broker_id)
            if broker is None:
                raise BrokerUnreachable(
                    f"broker {link.broker_id} is not in the cluster's metadata, or lacks this client's listener"
                )
            connection = await self._connect(Address(broker.host, broker.port), link.broker_id)
        except FlyqError as error:
            link.failures += 1
            link.not_before = self._loop.time() + self.backoff.delay(link.failures)
            quiet = link.failures > 1
            self.events.emit("unreachable", error.message, quiet=quiet, broker=link.broker_id, attempt=link.failures)
            raise
        finally:
            link.opening = None
        self._register(connection)
        return connection

    async def _connect(self, address: Address, broker_id: int | None = None) -> Connection:
        attempt = address, self._loop.time()
        self._connecting.append(attempt)
        try:
            connection = await self._connect_and_verify(address, broker_id)
        except FlyqError as error:
            self._causes.failed(str(address), error.message, self._loop.time())
            raise
        finally:
            self._connecting.remove(attempt)
        self._causes.clear(str(address))
        self._connect_seconds[address] = self._loop.time() - attempt[1]
        return connection

    async def _connect_and_verify(self, address: Address, broker_id: int | None) -> Connection:
        """Connect, and verify the cluster ID, broker ID and API versions. Error messages include the address."""
        try:
            connection = await self._connector(address)
        except FlyqError as error:
            prefix = "" if str(address) in error.message else f"{address}: "
            raise type(error)(f"{prefix}{error.message}", error.details) from None
        hello = connection.hello
        try:
            if self.cache.cluster_id and hello.cluster_id != self.cache.cluster_id:
                raise BrokerUnreachable(
                    f"{address}: belongs to cluster {hello.cluster_id}, but this client uses cluster "
                    f"{self.cache.cluster_id}; create a new client to use another cluster",
                    {"foreign_address": str(address)},
                )
            if broker_id is not None and hello.broker_id != broker_id:
                raise BrokerUnreachable(
                    f"{address}: is advertised as broker {broker_id}, but broker {hello.broker_id} responded; check "
                    "the advertised addresses"
                )
        except FlyqError:
            connection.abort()
            raise
        return connection

    def _register(self, connection: Connection) -> Connection:
        """Register and return `connection`. If the broker already has a usable connection, return that instead."""
        if self._closed:
            connection.abort()
            raise ClientClosed("the client is closed")
        broker_id = connection.hello.broker_id
        link = self._links.setdefault(broker_id, _BrokerLink(broker_id))
        if link.connection is not None and _is_usable(link.connection):
            connection.abort()
            return link.connection
        link.connection = connection
        connection.on_refusal = self._on_rejected_request
        link.failures = 0
        self._selector.record_response(broker_id)
        connection.closed.add_done_callback(functools.partial(self._on_connection_lost, link, connection))
        self.events.emit("connected", f"connected to broker {broker_id}", broker=broker_id)
        return connection

    def _on_rejected_request(self, error: FlyqError) -> None:
        """Refresh all topics if an acks=0 request reached the wrong broker; the error does not name the partition."""
        if isinstance(error, MetadataError) and not self._closed:
            self.refresh_soon(self.cache.topics)

    def _on_connection_lost(self, link: _BrokerLink, connection: Connection, _: object) -> None:
        if link.connection is connection:
            link.connection = None
            link.failures += 1
            link.not_before = self._loop.time() + self.backoff.delay(link.failures)
        if not self._closed:
            self.events.emit("disconnected", f"disconnected from broker {link.broker_id}", broker=link.broker_id)

    # -- calls --------------------------------------------------------------------------------------------

    async def request(
        self,
        connection: Connection,
        api: Api,
        message: Message,
        response: type[M],
        *,
        timeout: float | None = None,
        body: Sequence[bytes] = (),
    ) -> tuple[M, memoryview]:
        """Send one request on a connection. Raises `RequestTimedOut`, `ConnectionLost` or the broker's error."""
        seconds = self.settings.request_timeout_ms / 1000 if timeout is None else timeout
        await wait_for_quota(connection, api, seconds)
        try:
            async with asyncio.timeout(seconds):
                result, payload = await connection.start_call(api, message, body)
        except TimeoutError:
            self._selector.record_request(connection.hello.broker_id, self._loop.time() - seconds)
            raise RequestTimedOut(
                f"broker {connection.hello.broker_id} did not respond to {api.name} within {seconds:g} s"
            ) from None
        assert isinstance(result, response)
        return result, payload

    async def retrying(self, attempt: Callable[[], Any], *, timeout: float | None = None) -> Any:
        """Await `attempt()`, retrying retriable errors with backoff.

        Raises the last error once `timeout` seconds (default: `request_timeout_ms`) leave no time for another attempt.
        """
        deadline = self._loop.time() + (self.settings.request_timeout_ms / 1000 if timeout is None else timeout)
        tries = 0
        while True:
            self.check_open()
            try:
                return await attempt()
            except FlyqError as error:
                tries += 1
                delay = self.backoff.delay(tries)
                if not error.retriable or "cluster_replaced" in error.details or self._loop.time() + delay >= deadline:
                    raise
            await asyncio.sleep(delay)

    # -- metadata -----------------------------------------------------------------------------------------

    async def refresh(self, topics: Iterable[str], avoid: Iterable[int] = ()) -> None:
        """Refresh the broker list and the metadata of `topics`, trying the brokers in `avoid` last.

        Raises if no broker returns metadata at least as recent as the cache (C1).
        """
        self.check_open()
        await asyncio.shield(self.refresh_soon(topics, avoid))

    def refresh_soon(self, topics: Iterable[str], avoid: Iterable[int] = ()) -> asyncio.Task[None]:
        """Start a `refresh` in the background and return its task."""
        return self._refresher.schedule(topics, avoid)

    async def topic(self, name: str, *, timeout: float | None = None) -> TopicView:
        """Return a topic's metadata, fetching it if it is not cached. Raises `UnknownTopic` or the broker's error."""
        self.check_loop()
        view = self.cache.topics.get(name)
        if view is not None:
            return view
        # Validate the name first. Topics share one metadata request, so a name that cannot be encoded would make the
        # request fail for the other topics too.
        if not isinstance(name, str):
            raise InvalidName(f"a topic name must be str, not {type(name).__name__}")
        check_topic_name(name)

        async def fetch() -> TopicView:
            await self.refresh((name,))
            found = self.cache.topics.get(name)
            if found is None:
                raise self.cache.errors.get(name) or UnknownTopic(f"topic {name!r} does not exist")
            return found

        found: TopicView = await self.retrying(fetch, timeout=timeout)
        return found

    def apply_leader_hint(self, tp: TopicPartition, topic_id: int, error: FlyqError) -> None:
        """Cache the leader that an error names. Skip this if the topic was recreated, which restarts leader epochs."""
        view = self.cache.topics.get(tp.topic)
        if view is not None and view.topic_id == topic_id:
            self.cache.apply_leader_hint(tp.topic, tp.partition, error.details)

    async def _refresh_periodically(self) -> None:
        """Refresh cached topics periodically, because leaders and partition counts can change without any error."""
        while True:
            await asyncio.sleep(self.settings.metadata_max_age_ms / 1000)
            try:
                await self.refresh(self.cache.topics)
            except FlyqError:
                continue  # already reported as a `metadata_failed` event; the next refresh tries again


def _is_usable(connection: Connection) -> bool:
    return not (connection.is_closed or connection.is_closing)
