"""Cancels a share group's waiting job at its partition's leader, and finds cancelled jobs by key (Q19)."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import suppress
from functools import partial

from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.broker.services.queues.driver import ShareDriver
from flyq.broker.services.queues.requests import share_group
from flyq.groups.share.inputs import JobRecord, ShareKey
from flyq.metadata.controller.group_type import check_cancellation_level
from flyq.model.errors import (
    FlyqError,
    InvalidRecordState,
    OffsetOutOfRange,
    RequestTimedOut,
    UnknownGroup,
    error_from_code,
)
from flyq.model.ids import PartitionId
from flyq.model.messages import share as sh
from flyq.model.messages.core import FetchRequest, FetchResponse
from flyq.model.names import group_text
from flyq.model.queues.cancellations import Cancellation, decode_cancellations, hash_key
from flyq.model.request import Peer, Reply, ServiceHandler, ServiceRequest
from flyq.model.security import ResourceKind
from flyq.records.decoding import budget
from flyq.records.job_labels import find_key, label_request

_STORE_SECONDS = 5.0
_LOCK_SECONDS, _LOCK_POLL_SECONDS = 1.0, 0.02
"""A worker briefly locks a job that is not due, to read its due time. That does not mean that the job has started."""
_BARRIER_SECONDS = 1.0


class JobCanceller:
    """`fetch` is the broker's fetch handler, which reads the job's record."""

    def __init__(
        self, context: LogContext, driver: ShareDriver, fetch: ServiceHandler[FetchRequest, FetchResponse]
    ) -> None:
        self._context, self._driver, self._fetch = context, driver, fetch

    async def cancel(self, request: ServiceRequest[sh.CancelJobRequest]) -> Reply[sh.CancelJobResponse]:
        """Raises `InvalidRequest`, `UnknownGroup` or `WrongGroupType`. Other errors are in the reply."""
        message, image = request.message, self._context.image()
        check_cancellation_level(image)
        if share_group(image, message.group) is None:
            raise UnknownGroup(f"there is no queue {group_text(message.group):.300}: no worker has joined it")
        [job] = message.partitions
        partition = PartitionId(job.topic_id, job.partition)
        result = sh.CancelJobResult(topic_id=job.topic_id, partition=job.partition)
        try:
            record = await self._read(request.peer, partition, job.offset)
            row = await self._cancel_once_unlocked((message.group, *partition), record, message.dry_run)
            result.time_ms, result.attempts, result.may_have_started = row.time_ms, row.attempts, row.may_have_started
        except FlyqError as error:
            fields = partition_error_fields(self._context, partition, error)
            result = sh.CancelJobResult(topic_id=job.topic_id, partition=job.partition, **fields)
        return Reply(sh.CancelJobResponse([result]))

    async def _read(self, peer: Peer, partition: PartitionId, offset: int) -> JobRecord:
        epoch = self._context.partitions.get(partition).leader_epoch
        outcome = self._fetch(ServiceRequest(peer, label_request(*partition, offset)))
        reply = await outcome if inspect.isawaitable(outcome) else outcome
        assert isinstance(reply, Reply)
        [result] = reply.message.partitions
        if result.error:
            raise error_from_code(result.error, result.message, result.details)
        found = await budget.run(None, partial(find_key, b"".join(reply.payload), offset))
        if found is None:
            raise OffsetOutOfRange(f"there is no job at offset {offset}")
        return JobRecord(offset, hash_key(found[0]), found[1], epoch)

    async def _cancel_once_unlocked(self, key: ShareKey, record: JobRecord, dry_run: bool) -> Cancellation:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _LOCK_SECONDS
        while True:
            try:
                return await self._cancel(key, record, dry_run)
            except InvalidRecordState as error:
                if error.details["state"] != "running" or loop.time() >= deadline:
                    raise
            await asyncio.sleep(_LOCK_POLL_SECONDS)

    async def _cancel(self, key: ShareKey, record: JobRecord, dry_run: bool) -> Cancellation:
        leader, errors = self._driver.leader, asyncio.Queue[FlyqError | None]()
        token = errors.put_nowait
        row = leader.cancel(token, key, record, self._driver.moment(), dry_run=dry_run)
        self._driver.execute_outputs()
        try:
            error = await asyncio.wait_for(errors.get(), _STORE_SECONDS)
        except TimeoutError:
            error = RequestTimedOut("the cancellation was not stored in time; it may still be, so repeat it")
        finally:
            leader.forget(token, key)
        if error is not None:
            raise error
        return row


async def describe_cancellations(
    context: ClusterContext, authorizer: RequestAuthorizer, request: ServiceRequest[sh.DescribeCancellationsRequest]
) -> Reply[sh.DescribeCancellationsResponse]:
    with suppress(FlyqError):  # what is stored here is still true
        await context.within(asyncio.get_running_loop().time() + _BARRIER_SECONDS).barrier()
    image, key_hash, found = context.image(), hash_key(request.message.key), []
    group = None if image.groups is None else image.groups.group(request.message.group)
    for (topic_id, partition), entry in group.offsets.items() if group is not None and group.share else ():
        if entry.share is None or key_hash not in (entry.share.cancelled or b""):
            continue
        topic = image.topics_by_id[topic_id].name
        if authorizer.can_describe(request.peer, ResourceKind.TOPIC, topic):
            rows = [row for row in decode_cancellations(entry.share.cancelled) if row.key_hash == key_hash]
            found += [
                sh.CancelledJob(topic, partition, row.offset, row.time_ms, row.attempts, row.may_have_started)
                for row in rows
            ]
    return Reply(sh.DescribeCancellationsResponse(found))
