"""Reads whole batches below the high watermark (C1) or the last stable offset (T7), forwards or backwards.

A `WaitingFetch` reads the request's partitions, or those of its `FetchSession` that have changed, and completes
synchronously if enough records are in memory. Buffers are returned without copying, unless `Converter` changes their
format or hides transaction markers and aborted batches.

A request that uses a session need not name its partitions, so this handler calls the authorizer for them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import cast

from msgspec.structs import replace

from flyq.broker.groups.offsets_topic import topic_named
from flyq.broker.services.context import LogContext
from flyq.broker.services.fetch.limits import FetchLimits, partition_limit
from flyq.broker.services.fetch.scheduler import FetchScheduler
from flyq.broker.services.fetch.session import uses_names
from flyq.broker.services.fetch.session_cache import FetchSessionCache
from flyq.broker.services.fetch.slots import Slot, SlotSet
from flyq.broker.services.fetch.source import EXHAUSTED_THRESHOLD_BYTES, FetchSource
from flyq.broker.services.fetch.waiting_fetch import WaitingFetch
from flyq.broker.services.reads.visible_reads import Reader, read_visible_backwards
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy, FlyqError, InvalidRequest
from flyq.model.limits import MAX_FETCH_BYTES, MIB
from flyq.model.messages.core import (
    NEW_SESSION,
    NO_SESSION,
    NO_TOPIC_ID,
    FetchRequest,
    FetchResponse,
    FetchResult,
    KafkaFetchPartition,
    KafkaFetchRequest,
)
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.model.security import Operation, ResourceKind
from flyq.security.authz.permissions import Need

MAX_WAIT_MS = 60_000
"""The cap on `max_wait_ms`, so an idle consumer fetches at least once a minute."""
MAX_MIN_BYTES = MIB
"""The cap on `min_bytes`. A sleeping fetch drops its data, so up to this much is read twice."""
SKIP_SLOW_WAIT_MS = 1
"""With this `max_wait_ms` and a `min_bytes` of 0, a fetch waits neither for new records nor for a slow disk."""

_Outcome = Reply[FetchResponse] | asyncio.Future[Reply[FetchResponse]]


class FetchHandler:
    """Handles fetch requests. Returns the reply if it is available immediately, and otherwise a future of it.

    `require` is `RequestAuthorizer.require`.
    """

    def __init__(
        self,
        context: LogContext,
        require: Callable[[str, ServiceRequest, Iterable[Need]], None],
        has_read_quota: Callable[[Peer], bool] = lambda peer: False,
    ) -> None:
        self._has_read_quota = has_read_quota
        self._context = context
        self._require = require
        self._source = FetchSource(context)
        self._loop = asyncio.get_running_loop()
        self._scheduler = FetchScheduler(self._loop, self._source.sharing)
        self._sessions = FetchSessionCache(context.metrics, lambda: context.lease_held())
        self.converter = self._source.converter
        self.sleeping = self._scheduler.waiting

    def stop(self) -> None:
        """Complete all sleeping fetches without records, at shutdown."""
        for fetch in list(self.sleeping):
            fetch.respond_empty()

    def fetch(self, request: ServiceRequest[FetchRequest]) -> _Outcome:
        """Start a fetch. Partition errors are in the reply.

        Raises `FetchSessionNotFound` or `InvalidFetchSessionEpoch`.
        """
        message = request.message
        # Comparisons are much faster than `min`, and every idle consumer passes through here.
        max_bytes = message.max_bytes if message.max_bytes < MAX_FETCH_BYTES else MAX_FETCH_BYTES
        if max_bytes > (size_limit := self._context.response_size_limit()):
            max_bytes = size_limit
        committed_only = not message.read_uncommitted
        if type(message) is KafkaFetchRequest:
            reader = Reader(message.formats, committed_only, True, message.takes_empty_batch)
        else:
            reader = Reader(message.formats, committed_only, False, True, message.monitoring)
        if message.session_id and message.session_epoch in (NO_SESSION, NEW_SESSION):
            self._sessions.close(request.peer, message.session_id)
        if message.uses_session:
            return self._fetch_in_session(request, reader, max_bytes)
        if message.backwards:
            if message.session_epoch > NEW_SESSION:
                raise InvalidRequest("a backwards fetch cannot be incremental")
            return asyncio.ensure_future(_fetch_backwards(self._source, message, reader, max_bytes, request.peer))
        slots = SlotSet(reader, message.partitions)
        if message.rack:
            slots.location = self._source.racks.locate(message.rack, request.peer, reader.kafka)
        return self._start(request, slots, max_bytes)

    def _start(self, request: ServiceRequest[FetchRequest], slots: SlotSet, max_bytes: int) -> _Outcome:
        message = request.message
        source = self._source
        wait_ms = message.max_wait_ms if message.max_wait_ms < MAX_WAIT_MS else MAX_WAIT_MS
        min_bytes = message.min_bytes if message.min_bytes < MAX_MIN_BYTES else MAX_MIN_BYTES
        is_reduced = max_bytes < message.max_bytes
        if len(message.partitions) > 1 and self._has_read_quota(request.peer):
            is_reduced = True  # the listener lowers `message.max_bytes` for the quota
        awaits_disk = not wait_ms and not message.uses_session
        limits = FetchLimits(min_bytes, max_bytes, is_reduced, awaits_disk)
        if wait_ms == SKIP_SLOW_WAIT_MS and not min_bytes:
            wait_ms = 0
        if slots.changed:
            source.find_partitions(slots)
        lacks_memory = max_bytes <= EXHAUSTED_THRESHOLD_BYTES and source.response_memory_exhausted()
        return WaitingFetch(source, self._scheduler, slots, limits, request.peer).start(wait_ms, lacks_memory)

    def _fetch_in_session(self, request: ServiceRequest[FetchRequest], reader: Reader, max_bytes: int) -> _Outcome:
        message = request.message
        acls = self._context.image().security
        now = self._loop.time()
        slots: SlotSet | None
        if message.session_epoch == NEW_SESSION:
            slots = self._sessions.create(request.peer, message, reader, acls, now)
            if slots is None:  # the cache has declined, so the fetch runs without a session
                slots = SlotSet(reader, message.partitions)
        else:
            slots = self._sessions.resume(request.peer, message, reader, acls, now)
            if slots is None:  # the request has removed the session's last partition
                return Reply(FetchResponse([]))
        if message.rack or slots.location is not None:
            slots.relocate(self._source.racks.locate(message.rack, request.peer, reader.kafka))
        if slots.changed:
            denials: dict[int, FlyqError | None] = {}
            for slot in slots.changed:
                if not slot.checked:
                    self._check(request, slot, denials)
        return self._start(request, slots, max_bytes)

    def _check(self, request: ServiceRequest[FetchRequest], slot: Slot, denials: dict[int, FlyqError | None]) -> None:
        """Resolve and authorize a slot's topic. `denials` has the request's decisions so far, by topic id."""
        if uses_names(request.message):
            topic = topic_named(self._context.image(), cast(str, cast(KafkaFetchPartition, slot.wanted).topic))
            slot.wanted = replace(slot.wanted, topic_id=NO_TOPIC_ID if topic is None else topic.topic_id)
        topic_id = slot.wanted.topic_id
        if topic_id not in denials:
            denials[topic_id] = None
            try:
                self._require("fetch", request, ((Operation.READ, ResourceKind.TOPIC, topic_id),))
            except FlyqError as error:
                denials[topic_id] = error.with_traceback(None)
        slot.error = denials[topic_id]
        slot.checked = True


async def _fetch_backwards(
    source: FetchSource, message: FetchRequest, reader: Reader, max_bytes: int, peer: Peer
) -> Reply[FetchResponse]:
    """Read backwards from each partition in turn, without waiting for new records.

    Once the response is full, the remaining partitions get no records. The first partition with data always gets at
    least one batch.
    """
    results: list[FetchResult] = []
    payload: list[Buffer] = []
    remaining_bytes = max_bytes
    pacer = source.converter.pacer
    for fetch_partition in message.partitions:
        try:
            partition = source.partition(fetch_partition)
            if source.response_memory_exhausted():
                raise BrokerBusy("response memory is exhausted by slow clients; retry with backoff")
            batches: list[Buffer] = []
            if remaining_bytes > 0:
                size_limit = min(remaining_bytes, fetch_partition.max_bytes)
                batches = await read_visible_backwards(
                    pacer, partition, reader, fetch_partition.offset, size_limit, fetch_partition.leader_epoch, peer
                )
                batches = await source.converter.backwards(
                    partition.id, batches, fetch_partition.offset, size_limit, message.formats, peer
                )
            size = sum(map(len, batches))
            if payload and size > min(remaining_bytes, partition_limit(fetch_partition, size)):
                batches = []
                size = remaining_bytes = 0
            results.append(source.success_result(fetch_partition, partition, reader, size))
        except FlyqError as error:
            results.append(source.error_result(fetch_partition, error))
            continue
        payload += batches
        remaining_bytes -= size
    return Reply(FetchResponse(results), payload)
