"""Reads the partitions of a fetch once, within its size limits. Only the first batch of a response may exceed one."""

from __future__ import annotations

import asyncio
from typing import Any

from flyq.broker.services.fetch.empty_batches import has_no_records, read_to_records
from flyq.broker.services.fetch.gaps import may_lack_records, note_gap
from flyq.broker.services.fetch.limits import FetchLimits, partition_limit
from flyq.broker.services.fetch.slots import Slot, SlotSet
from flyq.broker.services.fetch.source import FetchSource
from flyq.broker.services.reads.converter import RESPONSE_BYTES, ConvertedRead
from flyq.broker.services.reads.disk_reads import DiskRead
from flyq.broker.services.reads.read_pacer import ReadPacer
from flyq.broker.services.served_partitions import Read
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerShuttingDown, FlyqError
from flyq.model.limits import MAX_READ_BATCHES, MIB
from flyq.model.messages.core import NO_EPOCH
from flyq.model.request import Peer
from flyq.records.batch_scan import count_batches, without_empty_batches
from flyq.records.header import iter_headers
from flyq.records.isolation.visibility import ABORTED_ENTRY_BYTES
from flyq.remote.cache import Download
from flyq.replica.readable import ReadablePartition

MAX_SLOW_READS = 2
"""A pass starts no disk read after it has waited in vain for this many, or in a topic that has this many slow ones."""
MAX_FURTHER_READS = 64
"""Limits the time that a pass spends on continuing capped reads. The turns of other readers in the pacer count too."""
_MAX_DISCARDED_BYTES = 4 * MIB
"""A pass ends once it has discarded this many bytes of batches that exceed their partition's limit."""
_LARGE_RESPONSE_BYTES = 2 * MIB
"""A response of this size is sent without trying to fill the last of its room."""
_MAX_QUEUED_BYTES = 4 * MIB
"""A pass ends instead of queueing in the pacer if its data exceeds an equal share of this."""
_QUIET_RECORDS, _QUIET_BYTES = 256, RESPONSE_BYTES // 8
"""After `RESPONSE_BYTES` of conversion, partitions with so few new records may still convert so many bytes in all."""


