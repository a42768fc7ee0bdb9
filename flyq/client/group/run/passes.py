"""Makes `Runner` faster for handlers that do not suspend. It adds no rule.

Polled records enter a backlog, and a *pass* calls their handlers one after the other in a single task. Its calls for
one backlog entry are a *series*. A pass deals only with first attempts that succeed at once. If a handler suspends or
raises, the pass ends, and its task continues with that record by the rules of `Runner`. Records that must wait for an
earlier record with the same key go to the scheduler, and each gets its own task.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from operator import attrgetter

from flyq.client.event_loop import caller_yields_soon
from flyq.client.group.run.backlog import BacklogRunner, Polled
from flyq.client.group.run.call_lengths import SHORT_SECONDS
from flyq.client.group.run.item import RUNNING, Item
from flyq.client.group.run.pass_series import PassSeries
from flyq.client.group.run.runner import Outcome, RunnerInputs
from flyq.client.handlers.call import is_context_unchanged
from flyq.client.handlers.run import PASS_SECONDS
from flyq.client.records import ConsumerRecord
from flyq.host.clock import boot_time


@dataclass(slots=True)
class Pass:
    """The progress of a task that handles records from the backlog."""

    started_at: float
    deadline: float
    context: Context = field(default_factory=copy_context)
    """The context variables with which the task started."""
    finished_any: bool = False
    may_continue: bool = False
    """Whether the next backlog entry may follow the latest one."""
    series: PassSeries | None = None
    """The calls for the first backlog entry."""
    registered: Item | None = None
    """Set once the running record has been registered with the scheduler, because its handler suspended or raised."""
    outcome: Outcome = None


class PassRunner(BacklogRunner):
    """A `Runner` that calls handlers in passes."""

    def __init__(self, inputs: RunnerInputs) -> None:
        super().__init__(inputs)
        self._pass: Pass | None = None
        self._pass_scheduled = False
        self._previous_pass_was_useful = False
        self._context.run(caller_yields_soon.set, self._pass_ends_soon)

    # -- extensions of `Runner` ------------------------------------------------------------------------------

    def _running_records(self) -> Iterable[ConsumerRecord]:
        yield from super()._running_records()
        if self._pass is not None and (series := self._pass.series) is not None and series.running is not None:
            yield series.running.record

    def _dispatch(self) -> None:
        if self._aborting:
            return
        self.collect()
        # With slow output, keys in the scheduler would take all the room, and run far ahead of the backlog.
        if self._stopping.is_set() or (self._scheduler.waiting and self._slow_window() is not None):
            self._queue_backlog()
        if self._start_queued():
            self._queue_backlog()  # other partitions must not wait for the deferred records
        elif self._backlog and self._scheduler.has_room and not self._pass_scheduled and self._has_room():
            self._pass_scheduled = True
            self._spawn(self._run_pass())

    def _after_success(self, order_key: Hashable, item: Item) -> None:
        """Return the key's records to the backlog. Those of a key that is never idle would each get a task."""

        def is_new(waiting: Item) -> bool:
            return waiting.tracker is item.tracker and not waiting.attempts

        if not self._previous_pass_was_useful or self._session.now() - item.running_since >= SHORT_SECONDS:
            return  # the handler has probably suspended
        if self._slow_window() is None and (items := self._scheduler.take_waiting(order_key, is_new)):
            self._return_to_backlog(item, [each.record for each in items])

    def _return_to_backlog(self, item: Item, records: list[ConsumerRecord]) -> None:
        """Keep the order of offsets. A key that ran far ahead would leave a stop many gaps to fill."""
        index = next((index for index, each in enumerate(self._backlog) if each.tracker is item.tracker), None)
        if index is None:
            self._backlog.appendleft(Polled(item.owned, item.tracker, deque(records)))
        else:
            merged = sorted([*records, *self._backlog[index].records], key=attrgetter("offset"))
            self._backlog[index] = Polled(item.owned, item.tracker, deque(merged))

    # -- passes ----------------------------------------------------------------------------------------------

    async def _run_pass(self) -> None:
        self._loop.call_soon(self._after_pass)  # runs before a suspended handler can resume
        if not self._scheduler.has_room or self._stopping.is_set():
            return
        self._pass = current = Pass(self._session.now(), boot_time() + PASS_SECONDS)
        if not self._running and self._session.membership is not None:
            self._session.membership.mark_busy(current.started_at)
        try:
            while self._backlog and await self._call_handlers(current, self._backlog[0]):
                self._backlog.popleft()
        except BaseException as error:
            self.collect()
            if current.registered is None:
                raise
            current.outcome = error
        self.collect()
        if (item := current.registered) is not None:
            made = [current.outcome]
            current.outcome = None
            await self._handle(item, made)
        elif not is_context_unchanged(current.context):
            self._queue_backlog()  # the next handlers probably set context variables too, and so need a task each

    async def _call_handlers(self, current: Pass, polled: Polled) -> bool:
        """Handle the first backlog entry. Return whether the pass may continue with the next."""
        owned, tracker, _ = polled
        current.may_continue = False
        if not self._start_rule.allows(owned, tracker, False):
            self._queue_backlog()
            return False
        attempt, series = self._confirmation.attempt_for(tracker), self._begin_series(current, polled)
        while (call := series.new_call(self._settings.retry.attempts)) is not None:
            failure = await attempt(call, series)
            if failure is not None or current.registered is not None:
                current.outcome = call if call.is_unconfirmed else failure
                return False
            series.keep(call)
        current.finished_any |= series.has_finished_any
        current.may_continue = series.is_open
        series.close()
        return current.may_continue

    def _begin_series(self, current: Pass, polled: Polled) -> PassSeries:
        membership = self._session.membership
        series = PassSeries(polled, self._scheduler, self._order_key, membership, current.deadline, current.context)
        if self._unconfirmed is not None:
            series.defer_to(self._unconfirmed)
        current.series = series
        return series

    def _pass_ends_soon(self) -> bool:
        return self._pass is not None and boot_time() < self._pass.deadline + PASS_SECONDS

    def collect(self) -> None:
        """Register the record whose handler suspended or raised in the latest pass, if any."""
        current, self._pass = self._pass, None
        if current is None:
            return
        if current.series is not None:
            current.finished_any |= current.series.has_finished_any
        if current.series is not None and (call := current.series.close()) is not None:
            owned, tracker, _ = self._backlog[0]
            current.registered = call.item = Item(owned, tracker, call.record, 1)
            self._scheduler.occupy(self._order_key(call.record))
            current.registered.running_since = current.started_at
            self._enter(current.registered, RUNNING)
        # If the first handler suspended, later records probably need a task each too, so move them to the scheduler.
        # A single such pass may only have been preempted.
        is_useful = current.finished_any or current.may_continue
        if not (is_useful or self._previous_pass_was_useful):
            self._queue_backlog()
        self._previous_pass_was_useful = is_useful

    def _after_pass(self) -> None:
        self._pass_scheduled = False
        self._report_progress()
        self._capacity_freed.set()
        self._dispatch()
