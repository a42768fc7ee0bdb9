"""A fetch that may wait or span several partitions.

It has a `Slot` for each partition, and reads the changed ones in turn, using a worker for disk reads. With too little
data it sleeps, without polling, until a partition changes or the time is up. Between two slots, it may wait for its
turn in the `ReadPacer`.

Only the first batch of a response may exceed a limit. A sleeping fetch drops its data and reads it again for the
response. While unsent responses to slow clients exhaust the response memory budget, new responses carry no records.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from flyq.broker.services.context import Read, ServedPartition
from flyq.broker.services.fetch.empty_batches import as_control_batch, has_no_records, read_to_records
from flyq.broker.services.fetch.limits import partition_limit
from flyq.broker.services.fetch.scheduler import Deadlines, FetchScheduler
from flyq.broker.services.fetch.slots import Slot, SlotSet
from flyq.broker.services.fetch.source import FetchSource
from flyq.broker.services.reads.converter import RESPONSE_BYTES, ConvertedRead
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_READ_BATCHES, MIB
from flyq.model.messages.core import NO_EPOCH, FetchResponse
from flyq.model.request import Reply
from flyq.net.eager_future import EagerFuture
from flyq.records.isolation.visibility import ABORTED_ENTRY_BYTES

_MAX_DISCARDED_BYTES = 4 * MIB
"""A fetch responds once it has read and discarded this many bytes of batches that exceed their partition's limit."""
_LARGE_RESPONSE_BYTES = 2 * MIB
"""A response of this size is sent without trying to fill the last of its room."""
_MEMORY_WAIT_MS = 200
"""How long a fetch waits for response memory before it responds without records."""


