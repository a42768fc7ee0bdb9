"""The functions that publish an outbox from an application's own process."""

from __future__ import annotations

import asyncio
import threading
from functools import partial

from flyq import sync
from flyq.client.api import Client
from flyq.client.arguments import wrong_type
from flyq.model.errors import NotAvailable, UsageError
from flyq.outbox.caller_queries import CallerQueries
from flyq.outbox.checkpoint import count_relays, create_topic, last_checkpoint, outbox_name
from flyq.outbox.copies import copy_message
from flyq.outbox.database import StoreCall
from flyq.outbox.publisher import Publisher
from flyq.outbox.relay import Relay
from flyq.outbox.store import Store
from flyq.outbox.writer import BatchWriter
from flyq.sync.background import current
from flyq.sync.boundary import Call

_POLL_SECONDS = 0.1


def run_relay(client: sync.Client, store: Store, *, poll_ms: int = 100, stop: threading.Event | None = None) -> None:
    """Publish rows until stopped, waiting through outages of the brokers and the database.

    Any number of relays may run. One is active, and another takes over if it fails.

    Args:
        client: A client of `flyq.sync`.
        store: A `DjangoStore` or `SqlAlchemyStore`.
        poll_ms: How often to query an empty outbox.
        stop: Set it to end the relay.

    Raises:
        AuthenticationFailed: The client's credentials are wrong.
        BrokerUnreachable: Another cluster has taken the brokers' addresses. Only a new client can use it.
        NotAuthorized: The user may not use the relay's own topic, group or transactional id.
        UsageError: The client or the engine is asynchronous.
    """
    _require_blocking(client, store, "run `flyq outbox relay`")

    async def connect() -> Client:
        await asyncio.to_thread(client.start)
        return client._inner

    async def run() -> None:
        relay = Relay(connect, store, poll_ms)
        task = asyncio.ensure_future(relay.run())
        try:
            while not task.done() and not (stop is not None and stop.is_set()):
                await asyncio.wait([task], timeout=_POLL_SECONDS)
        finally:
            task.cancel()
            await asyncio.wait([task])
        if not task.cancelled():
            task.result()

    Call(current(), run, "run_relay()").run()


def publish_pending(client: sync.Client, store: Store) -> None:
    """Publish every committed row and return, for example in a test.

    Args:
        client: A client of `flyq.sync`.
        store: A `DjangoStore` or `SqlAlchemyStore`.

    Raises:
        FlyqError: The brokers are unavailable or rejected a row. Unpublished rows stay in the outbox.
        UsageError: The client or the engine is asynchronous, or a relay runs on the database that this is a copy of.
    """
    _require_blocking(client, store, "await apublish_pending()")
    # The queries run in the caller's thread, because only its connection sees the open transaction of a Django test.
    connection = client._ensure_connected()
    CallerQueries(connection, partial(_publish_pending, connection.inner, store)).run("publish_pending()")


async def apublish_pending(client: Client, store: Store) -> None:
    """Like `publish_pending`, for asyncio.

    Args:
        client: A connected client of `flyq.connect`.
        store: A `DjangoStore`, or a `SqlAlchemyStore` with the application's engine.

    Raises:
        FlyqError: As for `publish_pending`.
    """
    if not isinstance(client, Client):
        raise wrong_type("client", "an asyncio client from flyq.connect", client)
    await _publish_pending(client, store, store.call_in_loop)


def _require_blocking(client: object, store: Store, alternative: str) -> None:
    if store.is_async or isinstance(client, Client):
        raise UsageError(f"this needs a client of flyq.sync and a synchronous driver; with asyncio, {alternative}")


async def _publish_pending(client: Client, store: Store, call: StoreCall) -> None:
    name, location = outbox_name(await call(store.identity)), await call(store.location)
    await create_topic(client, name)
    original = (await last_checkpoint(client, name)).location
    if original is not None and original != location and await count_relays(client, name):
        raise UsageError(copy_message(name, location, original))
    now = asyncio.get_running_loop().time
    async with BatchWriter(client, name) as writer:
        publisher = Publisher(client, writer, store, call, name)
        await publisher.start(await last_checkpoint(client, name), location)
        progressed_at = now()
        while True:
            if sum([count async for count in publisher.publish_pass()]):
                progressed_at = now()
            elif not (waiting := [row for row in publisher.blocking.rows if row.scope == "partition"]):
                break
            elif now() - progressed_at > client.settings.request_timeout_ms / 1000:
                raise NotAvailable(f"row {waiting[0].id} of flyq_outbox cannot be published: {waiting[0].reason}")
            else:
                await asyncio.sleep(_POLL_SECONDS)  # for a failover
    if publisher.rejection is not None and publisher.blocking.rows:
        raise publisher.rejection
