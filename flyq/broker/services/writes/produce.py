"""Appends batches to partitions and acknowledges them as `acks` requires (L2, L6).

On the hot path, batches are validated on the event loop and handed to the partition before the handler returns, which
preserves a connection's order. Batches that take longer to validate are prepared in a worker thread, and each append
then waits for the previous append to the same partition. A transactional write may first wait in `EarlyWrites` until
this broker's metadata allows it to be appended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from flyq.broker.cluster.producer_owners import check_owner
from flyq.broker.services.context import Appended, Batches, LogContext, ServedPartition
from flyq.broker.services.kafka_level import KafkaLevel
from flyq.broker.services.partition_errors import client_partition_error
from flyq.broker.services.writes.batch_rewriter import BatchRewriter, with_append_times
from flyq.broker.services.writes.early_writes import EarlyWrites, TransactionalRequest
from flyq.broker.services.writes.produce_reply import (
    API,
    AckStages,
    Outcome,
    ProduceReplies,
    SingleWrite,
    retrieve_exception,
)
from flyq.model.errors import (
    FencedLeaderEpoch,
    FlyqError,
    InternalTopic,
    InvalidRequest,
    NotLeader,
    RejectedByValidator,
)
from flyq.model.feature_levels import KAFKA_LEVEL
from flyq.model.ids import PartitionId
from flyq.model.messages.core import ProducePartition, ProduceRequest, ProduceResponse
from flyq.model.names import INTERNAL_TOPICS
from flyq.model.request import Reply, ServiceRequest
from flyq.model.topic_config import TopicConfig
from flyq.records.checks.record_check import InlineCheck, RecordCheck, lacks_max_timestamp
from flyq.records.checks.validation import check_produced
from flyq.records.decoding import budget
from flyq.records.header import MAGIC_KAFKA
from flyq.records.rewriting.stored_form import check_timestamps, limits_timestamps, needs_rewrite
from flyq.security.validation.validators import chain_of
from flyq.storage.producers.sequence_check import ResumingBatches


class ProduceHandler:
    """Handles produce requests.

    Returns the reply (None for acks=0) if all outcomes are known immediately, and otherwise a future of it.

    The request's payload is in use until the last append has finished. With acks=0, the future completes only then.
    After a timeout, the reply is sent while the payload may still be in use; see `Reply.payload_released`.
    """

    def __init__(self, context: LogContext, kafka_level: KafkaLevel, early_writes: EarlyWrites) -> None:
        self._early_writes = early_writes
        self._kafka_level = kafka_level
        self._context = context
        self._partitions = context.partitions
        self._metrics = context.metrics
        self._workers = context.workers
        self._isolation = context.isolation
        self._rewriter = BatchRewriter(context)
        self._replies = ProduceReplies(context)
        self._last_queued_append: dict[PartitionId, asyncio.Future[None]] = {}

    def produce(
        self, request: ServiceRequest[ProduceRequest]
    ) -> Reply[ProduceResponse] | asyncio.Future[Reply[ProduceResponse] | None] | None:
        """Append the batches. Partition errors are in the reply.

        Raises `InvalidRequest` if the partitions' sizes do not add up to the length of the payload.
        """
        message = request.message
        partitions, payload, acks = message.partitions, request.payload, message.acks
        inline, transactional_id = InlineCheck(), message.transactional_id
        transaction = None if transactional_id is None else self._early_writes.begin(transactional_id, message)
        if len(partitions) == 1 and partitions[0].size == len(payload):
            single = None
            if acks and request.stages is None:
                single = SingleWrite(self._replies, partitions[0], message.timeout_ms)
            first = self._append(request, partitions[0], payload, inline, transaction, single)
            if single is not None and single.future is not None:
                return single.future
            outcomes = [first]
            if single is not None and not isinstance(first, asyncio.Future):
                return self._replies.reply(partitions, outcomes)
        else:
            check_sizes(message, payload)
            outcomes, position = [], 0
            for partition in partitions:
                data = payload[position : position + partition.size]
                outcomes.append(self._append(request, partition, data, inline, transaction))
                position += partition.size
        pending = [outcome for outcome in outcomes if isinstance(outcome, asyncio.Future)]
        ack_stages = self._start_ack_timing(request, outcomes) if request.stages is not None else None
        if acks == 0:
            if pending:
                return _all_done(pending, partial(self._raise_if_wrong_leader, request, outcomes))
            self._raise_if_wrong_leader(request, outcomes)
            return None
        if not pending:
            return self._replies.reply(partitions, outcomes)
        return self._replies.reply_when_done(partitions, outcomes, pending, message.timeout_ms, ack_stages)

    def _start_ack_timing(self, request: ServiceRequest[ProduceRequest], outcomes: list[Outcome]) -> AckStages | None:
        """Start timing the acknowledgement. A request with a queued append, which runs later, is not timed."""
        message, stages = request.message, request.stages
        if stages is None or any(isinstance(outcome, asyncio.Task) for outcome in outcomes):
            return None
        stages.mark("append")
        waiting = [
            PartitionId(produce_partition.topic_id, produce_partition.partition)
            for produce_partition, outcome in zip(message.partitions, outcomes, strict=True)
            if isinstance(outcome, asyncio.Future)
        ]
        return AckStages(stages, self._context, waiting, message.acks) if waiting and message.acks else None

    # -- one partition ------------------------------------------------------------------------------------

    def _append(
        self,
        request: ServiceRequest[ProduceRequest],
        produce_partition: ProducePartition,
        data: memoryview,
        inline: InlineCheck,
        transaction: TransactionalRequest | None,
        single: SingleWrite | None = None,
    ) -> Outcome:
        """Append to one partition. Errors are returned, not raised, so that the other partitions proceed.

        `single` stays unused if the append is queued or delayed.
        """
        acks, magic = request.message.acks, request.message.format
        try:
            partition = self._partitions.get(
                tuple.__new__(PartitionId, (produce_partition.topic_id, produce_partition.partition))
            )
            if partition.topic in INTERNAL_TOPICS:
                raise InternalTopic(f"topic {partition.topic} is internal; clients cannot write to it")
            config = partition.config
            batches = check_produced(data, config.max_message_bytes, magic, transaction is not None)
            # With `resume`, a producer for which the partition has no state may start at any sequence number (P6).
            if produce_partition.resume:
                batches = ResumingBatches(batches)
            image = self._context.image()
            if image.security.enabled:
                check_owner(batches, request.peer.principal, image)
            prepare = _needs_worker(config, data, batches, inline)
            if transaction is not None:
                epoch = produce_partition.leader_epoch
                append = partial(self._queue_append, partition, data, batches, acks, epoch, prepare)
                if delayed := self._early_writes.delay(transaction, partition, batches[0][1], append):
                    return delayed
            # Queue the append if it must wait: for a worker, for an earlier append to the partition, or for the
            # cluster to activate the feature level that allows Kafka's batch format.
            if (
                prepare
                or (self._last_queued_append and partition.id in self._last_queued_append)
                or (magic == MAGIC_KAFKA and image.feature_level < KAFKA_LEVEL)
            ):
                return self._queue_append(partition, data, batches, acks, produce_partition.leader_epoch, prepare)
            # The stages of a sampled request can be timed only if its append is not deferred.
            may_defer = transaction is None and request.stages is None
            outcome = partition.produce(
                data, batches, acks, produce_partition.leader_epoch, may_defer=may_defer, pending=single
            )
            self._record_metrics(partition.topic, config, len(data), batches)
            return outcome
        except FlyqError as error:
            self._metrics.item_error(API, error.code)
            return error

    def _raise_if_wrong_leader(self, request: ServiceRequest[ProduceRequest], outcomes: list[Outcome]) -> None:
        """Raise if a client that routes its own requests used the wrong leader. Call once all outcomes are known.

        With acks=0 there is no response, so the client would otherwise lose records until its metadata expires.
        """
        if request.peer.forward:  # the broker forwards this client's requests to the leader
            return
        for produce_partition, outcome in zip(request.message.partitions, outcomes, strict=True):
            error = outcome.exception() if isinstance(outcome, asyncio.Future) and not outcome.cancelled() else outcome
            if isinstance(error, NotLeader | FencedLeaderEpoch):
                raise client_partition_error(
                    self._context, PartitionId(produce_partition.topic_id, produce_partition.partition), error
                )

    def _count_rejection(self, partition: ServedPartition, error: RejectedByValidator) -> None:
        """Count a rejection by validator name. Third-party code can report any name, so unknown ones are "other"."""
        validator = error.details.get("validator")
        is_configured = validator in partition.config.validators.split(",")
        self._metrics.validator_refusal(partition.topic, str(validator) if is_configured else "other")

    def _record_metrics(self, topic: str, config: TopicConfig, size: int, batches: Batches) -> None:
        topic_metrics = self._metrics.topic(topic)
        topic_metrics.received_bytes.value += size
        now_ms = self._context.wall_ms()
        for _, header in batches:
            topic_metrics.received_records.value += header.record_count
            if header.max_timestamp < now_ms - config.retention_ms and config.expiry_ms is not None:
                topic_metrics.expired_records += header.record_count
                topic_metrics.expired_at_ms = now_ms

    async def _prepare(
        self, topic: str, config: TopicConfig, data: memoryview, batches: Batches
    ) -> tuple[memoryview, Batches]:
        """Validate the records and run the topic's validators, in workers. Returns the bytes and headers to append."""
        if _checks_records(config, batches):
            now_ms, limit = self._context.wall_ms(), config.max_message_bytes
            check = RecordCheck(data, batches, keyed=config.compacts, now_ms=now_ms, max_batch_bytes=limit)
            data, batches = await check.run(self._workers)
            for position, header in batches if limits_timestamps(config) else ():
                batch = data[position : position + header.size]
                await budget.run(self._workers, partial(check_timestamps, batch, header, config, now_ms), produce=True)
        chain = chain_of(config.validators)
        if chain is not None and chain.isolated:
            # Slow validators get their own threads, so that they cannot starve the shared workers.
            threads = self._isolation.threads(topic)
            await asyncio.get_running_loop().run_in_executor(threads, self._isolation.check, topic, chain.rules, data)
        elif chain is not None:
            # A job holds its decompression memory budget until it ends, so compressed batches get one job each.
            for job_batches in (
                [[batch] for batch in batches] if any(header.codec for _, header in batches) else [batches]
            ):
                await budget.run(self._workers, partial(chain.check, topic, data, job_batches), produce=True)
        return data, batches

    def _queue_append(
        self,
        partition: ServedPartition,
        data: memoryview,
        batches: Batches,
        acks: int,
        leader_epoch: int,
        prepare: bool,
    ) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        previous = self._last_queued_append.get(partition.id)
        append_done = self._last_queued_append[partition.id] = loop.create_future()
        config = partition.config if prepare else None
        return loop.create_task(
            self._run_queued_append(partition, data, batches, acks, leader_epoch, config, previous, append_done)
        )

    async def _run_queued_append(
        self,
        partition: ServedPartition,
        data: memoryview,
        batches: Batches,
        acks: int,
        leader_epoch: int,
        config: TopicConfig | None,
        previous: asyncio.Future[None] | None,
        append_done: asyncio.Future[None],
    ) -> Appended:
        """Prepare the batches if `config` is given, wait for the previous request, append, and unblock the next one."""
        resuming, size = isinstance(batches, ResumingBatches), len(data)
        async with AsyncExitStack() as stack:
            try:
                try:
                    if config is not None:
                        data, batches = await self._prepare(partition.topic, config, data, batches)
                    if batches[0][1].magic == MAGIC_KAFKA:
                        await self._kafka_level.activate()
                except RejectedByValidator as error:
                    self._count_rejection(partition, error)
                    raise
                finally:
                    if previous is not None:
                        await previous
                if config is not None and _rewrites(config, batches):
                    data, batches = await stack.enter_async_context(self._rewriter.rewritten(config, data, batches))
                end = partition.log_end_offset
                outcome = partition.produce(data, ResumingBatches(batches) if resuming else batches, acks, leader_epoch)
                self._record_metrics(partition.topic, partition.config, size, batches)
            finally:
                append_done.set_result(None)
                if self._last_queued_append.get(partition.id) is append_done:
                    del self._last_queued_append[partition.id]
            del data
            # Once the records are appended, release the rewriter's memory, so that stalled replication cannot block
            # rewrites for other partitions.
            if partition.log_end_offset > end:
                await stack.aclose()
            appended: Appended = await outcome if isinstance(outcome, asyncio.Future) else outcome
        if config is not None and config.uses_append_time:
            return await with_append_times(partition, batches, appended)
        return appended


