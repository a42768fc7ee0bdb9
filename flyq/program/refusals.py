"""Ends a long-running command once its credentials have been refused for `GRACE_SECONDS`.

Until then, the command waits as it does for an unreachable broker, because a renewed file may be about to arrive, or a
broker may lag. An outage of the brokers or of the token provider is no refusal.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import TYPE_CHECKING

from flyq.client.cluster.interruption import interruptible
from flyq.host.clock import boot_time
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import AuthenticationFailed, FlyqError

if TYPE_CHECKING:
    from flyq.client.api import Client

GRACE_SECONDS = 30.0
CHECK_SECONDS = 10.0


class RefusalTimer:
    """Measures how long every login has been refused. It does no I/O."""

    def __init__(self) -> None:
        self.refused_since: float | None = None

    def observe(self, refusal: FlyqError | None, now: float) -> AuthenticationFailed | None:
        """Record the refusal of a login, or None for any other result. Return the error that ends the command."""
        if refusal is None:
            self.refused_since = None
            return None
        if self.refused_since is None:
            self.refused_since = now
        if now - self.refused_since < GRACE_SECONDS:
            return None
        return AuthenticationFailed(f"the credentials have been refused for {GRACE_SECONDS:g} s: {refusal.message}")


@contextmanager
def watching_logins(client: Client, on_refused: Callable[[FlyqError], object]) -> Iterator[None]:
    """Call `on_refused` when the command must end. `client` must be started."""
    client._connector.retries_refusals = True
    task = start_loop("flyq-check-login", _watch, client, on_refused)
    try:
        yield
    finally:
        task.cancel()


@asynccontextmanager
async def failing_if_refused(client: Client) -> AsyncIterator[None]:
    """Cancel the block and raise `AuthenticationFailed` when the command must end."""
    async with interruptible(partial(watching_logins, client)):
        yield


async def _watch(client: Client, on_refused: Callable[[FlyqError], object]) -> None:
    """Check with logins of its own: the client's attempts have a long backoff, and may all go to one broker."""
    connector, cluster, timer = client._connector, client._require_open_cluster(), RefusalTimer()
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        if not connector.was_refused and timer.refused_since is None:
            continue
        connector.was_refused = False
        if error := timer.observe(await connector.find_refusal(cluster.addresses), boot_time()):
            on_refused(error)
            return
