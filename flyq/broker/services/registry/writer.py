"""Changes the registry on the leader of `_schemas`, one request at a time.

Invariant: a change is decided on the whole log, and appended directly after it, in the same leader epoch.

A WRITE_SCHEMAS call has a `_Call` as its body, and the client's JSON as its payload. The caller has authorized it.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Sequence
from functools import partial

import msgspec

from flyq.broker.services.admin.topics import TopicController
from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.services.registry.follower import SchemaFollower
from flyq.broker.services.registry.libraries import LACKS_EXTRA, needing_libraries
from flyq.broker.services.registry.topic import (
    CONFIGS,
    RELEASE_ADVICE,
    WAIT_SECONDS,
    call_leader,
    is_made_for_flyq,
    leader_of,
    retrying,
)
from flyq.broker.services.served_partitions import ServedPartition
from flyq.host.filesystem import Buffer
from flyq.metadata.image.image import TopicState
from flyq.model.acks import ACKS_ALL
from flyq.model.errors import (
    BrokerBusy,
    FlyqError,
    InternalTopic,
    NotReady,
    OutcomeUnknown,
    RequestTimedOut,
    TopicExists,
    may_be_written,
)
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.model.messages.core import NewTopic
from flyq.model.messages.registry import Alteration, AlterSchemasRequest, RegisterSchemaRequest
from flyq.model.names import SCHEMAS_TOPIC
from flyq.model.settings.topic_config import RESTORED_FROM
from flyq.model.standby import is_standby
from flyq.records.checks.validation import check_produced
from flyq.records.header import MAGIC
from flyq.registry import changes, ids
from flyq.registry.changes import Change
from flyq.registry.checker import SchemaChecker
from flyq.registry.errors import Code
from flyq.registry.records import CLAIM_KEY, Claim, Record, Version, encode_batch
from flyq.registry.registration import Registrar
from flyq.registry.state import RegistryState
from flyq.registry.submission import decode_submission
from flyq.replica.peers.calls import Method

MAX_WAITING = 256
CHANGE_SECONDS = 30.0
"""How long a client waits for the leader's decision and write."""

Request = RegisterSchemaRequest | AlterSchemasRequest


class _Call(msgspec.Struct, omit_defaults=True):
    register: RegisterSchemaRequest | None = None
    alter: AlterSchemasRequest | None = None