def _all_done(
    pending: list[asyncio.Future[Any]], check: Callable[[], None]
) -> asyncio.Future[Reply[ProduceResponse] | None]:
    """Return a future that completes after all of `pending`, with None or with what `check` raises. Used for acks=0."""
    done: asyncio.Future[Reply[ProduceResponse] | None] = asyncio.get_running_loop().create_future()
    remaining = len(pending)

    def on_partition_done(future: asyncio.Future[Any]) -> None:
        nonlocal remaining
        retrieve_exception(future)
        remaining -= 1
        if remaining or done.cancelled():
            return
        try:
            check()
        except Exception as error:
            done.set_exception(error)
        else:
            done.set_result(None)

    for future in pending:
        future.add_done_callback(on_partition_done)
    return done


def _rewrites(config: TopicConfig, batches: Batches) -> bool:
    if config.compression_type == "producer":
        return config.uses_append_time
    return any(needs_rewrite(config, header) for _, header in batches)


def _reads_records(config: TopicConfig, batches: Batches) -> bool:
    """Return whether the topic's validators, batch rewriting or timestamp limits need to read the records."""
    return bool(config.validators) or _rewrites(config, batches) or limits_timestamps(config)


def _checks_records(config: TopicConfig, batches: Batches) -> bool:
    if config.validate_records == "full" or config.compacts or _reads_records(config, batches):
        return True
    return batches[0][1].magic == MAGIC_KAFKA and any(lacks_max_timestamp(header) for _, header in batches)


