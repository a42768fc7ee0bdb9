"""The rules of `consumer.run`: concurrent handlers, ordered by key or partition, with commits that skip no record.

One task polls while there is capacity, and each record gets a task of its own. The scheduler limits concurrency and
starts one record per key at a time. `item.State` names the states of a record, and `HungKeys` decides about hung
handlers. `UnconfirmedRecords` waits for the sends of first attempts, and a `Confirmation` makes the commits. `Runner`
works alone, but consumers use its subclasses in `passes.py` and `threads.py`, which are faster, and `batch_runner.py`.

An unfinished record blocks only its partition's commits. If the records behind a failed one reach the limit on
uncommitted records, `WaitingPartitions` parks that partition. `max_poll_interval_ms` is the time limit of each attempt.
The consumer loses its partitions only if the event loop is blocked for that long, so that it cannot enforce the limit.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple, NoReturn

from flyq.client.cluster.cluster import Cluster
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.membership.session import GroupSession
from flyq.client.group.run.confirmation import Confirmation, ConfirmationInputs
from flyq.client.group.run.hung_keys import HungKeys
from flyq.client.group.run.item import FINISHED, LEFT, QUEUED, RUNNING, SUSPENDED, UNCONFIRMED, WAITING, Item, State
from flyq.client.group.run.offset_order import OffsetOrderScheduler
from flyq.client.group.run.pauses import Pauses
from flyq.client.group.run.scheduler import KeyedScheduler, by_key, by_partition
from flyq.client.group.run.start_rule import StartRule
from flyq.client.group.run.unconfirmed import Source, UnconfirmedRecords
from flyq.client.group.run.waiting_partitions import WaitingPartitions
from flyq.client.handler_batches import HandlerBatch, last_of, records_of
from flyq.client.handlers.attempts import Abandoned
from flyq.client.handlers.call import Call
from flyq.client.handlers.failure import Failed, Failure
from flyq.client.handlers.outages import Outage
from flyq.client.handlers.output.sends import TrackedSends
from flyq.client.handlers.output.window import Window
from flyq.client.handlers.rate_limit import RateLimit
from flyq.client.handlers.run import DEAD_LETTER_RETRY_SECONDS, HandlerRun
from flyq.client.handlers.settings import RunSettings
from flyq.client.handlers.unconfirmed import Returned
from flyq.client.records import ConsumerRecord, OffsetAndMetadata
from flyq.host.clock import boot_time
from flyq.model.errors import CommitFailed, FlyqError, UsageError
from flyq.model.ids import TopicPartition

_RECHECK_SECONDS = 0.05
"""How often to check again whether a partition's records may be handled, such as after the session expired."""
_REVOCATION_CHECK_SECONDS = 1.0
_COMMIT_SECONDS = 3.0
"""The timeout of the final commit when the run ends."""
_MIN_OUTSTANDING = 1_000
_OUTSTANDING_PER_HANDLER = 16
"""Together they give the limit on uncommitted records, which lets handlers work ahead of a slow record."""

Outcome = Failure | BaseException | Call | None
"""What an attempt has returned or raised, or its call if it is unconfirmed."""


class RunnerInputs(NamedTuple):
    """What a consumer gives to every kind of `Runner`.

    Attributes:
        poll: Returns up to this many records, and only those of assigned partitions.
        handler: None if child processes call it.
    """

    cluster: Cluster
    session: GroupSession
    poll: Callable[[int], Awaitable[dict[AssignedPartition, list[ConsumerRecord]]]]
    handler: Callable[..., Any] | None
    settings: RunSettings
    new_confirmation: Callable[[ConfirmationInputs], Confirmation]