class SchemaWriter:
    """Takes changes to the leader, and makes them there."""

    def __init__(
        self, cluster: ClusterContext, logs: LogContext, follower: SchemaFollower, checker: SchemaChecker
    ) -> None:
        self._cluster, self._logs, self._follower, self._checker = cluster, logs, follower, checker
        self._topics = TopicController(cluster, logs.partitions)
        self._creating, self._changing = asyncio.Lock(), asyncio.Lock()
        self._tasks: set[asyncio.Task[bytes]] = set()
        self._claimed_until = (0, 0, 0)
        """The topic id, leader epoch and end offset of this broker's last write, which the follower may lack."""

    # -- on any broker --------------------------------------------------------------------------------------

    async def change(self, request: Request, body: bytes) -> bytes:
        """Return the JSON response to a change. Raises its refusal, or `NotAvailable` if the outcome is unknown."""
        # A repeated deletion would fail, or delete another latest version.
        is_repeatable = isinstance(request, RegisterSchemaRequest) or not request.alteration.startswith("delete")

        def may_retry(error: FlyqError) -> bool:
            return LACKS_EXTRA not in error.details and (is_repeatable or not may_be_written(error))

        return await retrying(partial(self._send, request, body), WAIT_SECONDS, may_retry)

    async def _send(self, request: Request, body: bytes) -> bytes:
        topic = self._follower.topic() or await self._create_topic(request, body)
        if (leader := leader_of(topic)) == self._cluster.broker_id:
            return await self._change_here(request, body)
        call = _Call(register=request) if isinstance(request, RegisterSchemaRequest) else _Call(alter=request)
        head = msgspec.msgpack.encode(call)
        try:
            _, response = await call_leader(
                self._cluster, leader, Method.WRITE_SCHEMAS, head, (body,), CHANGE_SECONDS + 1
            )
        except OutcomeUnknown as error:
            raise RequestTimedOut(error.message) from None
        return bytes(response)

    async def _create_topic(self, request: Request, body: bytes) -> TopicState:
        """Create the topic, unless the request would be refused. An unused topic would block an import or a restore."""
        await self._follower.catch_up()
        if self._follower.topic() is None:
            await self._decide(RegistryState(), request, body, 1)
            if any(is_standby(topic.configs) for topic in self._cluster.image().topics_by_id.values()):
                raise Code.NOT_PERMITTED.error("this cluster is a standby, which gets its schemas from backups")
        async with self._creating:
            if self._follower.topic() is None:
                deadline = asyncio.get_running_loop().time() + WAIT_SECONDS
                with contextlib.suppress(TopicExists):
                    await self._topics.create(NewTopic(SCHEMAS_TOPIC, configs=CONFIGS), deadline)
        if (topic := self._follower.topic()) is None:
            raise NotReady(f"topic {SCHEMAS_TOPIC} is being created")
        return topic

    def is_ours(self, topic: TopicState | None) -> bool:
        """Return whether FlyQ may write to the topic, as far as the follower has read it."""
        follower = self._follower
        return topic is None or follower.state.is_claimed or (follower.offset == 0 and is_made_for_flyq(topic))

    # -- on the leader --------------------------------------------------------------------------------------

    def check_client_write(self, partition: ServedPartition) -> None:
        """Raise `InternalTopic` if FlyQ's registry has the topic, or `NotReady` until that is known."""
        follower = self._follower
        topic = follower.topic()
        partition.check_restored()
        if partition.id.partition != 0 or follower.is_overfull:
            return
        *log, end = self._claimed_until
        is_writing = log == [partition.id.topic_id, partition.leader_epoch] and follower.offset < end
        # Once the whole log was read in this epoch, only this broker can add a claim.
        is_known = follower.leader_epoch == partition.leader_epoch or follower.offset == partition.log_end_offset
        if topic is None or topic.topic_id != partition.id.topic_id or is_writing or not is_known:
            follower.wake()
            raise NotReady(f"this broker is still reading topic {SCHEMAS_TOPIC}; retry shortly")
        if follower.state.is_claimed:
            raise InternalTopic(
                f"FlyQ's schema registry writes topic {SCHEMAS_TOPIC}; use its API, or {RELEASE_ADVICE}"
            )

    async def handle_call(self, peer: int, body: bytes, payload: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """Handle a WRITE_SCHEMAS call from another broker."""
        call = msgspec.msgpack.decode(body, type=_Call)
        request = call.register or call.alter
        assert request is not None
        return b"", (await self._change_here(request, bytes(payload)),)

    async def _change_here(self, request: Request, body: bytes) -> bytes:
        if len(self._tasks) >= MAX_WAITING:
            raise BrokerBusy(f"{MAX_WAITING} changes of schemas are waiting; retry with backoff")
        # A task of its own keeps the lock until its write has an outcome, even if the client has given up.
        loop = asyncio.get_running_loop()
        task = loop.create_task(self._change_in_turn(request, body, loop.time() + CHANGE_SECONDS))
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        await asyncio.wait((task,), timeout=CHANGE_SECONDS)
        if not task.done() or task.cancelled():
            raise RequestTimedOut("the change was not confirmed in time, and may still take effect")
        return task.result()

    def _forget(self, task: asyncio.Task[bytes]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # marks it as retrieved, in case no request awaits it

    async def _change_in_turn(self, request: Request, body: bytes, deadline: float) -> bytes:
        follower = self._follower
        async with self._changing:
            if asyncio.get_running_loop().time() > deadline:
                raise BrokerBusy("earlier changes of schemas took too long")
            await follower.catch_up(0.1 * WAIT_SECONDS)
            if (topic := follower.topic()) is None:
                raise NotReady(f"topic {SCHEMAS_TOPIC} does not exist")
            partition = self._logs.partitions.get(PartitionId(topic.topic_id, 0))
            state, offset, epoch = follower.state, follower.offset, follower.leader_epoch
            owner = _requested_owner(request)
            if owner != "external":
                self._check_usable(topic, partition, takes_over=owner == "flyq")
            origin = self._origin(topic)
            next_id = ids.next_id(state, origin, is_new=self._is_new(topic), chance=random.SystemRandom().random())
            change = await self._decide(state, request, body, next_id)
            is_claimed = state.is_claimed or (owner == "external" and self.is_ours(topic))
            if change.records or (owner is not None and is_claimed != (owner == "flyq")):
                if state is not follower.state or (partition.log_end_offset, partition.leader_epoch) != (offset, epoch):
                    raise NotReady(f"topic {SCHEMAS_TOPIC} has records that are not committed or not read yet")
                used = [record.value.id + 1 for record in change.records if isinstance(record.value, Version)]
                claim = Claim(max([next_id, *used]), origin, released=owner == "external")
                await self._append(partition, [*_with_stored_keys(state, change.records), Record(CLAIM_KEY, claim)])
            return msgspec.json.encode(change.response)

    async def _decide(self, state: RegistryState, request: Request, body: bytes, next_id: int) -> Change:
        if isinstance(request, RegisterSchemaRequest):
            submission = decode_submission(body)
            registrar = Registrar(state, self._checker, request.subject, submission)
            with needing_libraries(self._cluster.broker_id):
                return await registrar.register(next_id)
        if owner := _requested_owner(request):
            return Change([], {"owner": owner})
        return changes.alter(state, request, body)

    def _check_usable(self, topic: TopicState, partition: ServedPartition, *, takes_over: bool) -> None:
        if not takes_over and not self.is_ours(topic):
            if partition.log_end_offset == 0:
                raise Code.NOT_PERMITTED.error(
                    f"a client has created topic {SCHEMAS_TOPIC}, which is empty; unless an external registry is about "
                    "to write to it, delete the topic"
                )
            raise Code.NOT_PERMITTED.error(
                f"an external registry writes topic {SCHEMAS_TOPIC}; make the change there, or stop it and send "
                '{"owner": "flyq"} with PUT to /registry/owner'
            )
        config = partition.config
        if len(topic.partitions) != 1 or config.deletes or config.flush_policy != "group":
            raise Code.NOT_PERMITTED.error(
                f"topic {SCHEMAS_TOPIC} needs one partition, cleanup.policy=compact and flush.policy=group"
            )

    def _origin(self, topic: TopicState) -> str:
        """Name the log, so that the name changes whenever records may have been lost."""
        cluster = self._cluster
        # In a cluster, a copied directory catches up with the other replicas.
        copies = cluster.lineage.copies if cluster.lineage is not None and cluster.peer_calls is None else 0
        return f"{cluster.cluster_id}/{topic.topic_id}/{topic.partitions[0].recovery_epoch}/{copies}"

    def _is_new(self, topic: TopicState) -> bool:
        """The records of a restored or imported topic may have the ids of a registry that was left behind."""
        if self._follower.offset or topic.partitions[0].recovery_epoch >= 0:
            return False
        return not any(RESTORED_FROM in other.configs for other in self._cluster.image().topics_by_id.values())

    async def _append(self, partition: ServedPartition, records: list[Record]) -> None:
        data = memoryview(encode_batch(records, self._cluster.wall_ms()))
        batches = check_produced(data, MAX_BATCH_BYTES, MAGIC, False)
        epoch, end = partition.leader_epoch, partition.log_end_offset + len(records)
        outcome = partition.produce(data, batches, ACKS_ALL, epoch)
        self._claimed_until = partition.id.topic_id, epoch, end
        try:
            if isinstance(outcome, asyncio.Future):
                await outcome
        except FlyqError as error:
            self._claimed_until = partition.id.topic_id, epoch, min(end, partition.log_end_offset)
            raise RequestTimedOut(f"the change was not confirmed, and may still take effect: {error.message}") from None
        with contextlib.suppress(FlyqError):  # the change is committed, whether or not this broker still leads
            await self._follower.catch_up(0.1 * WAIT_SECONDS)

    async def stop(self) -> None:
        """Abandon the changes in progress."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _requested_owner(request: Request) -> changes.Owner | None:
    if isinstance(request, AlterSchemasRequest) and request.alteration is Alteration.SET_OWNER:
        return changes.requested_owner(request)
    return None


def _with_stored_keys(state: RegistryState, records: list[Record]) -> list[Record]:
    """Also delete each key in its other encodings. Compaction would keep those records, and so undo a deletion."""
    keys = [record.key for record in records]
    return [Record(key, None, stored) for key in keys for stored in sorted(state.stored_keys.get(key, ()))] + records