def _needs_worker(config: TopicConfig, data: memoryview, batches: Batches, inline: InlineCheck) -> bool:
    """Return whether the batches need `ProduceHandler._prepare`. If not, they have passed every check."""
    if config.stores_batches_as_sent:
        if config.validate_records == "full":  # the default configuration
            return not inline.accepts(data, batches, config.compacts)
    elif _reads_records(config, batches):
        return True
    return _checks_records(config, batches) and not inline.accepts(data, batches, config.compacts)


def check_sizes(message: ProduceRequest, payload: memoryview) -> None:
    """Raise `InvalidRequest` unless the partitions' sizes add up to the length of the payload."""
    total = sum(partition.size for partition in message.partitions)
    if total != len(payload):
        raise InvalidRequest(f"the sizes of the partitions add up to {total} bytes, the payload has {len(payload)}")


def select_payload(message: ProduceRequest, payload: memoryview, positions: Sequence[int]) -> list[memoryview]:
    """Return views of the batches of the partitions with the indexes `positions`, merging adjacent ones.

    The caller must have called `check_sizes`.
    """
    starts = [0]
    for partition in message.partitions:
        starts.append(starts[-1] + partition.size)
    views: list[memoryview] = []
    index = 0
    while index < len(positions):
        end = index
        while end + 1 < len(positions) and positions[end + 1] == positions[end] + 1:
            end += 1
        piece = payload[starts[positions[index]] : starts[positions[end] + 1]]
        if len(piece):
            views.append(piece)
        index = end + 1
    return views


def join_buffers(pieces: Sequence[memoryview]) -> memoryview:
    """Return the pieces as one writable buffer, copying only if there are several."""
    return pieces[0] if len(pieces) == 1 else memoryview(bytearray().join(pieces))
