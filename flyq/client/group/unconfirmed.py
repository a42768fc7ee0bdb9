"""The unconfirmed records of a group's run: their keys continue, but no commit passes them.

A record is finished once its own sends and those of its key's earlier records are stored. If a send fails, its key
continues from that record, as it would after a crash. If a send times out, the producer's `TimeoutFence` also fails the
later sends to that partition, until every key has returned to its first failed record.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import NamedTuple, Protocol

from flyq.client.group.assignment import AssignedPartition
from flyq.client.group.commit_tracker import CommitTracker
from flyq.client.group.item import Item
from flyq.client.handlers.failure import Failure
from flyq.client.handlers.unconfirmed import Returned, UnconfirmedAttempts, UnconfirmedInputs
from flyq.client.records import ConsumerRecord


class Source(NamedTuple):
    """A partition, between two seeks."""

    owned: AssignedPartition
    tracker: CommitTracker


ReturnedRecords = Returned[Source, ConsumerRecord]


class Run(Protocol):
    """What `UnconfirmedRecords` may ask of its runner."""

    @property
    def is_giving_up_partitions(self) -> bool: ...

    def collect(self) -> None:
        """Record the progress of passes and threads."""

    def finish(self, source: Source, records: list[ConsumerRecord]) -> None:
        """Let commits pass these records."""

    def continue_from(self, failed: Item, take_later: Callable[[], list[ConsumerRecord]]) -> None:
        """Act on the failure of a record's sends, and then handle the key's later records again."""

    def has_overtaken_records(self) -> bool:
        """Whether a handler still runs although an earlier record of its key has failed."""

    def poll_and_dispatch(self) -> None: ...

    def call_in_loop(self, function: Callable[[None], None], argument: None) -> None: ...


class UnconfirmedRecords(UnconfirmedAttempts[Source, ConsumerRecord]):
    """`order_key` gives a record's key."""

    def __init__(self, inputs: UnconfirmedInputs, run: Run, order_key: Callable[[ConsumerRecord], Hashable]) -> None:
        super().__init__(inputs)
        self._run = run
        self._order_key = order_key
        self._fence = self._producer._timeout_fence
        self._holds_fence = False

    def has_key_of(self, item: Item) -> bool:
        """Whether an earlier record of the item's key is unconfirmed."""
        order_key = self._order_key(item.record)
        same_partition = (returned for returned in self if returned.source.tracker is item.tracker)
        return any(order_key in map(self._order_key, returned.items) for returned in same_partition)

    # -- outcomes --------------------------------------------------------------------------------------------

    def _record_of(self, item: ConsumerRecord) -> ConsumerRecord:
        return item

    def _attempt_number(self, item: ConsumerRecord) -> int:
        return 1

    def collect(self) -> None:
        self._run.collect()

    def _is_urgent(self) -> bool:
        return self._run.is_giving_up_partitions

    def _on_stored(self, source: Source, items: list[ConsumerRecord]) -> None:
        self._run.finish(source, items)

    def _on_failure(self, source: Source, item: ConsumerRecord, failure: Failure) -> None:
        failed = Item(source.owned, source.tracker, item, attempts=1, failure=failure)
        self._run.continue_from(failed, lambda: self._take_key(source, self._order_key(item)))

    def _take_key(self, source: Source, order_key: Hashable) -> list[ConsumerRecord]:
        taken = []
        for returned in self:
            if returned.source != source or order_key not in (keys := list(map(self._order_key, returned.items))):
                continue
            columns = list(zip(keys, returned.items, returned.sends, strict=True))
            taken += [record for key, record, _ in columns if key == order_key]
            self._discard([sends for key, _, sends in columns if key == order_key])
            returned.items[:] = [record for key, record, _ in columns if key != order_key]
            returned.sends[:] = [sends for key, _, sends in columns if key != order_key]
        return taken

    def _on_progress(self) -> None:
        self.review_fence()
        self._run.poll_and_dispatch()

    # -- timeouts --------------------------------------------------------------------------------------------

    def attach(self) -> None:
        self._fence.attach(self)
        self.window.is_closed = self._fence.is_up

    def detach(self) -> None:
        self._fence.detach(self)

    def on_timeout(self) -> bool:
        """Keep later sends from being stored. The producer calls this, possibly in another thread."""
        self.window.is_closed = True
        for call in self._attempts.running.copy():
            call.may_defer = False  # its send may be the one that has timed out, so its key must wait
        self._run.call_in_loop(self._hold_fence, None)
        return True

    def _hold_fence(self, _: None) -> None:
        self._holds_fence = self.window.is_closed = True
        self._loop.call_soon(self.review_fence)  # the producer has yet to fail the deliveries

    def review_fence(self) -> None:
        """Release the fence once no send can follow a failed one of the same key."""
        if self._holds_fence:
            self._run.collect()
            if not self.window.used and not self._run.has_overtaken_records():
                self._holds_fence = False
                self._fence.release(self)

    def on_lowered(self) -> None:
        self._run.call_in_loop(self._resume, None)

    def _resume(self, _: None) -> None:
        self.window.is_closed = self._holds_fence or self._fence.is_up  # another run may hold it
        self._run.poll_and_dispatch()
