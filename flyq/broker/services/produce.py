"""Appends batches to partitions and acknowledges them as `acks` requires (L2, L6).

On the hot path, batches are validated on the event loop and the append happens before the handler returns, which
preserves a connection's order. Batches that take longer are prepared in a worker, and each request then waits for its
predecessor on the same partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, TypeAlias, cast

from flyq.broker.cluster.producer_owners import check_owner
from flyq.broker.services.batch_rewriter import BatchRewriter, Stamped, with_append_times
from flyq.broker.services.context import Appended, Batches, LogContext, ServedPartition
from flyq.broker.services.kafka_level import KafkaLevel
from flyq.broker.services.partition_errors import explained, refusal
from flyq.model.errors import (
    FencedLeaderEpoch,
    FlyqError,
    InternalTopic,
    InvalidRequest,
    NotLeader,
    RejectedByValidator,
    RequestTimedOut,
)
from flyq.model.ids import PartitionId
from flyq.model.messages.core import ProducePartition, ProduceRequest, ProduceResponse, ProduceResult
from flyq.model.names import INTERNAL_TOPICS
from flyq.model.request import Reply, ServiceRequest, StageTimer
from flyq.model.topic_config import TopicConfig
from flyq.net.eager_future import EagerFuture
from flyq.records import budget
from flyq.records.header import MAGIC_KAFKA
from flyq.records.record_check import InlineCheck, RecordCheck, lacks_max_timestamp
from flyq.records.stored_form import check_timestamps, limits_timestamps, needs_rewrite
from flyq.records.validation import check_produced
from flyq.security.validation.validators import chain_of
from flyq.storage.producers.sequence_check import ResumingBatches

_API = "produce"
_PendingT: TypeAlias = "Appended | asyncio.Future[Any]"


class ProduceHandler:
    """Handles produce requests.

    Returns the reply (None for acks=0) if all outcomes are known immediately, and otherwise a future of it.

    The request's payload is in use until the last append has finished. With acks=0, the future completes only then. A
    timeout can send the reply earlier; its `Reply.settled` future then completes when the payload is free.
    """

    def __init__(self, context: LogContext, kafka_level: KafkaLevel) -> None:
        self._kafka_level = kafka_level
        self._context = context
        self._partitions = context.partitions
        self._metrics = context.metrics
        self._workers = context.workers
        self._isolation = context.isolation
        self._rewriter = BatchRewriter(context)
        self._turns: dict[PartitionId, asyncio.Future[None]] = {}

    def produce(
        self, request: ServiceRequest[ProduceRequest]
    ) -> Reply[ProduceResponse] | asyncio.Future[Reply[ProduceResponse] | None] | None:
        """Append the batches. Partition errors are in the reply; wrong sizes raise `InvalidRequest`."""
        message = request.message
        partitions, payload, acks = message.partitions, request.payload, message.acks
        principal, magic, inline = request.peer.principal, message.format, InlineCheck()
        if len(partitions) == 1 and partitions[0].size == len(payload):
            first = self._append(partitions[0], payload, acks, principal, magic, inline)
            if acks and request.stages is None and not isinstance(first, asyncio.Future):
                return Reply(ProduceResponse([self._result(partitions[0], first)]))
            outcomes = [first]
        else:
            check_sizes(message, payload)
            outcomes, at = [], 0
            for partition in partitions:
                data = payload[at : at + partition.size]
                outcomes.append(self._append(partition, data, acks, principal, magic, inline))
                at += partition.size
        pending = [outcome for outcome in outcomes if isinstance(outcome, asyncio.Future)]
        measured = self._measured(request, outcomes) if request.stages is not None else None
        if acks == 0:
            if pending:
                return _all_done(pending, partial(self._refuse_wrong_leader, request, outcomes))
            self._refuse_wrong_leader(request, outcomes)
            return None
        if not pending:
            return self._reply(partitions, outcomes)
        return self._when_done(partitions, outcomes, pending, message.timeout_ms, measured)

    def _measured(
        self, request: ServiceRequest[ProduceRequest], outcomes: list[_PendingT | FlyqError]
    ) -> AckStages | None:
        """Start timing the acknowledgement, unless a batch is appended later by a task and so cannot be timed."""
        message, stages = request.message, request.stages
        if stages is None or any(isinstance(outcome, asyncio.Task) for outcome in outcomes):
            return None
        stages.mark("append")
        waiting = [
            PartitionId(wanted.topic_id, wanted.partition)
            for wanted, outcome in zip(message.partitions, outcomes, strict=True)
            if isinstance(outcome, asyncio.Future)
        ]
        return AckStages(stages, self._context, waiting, message.acks) if waiting and message.acks else None

    # -- one partition ------------------------------------------------------------------------------------

    def _append(
        self, wanted: ProducePartition, data: memoryview, acks: int, principal: str, magic: int, inline: InlineCheck
    ) -> _PendingT | FlyqError:
        """Append to one partition. Errors are returned, not raised, so that the other partitions proceed."""
        try:
            partition = self._partitions.get(tuple.__new__(PartitionId, (wanted.topic_id, wanted.partition)))
            if partition.topic in INTERNAL_TOPICS:
                raise InternalTopic(f"topic {partition.topic} is internal; clients cannot write to it")
            config = partition.config
            batches = check_produced(data, config.max_message_bytes, magic)
            if wanted.resume:
                batches = ResumingBatches(batches)
            check_owner(batches, principal, self._context.image())
            prepare = _needs_worker(config, data, batches, inline)
            if (
                prepare
                or (self._turns and partition.id in self._turns)
                or (magic == MAGIC_KAFKA and not self._kafka_level.is_active)
            ):
                return self._append_in_turn(partition, data, batches, acks, wanted.leader_epoch, prepare)
            outcome = partition.produce(data, batches, acks, wanted.leader_epoch)
            self._count(partition, len(data), batches)
            return outcome
        except FlyqError as error:
            self._metrics.item_error(_API, error.code)
            return error

    def _refuse_wrong_leader(
        self, request: ServiceRequest[ProduceRequest], outcomes: list[_PendingT | FlyqError]
    ) -> None:
        """Raise if a client that routes its own requests used the wrong leader. Call once all outcomes are known.

        With acks=0 there is no response, so the client would otherwise lose records until its metadata expires.
        """
        if request.peer.forward:
            return
        for wanted, outcome in zip(request.message.partitions, outcomes, strict=True):
            error = outcome.exception() if isinstance(outcome, asyncio.Future) and not outcome.cancelled() else outcome
            if isinstance(error, NotLeader | FencedLeaderEpoch):
                raise explained(self._context, PartitionId(wanted.topic_id, wanted.partition), error)

    def _count_refusal(self, partition: ServedPartition, error: RejectedByValidator) -> None:
        """Count a rejection by validator name. Third-party code can report any name, so unknown ones are "other"."""
        rule = error.details.get("validator")
        known = rule in partition.config.validators.split(",")
        self._metrics.refused_by(partition.topic, str(rule) if known else "other")

    def _count(self, partition: ServedPartition, size: int, batches: Batches) -> None:
        cells = self._metrics.topic(partition.topic)
        cells.received_bytes.value += size
        now_ms, config = self._context.wall_ms(), partition.config
        for _, header in batches:
            cells.received_records.value += header.record_count
            if header.max_timestamp < now_ms - config.retention_ms and config.expiry_ms is not None:
                cells.expired_records += header.record_count
                cells.expired_at_ms = now_ms

    async def _prepare(
        self, topic: str, config: TopicConfig, data: memoryview, batches: Batches
    ) -> tuple[memoryview, Batches]:
        """Validate the records and run the topic's validators, in workers. Returns the bytes and headers to append."""
        if _checks_records(config, batches):
            now_ms, limit = self._context.wall_ms(), config.max_message_bytes
            check = RecordCheck(data, batches, keyed=config.compacts, now_ms=now_ms, max_batch_bytes=limit)
            data, batches = await check.run(self._workers)
            for at, header in batches if limits_timestamps(config) else ():
                batch = data[at : at + header.size]
                await budget.run(self._workers, partial(check_timestamps, batch, header, config, now_ms))
        chain = chain_of(config.validators)
        if chain is not None and chain.isolated:
            # Slow validators get their own threads, so that they cannot starve the shared workers.
            threads = self._isolation.threads(topic)
            await asyncio.get_running_loop().run_in_executor(threads, self._isolation.check, topic, chain.rules, data)
        elif chain is not None:
            # A job holds its decompression memory budget until it ends, so compressed batches get one job each.
            for own in [[batch] for batch in batches] if any(header.codec for _, header in batches) else [batches]:
                await budget.run(self._workers, partial(chain.check, topic, data, own))
        return data, batches

    def _append_in_turn(
        self,
        partition: ServedPartition,
        data: memoryview,
        batches: Batches,
        acks: int,
        leader_epoch: int,
        prepare: bool,
    ) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        previous = self._turns.get(partition.id)
        turn = self._turns[partition.id] = loop.create_future()
        config = partition.config if prepare else None
        return loop.create_task(self._take_turn(partition, data, batches, acks, leader_epoch, config, previous, turn))

    async def _take_turn(
        self,
        partition: ServedPartition,
        data: memoryview,
        batches: Batches,
        acks: int,
        leader_epoch: int,
        config: TopicConfig | None,
        previous: asyncio.Future[None] | None,
        turn: asyncio.Future[None],
    ) -> Appended:
        """Prepare the batches if `config` is given, wait for the previous request, append, and release the next."""
        resuming, size = isinstance(batches, ResumingBatches), len(data)
        async with AsyncExitStack() as stack:
            try:
                try:
                    if config is not None:
                        data, batches = await self._prepare(partition.topic, config, data, batches)
                    if batches[0][1].magic == MAGIC_KAFKA:
                        await self._kafka_level.activate()
                except RejectedByValidator as error:
                    self._count_refusal(partition, error)
                    raise
                finally:
                    if previous is not None:
                        await previous
                if config is not None and _rewrites(config, batches):
                    data, batches = await stack.enter_async_context(self._rewriter.rewritten(config, data, batches))
                end = partition.log_end_offset
                outcome = partition.produce(data, ResumingBatches(batches) if resuming else batches, acks, leader_epoch)
                self._count(partition, size, batches)
            finally:
                turn.set_result(None)
                if self._turns.get(partition.id) is turn:
                    del self._turns[partition.id]
            del data
            # Once the records are appended, release the rewriter's memory, so that stalled replication cannot block
            # rewrites for other partitions.
            if partition.log_end_offset > end:
                await stack.aclose()
            appended: Appended = await outcome if isinstance(outcome, asyncio.Future) else outcome
        if config is not None and config.uses_append_time:
            return await with_append_times(partition, batches, appended)
        return appended

    # -- the response -------------------------------------------------------------------------------------

    def _when_done(
        self,
        partitions: list[ProducePartition],
        outcomes: list[_PendingT | FlyqError],
        pending: list[asyncio.Future[Any]],
        timeout_ms: int,
        measured: AckStages | None = None,
    ) -> asyncio.Future[Reply[ProduceResponse] | None]:
        """Return a future of the reply, set after the last outcome or at the timeout (outcome unknown, L6)."""
        loop = asyncio.get_running_loop()
        reply: EagerFuture[Reply[ProduceResponse] | None] = EagerFuture(loop=loop)
        settled: asyncio.Future[None] | None = None
        left = len(pending)

        def one_done(_: asyncio.Future[Any] | None = None) -> None:
            nonlocal left
            left -= 1
            if left:
                return
            timer.cancel()
            if settled is not None:
                settled.set_result(None)
            else:
                answer()

        def too_late() -> None:
            nonlocal settled
            settled = loop.create_future()
            answer()

        def answer() -> None:
            if measured is not None:
                measured.acknowledged()
            try:
                made = self._reply(partitions, outcomes, settled)
            except Exception as error:  # a broker bug must not leave the client without a response
                reply.fail(error)
            else:
                reply.settle(made)

        timer = loop.call_later(timeout_ms / 1000, too_late)
        for future in pending:
            if isinstance(future, EagerFuture):
                future.tell(one_done)
            else:
                future.add_done_callback(one_done)
        return reply

    def _reply(
        self,
        partitions: list[ProducePartition],
        outcomes: list[_PendingT | FlyqError],
        settled: asyncio.Future[None] | None = None,
    ) -> Reply[ProduceResponse]:
        return Reply(ProduceResponse(list(map(self._result, partitions, outcomes))), (), settled)

    def _result(self, wanted: ProducePartition, outcome: _PendingT | FlyqError) -> ProduceResult:
        if isinstance(outcome, asyncio.Future):
            outcome = self._settled(outcome)
        if isinstance(outcome, FlyqError):
            fields = refusal(self._context, PartitionId(wanted.topic_id, wanted.partition), outcome)
            return ProduceResult(topic_id=wanted.topic_id, partition=wanted.partition, **fields)
        return ProduceResult(
            topic_id=wanted.topic_id,
            partition=wanted.partition,
            base_offset=outcome.base_offset,
            next_offset=outcome.next_offset,
            offsets=list(outcome.offsets),
            append_times=outcome.append_times if type(outcome) is Stamped else [],
        )

    def _settled(self, future: asyncio.Future[Any]) -> Appended | FlyqError:
        """Return a future's result or `FlyqError`. Any other exception is raised and fails the whole request."""
        if not future.done() or future.cancelled():
            future.add_done_callback(_retrieve)
            error: BaseException | None = RequestTimedOut(
                "the records were not acknowledged within the request timeout; they may still be in the log"
            )
        else:
            error = future.exception()
        if error is None:
            return cast(Appended, future.result())
        if not isinstance(error, FlyqError):
            raise error
        self._metrics.item_error(_API, error.code)
        return error


