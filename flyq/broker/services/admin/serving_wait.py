"""Waits until a topic is online on every live broker that has one of its replicas.

Other brokers are asked with a WAIT_SERVING call, whose body is `[VERSION, timeout ms, topic id, partition count]`. The
called broker returns an empty body once it has opened its replicas and can write to those that it leads. An
impaired or demoted follower responds as soon as it knows the topic.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.host.filesystem import Buffer
from flyq.metadata.image.image import MetadataImage
from flyq.model import cbor
from flyq.model.errors import (
    BrokerBusy,
    BrokerShuttingDown,
    BrokerUnreachable,
    ConnectionLost,
    InvalidRequest,
    NotReady,
    OutcomeUnknown,
    PartitionOffline,
    RequestTimedOut,
)
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_PARTITIONS_PER_TOPIC
from flyq.replica.peers.calls import Method

VERSION = 1
PAUSE_SECONDS = 0.1
UNREACHABLE_SECONDS = 2.0
"""A broker without a connection is waited for this long. If it is still unfenced then, only the link has failed."""
DEMOTED_SECONDS = 2.0
"""A demoted broker that writes do not need is waited for this long, so that it usually knows the topic too."""
MAX_TIMEOUT_MS = 600_000
MAX_CONCURRENT_WAITS = 16
"""The limit on concurrent local waits, each of which is rechecked at every partition change.

