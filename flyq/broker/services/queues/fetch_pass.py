"""One attempt to lock records for a share fetch. It never waits."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from flyq.broker.services.context import LogContext
from flyq.broker.services.fetch.source import EXHAUSTED_THRESHOLD_BYTES
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.queues.driver import ShareDriver
from flyq.broker.services.queues.log_view import CachedLogView
from flyq.broker.services.queues.record_cache import RecordCache
from flyq.broker.services.queues.unstored_locks import UnstoredLocks, expects_new_leader
from flyq.broker.services.reads.visible_reads import Reader
from flyq.broker.services.served_partitions import ServedPartition
from flyq.groups.share.inputs import Demand, Holder
from flyq.groups.share.partition import SharePartition
from flyq.host.filesystem import Buffer
from flyq.metadata.image.group_image import OFFSETS_TOPIC, GroupState
from flyq.metadata.image.share_configs import ISOLATION, OFFSET_RESET
from flyq.model.errors import FlyqError, InternalTopic, NotAvailable, NotReady, OffsetOutOfRange, ShareSessionNotFound
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_FETCH_BYTES, MAX_UNFINISHED_RECORDS
from flyq.model.messages.core import READ_COMMITTED, READ_UNCOMMITTED
from flyq.model.messages.share import (
    RETURN,
    Acknowledgement,
    KafkaShareFetchRequest,
    ShareFetchRequest,
    ShareFetchResult,
)
from flyq.replica.waiters import Watcher

MAX_RECORDS = 2 * MAX_UNFINISHED_RECORDS
"""The limit for one response, whose message must fit in a frame even if every record has its own range."""


class Sources(NamedTuple):
    """The dependencies of every pass."""

    context: LogContext
    driver: ShareDriver
    cache: RecordCache


class FetchPass:
    """The records in `results` are locked, so the caller must send them as soon as `unstored` allows.

    Attributes:
        is_preparing: Records may follow shortly, after a read, a barrier or the group's start.
        refused_suspect: Another member could take a record that this one could not.
        unstored: The locks that must be stored before the response is sent (Q3).
    """

    def __init__(self, sources: Sources, message: ShareFetchRequest, holder: Holder, group: GroupState) -> None:
        self._context, self._driver, self._cache = sources
        self._message, self._holder, self._group = message, holder, group
        self._moment = self._driver.moment()
        self._is_kafka = isinstance(message, KafkaShareFetchRequest)
        isolation = group.configs.get(ISOLATION, READ_UNCOMMITTED if self._is_kafka else READ_COMMITTED)
        # Kafka's share consumers do not filter aborted records, so they too are read as for a native client (T10).
        self._reader = Reader(message.formats, isolation == READ_COMMITTED)
        memory = self._context.response_size_limit()
        self._records = min(message.max_records, MAX_RECORDS) if memory > EXHAUSTED_THRESHOLD_BYTES else 0
        self._bytes = min(message.max_bytes, MAX_FETCH_BYTES, memory)
        self.results: list[ShareFetchResult] = []
        self.payload: list[Buffer] = []
        self.unstored: list[UnstoredLocks] = []
        self.is_preparing = self.refused_suspect = False

    def run(self, partitions: Sequence[PartitionId], watcher: Watcher) -> None:
        """Visit the partitions in order. Raises `ShareSessionNotFound`."""
        for partition_id in partitions:
            # A full response still gives every partition its start offset, or `latest` would skip records.
            if self._records <= 0 and partition_id in self._group.offsets:
                continue
            try:
                partition = self._context.partitions.get(partition_id)
                partition.watchers[watcher] = None
                if (share := self._open(partition)) is not None:
                    self._acquire(share, partition)
            except (NotReady, NotAvailable):  # a new leader
                self.is_preparing = True
            except ShareSessionNotFound:
                raise
            except FlyqError as error:
                self.results.append(error_result(self._context, partition_id, error))

    def withdraw_unstored(self) -> None:
        """Remove the records that another leader may deliver from a response that has waited (Q4)."""
        leader, moment = self._driver.leader, self._driver.moment()
        for locks in self.unstored:
            stored, key = locks.outcome(leader.image), locks.share.key
            if stored or (stored is None and leader.lease.is_fresh(moment.now)):
                continue
            served = [result for result in self.results if result.size]
            position = [(result.topic_id, result.partition) for result in served].index(key[1:])
            self.results.remove(served[position])
            del self.payload[position]
            if stored is None:  # this broker may remain the leader
                returns = [Acknowledgement(run.first, run.last, RETURN, run.token) for run in served[position].acquired]
                with suppress(FlyqError):
                    leader.acknowledge(lambda error: None, key, self._holder, returns, moment)

    def _open(self, partition: ServedPartition) -> SharePartition | None:
        """Return the group's state in the partition, if it may have records to deliver now."""
        if partition.topic == OFFSETS_TOPIC:
            raise InternalTopic(f"a share group cannot read {OFFSETS_TOPIC}")
        if partition.config.restoring or not partition.lease_held:
            partition.latest_offset()  # raises the reason
        driver, message, moment = self._driver, self._message, self._moment
        key = message.group, *partition.id
        if (share := driver.leader.open(key, moment.now)) is None:
            reset = self._group.configs.get(OFFSET_RESET, "latest" if self._is_kafka else "earliest")
            driver.start(key, message.member, partition, reset, self._reader.committed)
        elif not share.may_have_work(self._reader.end(partition), moment.wall_ms):
            if share.next > partition.log_end_offset and not self._is_kafka:
                raise OffsetOutOfRange(
                    f"the group is at offset {share.next}, but the partition ends at {partition.log_end_offset}, so "
                    "the next jobs will be skipped; reset the group's offsets"
                )
            return None
        elif not driver.leader.lease.is_fresh(moment.now):
            driver.refresh(message.group)
        elif share.leader_epoch == partition.leader_epoch:
            return share
        self.is_preparing = True
        return None

    def _acquire(self, share: SharePartition, partition: ServedPartition) -> None:
        moment = self._moment
        log = CachedLogView(
            self._cache, share, partition, self._reader, self._records, self._bytes, not self.payload, moment.wall_ms
        )
        message, member = self._message, self._group.members.get(self._message.member)
        whole_batches = isinstance(message, KafkaShareFetchRequest) and message.whole_batches
        demand = Demand(
            self._holder, self._records, message.attempts, self._takes_suspect, message.fetch_id, member, whole_batches
        )
        acquired = self._driver.leader.acquire(share, demand, log, moment)
        if log.is_loading:
            self._records, self.is_preparing = 0, True
        if not acquired:
            if log.error is not None:
                raise log.error
            return
        if not self._is_kafka and expects_new_leader(self._driver.leader.image, partition.id):
            self.unstored.append(UnstoredLocks(share, share.needed_seq))
            self._driver.leader.flush()
        self.payload.append(data := log.payload())
        self.results.append(ShareFetchResult(0, "", None, *partition.id, len(data), acquired))
        self._context.metrics.topic(partition.topic).sent_bytes.value += len(data)
        self._bytes -= log.size
        self._records -= sum([item.last - item.first + 1 for item in acquired])
        if acquired[0].suspect or self._bytes <= 0 or self._records < 0:
            self._records = 0

    def _takes_suspect(self) -> bool:
        message, shares = self._message, self._driver.leader.shares
        has_one = message.has_suspect
        if isinstance(message, KafkaShareFetchRequest):
            used = (shares.get((message.group, *key)) for key in message.session.origins)
            has_one = any(share.holds_suspect(message.session) for share in used if share is not None)
        self.refused_suspect |= has_one
        return not has_one and not self.payload


def error_result(context: LogContext, partition_id: PartitionId, error: FlyqError) -> ShareFetchResult:
    context.metrics.item_error("share_fetch", error.code)
    fields = partition_error_fields(context, partition_id, error)
    return ShareFetchResult(topic_id=partition_id.topic_id, partition=partition_id.partition, **fields)
