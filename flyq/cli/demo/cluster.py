"""The cluster that the demo's job runs against: what its brokers say, and waiting until they say something else. How
a broker is ended and started is for those who know where it runs."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from flyq.host.clock import Clock, SystemClock
from flyq.model.errors import FlyqError, NotAvailable

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.protocol.messages.cluster import PartitionDescription

_WAIT_SECONDS = 60.0
_PAUSE = 0.05
_ASK_MS = 5_000


class DemoCluster(ABC):
    """`ids` of all brokers; `bootstrap` and `access` as `flyq.connect` takes them."""

    def __init__(self, bootstrap: str, ids: Sequence[int], *, clock: Clock | None = None, **access: Any) -> None:
        self.bootstrap = bootstrap
        self.ids = [*ids]
        self._access = access
        self._clock = clock or SystemClock()
        self._admin: Client | None = None

    def connect(self, client_id: str, **options: Any) -> Client:
        """A client who may do everything that the job needs."""
        from flyq.client.api import connect

        return connect(self.bootstrap, client_id=client_id, **self._access, **options)

    async def connected(self) -> None:
        """Wait until all brokers serve."""

        async def answered() -> bool:
            client = self.connect("demo-cluster", request_timeout_ms=_ASK_MS, connect_timeout_ms=_ASK_MS)
            await client.start()
            self._admin = client
            return True

        await self._until(answered, "a broker answers")
        await self._until(self._all_serve, "all brokers are registered")

    async def disconnect(self) -> None:
        """Nothing more is asked."""
        if self._admin is not None:
            await self._admin.aclose()

    @abstractmethod
    async def kill(self, broker_id: int) -> None:
        """End a broker without a warning."""

    @abstractmethod
    async def launch(self, broker_id: int) -> None:
        """Start a broker that does not run."""

    async def restart(self, broker_id: int) -> None:
        """Start a killed broker, and wait until the cluster knows its new life."""
        before = (await self._brokers()).get(broker_id, 0)
        await self.launch(broker_id)

        async def lives_again() -> bool:
            return (await self._brokers()).get(broker_id, before) != before

        await self._until(lives_again, f"broker {broker_id} is back")

    async def _until(self, done: Callable[[], Awaitable[bool]], what: str) -> None:
        """Other processes can only be asked again and again. Raises `NotAvailable`."""
        deadline = self._clock.monotonic() + _WAIT_SECONDS
        last: FlyqError | None = None
        while True:
            try:
                if await done():
                    return
            except FlyqError as error:
                last = error
            if self._clock.monotonic() > deadline:
                why = f": {last.message}" if last is not None else ""
                raise NotAvailable(f"not within {_WAIT_SECONDS:g} s: {what}{why}")
            await asyncio.sleep(_PAUSE)

    async def _all_serve(self) -> bool:
        return set(await self._brokers()) == set(self.ids)

    async def _brokers(self) -> dict[int, int]:
        """Brokers that are there, and their lives (B1)."""
        assert self._admin is not None
        described = await self._admin.admin.describe_cluster()
        return {broker.broker_id: broker.incarnation for broker in described.brokers if not broker.fenced}

    async def partitions(self, topic: str) -> list[PartitionDescription]:
        """State of the topic's partitions, in order."""
        assert self._admin is not None
        return await self._admin.admin.describe_partitions([topic])

    async def led_by_others(self, topic: str, partitions: Iterable[int], broker_id: int) -> None:
        """Wait until each of these partitions has a leader that is not this broker."""
        wanted = set(partitions)

        async def moved() -> bool:
            states = await self.partitions(topic)
            return all(state.leader not in (None, broker_id) for state in states if state.partition in wanted)

        await self._until(moved, f"others lead the partitions of broker {broker_id}")

    async def in_sync(self, topic: str) -> None:
        """Wait until every replica of the topic is in sync and every partition has a leader."""

        async def whole() -> bool:
            states = await self.partitions(topic)
            return all(state.leader is not None and set(state.isr) == set(state.replicas) for state in states)

        await self._until(whole, "every replica is in sync")
