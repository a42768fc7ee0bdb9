"""Keeps `_schemas` in memory, by reading it from its leader.

A READ_SCHEMAS call has the body `[topic id, offset]`. Its response is a `_Position`, with batches as the payload.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial

import msgspec

from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.services.proposer import Proposer
from flyq.broker.services.registry.topic import WAIT_SECONDS, call_leader, leader_of, retrying
from flyq.host.concurrency.tasks import start_loop
from flyq.host.filesystem import Buffer
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.model.errors import BrokerShuttingDown, FlyqError, NotAvailable, NotReady, OutcomeUnknown
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB
from flyq.model.messages.core import NO_EPOCH
from flyq.model.names import SCHEMAS_TOPIC
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE
from flyq.records.decoding import budget
from flyq.records.header import MAGIC
from flyq.records.isolation.visibility import with_holes
from flyq.registry.records import Version, decode_batches
from flyq.registry.state import RegistryState
from flyq.replica.peers.calls import Method
from flyq.replica.readable import stored_read
from flyq.schema.definition import Definition

POLL_SECONDS = 1.0
"""How often a broker looks for changes when no request needs them."""
_READ_BYTES = 128 * KIB
_CALL_SECONDS = 2.0
_MAX_FULLNESS = 2


class _Position(msgspec.Struct, array_like=True):
    """Where a read has ended. A reader that stopped below `complete_from` may have missed a deletion."""

    next_offset: int
    end: int
    complete_from: int
    leader_epoch: int


class SchemaFollower:
    """This broker's copy of the registry. It does nothing while the topic does not exist.

    Attributes:
        state: May lag behind the leader, and is replaced when the topic is.
        offset: The end of the records in `state`.
        leader_epoch: The last epoch in which `state` had the whole log.
    """

    def __init__(self, cluster: ClusterContext, logs: LogContext) -> None:
        self._cluster, self._logs = cluster, logs
        self._log_identity: tuple[int, int] | None = None
        self._reset()
        self._task: asyncio.Task[None] | None = None
        self._wake = asyncio.Event()
        self._waiters: list[asyncio.Future[FlyqError | None]] = []
        self._is_stopped = False

    def _reset(self) -> None:
        self.state, self.offset, self.leader_epoch = RegistryState(), 0, NO_EPOCH

    @property
    def is_overfull(self) -> bool:
        """Whether the follower has stopped reading, far beyond the limits that FlyQ's own writes keep."""
        return self.state.fullness > _MAX_FULLNESS

    # -- for other parts of the broker ----------------------------------------------------------------------

    @property
    def exists(self) -> bool:
        """Whether the cluster has the topic. Any thread may ask."""
        return self._log_identity is not None

    @property
    def is_loading(self) -> bool:
        """Whether the topic exists, but has not been read to its end yet. Any thread may ask."""
        return self.leader_epoch == NO_EPOCH and self.exists

    @property
    def is_closed(self) -> bool:
        """Whether the topic is still being imported, restored or followed by a standby."""
        return (topic := self.topic()) is not None and RESTORE_INCOMPLETE in topic.configs

    def definition(self, schema_id: int) -> Definition | None:
        """Return a schema from memory, in any thread. None does not mean that the id is unknown; see `find`.

        Raises `InvalidSchema` if another registry has stored the schema without one that it refers to.
        """
        return self.state.definition(schema_id)

    def uses(self, schema_id: int) -> list[Version]:
        """Like `definition`, for the versions that have an id, including the soft-deleted ones."""
        return self.state.uses(schema_id)

    async def find(self, schema_id: int) -> Definition | None:
        """Like `definition`, but None confirms that the id is unknown. Raises `NotAvailable`."""
        if not self.uses(schema_id):
            await self.catch_up()
        return self.definition(schema_id)

    async def catch_up(self, seconds: float = WAIT_SECONDS) -> None:
        """Wait until `state` has every change that was acknowledged before this call. Raises `NotAvailable`."""
        await retrying(partial(self._catch_up_once, asyncio.get_running_loop().time() + seconds), seconds)

    async def _catch_up_once(self, deadline: float) -> None:
        if self._is_stopped:
            raise BrokerShuttingDown
        if self.topic() is None:
            await Proposer(self._cluster).refresh(deadline)
            if self.topic() is None:
                return
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        self._wake.set()
        try:
            async with asyncio.timeout_at(deadline):
                error = await waiter
        except TimeoutError:
            raise NotReady(f"topic {SCHEMAS_TOPIC} was not read in time") from None
        if error is not None:
            raise NotAvailable(error.message)

    # -- following ------------------------------------------------------------------------------------------

    def topic(self) -> TopicState | None:
        """Return the topic, and start to follow it. Forget what was read from a log that has been replaced."""
        topic = self._cluster.image().topic(SCHEMAS_TOPIC)
        identity = None if topic is None else (topic.topic_id, topic.partitions[0].recovery_epoch)
        if identity != self._log_identity:
            self._log_identity = identity
            self._reset()
        if topic is not None and self._task is None and not self._is_stopped:
            self._task = start_loop("flyq-schemas", self._follow)
        return topic

    def changed(self, before: MetadataImage, after: MetadataImage, _: object) -> None:
        """Follow a change of the metadata."""
        if before.topic(SCHEMAS_TOPIC) is not after.topic(SCHEMAS_TOPIC):
            self.topic()
            self.wake()

    def wake(self) -> None:
        """Read the topic now."""
        self._wake.set()

    async def _follow(self) -> None:
        while True:
            self._wake.clear()
            waiters, self._waiters = self._waiters, []
            failure: FlyqError | None = NotReady(f"reading topic {SCHEMAS_TOPIC} was interrupted")
            try:
                await self._read_to_end()
                failure = None
            except FlyqError as error:
                failure = error.with_traceback(None)
            finally:
                for waiter in waiters:
                    if not waiter.done():
                        waiter.set_result(failure)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS if self._log_identity else None):
                    await self._wake.wait()

    async def _read_to_end(self) -> None:
        is_first_read = True
        while (topic := self.topic()) is not None:
            if self.is_overfull:
                raise NotAvailable(f"an external registry has written more to {SCHEMAS_TOPIC} than a broker can hold")
            state, offset = self.state, self.offset
            position, data = await self._read(topic, offset)
            if offset > position.end or (is_first_read and 0 < offset < position.complete_from):
                self._reset()
                continue
            is_first_read = False
            records = await budget.run(self._logs.workers, partial(decode_batches, data, offset)) if data else []
            if state is not self.state:
                continue
            state.apply(records)
            self.offset = position.next_offset
            if self.offset >= position.end:
                self.leader_epoch = position.leader_epoch
                return

    async def _read(self, topic: TopicState, offset: int) -> tuple[_Position, Buffer]:
        if (leader := leader_of(topic)) == self._cluster.broker_id:
            return await self._read_local(topic.topic_id, offset)
        body = msgspec.msgpack.encode([topic.topic_id, offset])
        try:
            head, data = await call_leader(self._cluster, leader, Method.READ_SCHEMAS, body, (), _CALL_SECONDS)
        except OutcomeUnknown:
            raise NotAvailable(f"broker {leader}, the leader of topic {SCHEMAS_TOPIC}, did not respond") from None
        return msgspec.msgpack.decode(head, type=_Position), data

    async def _read_local(self, topic_id: int, offset: int) -> tuple[_Position, Buffer]:
        partition = self._logs.partitions.get(PartitionId(topic_id, 0))
        # This fails unless the broker holds its lease, and has committed everything that earlier leaders have (C2).
        end, epoch, start = partition.latest_offset(), partition.leader_epoch, partition.log_start_offset
        position = _Position(max(offset, start), end, max(start, partition.tombstone_horizon()), epoch)
        if position.next_offset >= end:
            return position, b""
        read = await stored_read(partition.read(position.next_offset, _READ_BYTES, epoch, NO_EPOCH))
        if read.next_offset <= position.next_offset or partition.leader_epoch != epoch:
            raise NotReady(f"offset {offset} of topic {SCHEMAS_TOPIC} cannot be read yet")
        position.next_offset = read.next_offset
        return position, read.data if read.is_aborted is None else with_holes(read.data, read.is_aborted, MAGIC)

    async def handle_call(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle a READ_SCHEMAS call from another broker."""
        position, data = await self._read_local(*msgspec.msgpack.decode(body, type=tuple[int, int]))
        return msgspec.msgpack.encode(position), (data,)

    async def stop(self) -> None:
        """Stop following."""
        self._is_stopped = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(BrokerShuttingDown())