def _all_done(
    pending: list[asyncio.Future[Any]], check: Callable[[], None]
) -> asyncio.Future[Reply[ProduceResponse] | None]:
    """Return a future that completes after all of `pending`, with None or the exception of `check` (acks=0)."""
    done: asyncio.Future[Reply[ProduceResponse] | None] = asyncio.get_running_loop().create_future()
    left = len(pending)

    def one_done(future: asyncio.Future[Any]) -> None:
        nonlocal left
        _retrieve(future)
        left -= 1
        if left or done.cancelled():
            return
        try:
            check()
        except Exception as error:
            done.set_exception(error)
        else:
            done.set_result(None)

    for future in pending:
        future.add_done_callback(one_done)
    return done


def _retrieve(future: asyncio.Future[Any]) -> None:
    """Retrieve the exception of an abandoned future, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()


def _rewrites(config: TopicConfig, batches: Batches) -> bool:
    if config.compression_type == "producer":
        return config.uses_append_time
    return any(needs_rewrite(config, header) for _, header in batches)


def _reads_records(config: TopicConfig, batches: Batches) -> bool:
    """Return whether a step after validation reads the records."""
    return bool(config.validators) or _rewrites(config, batches) or limits_timestamps(config)


def _checks_records(config: TopicConfig, batches: Batches) -> bool:
    if config.validate_records == "full" or config.compacts or _reads_records(config, batches):
        return True
    return batches[0][1].magic == MAGIC_KAFKA and any(lacks_max_timestamp(header) for _, header in batches)


def _needs_worker(config: TopicConfig, data: memoryview, batches: Batches, inline: InlineCheck) -> bool:
    """Return whether the batches need `_prepare`. If not, they have passed every check."""
    if _reads_records(config, batches):
        return True
    return _checks_records(config, batches) and not inline.accepts(data, batches, config.compacts)


class AckStages:
    """Times the `fsync` and `replicate` stages of a produce request, from its appends until `acknowledged`.

    `waiting` lists the partitions whose outcome is still unknown. Each stage is recorded only if the acknowledgement
    has to wait for it.
    """

    def __init__(self, stages: StageTimer, context: LogContext, waiting: Sequence[PartitionId], acks: int) -> None:
        self._stages = stages
        self._leave: list[Callable[[], None]] = []
        self._unflushed = 0
        image = context.image()
        states = [image.partition(partition_id) for partition_id in waiting]
        self._others = acks < 0 and any(state is not None and len(state.replicas) > 1 for state in states)
        if context.when_flushed is None:
            return
        for partition_id in waiting:
            partition = context.partitions.get(partition_id)
            if partition.config.flush_policy == "group":
                self._unflushed += 1
                self._leave.append(context.when_flushed(partition_id, partition.log_end_offset, self._flushed))

    def _flushed(self) -> None:
        self._unflushed -= 1
        if not self._unflushed:
            self._stages.mark("fsync")

    def acknowledged(self) -> None:
        """Stop timing, because all outcomes are known or the request has timed out."""
        self._stages.mark("replicate" if self._others else "")
        for leave in self._leave:
            leave()


def check_sizes(message: ProduceRequest, payload: memoryview) -> None:
    """Raise `InvalidRequest` unless the partitions' sizes add up to the length of the payload."""
    total = sum(partition.size for partition in message.partitions)
    if total != len(payload):
        raise InvalidRequest(f"the sizes of the partitions add up to {total} bytes, the payload has {len(payload)}")


def cut_payload(message: ProduceRequest, payload: memoryview, places: Sequence[int]) -> list[memoryview]:
    """Return views of the batches of the partitions with the indexes `places`, merging adjacent ones.

    The caller must have called `check_sizes`.
    """
    starts = [0]
    for partition in message.partitions:
        starts.append(starts[-1] + partition.size)
    found: list[memoryview] = []
    at = 0
    while at < len(places):
        end = at
        while end + 1 < len(places) and places[end + 1] == places[end] + 1:
            end += 1
        piece = payload[starts[places[at]] : starts[places[end] + 1]]
        if len(piece):
            found.append(piece)
        at = end + 1
    return found


def joined(pieces: Sequence[memoryview]) -> memoryview:
    """Return the pieces as one writable buffer, copying only if there are several."""
    return pieces[0] if len(pieces) == 1 else memoryview(bytearray().join(pieces))
