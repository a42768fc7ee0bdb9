"""Implements `consumer.run(batch_size=...)`: joins polled records into batches, and splits the batches that fail.

Everything else is done by the rules of `Runner`, for which a `HandlerBatch` is one record whose key is its partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from copy import copy
from itertools import chain
from operator import attrgetter, itemgetter

from flyq.client.events import log
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.run.item import SPLIT, Item, State
from flyq.client.group.run.runner import Runner, RunnerInputs
from flyq.client.handler_batches import HandlerBatch, batch_of, records_of, split
from flyq.client.handlers.call import Call, name_of
from flyq.client.handlers.failure import Failure
from flyq.client.records import ConsumerRecord
from flyq.model.dead_letters import REPLAY_HEADER


class BatchRunner(Runner):
    """A `Runner` whose items are batches. Its settings have a `BatchDeserializer`."""

    def __init__(self, inputs: RunnerInputs) -> None:
        super().__init__(inputs)
        assert self._settings.batching is not None
        self._size, self._wait_seconds = self._settings.batching
        self._open: dict[AssignedPartition, Item] = {}
        """Each partition's last batch, while it is not full and has not started."""
        self._waiting: dict[Item, asyncio.TimerHandle] = {}
        """The open batches that wait for more records before they enter the scheduler."""
        self._least_outstanding = self._max_outstanding
        self._waiting_partitions.least_limit = max(self._size, self._settings.concurrency)
        self._update_max_outstanding()

    # -- joining ---------------------------------------------------------------------------------------------

    def _schedule(self, owned: AssignedPartition, tracker: CommitTracker, records: list[ConsumerRecord]) -> None:
        if _has_replay_header(records):
            records = self._without_replays(tracker, records)
        if (item := self._open.get(owned)) is not None and item.tracker is not tracker:
            self._close(item)  # it is stale, so the scheduler drops it
        start = 0
        while start < len(records):
            is_single = records[start].offset <= owned.unbatched_until
            start += self._add_to_batch(owned, tracker, records[start : start + self._size], is_single=is_single)
        self._update_max_outstanding()

    def _without_replays(self, tracker: CommitTracker, records: list[ConsumerRecord]) -> list[ConsumerRecord]:
        """Finish the dead letters that are replayed for other groups, and return the remaining records."""
        remaining = []
        for record in records:
            if self.attempts.is_for_other_groups(record):
                tracker.finished(record.offset, record.leader_epoch)
            else:
                remaining.append(record)
        return remaining

    def _add_to_batch(
        self, owned: AssignedPartition, tracker: CommitTracker, records: list[ConsumerRecord], *, is_single: bool
    ) -> int:
        """Add the first records to the partition's open batch or to a new one, and return their number."""
        item = self._open.get(owned)
        joined = [] if item is None else records_of(item.record)
        added = records[: 1 if is_single else self._size - len(joined)]
        joined += added
        is_full = is_single or len(joined) == self._size
        if item is not None:
            item.record = batch_of(joined)
        else:
            item = self._open[owned] = Item(owned, tracker, batch_of(joined))
            if is_full or not self._wait_seconds:
                self._scheduler.add(self._order_key(item.record), item)
            else:
                self._waiting[item] = self._loop.call_later(self._wait_seconds, self._on_waited, item)
        if is_full:
            self._close(item)
        return len(added)

    def _close(self, item: Item) -> None:
        del self._open[item.owned]
        self._end_wait(item)

    def _end_wait(self, item: Item) -> None:
        if (timer := self._waiting.pop(item, None)) is not None:
            timer.cancel()
            self._scheduler.add(self._order_key(item.record), item)

    def _on_waited(self, item: Item) -> None:
        self._end_wait(item)
        self._dispatch()

    def _update_max_outstanding(self) -> None:
        """Allow two batches for each handler that can run, and one for each partition that waits for records."""
        handlers = max(1, min(self._settings.slots, len(self._session.assignments.by_key)))
        self._max_outstanding = max(self._least_outstanding, 2 * handlers * self._size)
        self._max_outstanding += len(self._waiting) * self._size

    # -- extensions of `Runner` ------------------------------------------------------------------------------

    def _enter(self, item: Item, state: State) -> None:
        if self._open.get(item.owned) is item:
            self._close(item)
        super()._enter(item, state)

    def _unstarted_offsets(self, owned: AssignedPartition) -> Iterable[int]:
        yield from super()._unstarted_offsets(owned)
        yield from (item.record.offset for item in self._waiting if item.tracker is owned.tracker)

    async def _end_run(self) -> None:
        for timer in self._waiting.values():
            timer.cancel()
        await super()._end_run()

    # -- splitting -------------------------------------------------------------------------------------------

    def _continue_without(self, call: Call, failure: Failure) -> None:
        if type(batch := call.record) is HandlerBatch and not call.item.is_stale:
            # The process may end before the batch is split, and the next one would be just as slow.
            call.item.owned.mark_hung(batch.records[-1].offset)
            size_option = "--batch-size" if self._is_supervised else "batch_size"
            advice = f"if it is only slow, lower {size_option} or raise {self._settings.time_limit.setting}"
            log.warning("the list of %s has not returned in time; %s", name_of(batch), advice)
        super()._continue_without(call, failure)

    def _retry_delay(self, record: ConsumerRecord, attempt: int, failure: Failure) -> float | None:
        if type(record) is HandlerBatch and (failure.is_refusal or failure.is_too_slow) and failure.delay is None:
            failure = failure._replace(is_retriable=False)  # another attempt would only repeat its valid part
        return super()._retry_delay(record, attempt, failure)

    async def _after_last_attempt(self, item: Item, failure: Failure) -> State:
        if type(batch := item.record) is not HandlerBatch:
            return await super()._after_last_attempt(item, failure)
        if failure.undecodable_index is None:
            self._report_retry(batch, item.attempt_number, failure, "; its records are now handled one at a time")
        # If the batch has used up `max_outage`, its records must not each wait for as long again.
        parts = [
            Item(item.owned, item.tracker, part, outage=copy(item.outage))
            for part in split(batch, failure.undecodable_index)
        ]
        self._scheduler.add_next(self._order_key(batch), parts)
        if not item.is_stale:
            item.owned.highest_started = batch.offset - 1  # a stop or a revocation need not wait for the parts
        return SPLIT


def _has_replay_header(records: list[ConsumerRecord]) -> bool:
    """Makes no Python call for each record, which would cost more than the rest of a batch's work."""
    return REPLAY_HEADER in map(itemgetter(0), chain.from_iterable(map(attrgetter("headers"), records)))