class WaitingFetch(EagerFuture[Reply[FetchResponse]]):
    """The future of a fetch's reply. The fetch is reading (`_reading`), sleeping or done.

    The `start` methods return the reply if it is available immediately. Otherwise they return this future, which stays
    in `sleeping` until it is done.
    """

    __slots__ = (
        "_converted_bytes", "_data_dropped", "_deadlines", "_discarded_bytes", "_failed", "_final", "_first_slot",
        "_listener", "_max_bytes", "_min_bytes", "_original_max_bytes", "_reader", "_reading", "_scheduler", "_set",
        "_sleeping", "_slots", "_source", "_total_bytes", "_wait_expired", "_waiting_for_memory", "_woken",
        "_woken_while_reading",
    )  # fmt: skip

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        source: FetchSource,
        scheduler: FetchScheduler,
        sleeping: set[WaitingFetch],
        slots: SlotSet,
        min_bytes: int,
        max_bytes: int,
    ) -> None:
        super().__init__(loop=loop)
        self._listener = None
        self._source = source
        self._scheduler = scheduler
        self._sleeping = sleeping
        self._set = slots
        self._slots = slots.to_read()
        self._reader = slots.reader
        self._min_bytes = min_bytes
        self._max_bytes = self._original_max_bytes = max_bytes  # `_respond_early` lowers `_max_bytes`
        self._total_bytes = self._converted_bytes = self._discarded_bytes = 0
        # Reading starts at this slot. Earlier slots are skipped so that an oversized batch can come first in the
        # response, which is the only place where a batch may exceed the size limits.
        self._first_slot = 0
        self._data_dropped = False  # data was released before sleeping and must be read again
        self._final = False  # the next response is sent without sleeping or reading again
        self._wait_expired = False  # `max_wait_ms` has elapsed
        self._failed = self._reading = self._woken = self._woken_while_reading = self._waiting_for_memory = False
        self._deadlines: Deadlines | None = None
        slots.fetch = self

    def start(self, wait_ms: int, oversized_first: bool) -> Reply[FetchResponse] | WaitingFetch:
        """Find the partitions and read. `oversized_first` begins at the oversized batch that has waited longest."""
        self._wait_expired = not wait_ms
        if not self._slots:  # no partition of the session has changed
            if not (wait_ms and self._set.partition_count()):
                self._respond()
            return self._reply_or_wait(wait_ms)
        self._find_partitions()
        if oversized_first:
            self._first_slot = self._source.oversized.pop_oldest(slot.wanted for slot in self._slots)
        self._resume_reading(self._first_slot)
        return self._reply_or_wait(wait_ms)

    def start_with(
        self, wait_ms: int, partition: ServedPartition, result: Read | asyncio.Future[Any]
    ) -> Reply[FetchResponse] | WaitingFetch:
        """Continue a fetch of one partition whose first read the caller has just started."""
        self._wait_expired, self._reading = not wait_ms, True
        slot = self._slots[0]
        slot.partition, slot.idle = partition, True
        partition.watchers[slot] = None
        if not self._add_or_defer(0, result):
            self._resume_reading(1)
        return self._reply_or_wait(wait_ms)

    def start_waiting_for_memory(self, wait_ms: int) -> Reply[FetchResponse] | WaitingFetch:
        """Wait briefly for response memory, and respond without records if it is still exhausted."""
        self._find_partitions()
        self._waiting_for_memory = True
        if self._failed or not wait_ms:
            self.respond_empty()
        return self._reply_or_wait(_MEMORY_WAIT_MS)

    def _reply_or_wait(self, wait_ms: int) -> Reply[FetchResponse] | WaitingFetch:
        if self.done():
            return self.result()
        self._sleeping.add(self)
        if wait_ms:
            self._deadlines = self._scheduler.set_timeout(self, wait_ms)
        return self

    def _find_partitions(self) -> None:
        for slot in self._slots:
            slot.served_to = None  # this fetch may see changes and then be cancelled
            if slot.error is not None:  # authorization has failed
                self._failed = True
                continue
            try:
                partition = self._source.partition(slot.wanted)
            except FlyqError as error:
                self._fail(slot, error)
                continue
            if partition is not slot.partition:
                slot.release()
                slot.partition = partition
            # A slot that this fetch does not read must still learn that its partition was replaced.
            partition.watchers[slot] = None

    # -- reading ------------------------------------------------------------------------------------------

    def _resume_reading(self, start: int) -> None:
        """Like `_read_from`. An unexpected exception fails the reply, or the client would hang."""
        try:
            self._read_from(start)
        except Exception as error:
            if self.done():
                raise
            self.abort(error)

    def _read_from(self, start: int) -> None:
        """Read slots in order until the response is full. `_on_read_done` continues after an asynchronous read."""
        self._reading = True
        slots, pacer = self._slots, self._source.converter.pacer
        for index in range(start, len(slots)):
            slot = slots[index]
            if slot.idle or slot.error is not None:
                continue
            wanted, total = slot.wanted, self._total_bytes
            if total:
                if total >= self._max_bytes or self._discarded_bytes >= _MAX_DISCARDED_BYTES:
                    break
                if not slot.size and self._source.oversized.size(wanted) > wanted.max_bytes:
                    # The next batch is known to be too large, so it is not read. Counting one byte as discarded makes
                    # the fetch respond instead of sleeping.
                    self._discarded_bytes += 1
                    continue
            size_limit = min(wanted.max_bytes - slot.size, self._max_bytes - total)
            if size_limit <= 0 and slot.size:
                continue
            partition = slot.partition
            assert partition is not None  # otherwise the slot has an error
            if pacer.exhausted and slot.next_offset < self._reader.end(partition):
                # The whole fetch waits, so that one turn can serve many partitions that have few batches.
                pacer.defer(partial(self._on_turn, index))
                return
            partition.watchers[slot] = None
            slot.idle = True
            try:
                result = self._source.converter.read(
                    partition, self._reader, slot.next_offset, size_limit if size_limit > 0 else 0, wanted.leader_epoch,
                    NO_EPOCH if slot.size else wanted.last_epoch,
                )  # fmt: skip
            except FlyqError as error:
                self._fail(slot, error)
                continue
            if self._add_or_defer(index, result):
                return
        if self._first_slot and not self._total_bytes:  # the oversized batch no longer exists
            self._first_slot = 0
            self._read_from(0)
            return
        self._reading = False
        self._respond_or_sleep()

    def _on_turn(self, index: int) -> None:
        if not self.done():
            self._resume_reading(index)

    def _add_or_defer(self, index: int, result: Read | asyncio.Future[Any]) -> bool:
        """Add a read's result to slot `index`. Return True if the read is pending; `_on_read_done` then continues."""
        if isinstance(result, asyncio.Future):
            result.add_done_callback(partial(self._on_read_done, index))
            return True
        slot = self._slots[index]
        if not len(result.data):
            slot.scanned = False
            return False
        partition, reader = slot.partition, self._reader
        assert partition is not None
        if not slot.has_records and has_no_records(result.data):
            if result.next_offset < reader.end(partition) and not slot.scanned:
                slot.scanned = True
                read = partial(self._read_at, partition, slot.wanted.leader_epoch)
                extended = read_to_records(result, read, self._remaining_bytes(slot), reader)
                return self._add_or_defer(index, self.get_loop().create_task(extended))
            if reader.kafka and result.next_offset >= reader.end(partition):
                result = as_control_batch(result)
        else:
            slot.has_records = True
        slot.scanned = False
        self._add_result(slot, result)
        return False

    def _read_at(self, partition: ServedPartition, epoch: int, offset: int, size: int) -> Read | asyncio.Future[Any]:
        return self._source.converter.read(partition, self._reader, offset, size, epoch, NO_EPOCH)

    def _remaining_bytes(self, slot: Slot) -> int:
        return min(slot.wanted.max_bytes - slot.size, self._max_bytes - self._total_bytes)

    def _on_read_done(self, index: int, future: asyncio.Future[Any]) -> None:
        # The exception is retrieved even if the read was abandoned, so that asyncio does not log it.
        error = None if future.cancelled() else future.exception()
        if self.done():
            return
        if isinstance(error, FlyqError):
            self._fail(self._slots[index], error)
        elif error is not None:
            self.abort(error)
            return
        elif not future.cancelled() and self._add_or_defer(index, future.result()):
            return
        self._resume_reading(index + 1)

    def _add_result(self, slot: Slot, result: Read) -> None:
        size = len(result.data)
        if self._total_bytes and not self._fits(slot, size):
            self._discard(slot, size)
            return
        slot.data, slot.aborted = result.data, self._reader.aborted_in(result.data)
        slot.size += size
        slot.next_offset = result.next_offset
        self._total_bytes += size + ABORTED_ENTRY_BYTES * len(slot.aborted)
        if isinstance(result, ConvertedRead):
            self._converted_bytes += result.plain_size
            # Respond early, so that this data does not stay in memory during further conversions.
            if self._converted_bytes >= RESPONSE_BYTES or self._source.converter.is_busy:
                self._respond_early()
        elif self._total_bytes >= max(_LARGE_RESPONSE_BYTES, self._max_bytes - size // 2) and self._set.incremental:
            # The next partition probably has equally large batches, so its first would be read only to be discarded.
            # Only a session rotates its partitions. Without one, the same partitions could be left out every time.
            self._respond_early()

    def _respond_early(self) -> None:
        self._max_bytes = max(self._min_bytes, min(self._max_bytes, self._total_bytes))

    def _fits(self, slot: Slot, size: int) -> bool:
        return slot.size + size <= partition_limit(slot.wanted, size) and self._total_bytes + size <= self._max_bytes

    def _discard(self, slot: Slot, size: int) -> None:
        self._discarded_bytes += size if self._total_bytes + size <= self._max_bytes else _MAX_DISCARDED_BYTES
        if not slot.size and size > min(partition_limit(slot.wanted, size), self._original_max_bytes):
            self._source.oversized.add(slot.wanted, size)

    def _fail(self, slot: Slot, error: FlyqError) -> None:
        slot.error = error
        self._failed = True

    # -- sleeping -----------------------------------------------------------------------------------------

    def _respond_or_sleep(self) -> None:
        total = self._total_bytes
        if (
            (total and (total >= self._min_bytes or any(map(self._is_skipping, self._slots))))
            or self._final
            or self._failed
            or self._wait_expired
            or self._discarded_bytes  # data was left out, so do not wait for more
            or self._first_slot
            or (self._full_slots() if total else 0) == self._set.partition_count()
        ):
            self._respond()
            return
        if total:
            self._drop_data()
        if self._woken_while_reading:
            self._woken_while_reading = False
            self.wake()

    def _full_slots(self) -> int:
        return sum(1 for slot in self._slots if slot.size and self._remaining_bytes(slot) <= 0)

    def _drop_data(self) -> None:
        """Keep only the byte counts, and go on reading the partitions that have more records and room for them."""
        self._data_dropped = True
        for slot in self._slots:
            if slot.size:
                assert slot.partition is not None
                slot.data, slot.aborted = b"", ()
                if self._remaining_bytes(slot) > 0 and self._reader.end(slot.partition) > slot.next_offset:
                    slot.idle = False
                    self.wake()

    def _is_skipping(self, slot: Slot) -> bool:
        """Whether the slot may be short of `min_bytes` only because batches were hidden, or a read was capped.

        The fetch must not wait in that case, or the client would skip only one read's aborted batches per
        `max_wait_ms`. A response has one read of each partition, so reading beyond `MAX_READ_BATCHES` is wasted.
        """
        partition = slot.partition
        return (
            partition is not None
            and slot.size > 0
            and (partition.log.has_transactions or slot.next_offset - slot.wanted.offset >= MAX_READ_BATCHES)
            and slot.next_offset < self._reader.end(partition)
        )

    def wake(self) -> None:
        """Schedule a read. Further wakeups (new records, a closed partition, a timeout) are merged until it runs."""
        if not self._woken:
            self._woken = True
            self._scheduler.wake(self)

    def read_again(self) -> int:
        """See `Sleeper`."""
        self._woken = False
        if self.done():
            return 0
        if self._reading:
            self._woken_while_reading = True
            return 0
        if self._source.response_memory_exhausted():
            self.respond_empty()
            return 0
        before = self._total_bytes
        if len(self._slots) != len(self._set.changed):  # during a fetch, slots are only added
            self._slots = self._set.to_read()
        self._resume_reading(0)
        return self._total_bytes - before if self._total_bytes >= before else self._total_bytes

    def time_out(self) -> None:
        """See `Sleeper`."""
        self._wait_expired = True
        if self._total_bytes or self._waiting_for_memory:
            self.wake()
        elif not self._reading and not self._woken:
            self._respond()

    # -- the response -------------------------------------------------------------------------------------

    def respond_empty(self) -> None:
        """Respond now without records, discarding any data read so far."""
        if not self.done():
            self._final = True
            self._reset_reads()
            self._respond()

    def _respond(self) -> None:
        if self._data_dropped and not self._final:
            # Read all the data again, because a sleeping fetch keeps only the byte counts.
            self._final = True
            self._reset_reads()
            self._read_from(0)
            return
        source, reader = self._source, self._reader
        if self._first_slot:
            # Queue the skipped partitions that have records, so that a later fetch starts with one of them.
            for slot in self._slots[: self._first_slot]:
                if slot.partition is not None and reader.end(slot.partition) > slot.wanted.offset:
                    source.oversized.add(slot.wanted)
        slots, results, payload = self._set.to_report(), [], []
        for slot in slots:
            if slot.size:  # data read before an error is valid; the next fetch reports the error
                payload.append(slot.data)
            elif slot.error is not None:
                results.append(source.error_result(slot.wanted, slot.error))
                continue
            assert slot.partition is not None
            results.append(source.success_result(slot.wanted, slot.partition, reader, slot.size, slot.aborted))
        reply = Reply(self._set.response(slots, results), payload)
        self._clean_up()
        self.settle(reply)

    def _reset_reads(self) -> None:
        self._total_bytes = self._converted_bytes = self._discarded_bytes = 0
        for slot in self._slots:
            slot.rewind()

    def abort(self, outcome: FetchResponse | BaseException) -> None:
        """See `RunningFetch`."""
        self._clean_up()
        if isinstance(outcome, FetchResponse):
            self.set_result(Reply(outcome))
        else:
            self.set_exception(outcome)
        self.get_loop().call_soon(self._call_listener)

    def cancel(self, msg: Any | None = None) -> bool:
        """Stop waiting, because the caller no longer needs the reply."""
        if not self.done():
            self._clean_up()
        return super().cancel(msg)

    def _clean_up(self) -> None:
        """Call this before completing the future, whose listener may start the session's next fetch."""
        self._set.end_fetch()
        self._slots = []
        self._sleeping.discard(self)
        if self._deadlines is not None:
            self._deadlines.pop(self, None)
