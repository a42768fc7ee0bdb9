"""The topic of receipts, which has one JSON record for each transaction that settled letters.

Only brokers write to it. They read it for any user who may read the dead-letter topic in question.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

import msgspec

from flyq.broker.services.admin.topics import TopicController
from flyq.broker.services.context import ClusterContext
from flyq.broker.services.dead_letters.calls import RETRY_SECONDS, Calls
from flyq.broker.services.dead_letters.reading import decode_records
from flyq.broker.services.dead_letters.transaction import Send
from flyq.broker.services.served_partitions import Partitions
from flyq.model.errors import NotReady, OffsetOutOfRange, TopicExists
from flyq.model.limits import KIB, MIB
from flyq.model.messages import core as m
from flyq.model.messages.dead_letters import DeadLetterHistoryRequest, DeadLetterHistoryResponse, Receipt
from flyq.model.names import RECEIPTS_TOPIC
from flyq.records.decoding import budget
from flyq.records.header import iter_headers
from flyq.records.message import StoredRecord

_MAX_RECEIPT_BYTES = 2 * MIB
CONFIGS = {
    "cleanup.policy": "delete",
    "retention.ms": str(365 * 24 * 3_600_000),
    "retention.bytes": "-1",
    "max.message.bytes": str(_MAX_RECEIPT_BYTES),
    "segment.bytes": str(16 * MIB),
    "validators": "",  # the cluster's default would refuse receipts
}
_PAGE_BYTES = 512 * KIB
_SCAN_BYTES = 32 * MIB
_FETCH_BYTES = 256 * KIB
_MARKER_WAIT_MS = 1_000


class Receipts:
    """Creates the topic, and writes and reads its records."""

    def __init__(self, cluster: ClusterContext, partitions: Partitions) -> None:
        self._cluster, self._topics = cluster, TopicController(cluster, partitions)
        self._creating = asyncio.Lock()

    async def topic(self) -> m.TopicInfo:
        """Return the topic, which is created at its first use. Raises `FlyqError`."""
        async with self._creating:
            if self._cluster.image().topic(RECEIPTS_TOPIC) is None:
                deadline = asyncio.get_running_loop().time() + RETRY_SECONDS
                with suppress(TopicExists):
                    await self._topics.create(m.NewTopic(RECEIPTS_TOPIC, configs=CONFIGS), deadline)
        if (topic := self._cluster.image().topic(RECEIPTS_TOPIC)) is None:
            raise NotReady(f"topic {RECEIPTS_TOPIC} is being created; try again")
        return m.TopicInfo(name=RECEIPTS_TOPIC, topic_id=topic.topic_id, max_message_bytes=_MAX_RECEIPT_BYTES)

    async def find(
        self, calls: Calls, request: DeadLetterHistoryRequest, ids: set[str] | None = None
    ) -> DeadLetterHistoryResponse:
        """Return a page of receipts. With `ids`, it has only the newest receipt of each of those letters."""
        page = DeadLetterHistoryResponse()
        if (topic := self._cluster.image().topic(RECEIPTS_TOPIC)) is None:
            return page
        offsets = await _committed_offsets(calls, topic.topic_id)
        end = offsets.stop if request.before is None else min(offsets.stop, request.before)
        unexplained, scanned, size = None if ids is None else set(ids), 0, 0
        while end > offsets.start and unexplained != set():
            if scanned >= _SCAN_BYTES:
                return DeadLetterHistoryResponse(page.receipts, end)
            try:
                data = await calls.fetch(m.FetchPartition(topic.topic_id, 0, end, _FETCH_BYTES), backwards=True)
            except OffsetOutOfRange:  # retention has removed the rest
                break
            if not len(data):
                break
            decode = partial(decode_records, data, range(offsets.start, end), partial(_receipts_of, request.topic))
            for record, receipt in reversed((await budget.run(None, decode))[0]):
                if unexplained is not None and unexplained.isdisjoint(receipt.ids):
                    continue
                if len(page.receipts) == request.limit or size >= _PAGE_BYTES:
                    return DeadLetterHistoryResponse(page.receipts, record.offset + 1)
                page.receipts.append(receipt)
                size += len(record.value or b"")
                unexplained = None if unexplained is None else unexplained.difference(receipt.ids)
            end, scanned = next(iter_headers(data))[1].base_offset, scanned + len(data)
        return page


def receipt_record(topic: m.TopicInfo, receipt: Receipt) -> Send:
    """It has no key, so a topic that was made compacted refuses it instead of losing the earlier ones."""
    headers = [("topic", receipt.topic.encode())]
    return Send("", topic, 0, None, msgspec.json.encode(receipt), headers, receipt.time_ms)


async def _committed_offsets(calls: Calls, topic_id: int) -> range:
    """A transaction's marker follows the response to its commit, so wait briefly for that of the last receipt."""
    written = await calls.offsets(topic_id, 0, uncommitted=True)
    if written:
        await calls.fetch(m.FetchPartition(topic_id, 0, written[-1], 1), wait_ms=_MARKER_WAIT_MS)
    return await calls.offsets(topic_id, 0)


def _receipts_of(topic: str, records: Iterable[StoredRecord]) -> list[tuple[StoredRecord, Receipt]]:
    header = "topic", topic.encode()
    return [(it, msgspec.json.decode(it.value, type=Receipt)) for it in records if it.value and header in it.headers]