class Runner(HandlerRun):
    """Runs a handler over the records of a group's member."""

    def __init__(self, inputs: RunnerInputs, take_next: Callable[[Call], bool] | None = None) -> None:
        cluster, session, poll, handler, settings, new_confirmation = inputs
        if settings.ordering not in ("key", "partition"):
            raise UsageError(f"ordering must be 'key' or 'partition', not {settings.ordering!r}")
        super().__init__(cluster, session.group_id, handler, settings, session.gate, take_next)
        self._session = session
        self._poll = poll
        self._confirmation = new_confirmation(ConfirmationInputs(self, cluster, session, settings, self._dead_letters))
        self._order_key = by_key if settings.ordering == "key" and settings.batching is None else by_partition
        new_scheduler = KeyedScheduler if settings.rate is None else OffsetOrderScheduler
        self._scheduler: KeyedScheduler = new_scheduler(settings.slots)
        self._lock = threading.RLock()
        """Guards the scheduler, the backlog and `running_count` against handler threads, which never wait for it."""
        self._max_outstanding = max(_MIN_OUTSTANDING, _OUTSTANDING_PER_HANDLER * settings.concurrency)
        """The limit on records that were polled but are not yet committable. It bounds redelivery after a crash."""
        self._items: dict[State, dict[Item, None]] = {each: {} for each in (WAITING, RUNNING, SUSPENDED)}
        """The records in these states, in the order in which they entered it. Only `_enter` changes this."""
        self._running = self._items[RUNNING].keys()
        self._suspended = self._items[SUSPENDED].keys()
        self._capacity_freed = asyncio.Event()
        self._abandoned_keys: set[tuple[CommitTracker, Hashable]] = set()
        """Ordering keys that have a record which will not finish in this run. Their later records must not start."""
        self._hung_keys = HungKeys(self._scheduler, self._suspended)
        self._waiting_partitions = WaitingPartitions()
        self._waiting_partitions.least_limit = settings.concurrency
        self._pauses = Pauses()
        self._start_rule = StartRule(self._pauses, self._session.may_deliver)
        self._final_commit_seconds = min(_COMMIT_SECONDS, cluster.settings.close_timeout_ms / 1000)
        self._recheck_timer: asyncio.TimerHandle | None = None
        self._skipped: dict[AssignedPartition, int] = {}
        """The first offset whose output has failed, and which has no dead letter. It limits commits after a seek."""
        self._unconfirmed: UnconfirmedRecords | None = None
        if self.attempts.can_defer:
            self._unconfirmed = UnconfirmedRecords(self._unconfirmed_inputs(), self)

    # -- lifecycle -------------------------------------------------------------------------------------------

    def _begin_run(self) -> None:
        self._confirmation.begin()
        if self._unconfirmed is not None:
            self._unconfirmed.attach()
            self._session.assignments.commit_limits = self._commit_limits

    def _abort(self) -> None:
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        if self._unconfirmed is not None:
            self._unconfirmed.abandon()
        super()._abort()

    def _running_records(self) -> Iterable[ConsumerRecord]:
        unconfirmed = (record for returned in self._unconfirmed or () for record in returned.items)
        return [*(item.record for item in self._running), *unconfirmed]

    def _stop_without_committing(self, error: FlyqError) -> None:
        self._confirmation.stop_without_committing(error)

    def abandon(self, error: FlyqError) -> None:
        """End the run now, and count none of the records in flight as finished."""
        if not self._ended.is_set():
            self.set_error(error)
            for owned in self._session.assignments.by_key.values():
                owned.sync_with_tracker()
                owned.tracker = None
            self._abort()

    async def _wait_for_handlers(self, deadline: float) -> None:
        self._hasten_output()
        await super()._wait_for_handlers(deadline)

    async def _end_run(self) -> None:
        if self._unconfirmed is not None:
            self._unconfirmed.detach()
            self._skipped = self._commit_limits()
            for returned in self._unconfirmed.take_abandoned():
                returned.source.owned.running_count -= len(returned.items)
        for owned in self._waiting_partitions.parked:
            self._session.set_paused(owned, False)
        await self._confirmation.end(self._final_commit_seconds)
        await self._dead_letters.aclose()
        for owned in self._session.assignments.by_key.values():
            owned.sync_with_tracker()
            owned.tracker, owned.done = None, owned.done_within(self._skipped.get(owned))
        self._session.assignments.commit_limits = dict
        if self._session.rebalance is not None:
            self._session.rebalance.notify_changed()
        self._report_progress()

    # -- the application's pauses ----------------------------------------------------------------------------

    def pause(self, partitions: Iterable[AssignedPartition]) -> None:
        """Start no further attempt in partitions that the consumer has paused. Any thread may call this."""
        self.call_in_loop(self._pause_partitions, list(partitions))

    def resume(self, partitions: Iterable[AssignedPartition]) -> None:
        self.call_in_loop(self._resume_partitions, list(partitions))

    def parked_partitions(self) -> set[TopicPartition | None]:
        """Return the partitions that the run itself has paused. Any thread may call this."""
        return {owned.tp for owned in self._waiting_partitions.parked.copy() if not owned.is_removed}

    def paused_position(self, owned: AssignedPartition) -> int | None:
        """Return the offset that commits can reach during a pause, or None if no polled record waits for `resume`."""
        if owned not in self._pauses.partitions or (tracker := owned.tracker) is None:
            return None
        with self._lock:
            first = min(self._unstarted_offsets(owned), default=None)
        if first is None:
            return None
        # Not `first` itself, which may follow offsets without a record, such as those of transaction markers.
        done = owned.done if (offset := tracker.committable_before(first)) is None else OffsetAndMetadata(offset)
        return first if done is None else min(first, owned.skip_gap(done).offset)

    def _unstarted_offsets(self, owned: AssignedPartition) -> Iterable[int]:
        items = (*self._scheduler.queued(), *self._pauses.held(owned), *self._items[WAITING])
        return (item.record.offset for item in items if item.tracker is owned.tracker and not item.attempts)

    def _pause_partitions(self, partitions: list[AssignedPartition]) -> None:
        for owned in partitions:
            self._waiting_partitions.parked.discard(owned)  # only the application resumes it now
            self._pauses.pause(owned, by_handler=self.is_called_by_handler())
        self.poll_and_dispatch()

    def _resume_partitions(self, partitions: list[AssignedPartition]) -> None:
        for owned in self._waiting_partitions.parked.intersection(partitions):
            self._session.set_paused(owned, True)  # otherwise each `resume` would add records behind the failed one
        if self._pauses.partitions:
            for owned in partitions:
                self._pauses.resume(owned)
            self.poll_and_dispatch()

    def _must_wait_for_resume(self, item: Item) -> bool:
        return self._pauses.applies_to(item) and not (self._stopping.is_set() or item.owned.revoked)

    # -- unconfirmed records ---------------------------------------------------------------------------------

    def _has_room(self) -> bool:
        """Whether an attempt may start. If not, `poll_and_dispatch` is called once that may have changed."""
        if self._unconfirmed is None or self._unconfirmed.has_room():
            return True
        self._unconfirmed.hasten()
        return False

    def _slow_window(self) -> Window | None:
        """Return the window if the output limits the rate of the run."""
        window = None if self._unconfirmed is None else self._unconfirmed.window
        return window if window is not None and window.is_slow and window.used else None

    def _hasten_output(self) -> None:
        if self._unconfirmed is not None and self.is_giving_up_partitions:
            self._unconfirmed.hasten()

    @property
    def is_giving_up_partitions(self) -> bool:
        return self.is_stopping or any(owned.revoked for owned in self._session.assignments.by_key.values())

    def finish(self, source: Source, records: list[ConsumerRecord]) -> None:
        """Let commits pass records that are neither in the scheduler nor in a task."""
        source.tracker.finished_all(sorted(records, key=attrgetter("offset")))
        with self._lock:
            source.owned.running_count -= len(records)
        self._on_finished(source.owned)

    def give_up(self, source: Source, record: ConsumerRecord, failure: Failure) -> None:
        """Write the dead letter of a record whose output has failed, or stop."""
        owned, tracker = source
        item = Item(owned, tracker, record, attempts=1, has_returned=True)
        if owned.is_removed or (item.is_stale and owned.done is not None and owned.done.offset <= record.offset):
            with self._lock:  # the record is read again, by the next owner or after the seek
                owned.running_count -= 1
            self._on_finished(owned)
        elif failure.affects_every_record or self._settings.dead_letter_topic is None:
            self._fail(item, Failed(failure))  # at once, so that the fence stays up
            self._conclude(item, LEFT)
        else:
            self._enter(item, WAITING)
            self._spawn(self._handle(item, [failure]))

    def _awaiting_letters(self) -> list[Item]:
        return [item for item in self._started() if item.has_returned]

    def _commit_limits(self) -> dict[AssignedPartition, int]:
        """Return each partition's first record from before a seek whose output is not stored."""
        self.collect()
        unstored = [(item.owned, item.record.offset) for item in self._awaiting_letters() if item.is_stale]
        for returned in self._unconfirmed or ():
            owned, tracker = returned.source
            if tracker is not owned.tracker and returned.items:
                unstored.append((owned, min(record.offset for record in returned.items)))
        limits = self._skipped.copy()
        for owned, offset in unstored:
            limits[owned] = min(offset, limits.get(owned, offset))
        return limits

    def _started(self) -> list[Item]:
        return [item for items in self._items.values() for item in items]

    async def before_commit(self, offsets: Mapping[AssignedPartition, OffsetAndMetadata]) -> None:
        """Let an explicit commit cover the handlers that have returned. Raises if `offsets` would skip their output."""
        self.collect()
        if self._unconfirmed is None:
            return
        await self._unconfirmed.wait()
        letters = self._awaiting_letters()
        while any(item.state in self._items and item.letter_error is None for item in letters):  # noqa: ASYNC110
            await asyncio.sleep(_RECHECK_SECONDS)
        if offsets and self._aborting:
            raise CommitFailed("the run has ended before the output of its handlers was stored")
        unstored = [*self._commit_limits().items()]
        unstored += [(item.owned, item.record.offset) for item in self._awaiting_letters()]
        for owned, offset in sorted(unstored, key=itemgetter(1)):
            if owned in offsets and offset < offsets[owned].offset:
                raise CommitFailed(f"{owned.tp} offset {offset} cannot be committed, because its output is not stored")

    # -- hooks for passes, threads and batches ---------------------------------------------------------------

    def _schedule(self, owned: AssignedPartition, tracker: CommitTracker, records: list[ConsumerRecord]) -> None:
        for record in records:
            self._scheduler.add(self._order_key(record), Item(owned, tracker, record))

    def has_backlog(self) -> bool:
        """Whether `_schedule` keeps records outside the scheduler."""
        return False

    def _backlog_size(self) -> int:
        return 0

    def collect(self) -> None:
        """Record the progress of records that did not start in `_start_queued`."""

    def _after_success(self, order_key: Hashable, item: Item) -> None:
        """Note that the item is about to free its key."""

    # -- hung handlers and waiting partitions ----------------------------------------------------------------

    def _check(self, now: float) -> None:
        self.collect()
        for call in self.attempts.running:  # the time limit is enforced, so these need not end the membership
            if call.item in self._running:
                call.item.running_since = self._session.now()
                self._enter(call.item, RUNNING)
        self._report_progress()
        for order_key in self._hung_keys.take_returned(self.attempts.is_hung):
            with self._lock:
                self._scheduler.done(order_key)
            self.poll_and_dispatch()
        self._hasten_output()
        if self._pauses.partitions:
            self._dispatch()  # a paused partition may have been revoked or lost
        if self._waiting_partitions:
            self._release_slots(self._suspended)
            self._unpark_recovered()
            self._park_waiting()
            if self._is_full_of_outages():
                self._give_up_idle_revoked()
        self.stall = self._stall()
        super()._check(now)

    def _unpark_recovered(self) -> None:
        for owned in self._waiting_partitions.take_recovered():
            self._session.set_paused(owned, False)

    def _park_waiting(self) -> None:
        """Make room for other partitions, if a handler is idle only because no more records may be polled."""
        limit = self._waiting_partitions.limit(self._max_outstanding)
        if self._outstanding() < limit or not self._scheduler.has_room:
            return
        for owned in self._waiting_partitions.choose_to_park(limit):
            if self._session.set_paused(owned, True):
                self._waiting_partitions.parked.add(owned)
        self._capacity_freed.set()

    def _is_full_of_outages(self) -> bool:
        """Whether no further record can start until an outage ends."""
        holders = [*self._items[WAITING], *self._running]
        return bool(holders) and not self._scheduler.has_room and all(item.outage for item in holders)

    def outage_waiting_count(self) -> int:
        with self._lock:
            items = [*self._started(), *self._scheduler.queued()]
        retried = sum(len(records_of(item.record)) for item in items if item.outage is not None)
        return retried + super().outage_waiting_count()

    def _stall(self) -> str | None:
        """Return why no partition can be polled until an operator acts, or None."""
        errors = {item.owned: error for item in self._suspended if (error := item.letter_error) and not error.retriable}
        if not errors:
            return None
        parked = errors.keys() & self._waiting_partitions.parked
        if 0 < len(parked) == len(self._session.assignments.by_key) or self._confirmation.is_full_of_early_output():
            return f"every partition waits for a dead letter: {next(iter(errors.values())).message}"
        return None

    def _continue_without(self, call: Call, failure: Failure) -> None:
        call.item.successor = self._spawn(self._handle(call.item, [failure]))

    def _is_blocked(self, lacks_threads: bool) -> bool:
        if lacks_threads:
            return len(self._hung_keys.records) == len(self.attempts.hung)  # each hung record has its outcome
        return self._hung_keys.needs_restart(self._settings.slots, self.attempts.starved)

    def _release(self, item: Item, state: State) -> None:
        """Enter a state in which the record keeps its key, but does not count towards `concurrency`."""
        self._enter(item, state)
        self._report_progress()
        self._release_slots([item])

    def _release_slots(self, suspended: Iterable[Item]) -> None:
        with self._lock:
            for item in suspended:
                if not item.has_returned and not self.attempts.is_hung(item.record):
                    self._scheduler.release_slot(self._order_key(item.record))
        self.poll_and_dispatch()

    async def _wait_unless_revoked(self, item: Item, seconds: float) -> None:
        """Raises `_Stopped` if the partition is revoked, so that its next owner need not wait."""
        deadline = boot_time() + seconds
        while (remaining := deadline - boot_time()) > 0:
            await self._sleep(min(remaining, _REVOCATION_CHECK_SECONDS))
            if item.owned.is_removed or (item.is_stale and not item.has_returned):
                raise _Stopped
            if item.owned.revoked:
                _leave_to_next_owner(item)

    async def _wait_unless_withheld(self, item: Item, seconds: float) -> None:
        """Raises `_Stopped` if a pause takes the partition, so that the record does not use up its attempts."""
        deadline = boot_time() + seconds
        while True:
            await self._sleep(min(deadline - boot_time(), _REVOCATION_CHECK_SECONDS))
            if self._is_withheld(item):
                _leave_to_next_owner(item)
            if boot_time() >= deadline:
                return

    def _is_withheld(self, item: Item) -> bool:
        """Whether the record's partition is being revoked while an operator has paused the group (O12)."""
        membership = self._session.membership
        return item.owned.revoked and membership is not None and membership.has_pauses

    # -- polling ---------------------------------------------------------------------------------------------

    async def _poll_loop(self) -> None:
        await self._dead_letters.check()
        while True:
            limit = self._max_outstanding
            if self._waiting_partitions.parked:
                limit = self._waiting_partitions.limit(limit)
            capacity = limit - self._outstanding()
            if (window := self._slow_window()) is not None:  # a stop may have to handle every waiting record
                with self._lock:
                    capacity = min(capacity, window.size - self._backlog_size() - self._scheduler.waiting)
            # While records wait for a handler, poll later instead of a few records at a time.
            has_enough = self.has_backlog() or (self._scheduler.waiting and not self._scheduler.has_room)
            if capacity <= (limit // 4 if has_enough else 0):
                self._capacity_freed.clear()
                await self._capacity_freed.wait()
                continue
            self._report_progress()
            for owned, records in (await self._poll(capacity)).items():
                self._add(owned, records)
            self._dispatch()

    def _outstanding(self) -> int:
        if not self._confirmation.check_room():
            return self._max_outstanding
        trackers = [owned.tracker for owned in self._session.assignments.by_key.values() if owned.tracker is not None]
        with self._lock:
            queued = self._backlog_size() + self._scheduler.waiting + self._scheduler.running_count
        unconfirmed = 0 if self._unconfirmed is None else self._unconfirmed.window.used  # they have their own limit
        paused = {owned for owned in self._waiting_partitions.parked if owned.state and owned.state.paused}
        waiting = sum(len(owned.tracker or ()) for owned in {*paused, *self._pauses.partitions} if not owned.is_removed)
        return max(queued, sum(map(len, trackers)) - unconfirmed) - waiting

    def _add(self, owned: AssignedPartition, records: list[ConsumerRecord]) -> None:
        owned.resolve_pending_reset()
        tracker = owned.tracker
        if tracker is None or tracker.last >= records[0].offset:  # first poll, or the position moved back
            owned.set_default_start(records[0].offset)
            tracker = owned.tracker = self._confirmation.new_tracker(owned)
            owned.highest_started = -1
        owned.has_uncommitted = True
        tracker.added(*[record.offset for record in records])
        with self._lock:
            self._schedule(owned, tracker, records)

    def on_capacity_freed(self) -> None:
        self._capacity_freed.set()

    def poll_and_dispatch(self) -> None:
        self._capacity_freed.set()
        self._dispatch()

    def _dispatch(self) -> None:
        if not self._aborting:
            self._start_queued()

    def _put_back(self, taken: list[tuple[Hashable, Item]]) -> None:
        for order_key, item in taken:
            self._scheduler.put_back(order_key, item)

    def _start_queued(self) -> bool:
        """Start the records that may run, and drop those of lost partitions (O3). Return whether any was deferred."""
        is_stopping = self._stopping.is_set()
        self._put_back(self._pauses.take_released(is_stopping=is_stopping))
        deferred: list[tuple[Hashable, Item]] = []
        limit = self._rate_limit
        while (found := self._take_queued()) is not None:
            order_key, item = found
            owned = item.owned
            if is_stopping or owned.revoked:
                is_left = not self._fills_gap(order_key, item)
                may_start = not is_left and self._session.may_finish(owned)
            else:
                may_start = self._start_rule.allows(owned, item.tracker, item.attempts > 0)
                is_left = not may_start and item.is_stale
            if may_start:
                if limit is not None:
                    limit.started(boot_time())
                owned.running_count += 1
                if (offset := last_of(item.record).offset) > owned.highest_started:
                    owned.highest_started = offset
                self._enter(item, WAITING)
                self._spawn(self._handle(item))
            elif is_left:
                self._enter(item, LEFT)
                self._scheduler.done(order_key)
                self._capacity_freed.set()
            elif self._must_wait_for_resume(item):
                self._scheduler.release_slot(order_key)
                self._pauses.hold(order_key, item)
            else:
                deferred.append(found)
        self._put_back(deferred)
        if deferred:
            self._dispatch_later(_RECHECK_SECONDS)
        return bool(deferred)

    def _fills_gap(self, order_key: Hashable, item: Item) -> bool:
        """During a stop or revocation, a record still runs if a later one has started, so that a commit covers both."""
        if item.is_stale or (item.tracker, order_key) in self._abandoned_keys:
            return False
        return item.record.offset <= item.owned.highest_started

    def _take_queued(self) -> tuple[Hashable, Item] | None:
        if self._rate_limit is not None and not self._check_rate_limit(self._rate_limit):
            return None
        return self._scheduler.take() if self._scheduler.waiting and self._has_room() else None

    def _check_rate_limit(self, limit: RateLimit) -> bool:
        """Return whether an attempt may start now. If not, the records wait in the scheduler, and delay nothing."""
        if not (delay := limit.delay(boot_time())):
            return True
        self._give_up_idle_revoked()
        if self._scheduler.waiting:
            self._dispatch_later(min(delay, _RECHECK_SECONDS))
        return False

    def _give_up_idle_revoked(self) -> None:
        """Leave the unstarted records of revoked partitions to the next owner, even if later ones have finished."""
        for owned in self._session.assignments.by_key.values():
            if owned.revoked and not owned.running_count and not owned.is_drained:
                owned.highest_started = -1
                if self._session.rebalance is not None:
                    self._session.rebalance.notify_changed()

    def _dispatch_later(self, seconds: float) -> None:
        if self._recheck_timer is None:
            self._recheck_timer = self._loop.call_later(seconds, self._dispatch_deferred)

    def _dispatch_deferred(self) -> None:
        self._recheck_timer = None
        self._dispatch()

    # -- one record ------------------------------------------------------------------------------------------

    def _enter(self, item: Item, state: State) -> None:
        items = self._items
        if item.state in items:
            del items[item.state][item]
        item.state = state
        if state in items:
            items[state][item] = None

    async def _handle(self, item: Item, made: list[Outcome] | None = None) -> None:
        """Make an attempt at a record, and act on its outcome.

        `made` has the outcome of an attempt that was already made. It is taken out of the list, which would otherwise
        form a reference cycle with its traceback.
        """
        state = LEFT
        task = asyncio.current_task(self._loop)
        try:
            state = await self._make_attempt(item, made, task)
        except Exception as error:
            self._fail(item, error)
        except BaseException as error:
            if not self._aborting and item.successor in (None, task):  # the record would otherwise go unreported
                self._fail(item, error)
            # Nothing awaits this task, so asyncio would log any other exception as never retrieved.
            if isinstance(error, asyncio.CancelledError | GeneratorExit | KeyboardInterrupt | SystemExit):
                raise
        finally:
            if item.successor in (None, task):
                self._conclude(item, state)

    def _conclude(self, item: Item, state: State) -> None:
        """End the record's task in one of the states `UNCONFIRMED`, `FINISHED`, `SPLIT`, `LEFT` and `QUEUED`."""
        with self._lock:
            self.collect()  # a thread's earlier records must be added first
            self._enter(item, state)
            self._record_outcome(item)
            if not item.has_returned:
                self._free_key(item)
        self._on_finished(item.owned)
        if self._running:
            self._dispatch_soon()
        else:  # no other attempt could share the dispatch, so it would only be later
            self._report_progress()
            self._dispatch()

    def _dispatch_due(self) -> None:
        self._report_progress()
        super()._dispatch_due()

    def _record_outcome(self, item: Item) -> None:
        if item.state is UNCONFIRMED:
            assert self._unconfirmed is not None and type(item.sends) is TrackedSends
            self._unconfirmed.add(Returned(Source(item.owned, item.tracker), [item.record], [item.sends]))
            return
        item.owned.running_count -= 1
        if item.state is FINISHED and type(item.record) is HandlerBatch:
            item.tracker.finished_all(item.record.records)
        elif item.state is FINISHED:
            item.tracker.finished(item.record.offset, item.record.leader_epoch)
        elif item.state is LEFT:
            self._leave(item)

    def _leave(self, item: Item) -> None:
        if not item.is_stale:
            self._abandoned_keys.add((item.tracker, self._order_key(item.record)))
        if item.has_returned:  # the application takes the record for handled, and may seek past it
            self._skipped[item.owned] = min(item.record.offset, self._skipped.get(item.owned, item.record.offset))

    def _free_key(self, item: Item) -> None:
        order_key = self._order_key(item.record)
        if item.state is QUEUED:
            self._scheduler.put_back(order_key, item.requeued())
            return
        if self.attempts.hung and self.attempts.is_hung(item.record):
            self._hung_keys.records[order_key] = item.record
            return
        if item.state is UNCONFIRMED or item.state is FINISHED:
            self._after_success(order_key, item)
        self._scheduler.done(order_key)

    def _on_finished(self, owned: AssignedPartition) -> None:
        if owned in self._waiting_partitions.parked and not self._waiting_partitions.is_waiting(owned):
            self._unpark_recovered()
        self._capacity_freed.set()
        if owned.revoked and self._session.rebalance is not None:
            self._session.rebalance.notify_changed()

    async def _wait_until_allowed(self, item: Item) -> None:
        if self.attempts.hung and not self._is_supervised:  # nothing would restart a run that gave up too early
            deadline = boot_time() + self._settings.time_limit.seconds
            while self.attempts.is_hung(item.record) and boot_time() < deadline and not item.is_stale:
                await self._sleep(_RECHECK_SECONDS)
        while not (item.is_stale or self._session.may_finish(item.owned)):
            await self._sleep(_RECHECK_SECONDS)  # the session has expired, but the partition is not yet marked as lost

    def _enter_running(self, item: Item) -> None:
        self.collect()  # its record started earlier, so it must enter `RUNNING` first
        item.running_since = self._session.now()
        self._enter(item, RUNNING)
        if len(self._running) == 1:  # otherwise an older record is reported
            self._report_progress()

    async def _make_attempt(self, item: Item, made: list[Any] | None, task: asyncio.Task[Any] | None) -> State:
        """Return the final state, `QUEUED` to schedule the record again, or `WAITING` if a successor retries it."""
        paused_record = None
        if made and isinstance(made[0], BaseException):
            raise made.pop()
        if made:
            failure: Failure | Call | None = made.pop()
        else:
            if self.attempts.hung or not self._session.may_finish(item.owned):
                await self._wait_until_allowed(item)
            if item.is_stale or self._aborting:
                raise _Stopped
            self._enter_running(item)
            if self._pauses.applies_to(item):
                if self._must_wait_for_resume(item):
                    return QUEUED
                paused_record = item.record  # it runs so that the last commit can cover later records
            item.attempts += 1
            limit = self._settings.retry.attempts
            call = Call(item.record, min(item.attempts - item.uncounted, limit), limit, item, task)
            call.may_defer = self._unconfirmed is not None and item.attempts == 1
            failure = await self._confirmation.attempt_for(item.tracker)(call, None)
            failure = call if call.is_unconfirmed else failure
        if isinstance(failure, Call):
            item.sends = failure.sends
            return UNCONFIRMED
        if failure is None:
            return FINISHED
        if item.owned.is_removed or self._aborting:
            raise _Stopped  # the partition's next owner gets the record
        if item.record is paused_record or self._is_withheld(item):  # a thread may have continued with another record
            _leave_to_next_owner(item)  # the cause of the pause may have failed it
        self._waiting_partitions.on_failure(item)
        outage_delay = self._outage_delay(item, failure)
        delay = outage_delay or self._retry_delay(item.record, item.attempt_number, failure)
        if delay is None:
            return await self._after_last_attempt(item, failure)
        is_requested = failure.delay is not None
        del failure  # frees the handler's frames during the wait
        return await self._wait_for_retry(item, delay, is_requested=is_requested, is_outage=outage_delay is not None)

    async def _wait_for_retry(self, item: Item, delay: float, *, is_requested: bool, is_outage: bool) -> State:
        """Wait for the next attempt, and return as `_make_attempt`. `is_requested` means a delay of `RetryAfter`."""
        if is_requested:
            self._release(item, SUSPENDED)
            await self._wait_unless_revoked(item, delay)
            return QUEUED
        # The backoff keeps its slot, so that an outage of the handler's database fails few records.
        self._enter(item, WAITING)
        self._report_progress()
        if is_outage:  # it may never end, so a rebalance must not wait for it
            await self._wait_unless_revoked(item, delay)
        else:
            await self._wait_unless_withheld(item, delay)
        if self._rate_limit is not None or not self._has_room():  # only the scheduler applies these limits
            return QUEUED
        item.successor = self._spawn(self._handle(item))  # without this attempt's context variables
        return WAITING

    def _outage_delay(self, item: Item, failure: Failure) -> float | None:
        """Report an attempt that an outage has failed and return the seconds until it is repeated, or return None."""
        ends_in_dead_letter = not failure.is_retriable and self._settings.dead_letter_topic is not None
        if not failure.is_declared_outage and not (failure.is_decoder_outage and ends_in_dead_letter):
            item.outage = None
            return None
        now = boot_time()
        outage = item.outage = item.outage or Outage(now + self._settings.retry._outage_seconds)
        outage.failures += 1
        step = outage.failures if failure.is_declared_outage else item.attempt_number
        if (delay := outage.schedule(self._pause_after(step, failure), now)) is None:
            return None
        self._report_outage(item.record, item.attempt_number, failure, outage.deadline - now)
        if failure.is_declared_outage:
            item.uncounted += 1
        return delay

    async def _after_last_attempt(self, item: Item, failure: Failure) -> State:
        """Write the record's dead letter."""
        if self._is_supervised and self._settings.dead_letter_topic is not None:
            self._release(item, SUSPENDED)
        while True:
            try:
                with self._spans.after_failure(item.record):
                    await self._confirmation.send_dead_letter(item.tracker, item.record, item.attempt_number, failure)
                return FINISHED
            except FlyqError as error:
                self._keep_or_raise(item.record, failure, error)
                item.letter_error = error
            await self._wait_unless_revoked(item, DEAD_LETTER_RETRY_SECONDS)

    async def _sleep(self, seconds: float) -> None:
        """Wait between two attempts. Raises `_Stopped` as soon as the run is stopping."""
        try:
            async with asyncio.timeout(seconds):
                await self._stopping.wait()
        except TimeoutError:
            return
        raise _Stopped

    def _fail(self, item: Item, error: BaseException) -> None:
        if not isinstance(error, _Stopped | Abandoned):
            self._stop_with_failure(item.record, error, "the record is not committed")

    def _report_progress(self) -> None:
        """Report the start time of the oldest running handler, for `max_poll_interval_ms` (O3)."""
        self.collect()
        membership = self._session.membership
        if membership is None:
            return
        oldest = next(iter(self._running), None)
        if oldest is None:
            membership.mark_waiting()
        else:
            membership.mark_busy(oldest.running_since)


def _leave_to_next_owner(item: Item) -> NoReturn:
    """Give up the record, and with it the later ones that have finished, so that a revocation does not wait."""
    item.owned.highest_started = min(item.owned.highest_started, item.record.offset - 1)
    raise _Stopped


class _Stopped(Exception):
    """The record gets no further attempt, because the run is stopping or the record is stale."""
