"""Finds the partitions that fetches read, and builds their results."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from msgspec.structs import asdict

from flyq.broker.groups.offsets_partition import KafkaOffsetsPartition, OffsetsPartition
from flyq.broker.services.context import LogContext
from flyq.broker.services.fetch.limits import LeftOutPartitions
from flyq.broker.services.fetch.racks import RackRouter
from flyq.broker.services.fetch.shared_results import Key, Results, SharedResults
from flyq.broker.services.fetch.slots import Redirect, Slot, SlotSet
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.reads.converter import Converter
from flyq.broker.services.reads.disk_reads import DiskReads
from flyq.broker.services.reads.divergence import check_position
from flyq.broker.services.reads.visible_reads import Reader
from flyq.model.errors import CorruptBatch, CorruptLog, FlyqError, NotLeader
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB
from flyq.model.messages.core import FetchPartition, FetchResponse, FetchResult, KafkaFetchPartition, KafkaFetchResult
from flyq.model.request import Reply
from flyq.replica.readable import ReadablePartition

_API = "fetch"
EXHAUSTED_THRESHOLD_BYTES = 64 * KIB
"""Response memory counts as exhausted when the size limit for a response is at or below this."""


class FetchSource:
    """The broker operations that all kinds of fetch share."""

    def __init__(self, context: LogContext) -> None:
        self._context = context
        self._partitions = context.partitions
        self._metrics = context.metrics
        self.converter = Converter(lambda: context.response_size_limit())
        self.left_out = LeftOutPartitions()
        self.disk_reads = DiskReads()
        self.shared = SharedResults()
        self.racks = RackRouter(context)

    @contextmanager
    def sharing(self) -> Iterator[None]:
        """Return a context in which fetches share equal reads and equal results. It must not span an `await`."""
        with self.converter.sharing_reads(), self.shared.sharing():
            yield

    def may_share(self) -> bool:
        """Return whether fetches may share results now. Without the lease, a session also reports other slots (L9)."""
        return self.shared.is_open and self._context.lease_held()

    def response_memory_exhausted(self) -> bool:
        """Return whether slow clients have exhausted response memory, so that responses must carry no records."""
        return self._context.response_size_limit() <= EXHAUSTED_THRESHOLD_BYTES

    def find_partitions(self, slots: SlotSet) -> None:
        """Give each changed slot its partition or an error. A slot at its partition's end needs no read."""
        reader = slots.reader
        location = slots.location
        for slot in slots.changed:
            slot.served_to = None  # this fetch may see changes and then be cancelled
            if slot.error is None:  # otherwise authorization has failed
                try:
                    wanted = slot.wanted
                    slot.attach(partition := self.partition(wanted, location is not None and location.is_local))
                    if wanted.offset == reader.end(partition):
                        partition.check_read(wanted.offset, wanted.leader_epoch, wanted.last_epoch, reader.committed)
                        slot.watch()
                except FlyqError as error:
                    slot.error = error
        if location is not None:
            self.racks.route(slots, location)

    def reply(self, slots: SlotSet, share_as: Key | None = None) -> Reply[FetchResponse]:
        """Build the reply from what the slots hold. With `share_as`, other fetches may use its results."""
        if slots.location is not None and slots.location.is_local:
            self.racks.before_reply(slots)
        reported = slots.to_report()
        results = []
        payload = []
        for slot in reported:
            if slot.size:  # data read before an error is valid; the next fetch reports the error
                payload.append(slot.data)
            elif slot.error is not None:
                results.append(self._unread_result(slot, slot.error))
                continue
            elif slot.download is not None and slot.download.error is not None:
                results.append(self.error_result(slot.wanted, slot.download.error))
                continue
            assert slot.partition is not None
            results.append(self.success_result(slot.wanted, slot.partition, slots.reader, slot.size, slot.aborted))
        if share_as is not None and self.may_share():
            self.shared.add(share_as, reported, Results(results, payload))
        if slots.location is not None:
            self.racks.count(reported, results)
        return Reply(slots.response(reported, results), payload)

    def _unread_result(self, slot: Slot, reason: FlyqError | Redirect) -> FetchResult:
        if not isinstance(reason, Redirect):
            wanted = slot.wanted
            if isinstance(reason, NotLeader) and (leader := self.racks.leader_to_return_to(slot)) >= 0:
                return FetchResult(topic_id=wanted.topic_id, partition=wanted.partition, preferred_read_replica=leader)
            return self.error_result(wanted, reason)
        assert slot.partition is not None
        result = self.success_result(slot.wanted, slot.partition, slot.owner.reader, 0)
        result.preferred_read_replica = reason.broker
        return result

    def shared_reply(self, slots: SlotSet, reported: list[Slot], known: Results) -> Reply[FetchResponse]:
        """Build the reply from another fetch's results, and leave the slots as if they had been read."""
        for slot, result in zip(reported, known.results, strict=True):
            slot.watch()
            if result.size and not slots.reader.monitoring:
                assert slot.partition is not None
                self._metrics.topic(slot.partition.topic).sent_bytes.value += result.size
        if slots.location is not None:
            self.racks.count(reported, known.results)
        return Reply(slots.response(reported, known.results), known.payload)

    def success_result(
        self,
        fetch_partition: FetchPartition,
        partition: ReadablePartition,
        reader: Reader,
        size: int,
        aborted: Sequence[bytes] = (),
    ) -> FetchResult:
        """Build the result of a successful partition read, and update the metrics. See `Reader.aborted_in`."""
        if size:
            self.left_out.remove(fetch_partition)
            if not reader.monitoring:
                self._metrics.topic(partition.topic).sent_bytes.value += size
        stable, watermark = partition.last_stable_offset, partition.high_watermark
        # Positional arguments, for speed. The first three are the error fields.
        result = FetchResult(
            0, "", None, fetch_partition.topic_id, fetch_partition.partition, size,
            stable if reader.committed else watermark, partition.log_start_offset, partition.lease_held,
            None if stable == watermark else (stable, watermark),
        )  # fmt: skip
        return KafkaFetchResult(**asdict(result), aborted=aborted) if aborted else result

    def error_result(self, fetch_partition: FetchPartition, error: FlyqError) -> FetchResult:
        """Build the result of a failed partition read, and update the metrics."""
        self._metrics.item_error(_API, error.code)
        if isinstance(error, CorruptLog | CorruptBatch):
            self._metrics.corrupt_batches.value += 1
        fields = partition_error_fields(
            self._context, PartitionId(fetch_partition.topic_id, fetch_partition.partition), error
        )
        return FetchResult(topic_id=fetch_partition.topic_id, partition=fetch_partition.partition, **fields)

    def partition(self, wanted: FetchPartition, may_follow: bool = False) -> ReadablePartition:
        """Return the partition to read. Raises the errors of `PartitionManager.get` and `check_position`."""
        view = self.racks.as_follower(wanted) if may_follow else None
        partition = view.partition if view else self._partitions.get(PartitionId(wanted.topic_id, wanted.partition))
        # Detect truncation from `last_epoch`, the leader epoch of the last record that the client read. A client that
        # has read no record sends `position_epoch` instead: a leader epoch in which its offset was valid.
        epoch = wanted.last_epoch if wanted.last_epoch >= 0 else wanted.position_epoch
        if epoch >= 0 and (epoch < partition.leader_epoch or wanted.offset > partition.log_end_offset):
            state = self._context.image().partition(partition.id)
            if state is not None:
                check_position(state, partition, wanted.offset, epoch)
        if isinstance(partition, OffsetsPartition) and isinstance(wanted, KafkaFetchPartition):
            return KafkaOffsetsPartition(partition)
        return view or partition
