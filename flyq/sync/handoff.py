"""The queue between application threads and the loop, and the work on it for each record; see `boundary.py`."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from flyq.client.producer import callers
from flyq.client.producer.appender import Appender
from flyq.client.producer.buffer import Buffer
from flyq.client.producer.columns import RecordColumns
from flyq.client.producer.routing import Router
from flyq.host import raw
from flyq.model.errors import ClientClosed
from flyq.sync.delivery import Delivery
from flyq.sync.queued_record import QueuedRecord, Waits

if TYPE_CHECKING:
    from flyq.client.producer.transactions.writer import TransactionalWriter
    from flyq.client.producer.writer import Writer
    from flyq.sync.boundary import Background
    from flyq.sync.deadline import Waiter

_HAS_GIL = getattr(sys, "_is_gil_enabled", lambda: True)()


class _Counter:
    """The bytes that threads have queued. Without the GIL, `+=` is not atomic, so each thread has its own counter."""

    __slots__ = ("total",)

    def __init__(self) -> None:
        self.total = 0


class Handoff:
    """The base of `Inbox`. Any thread may call the methods above "in the loop". `process` empties the queue.

    `send` accepts records only during the wall-clock millisecond `now_ms`, so the `BlockingWriter`'s further checks run
    at least once per millisecond.
    """

    __slots__ = (
        "_buffer", "_counter", "_counters", "_entries", "_first", "_fork_mark", "_idle_period", "_limit", "_process",
        "_taken_bytes", "_topics", "_woken_period", "background", "closed", "now_ms", "writer",
    )  # fmt: skip

    def __init__(
        self, background: Background, writer: Writer | TransactionalWriter, process: Callable[[], None]
    ) -> None:
        self.background = background
        self.writer = writer
        self.closed = False
        self.now_ms = -1
        self._process = process
        self._topics: dict[str, Any] | None = writer.sender.topics.open if writer.settings.reports_failures else None
        self._buffer: Buffer = writer.accumulator  # only for `send`; a transaction's abort replaces it
        self._limit = self._buffer.buffer_memory
        self._fork_mark = raw.fork_mark()
        self._entries: list[Any] = []  # records, and the futures of `Inbox.drain`
        self._first = 0  # the entries before this index have been taken
        self._counter = _Counter()
        self._counters: dict[int, _Counter] = {}
        self._taken_bytes = 0  # written by the loop
        # The loop begins a new period when it finds no entries. A thread notes the period only once it has woken the
        # loop, so an interrupted call leaves that to the next one.
        self._idle_period, self._woken_period = object(), object()

    @property
    def waiting_bytes(self) -> int:
        """The size of the records that the producer has not taken yet."""
        return self._waiting_bytes()

    @property
    def buffered_bytes(self) -> int:
        """The size of the records in the inbox and in the producer. One that is being passed on may count twice."""
        return self._buffered_bytes(self.writer.accumulator)

    def _waiting_bytes(self) -> raw.i64:
        taken_bytes: raw.i64 = self._taken_bytes  # read first, so that the result is never negative
        total: raw.i64 = self._counter.total
        counter: _Counter
        if not _HAS_GIL:
            for counter in self._counters.copy().values():
                total += counter.total
        return total - taken_bytes

    def _buffered_bytes(self, buffer: Buffer) -> raw.i64:
        while True:
            taken_bytes: raw.i64 = self._taken_bytes
            buffered: raw.i64 = self._waiting_bytes()
            buffered += buffer.buffered
            if self._taken_bytes == taken_bytes:  # otherwise the loop moved records between the reads
                return buffered

    def _own_counter(self) -> _Counter:
        return self._counter if _HAS_GIL else self._counters.setdefault(threading.get_ident(), _Counter())

    def send(self, topic: Any, value: Any, key: Any, headers: Any, partition: Any, timestamp: Any) -> Delivery | None:
        """Like `put` for the arguments of a send without a transaction. Return the delivery, or None."""
        if self.now_ms != raw.wall_ms() or self._fork_mark != raw.fork_mark():  # a child must reconnect
            return None
        record: QueuedRecord = QueuedRecord.__new__(QueuedRecord)
        record._fill(topic, value, key, headers, partition, timestamp, self.now_ms)
        record._begin()
        if self._topics is not None:
            router: Router | None = self._topics.get(topic) if isinstance(topic, str) else None
            if router is None or router._may_refuse(record):
                return None
        return Delivery(self, record) if self._put(record, self._buffer, None) else None  # type: ignore[arg-type]

    def put(self, record: QueuedRecord, if_fits: bool = True) -> bool:
        """Append a record, and return whether it did. Raises `ClientClosed`."""
        return self._put(record, self.writer.accumulator if if_fits else None, None)

    def _put(self, record: QueuedRecord, buffer: Buffer | None, waits: Waits | None) -> bool:
        """With the producer's `buffer`, append the record only if both together have room for it."""
        counter: _Counter = self._own_counter()
        size: raw.i64 = record._space()
        entries: list[Any] = self._entries
        record.caller = callers.current_caller()
        while True:
            put_bytes: raw.i64 = counter.total
            buffered: raw.i64 = 0 if buffer is None else self._buffered_bytes(buffer)
            spare: raw.i64 = self._limit - buffered - size
            if self.closed:
                raise ClientClosed("the producer is closed")
            if spare < 0 < buffered:  # the producer reports a record that is larger than the whole buffer
                return False
            # No call from the check for `closed` until the append.
            if buffer is None or counter.total - put_bytes <= (spare if spare > 0 else 0):
                counter.total += size
                record.waits = waits
                entries.append(record)
                break
        period = self._idle_period
        if period is not self._woken_period:
            self.background.call_soon(self._process)
            self._woken_period = period
        return True

    def _offer(
        self, record: QueuedRecord, waiter: Waiter, seconds: Any, for_result: bool, on_withdrawn: Callable[[], None]
    ) -> bool:
        """Append a record whatever its size, and wait for the loop to take it. Return whether it has.

        Otherwise, also after an exception, withdraw the record and have the loop call `on_withdrawn`.
        """
        counter: _Counter = self._own_counter()
        size: raw.i64 = record._space()
        claim = [(waiter, for_result)]
        try:
            self._put(record, None, Waits(claim))
            waiter.wait(seconds)
        finally:
            # No call until the record is withdrawn and its bytes are subtracted.
            try:
                del (claim if record.waits is not None else [])[0]
            except IndexError:
                is_withdrawn = False  # the loop has the record, or it was never appended
            else:
                is_withdrawn = True
                counter.total -= size
                record.value = record.key = None
                self.background.call_soon(on_withdrawn)
        return not is_withdrawn

    # -- in the loop --------------------------------------------------------------------------------------

    @property
    def entry_count(self) -> int:
        return len(self._entries) - self._first

    def is_idle(self) -> bool:
        """Return whether there are no entries. If so, the next record wakes the loop."""
        if len(self._entries) > self._first:
            return False
        self._idle_period = object()
        return len(self._entries) == self._first  # a thread may have appended one without waking the loop

    def add_barrier(self, barrier: object) -> None:
        self._entries.append(barrier)

    def remaining(self) -> list[Any]:
        return self._entries[self._first :]

    def first(self) -> Any:
        return self._entries[self._first]

    def count_as_taken(self, record: QueuedRecord) -> None:
        self._taken_bytes += record._space()

    def remove_first(self) -> None:
        self._remove_first()

    def _remove_first(self) -> None:
        self._entries[self._first] = None
        self._first += 1
        if 2 * self._first >= len(self._entries):
            del self._entries[: self._first]
            self._first = 0

    def append_to(self, appender: Appender, most: raw.i64) -> int:
        """Move up to `most` records to the writer, until one is not accepted or has a waiter. Return how many.

        Other threads may queue records meanwhile, because appending can run Python code.
        """
        taken: raw.i64
        for taken in range(most):
            if self._first == len(self._entries) or type(self._entries[self._first]) is not QueuedRecord:
                return taken
            raw.prefetch_item(self._entries, self._first + 8)
            record: QueuedRecord = self._entries[self._first]
            if record.waits is not None:
                return taken
            batch: RecordColumns | None = appender._try_append(record, record.timestamp)
            if batch is None:
                return taken
            record._place(batch, len(batch.values) - 1)
            self._taken_bytes += record._space()
            self._remove_first()
        return most
