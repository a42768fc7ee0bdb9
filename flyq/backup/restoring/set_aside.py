"""Copies the records of an existing topic to another name, so that a restore can replace the topic (M14).

Deleting the topic first would not do: a producer can create it again, and get records acknowledged, at any moment.
So the topic is first frozen (closed to clients), then copied, and then replaced atomically. Every step can be repeated.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator

from msgspec.structs import replace

from flyq.backup.restoring.cut import PartitionCut
from flyq.client.bulk.concurrency import for_each
from flyq.client.bulk.remote import Remote
from flyq.host.filesystem import Buffer
from flyq.model.errors import MetadataConflict, NotReady, RequestTimedOut, TopicExists
from flyq.model.limits import MAX_HOLE_OFFSETS, MAX_TOPIC_NAME
from flyq.model.messages import backup as b
from flyq.model.messages.core import NewTopic
from flyq.model.messages.transaction import DescribeTransactionsRequest, TransactionInfo
from flyq.model.names import group_text
from flyq.protocol import apis
from flyq.records.builder import hole_batch
from flyq.records.header import iter_headers
from flyq.records.markers import is_marker

_log = logging.getLogger("flyq.backup")  # commands hide the messages of `flyq.client`

_POLL_SECONDS = 0.5
_LATEST_CUT = 2**63 - 1
"""A Raft index so high that every committed transaction is kept. A frozen partition is read only once none is open."""


def kept_name(topic: b.ExportedTopic) -> str:
    """The name of the topic that keeps the records of `topic` when it is replaced."""
    suffix = f".replaced-{topic.topic_id}"
    return topic.name[: MAX_TOPIC_NAME - len(suffix)] + suffix


def is_kept_copy(topic: b.ExportedTopic) -> bool:
    """Whether a restore created `topic` to keep the records of a topic that it replaces."""
    _, suffix, number = topic.name.rpartition(".replaced-")
    return bool(suffix) and number.isdecimal() and topic.restored_from == _marker(int(number))


def _marker(topic_id: int) -> str:
    return f"{topic_id:016x}"


class SetAside:
    """One attempt to copy `topic`, which is in `cluster`. All methods raise `FlyqError`."""

    def __init__(self, remote: Remote, topic: b.ExportedTopic, cluster: b.ClusterMetadata) -> None:
        self._remote, self._topic = remote, topic
        factor = min(topic.replication_factor, cluster.brokers)
        # No consumer reads the copy, so its records must stay until an operator has dealt with them.
        configs = topic.configs | {"retention.strategy": "none", "cleanup.policy": "delete"}
        self._kept = NewTopic(kept_name(topic), topic.partitions, factor, configs)
        self._marker = _marker(topic.topic_id)
        self._was_complete = False
        self._logs: dict[int, b.ExportRecordsResponse] = {}
        self.kept_as = ""
        """The name of the copy, or empty if the topic had no records."""

    async def validate(self) -> None:
        """Check that the steps can succeed, without changing the cluster. A frozen topic cannot be opened again."""
        remote, topic = self._remote, self._topic

        async def check_readable(number: int) -> None:
            request = b.ExportRecordsRequest(topic.topic_id, number, max_bytes=1, cut=remote.index)
            await remote.call_leader(topic.name, apis.EXPORT_RECORDS, request)

        await remote.call(apis.FREEZE_TOPIC, b.FreezeTopicRequest(topic.topic_id, validate_only=True))
        await remote.call(apis.RESTORE_TOPIC, b.RestoreTopicRequest(self._kept, self._marker, validate_only=True))
        if not topic.incomplete:  # a partition may be offline, or an ACL may deny reading it
            await for_each(range(topic.partitions), check_readable)

    async def freeze(self) -> None:
        """Close the topic to clients, which also suspends its retention and compaction."""
        await self.validate()
        await self._remote.call(apis.FREEZE_TOPIC, b.FreezeTopicRequest(self._topic.topic_id))

    async def run(self) -> b.ReplacedTopic:
        """Freeze and copy the topic. Raises `MetadataConflict` if a leader changes; another attempt then continues."""
        remote, topic_id = self._remote, self._topic.topic_id
        await self.freeze()
        # Partitions can be added until the freeze.
        frozen = next((topic for topic in (await remote.metadata()).topics if topic.topic_id == topic_id), self._topic)
        self._kept, numbers = replace(self._kept, partitions=frozen.partitions), range(frozen.partitions)
        try:
            await for_each(numbers, lambda number: self._read(number, 0, max_bytes=1))
        except (NotReady, RequestTimedOut):  # a transaction can outlast a request, and the topic is already closed
            await self._wait_for_transactions()
            await for_each(numbers, lambda number: self._read(number, 0, max_bytes=1))
        if any(log.log_start_offset < log.log_end_offset for log in self._logs.values()):
            created, _ = await remote.call(apis.RESTORE_TOPIC, b.RestoreTopicRequest(self._kept, self._marker))
            cluster = await remote.metadata()  # so that the client knows the new topic
            self._was_complete = any(t.topic_id == created.topic_id and not t.incomplete for t in cluster.topics)
            await for_each(numbers, lambda number: self._copy(number, created.topic_id))
            request = b.RestoreTopicRequest(self._kept, self._marker, created.topic_id, opening=b.Opening(renamed=True))
            await remote.call(apis.RESTORE_TOPIC, request)
            self.kept_as = self._kept.name
        return b.ReplacedTopic(self._topic.topic_id, sum(log.leader_epoch for log in self._logs.values()))

    async def _wait_for_transactions(self) -> None:
        """Wait until the topic's open transactions end or time out. Later ones cannot write to it."""
        blocking = await self._open_transactions()
        for info in blocking.values():
            _log.warning(
                "topic %s is closed, and the restore waits up to %d s for the open transaction of %r; "
                "`flyq admin transactions abort` ends it sooner",
                self._topic.name, max(1, (info.timeout_ms - info.age_ms) // 1000), group_text(info.transactional_id),
            )  # fmt: skip
        while blocking:
            await asyncio.sleep(_POLL_SECONDS)
            blocking = {key: info for key, info in (await self._open_transactions()).items() if key in blocking}

    async def _open_transactions(self) -> dict[tuple[bytes, int], TransactionInfo]:
        """Return the open transactions that include the topic, by transactional id and start time."""
        found, after = {}, b""
        while True:
            request = DescribeTransactionsRequest(after=after, active_only=True)
            page, _ = await self._remote.call(apis.DESCRIBE_TRANSACTIONS, request)
            for info in page.transactions:
                if info.started_ms >= 0 and any(name == self._topic.name for name, _ in info.partitions):
                    found[info.transactional_id, info.started_ms] = info
            if not page.more:
                return found
            after = page.transactions[-1].transactional_id

    async def _read(self, number: int, offset: int, max_bytes: int = 1 << 20) -> memoryview:
        request = b.ExportRecordsRequest(self._topic.topic_id, number, offset, max_bytes, frozen=True)
        response, data = await self._remote.call_leader(self._topic.name, apis.EXPORT_RECORDS, request)
        if self._logs.setdefault(number, response).leader_epoch != response.leader_epoch:
            raise MetadataConflict(f"the leader of {self._topic.name}-{number} changed while its records were copied")
        return data

    async def _chunks(self, number: int, offset: int) -> AsyncIterator[memoryview]:
        while offset < self._logs[number].log_end_offset:
            data = await self._read(number, offset)
            offset = max(header.next_offset for _, header in iter_headers(data))
            yield data

    async def _copy(self, number: int, kept_id: int) -> None:
        log, cut = self._logs[number], PartitionCut(_LATEST_CUT)
        request = b.RestoreRecordsRequest(kept_id, number, log.log_start_offset)

        async def send(*data: Buffer) -> int:
            response, _ = await self._remote.call_leader(self._kept.name, apis.RESTORE_RECORDS, request, data)
            return response.next_offset

        if self._was_complete:
            await self._check_copied(number, kept_id)
            return
        if log.transactional:
            async for data in self._chunks(number, log.log_start_offset):
                cut.scan(data)
        offset = await send()  # a request without records returns the offset at which to continue
        while offset < log.log_end_offset:
            data = await self._read(number, offset) if log.log_start_offset < log.log_end_offset else memoryview(b"")
            first = next((header.base_offset for _, header in iter_headers(data)), log.log_end_offset)
            if first < offset:
                raise self._mismatch()
            if first > offset:  # the offsets before the log start
                offset = await send(hole_batch(offset, min(first, offset + MAX_HOLE_OFFSETS) - 1, 0))
            else:
                offset = await send(cut.resolve(data) if log.transactional else data)

    async def _check_copied(self, number: int, kept_id: int) -> None:
        """Check that an earlier attempt's copy lacks nothing. It cannot be extended, because clients can use it."""
        request = b.ExportRecordsRequest(kept_id, number, max_bytes=1, cut=self._remote.index)
        copy, _ = await self._remote.call_leader(self._kept.name, apis.EXPORT_RECORDS, request)
        async for data in self._chunks(number, max(copy.log_end_offset, self._logs[number].log_start_offset)):
            if not all(is_marker(header) for _, header in iter_headers(data)):
                raise self._mismatch()

    def _mismatch(self) -> TopicExists:
        return TopicExists(
            f"topic {self._kept.name} is an outdated copy of {self._topic.name}; delete the copy and try again"
        )
