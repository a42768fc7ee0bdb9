"""fetch (7): whole batches below the high watermark (C1), from several partitions, now or when there are enough.

One partition with data in memory is answered in the call itself. Otherwise a `WaitingFetch` reads partition after
partition (a cold read waits for its worker), and when that is too little it sleeps until a high watermark moves, the
time is over or a partition fails: nothing polls. Payload buffers go to the socket as they were read.

Bounds: an answer has at most `max_bytes` and one batch more; a sleeper holds no data; sleepers that wake together
read one after the other, each after the answers before it are on their way; and while too much waits for peers who do
not read, answers hold no records at all (the client asks again).
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import cast

from flyq.broker.native.handlers.fetch_backwards import fetch_backwards
from flyq.broker.native.handlers.fetch_wait import WaitingFetch
from flyq.broker.native.refusals import refusal
from flyq.broker.services.interfaces import ServedPartition, Services
from flyq.model.errors import CorruptBatch, CorruptLog, FlyqError
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB, MAX_FETCH_BYTES, MIB
from flyq.model.messages.core import FetchPartition, FetchRequest, FetchResponse, FetchResult
from flyq.protocol.request import Reply, Request

_API = "fetch"
_PRESSED = 64 * KIB
"""An allowance this small says that the memory for answers is used up."""
_BYTES_PER_TURN = MIB
_COST_OF_A_LOOK = 8 * KIB
"""One turn of the event loop gives sleepers about 1 MiB, or 128 looks."""


class FetchHandler:
    """A reply at once, or a future of it."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._partitions = services.partitions
        self._metrics = services.metrics
        self.sleeping: set[WaitingFetch] = set()
        self._awake: deque[WaitingFetch] = deque()
        self._pump: asyncio.Handle | None = None

    def stop(self) -> None:
        """Answer everybody who sleeps, with nothing: there is another broker, or a next start."""
        for fetch in list(self.sleeping):
            fetch.answer_empty()

    def is_pressed(self) -> bool:
        """Too many bytes wait for peers who do not read: no more are added."""
        return self._services.answer_allowance() <= _PRESSED

    def wake(self, fetch: WaitingFetch) -> None:
        """Let a sleeper read again, soon."""
        self._awake.append(fetch)
        if self._pump is None:
            self._pump = asyncio.get_running_loop().call_soon(self._let_read)

    def _let_read(self) -> None:
        self._pump = None
        done = 0
        while self._awake and done < _BYTES_PER_TURN:
            done += self._awake.popleft().read_again() + _COST_OF_A_LOOK
        if self._awake:
            # answers given in this turn reach their connections before the next
            self._pump = asyncio.get_running_loop().call_soon(self._let_read)

    def __call__(self, request: Request) -> Reply | asyncio.Future[Reply | None]:
        """Errors of single partitions are in the reply."""
        message = cast(FetchRequest, request.message)
        max_bytes = min(message.max_bytes, MAX_FETCH_BYTES, self._services.answer_allowance())
        if message.backwards:
            return asyncio.ensure_future(fetch_backwards(self, message, max_bytes))
        if max_bytes <= _PRESSED and self.is_pressed():
            return WaitingFetch(self, message, max_bytes).start_pressed()
        if len(message.partitions) == 1:
            return self._one(message, message.partitions[0], max_bytes)
        return WaitingFetch(self, message, max_bytes).start()

    def _one(
        self, message: FetchRequest, wanted: FetchPartition, max_bytes: int
    ) -> Reply | asyncio.Future[Reply | None]:
        """The hot path, and the way to the general one when it takes more than a look into memory."""
        try:
            partition = self.partition(wanted)
            result = partition.read(
                wanted.offset, min(max_bytes, wanted.max_bytes), wanted.leader_epoch, wanted.last_epoch
            )
        except FlyqError as error:
            return Reply(FetchResponse([self.failed(wanted, error)]))
        if isinstance(result, asyncio.Future):
            return WaitingFetch(self, message, max_bytes).start((partition, result))
        data = result.data
        size = len(data)
        if message.max_wait_ms and (not size or size < message.min_bytes):
            return WaitingFetch(self, message, max_bytes).start((partition, result))
        return Reply(FetchResponse([self.found(wanted, partition, size)]), (data,) if size else ())

    def found(self, wanted: FetchPartition, partition: ServedPartition, size: int) -> FetchResult:
        """The result of a partition that could be read."""
        self._metrics.topic(partition.topic).sent_bytes.value += size
        return FetchResult(
            topic_id=wanted.topic_id,
            partition=wanted.partition,
            size=size,
            high_watermark=partition.high_watermark,
            log_start_offset=partition.log_start_offset,
            lease=partition.lease_held,
        )

    def failed(self, wanted: FetchPartition, error: FlyqError) -> FetchResult:
        """The result of one that could not."""
        self._metrics.item_error(_API, error.code)
        if isinstance(error, CorruptLog | CorruptBatch):
            self._metrics.corrupt_batches.value += 1
        fields = refusal(self._services, PartitionId(wanted.topic_id, wanted.partition), error)
        return FetchResult(topic_id=wanted.topic_id, partition=wanted.partition, **fields)

    def partition(self, wanted: FetchPartition) -> ServedPartition:
        """Raises as `PartitionManager.get`."""
        partition: ServedPartition = self._partitions.get(PartitionId(wanted.topic_id, wanted.partition))
        return partition