class ReadPass:
    """Reads the slots that are not idle, in order, and stores the records in them. It never waits; see `run`.

    A read that `MAX_READ_BATCHES` capped is continued after the other slots have had their turn.

    Attributes:
        total: The bytes in all slots, including those that earlier passes counted.
        overdue: Set by the caller at the deadline. A pass that has records then starts no disk read.
    """

    __slots__ = (
        "_converted", "_discarded", "_further_reads", "_limits", "_peer", "_pending", "_postponed", "_set",
        "_slow_topics", "_slow_waits", "_source", "_unread", "_urgent", "overdue", "total",
    )  # fmt: skip

    def __init__(
        self, source: FetchSource, slots: SlotSet, limits: FetchLimits, peer: Peer, dropped_bytes: int, rotate: bool
    ) -> None:
        """Earlier passes have read `dropped_bytes`. `rotate` starts at the partition that was left out longest."""
        self._source = source
        self._set = slots
        self._limits = limits
        self._peer = peer
        self.total = dropped_bytes
        self.overdue = False
        self._converted = 0  # bytes, before compression
        self._discarded = 0  # bytes
        self._slow_waits = 0
        self._slow_topics: tuple[int, ...] = ()  # the topic id of each slow read
        self._further_reads = 0 if dropped_bytes else MAX_FURTHER_READS  # dropped records are all read again anyway
        self._urgent = False  # waiting would not improve the response
        self._pending: tuple[asyncio.Future[Any], bool] | None = None  # the current slot's work, and if it is a scan

        unread = slots.to_read()
        first = source.left_out.pop_oldest(unread) if rotate else 0
        if first:
            unread = unread[first:] + unread[:first]
        unread.reverse()
        self._unread = unread  # a stack: the next slot is the last
        self._postponed = first  # how many slots the rotation has moved to the bottom of that stack

    def run(self) -> asyncio.Future[Any] | ReadPacer | None:
        """Read as far as possible. Return None at the end, or else what to wait for before the next call."""
        unread = self._unread
        while unread:
            slot = unread.pop()
            if slot.error is not None:
                self._urgent = True
            elif not slot.idle or self._pending is not None or len(slot.data):
                try:
                    blocker = self._read(slot) if self._pending is None else self._take_pending(slot)
                except FlyqError as error:
                    slot.error = error
                    self._urgent = True
                    continue
                if blocker is not None:
                    unread.append(slot)
                    return blocker
        return None

    def is_ready(self) -> bool:
        """Return whether the fetch should respond after this pass, instead of waiting for more records."""
        if self._urgent:
            return True
        if not self.total:
            return False
        if self.total >= self._limits.min_bytes or self._converted >= RESPONSE_BYTES:
            return True
        read = [slot for slot in self._set.changed if slot.size]
        full = sum(slot.size >= slot.wanted.max_bytes for slot in read)
        return full == self._set.partition_count() or any(map(self._is_skipping, read))

    def _is_skipping(self, slot: Slot) -> bool:
        """Whether the slot may be short of `min_bytes` only because batches were hidden, or a read was capped.

        The fetch must not wait in that case, or the client would skip only one read's aborted batches per
        `max_wait_ms`. A response has the reads of one pass, so counting further batches is wasted. Remote batches
        are sent at once too, because they may no longer be cached when the fetch reads them again.
        """
        assert slot.partition is not None
        capped = slot.next_offset - slot.wanted.offset >= MAX_READ_BATCHES
        if slot.wanted.offset < slot.partition.local_start_offset:
            return True
        return (slot.partition.has_transactions or capped) and slot.unread_records() > 0

    def _read(self, slot: Slot) -> asyncio.Future[Any] | ReadPacer | None:
        wanted = slot.wanted
        partition = slot.partition
        converter = self._source.converter
        assert partition is not None  # otherwise the slot has an error
        if slot.gap_end is not None and not slot.size and slot.has_new_leader():
            slot.rewind()
        if self.total and not self._has_room(slot):
            return None
        if converter.pacer.exhausted and slot.unread_records() > 0:
            if self.total * converter.pacer.queued <= _MAX_QUEUED_BYTES:
                return converter.pacer  # the whole pass waits, so that one turn can serve many partitions
            self._leave_out(slot)
            self._end()
            return None
        if slot.disk_read is None:
            size = partition.large_batch_size(slot.next_offset) if self.total else 0
            if size and not self._fits(slot, size) and slot.unread_records() > 0:
                slot.watch()
                self._discard(slot, size)  # as `_add` would, but without reading it
                return None
            slot.read_in_epoch = partition.leader_epoch
            if slot.download is not None:
                slot.set_download(None)
            last_epoch = NO_EPOCH if slot.size else wanted.last_epoch  # only the first read checks for divergence
            room = self._room(slot)
            result = converter.read(
                partition, self._set.reader, slot.next_offset, room, wanted.leader_epoch, last_epoch, self._peer
            )
            if not isinstance(result, DiskRead):
                slot.watch()
                if not isinstance(result, Download):
                    return self._take(slot, partition, result)
                slot.set_download(result)  # the other partitions do not wait for it (U10)
                return None
            slow_reads = max(self._slow_waits, self._slow_topics.count(wanted.topic_id))
            may_start = slow_reads < MAX_SLOW_READS and not (self.overdue and self.total)
            slot.set_disk_read(self._source.disk_reads.share(result, may_start))
        elif not slot.disk_read.future.done():
            self._slow_waits += 1
        return self._take_disk_read(slot, partition)

    def _room(self, slot: Slot) -> int:
        return max(min(slot.wanted.max_bytes - slot.size, self._limits.max_bytes - self.total), 0)

    def _fits(self, slot: Slot, size: int) -> bool:
        return slot.size + size <= partition_limit(slot.wanted, size) and self.total + size <= self._limits.max_bytes

    def _has_room(self, slot: Slot) -> bool:
        """Return whether to read a slot although the response already has records."""
        if len(slot.data) and not self._may_continue(slot):
            return False
        if slot.size:
            if not (room := self._room(slot)):
                slot.watch()
            return room > 0
        if (
            self._source.left_out.size(slot.wanted) > slot.wanted.max_bytes
            or (self._converted >= RESPONSE_BYTES and slot.unread_records() > _QUIET_RECORDS)
            # The records so far must not stay in memory while another conversion waits for a thread.
            or (self._converted and self._source.converter.is_busy and self.total >= self._limits.min_bytes)
        ):
            self._leave_out(slot)
            self._urgent = True
            return False
        return True

    def _may_continue(self, slot: Slot) -> bool:
        if slot.has_new_leader():
            return False
        return not self._converted or (self._converted < RESPONSE_BYTES and not self._source.converter.is_busy)

    def _take_disk_read(self, slot: Slot, partition: ReadablePartition) -> asyncio.Future[Any] | None:
        read = slot.disk_read
        if read is not None and not read.done_or_slow.done():
            return read.done_or_slow
        slot.watch()
        if read is None or not read.future.done():
            if read is not None:
                self._slow_topics += (slot.wanted.topic_id,)
            self._leave_out(slot)
            return None
        slot.set_disk_read(None)
        self._urgent |= read.slow  # dropping these records would repeat the slow read
        try:
            if read.future.cancelled():
                raise BrokerShuttingDown
            result = self._source.converter.finish(
                read, partition, self._set.reader, slot.next_offset, self._room(slot), self._peer
            )
        except FlyqError:
            self._source.disk_reads.forget(read)
            raise
        return self._take(slot, partition, result)

    def _take_pending(self, slot: Slot) -> asyncio.Future[Any] | None:
        assert self._pending is not None and slot.partition is not None
        future, scanned = self._pending
        self._pending = None
        if future.cancelled():
            raise BrokerShuttingDown
        return self._take(slot, slot.partition, future.result(), scanned)

    def _take(
        self, slot: Slot, partition: ReadablePartition, read: Read | asyncio.Future[Any], scanned: bool = False
    ) -> asyncio.Future[Any] | None:
        if isinstance(read, asyncio.Future):
            self._pending = read, scanned
            return read
        if not len(read.data):
            return None
        if len(slot.data) and next(iter_headers(read.data))[1].base_offset < slot.next_offset:
            return None  # compaction has merged this batch with one that the slot already has
        reader = self._set.reader
        if reader.kafka:
            self._add_for_kafka(slot, read)
            return None
        if not (slot.size or scanned) and has_no_records(read.data) and read.next_offset < reader.end(partition):
            scan = read_to_records(read, self._source, partition, reader, self._room(slot), self._peer)
            return self._take(slot, partition, asyncio.create_task(scan), scanned=True)
        self._add(slot, read, read.data)
        return None

    def _add_for_kafka(self, slot: Slot, read: Read) -> None:
        """Add the batches that have records, and read on until the client is sure to advance. See `gaps.py`."""
        if len(data := without_empty_batches(read.data)):
            self._add(slot, read, data)
        else:
            slot.next_offset = read.next_offset
        if slot.next_offset != read.next_offset or not may_lack_records(slot):
            return
        note_gap(slot, read.data)
        if slot.unread_records() > 0:
            if slot.data is data:  # other fetches may share it
                slot.data = bytearray(data)
            slot.idle = False
            self._unread.append(slot)

    def _add(self, slot: Slot, read: Read, data: Buffer) -> None:
        """`data` has those batches of `read` that the client gets."""
        size = len(data)
        limits = self._limits
        if (self.total or self._postponed) and not self._fits(slot, size):
            if self.total:
                self._discard(slot, size)
                return
            if self._postponed <= len(self._unread):
                # This batch must be the first of the response, so the partitions before it get nothing.
                self._leave_out(*reversed(self._unread[: self._postponed]))
                del self._unread[: self._postponed]
                self._urgent = True
        if isinstance(read, ConvertedRead) and not self._count_conversion(slot, read.plain_size):
            return
        aborted = self._set.reader.aborted_in(data)
        offset_count = read.next_offset - slot.next_offset
        if len(slot.data):
            assert isinstance(slot.data, bytearray)
            slot.data += data
            slot.aborted = [*slot.aborted, *aborted]
        else:
            slot.data = data
            slot.aborted = aborted
        slot.size += size
        slot.next_offset = read.next_offset
        self.total += size + ABORTED_ENTRY_BYTES * len(aborted)
        total = self.total
        if total >= limits.max_bytes:
            self._end(rotate=limits.reduced)
        elif total >= _LARGE_RESPONSE_BYTES and total + size // 2 >= limits.max_bytes and self._set.incremental:
            self._end()  # the next partition probably has equally large batches, which would be discarded
        elif offset_count >= MAX_READ_BATCHES and self._further_reads > 0 and self._was_capped(slot, read):
            self._further_reads -= 1 + self._source.converter.pacer.queued
            self._unread.insert(0, slot)
            if slot.data is data:  # other fetches may share it
                slot.data = bytearray(data)

    def _was_capped(self, slot: Slot, read: Read) -> bool:
        assert slot.partition is not None
        if slot.unread_records() <= 0:
            return False
        # Hidden batches cannot be counted, so with transactions it is enough that another such read would fit.
        if slot.partition.has_transactions and len(read.data) <= self._room(slot):
            return True
        return count_batches(read.data, MAX_READ_BATCHES) == MAX_READ_BATCHES

    def _count_conversion(self, slot: Slot, plain_size: int) -> bool:
        """Return whether the response may have these converted records."""
        if self._converted < RESPONSE_BYTES:
            self._converted = min(self._converted + plain_size, RESPONSE_BYTES)
        elif self._converted + plain_size <= RESPONSE_BYTES + _QUIET_BYTES:
            self._converted += plain_size
        else:
            self._leave_out(slot)
            self._end()
            return False
        return True

    def _discard(self, slot: Slot, size: int) -> None:
        limits = self._limits
        self._urgent = True
        if not slot.size and size > min(partition_limit(slot.wanted, size), limits.max_bytes):
            self._source.left_out.add(slot.wanted, size)
        elif limits.reduced:
            self._leave_out(slot)
        self._discarded += size
        if self.total + size > limits.max_bytes:
            self._end(rotate=limits.reduced)
        elif self._discarded >= _MAX_DISCARDED_BYTES:
            self._end()

    def _end(self, rotate: bool = True) -> None:
        """Read no further slot. As in Kafka, a client that reaches its own limit must rotate its partitions itself."""
        if rotate:
            self._leave_out(*reversed(self._unread))
        self._unread.clear()
        self._urgent = True

    def _leave_out(self, *slots: Slot) -> None:
        if not self._set.incremental:
            for slot in slots:
                if not slot.size and slot.unread_records() > 0:
                    self._source.left_out.add(slot.wanted)
