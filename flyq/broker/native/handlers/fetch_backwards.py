"""fetch (7) with `backwards`: whole batches that come right before an offset."""

from __future__ import annotations

from typing import Protocol

from flyq.broker.services.interfaces import ServedPartition
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy, FlyqError
from flyq.model.messages.core import FetchPartition, FetchRequest, FetchResponse, FetchResult
from flyq.protocol.request import Reply


class Fetching(Protocol):
    """What it needs of the handler of fetches."""

    def partition(self, wanted: FetchPartition) -> ServedPartition: ...

    def found(self, wanted: FetchPartition, partition: ServedPartition, size: int) -> FetchResult: ...

    def failed(self, wanted: FetchPartition, error: FlyqError) -> FetchResult: ...

    def is_pressed(self) -> bool: ...


async def fetch_backwards(handler: Fetching, message: FetchRequest, max_bytes: int) -> Reply:
    """One partition after the other, at once: what was written before is there already. Partitions for which there is
    no room any more get nothing; the first always has a batch, if there is one."""
    results: list[FetchResult] = []
    payload: list[Buffer] = []
    left = max_bytes
    for wanted in message.partitions:
        try:
            partition = handler.partition(wanted)
            if handler.is_pressed():
                raise BrokerBusy("too many answers wait for clients that do not read; retry with backoff")
            found: list[Buffer] = []
            if left > 0:
                found = await partition.read_backwards(wanted.offset, min(left, wanted.max_bytes), wanted.leader_epoch)
            size = sum(map(len, found))
            results.append(handler.found(wanted, partition, size))
        except FlyqError as error:
            results.append(handler.failed(wanted, error))
            continue
        payload += found
        left -= size
    return Reply(FetchResponse(results), payload)