Partitions are opened in creation order, so the limit adds no delay: a queued wait is for partitions that are opened
after those of the running waits anyway.
"""

_RETRIABLE_ERRORS = (
    BrokerUnreachable,
    NotReady,
    OutcomeUnknown,
    RequestTimedOut,
    ConnectionLost,
    BrokerShuttingDown,
    BrokerBusy,
)


class LocalPartitions(Protocol):
    """The partitions of this broker."""

    async def wait_until_serving(self, partition_ids: Sequence[PartitionId], timeout: float) -> None: ...


class ServingWait:
    """Makes and handles WAIT_SERVING calls. `calls` reaches the other brokers, and is None on a standalone broker."""

    def __init__(
        self,
        broker_id: int,
        partitions: LocalPartitions,
        image: Callable[[], MetadataImage],
        calls: Calls | None = None,
    ) -> None:
        self._broker_id = broker_id
        self._partitions = partitions
        self._image = image
        self._calls = calls
        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT_WAITS)

    async def _wait_local(self, topic_id: int, count: int, timeout: float) -> None:
        deadline = asyncio.get_running_loop().time() + timeout
        try:
            async with asyncio.timeout_at(deadline):
                await self._semaphore.acquire()
        except TimeoutError:
            raise RequestTimedOut("the partitions were created, but not all are online yet") from None
        try:
            remaining_seconds = max(0.0, deadline - asyncio.get_running_loop().time())
            await self._partitions.wait_until_serving(_partitions(topic_id, count), remaining_seconds)
        finally:
            self._semaphore.release()

    async def wait(self, topic_id: int, count: int, deadline: float) -> None:
        """Wait until every live, reachable broker serves its replicas of partitions 0 to `count` - 1.

        A demoted broker (M21) can be far behind, so the wait for it ends early once it is in none of their ISRs.

        At `deadline` (event loop time) it raises `RequestTimedOut`: the topic exists, but is not yet served
        everywhere. If a partition is offline on its leader, it raises the error that took it offline.
        """
        remaining_seconds = max(0.0, deadline - asyncio.get_running_loop().time())
        local_wait = self._wait_local(topic_id, count, remaining_seconds)
        other_brokers = self._other_replica_brokers(topic_id)
        if not other_brokers:
            await local_wait
            return
        async with _FirstErrorTaskGroup() as group:
            group.create_task(local_wait)
            for broker in other_brokers:
                group.create_task(self._wait_remote(broker, topic_id, count, deadline))

    def _other_replica_brokers(self, topic_id: int) -> list[int]:
        topic = self._image().topic_by_id(topic_id)
        if self._calls is None or topic is None:
            return []
        return sorted({broker for state in topic.partitions for broker in state.replicas} - {self._broker_id})

    async def _wait_remote(self, broker: int, topic_id: int, count: int, deadline: float) -> None:
        loop = asyncio.get_running_loop()
        assert self._calls is not None
        started_at = connected_at = loop.time()

        def is_needed() -> bool:
            return _is_needed(self._image(), broker, topic_id, count, loop.time() - started_at)

        while is_needed():
            remaining_seconds = deadline - loop.time()
            body = cbor.encode([VERSION, max(1, min(round(remaining_seconds * 1000), MAX_TIMEOUT_MS)), topic_id, count])
            try:
                await _wait_while(
                    is_needed,
                    self._calls.call(broker, Method.WAIT_SERVING, body, timeout=max(0.001, remaining_seconds)),
                )
            except PartitionOffline:
                if self._leads(broker, topic_id, count):
                    raise
                return  # an offline follower just leaves the ISR, and does not block writes
            except _RETRIABLE_ERRORS as error:
                if not isinstance(error, BrokerUnreachable):
                    connected_at = loop.time()
                elif loop.time() - connected_at >= UNREACHABLE_SECONDS:
                    return
                if loop.time() + PAUSE_SECONDS >= deadline:
                    raise RequestTimedOut(
                        f"the partitions were created, but not all replicas on broker {broker} are online yet: "
                        f"{error.message}"
                    ) from None
                await asyncio.sleep(PAUSE_SECONDS)
            else:
                return

    def _leads(self, broker: int, topic_id: int, count: int) -> bool:
        topic = self._image().topic_by_id(topic_id)
        return topic is not None and any(state.leader == broker for state in topic.partitions[:count])

    async def handle_call(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle a WAIT_SERVING call from another broker.

        Raises `MalformedCbor`, `InvalidRequest`, `RequestTimedOut`, `PartitionOffline` or `BrokerShuttingDown`.
        """
        fields: Any = cbor.decode(body)
        if type(fields) is not list or len(fields) != 4 or any(type(field) is not int for field in fields):
            raise InvalidRequest("WAIT_SERVING requires a version, timeout, topic id and partition count")
        version, timeout_ms, topic_id, count = fields
        if version != VERSION or not 0 < timeout_ms <= MAX_TIMEOUT_MS or not 0 < topic_id < 2**62:
            raise InvalidRequest("WAIT_SERVING: version, timeout or topic id is out of range")
        if not 0 < count <= MAX_PARTITIONS_PER_TOPIC:
            raise InvalidRequest(f"WAIT_SERVING: a topic has 1 to {MAX_PARTITIONS_PER_TOPIC} partitions, not {count}")
        await self._wait_local(topic_id, count, timeout_ms / 1000)
        return b"", ()


class _FirstErrorTaskGroup(asyncio.TaskGroup):
    """A task group that raises its first exception instead of an exception group."""

    async def __aexit__(self, kind: Any, error: Any, trace: Any) -> None:
        try:
            await super().__aexit__(kind, error, trace)
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None


def _is_needed(image: MetadataImage, broker: int, topic_id: int, count: int, waited_seconds: float) -> bool:
    """Return whether to keep waiting for a broker's replicas."""
    if broker not in image.brokers or broker in image.fenced:
        return False
    if broker not in image.demoted or waited_seconds < DEMOTED_SECONDS:
        return True
    topic = image.topic_by_id(topic_id)
    return topic is not None and any(broker in state.isr for state in topic.partitions[:count])


async def _wait_while(is_needed: Callable[[], bool], call: Coroutine[Any, Any, object]) -> None:
    """Wait for `call`, or until its response is no longer needed. A broker that hangs never responds."""
    task = asyncio.create_task(call)
    try:
        while is_needed():
            if (await asyncio.wait((task,), timeout=PAUSE_SECONDS))[0]:
                task.result()
                return
    finally:
        task.cancel()


def _partitions(topic_id: int, count: int) -> list[PartitionId]:
    return [PartitionId(topic_id, number) for number in range(count)]
