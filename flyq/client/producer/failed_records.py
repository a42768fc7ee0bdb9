"""Counts a producer's failed records, and decides which of them a flush raises.

A flush raises the failures of its own origin, even if another flush has raised them. It may also be flushing for other
threads or tasks, so it raises those that no flush had raised when it began. Only concurrent handlers are known to be
independent.

A sender that is not part of a running handler, such as a shared pool's thread, may send for any handler. The next flush
of every handler that was running when such a record failed therefore raises, even if another flush has done so.

The event loop adds failures while any thread takes them. There is no lock, because a signal handler may flush.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from operator import attrgetter
from typing import NamedTuple
from weakref import WeakKeyDictionary, ref

from flyq.client.events import log
from flyq.client.producer.batch import Batch, copy_without_traceback
from flyq.client.producer.origins import HandlerScope, Origin, context_origin, current_owner
from flyq.host.clock import boot_time
from flyq.model.errors import DeliveryFailed, FlyqError

_MIN_HISTORIES_TO_MERGE = 100
_MAX_UNOWNED_FAILURES = 1_000
_UNOWNED_ADVICE = (
    "; the sender was outside the handlers, so it may have sent for this one (to fail only the right handler, send "
    "with the handler's producer argument, or else submit a pool's jobs with contextvars.copy_context().run)"
)
_sequence = count()
_by_position = attrgetter("records")


class Failures(NamedTuple):
    """Some failed records. `sequence` orders the first errors by time."""

    records: int
    sequence: int
    first_error: FlyqError


@dataclass(slots=True)
class _Position:
    """A point in a history: the number of records that had failed, and the next failure once there is one."""

    records: int = 0
    following: Failures | None = None


class _Caller(NamedTuple):
    """A call of `flush` or `close`. `is_owner` is false if its thread or task has only inherited the origin."""

    origin: Origin | None
    is_owner: bool
    is_closing: bool

    @classmethod
    def of(cls, owner: int, *, is_closing: bool) -> _Caller:
        origin = context_origin.get()
        return cls(origin, origin is not None and origin.owner == owner, is_closing)

    @property
    def handler(self) -> HandlerScope | None:
        return None if self.origin is None else self.origin.handler


class _History:
    """The failures of one origin.

    Attributes:
        end: The position after the latest failure.
        raised: Up to here, some call has raised them.
        raised_in_scope: Up to here, a call has raised them that has inherited the origin or shares its handler.
        raised_to_owner: Up to here, the origin's own thread or task has got them.
    """

    def __init__(self, origin: Origin | None) -> None:
        self.origin = None if origin is None else ref(origin)
        self.handler, self._record = (None, None) if origin is None else (origin.handler, origin.record)
        self.end = self.raised = self.raised_in_scope = self.raised_to_owner = _Position()

    def add(self, failures: Failures) -> None:
        self.end.following = failures
        self.end = _Position(self.end.records + failures.records)

    @property
    def has_ended(self) -> bool:
        """Whether the origin can neither fail nor flush again."""
        return self.origin is not None and self.origin() is None and (self.handler is None or self.handler() is None)

    def take(self, start: _Position, caller: _Caller) -> list[Failures]:
        """Return the failures that a call must raise. `start` is the value of `raised` when that call began."""
        end = self.end
        if caller.handler is not None and caller.handler is self.handler:
            start = min(start, self.advance_in_scope(end, caller), key=_by_position)
        elif caller.handler is not None and self.handler is not None and not caller.is_closing:
            if self._record is not None and self.handler() == self._record:  # that call is still running
                return []
            start = max(start, self.raised_in_scope, key=_by_position)
        self.raised = max(self.raised, end, key=_by_position)
        return _between(start, end)

    def advance_in_scope(self, end: _Position, caller: _Caller) -> _Position:
        """Note that a call in this origin's scope gets the failures up to `end`, and return where they start."""
        start, self.raised_in_scope = self.raised_in_scope, end
        if caller.is_owner and self.origin is not None and self.origin() is caller.origin:
            if not caller.is_closing:  # the end of a block must not repeat the error of `to_thread(producer.flush)`
                start = min(start, self.raised_to_owner, key=_by_position)
            self.raised_to_owner = end
        return start


class _SenderHistory(_History):
    """The failures of a thread or task outside a handler, which are also counted in the shared history.

    Only that sender reads this one, so the cost of a flush does not grow with the number of other senders.
    """

    def __init__(self, origin: Origin, shared: _History) -> None:
        super().__init__(origin)
        self._shared, self._end_in_shared = shared, 0

    def add(self, failures: Failures) -> None:
        """Call this before the shared history gets the same failures."""
        self.raised = self.raised_from_shared()
        self._end_in_shared = self._shared.end.records + failures.records
        super().add(failures)

    def raised_from_shared(self) -> _Position:
        end = self.end
        return end if self._shared.raised.records >= self._end_in_shared else self.raised


class _UnownedFailures:
    """The latest failures outside any running handler, each with its time, for the handlers that were running then."""

    def __init__(self) -> None:
        self._latest: deque[tuple[float, Failures]] = deque(maxlen=_MAX_UNOWNED_FAILURES)
        """A call that outlasts all of these still raises, but with too low a count."""
        self._taken: WeakKeyDictionary[HandlerScope, int] = WeakKeyDictionary()
        """For each handler, the `sequence` of the last failure that it has got."""

    def add(self, now: float, failures: Failures) -> None:
        self._latest.append((now, failures))

    def take(self, handler: HandlerScope) -> list[Failures]:
        """Return those since the handler's call began, or since its previous flush."""
        if not self._latest or self._latest[-1][0] < (started := handler.started):
            return []
        taken = self._taken.get(handler, -1)
        failures = [each for failed_at, each in self._latest.copy() if failed_at >= started and each.sequence > taken]
        if failures:
            self._taken[handler] = failures[-1].sequence
        return failures


class FailedRecords:
    """One producer's failures. Each origin in a running handler has a history, and all others share the one at None."""

    def __init__(self, raise_errors: bool) -> None:
        self._raise_errors = raise_errors
        self._histories: dict[ref[Origin] | None, _History] = {None: _History(None)}
        self._senders: WeakKeyDictionary[Origin, _SenderHistory] = WeakKeyDictionary()
        self._unowned = _UnownedFailures()
        self._flushes: dict[object, dict[_History, _Position]] = {}  # where each running flush starts to count
        self._raised_to_sender_at = 0  # the `_sequence` when a flush last raised to a handler, or a caller that sends
        self._merge_at = _MIN_HISTORIES_TO_MERGE
        if raise_errors:
            Origin.is_needed = True

    def add(self, records: int, error: FlyqError, origin: Origin | None) -> None:
        failures, history = Failures(records, next(_sequence), copy_without_traceback(error)), self._histories[None]
        origin = origin and (origin.caller or origin)
        if origin is not None and origin.handler is None:
            self._senders.setdefault(origin, _SenderHistory(origin, history)).add(failures)
        elif origin is not None:
            history = self._histories.setdefault(ref(origin), _History(origin))
            for starts in self._flushes.copy().values():
                starts.setdefault(history, history.raised)
        history.add(failures)
        if self._raise_errors and (history.handler is None or history.handler() is None):
            self._unowned.add(boot_time(), failures)
        if len(self._histories) > self._merge_at and not self._flushes:
            self._merge_ended()

    def add_batch(self, batch: Batch, error: FlyqError) -> None:
        for origin, records in Counter(batch.record_origins()).items():
            self.add(records, error, origin)
        batch.forget_origins()

    def _merge_ended(self) -> None:
        """Limit the memory of a program that sends from handlers, and never flushes."""
        ended = [history for history in self._histories.copy().values() if history.has_ended]
        for history in ended:
            for failures in _between(history.raised, history.end):
                self._histories[None].add(failures)
            self._histories.pop(history.origin, None)
        self._merge_at = _MIN_HISTORIES_TO_MERGE + 2 * len(self._histories)

    @contextmanager
    def raising(self, owner: int) -> Iterator[None]:
        """Enclose the wait of a flush that the thread or task `owner` has called, then raise any `DeliveryFailed`."""
        if not self._raise_errors:
            yield
            return
        token, caller = object(), _Caller.of(owner, is_closing=False)
        try:
            starts = self._flushes[token] = {}
            for history, position in self._raised_positions().items():
                starts.setdefault(history, position)
            raised = self._own_raised(caller)
            yield
            unowned = [] if caller.handler is None else self._unowned.take(caller.handler)
            failures = self._take_own(raised, caller) + self._take(self._raised_positions() | starts.copy(), caller)
            advice = "" if failures else _UNOWNED_ADVICE
            failures = failures or unowned  # their sum could count a record twice
        finally:
            self._flushes.pop(token, None)
        if failures and (caller.is_owner or caller.handler is not None):
            self._raised_to_sender_at = next(_sequence)
        raise_failures(failures, advice)

    def take_at_close(self) -> list[Failures]:
        """Closing repeats only failures that another sender may have taken for its own."""
        if not self._raise_errors:
            return []
        caller, starts = _Caller.of(current_owner(), is_closing=True), self._raised_positions()
        own = self._take_own(self._own_raised(caller), caller)
        return [each for each in own if each.sequence < self._raised_to_sender_at] + self._take(starts, caller)

    def _own_raised(self, caller: _Caller) -> _Position:
        history = None if caller.origin is None else self._senders.get(caller.origin)
        return _Position() if history is None else history.raised_from_shared()

    def _take_own(self, raised: _Position, caller: _Caller) -> list[Failures]:
        """Return the caller's failures that only others have got. The shared history has those after `raised`."""
        history = None if caller.origin is None else self._senders.get(caller.origin)
        return [] if history is None else _between(history.advance_in_scope(history.end, caller), raised)

    def _raised_positions(self) -> dict[_History, _Position]:
        return {history: history.raised for history in self._histories.copy().values()}

    def _take(self, starts: dict[_History, _Position], caller: _Caller) -> list[Failures]:
        failures = []
        for history, start in starts.items():
            failures += history.take(start, caller)
            if history.has_ended and history.raised is history.end:
                self._histories.pop(history.origin, None)
        return failures

    @property
    def unraised(self) -> list[Failures]:
        """The failures that no call has raised."""
        return [each for history, start in self._raised_positions().items() for each in _between(start, history.end)]

    def log_unraised(self) -> None:
        if unraised := self.unraised:
            log.error("a producer has closed, and %s", _describe(_total(unraised)))


def raise_failures(failures: Iterable[Failures], advice: str = "") -> None:
    """Raise one `DeliveryFailed` if there are any failures. Its message ends with `advice`."""
    if failures := list(failures):
        total = _total(failures)
        details = {"records": total.records, "error": type(total.first_error).__name__}
        raise DeliveryFailed(_describe(total) + advice, details) from copy_without_traceback(total.first_error)


def _between(start: _Position, end: _Position) -> list[Failures]:
    if start.following is None or start.records >= end.records:
        return []
    return [start.following._replace(records=end.records - start.records)]


def _total(failures: list[Failures]) -> Failures:
    return min(failures, key=attrgetter("sequence"))._replace(records=sum(each.records for each in failures))


def _describe(failures: Failures) -> str:
    subject, error = "1 record" if failures.records == 1 else f"{failures.records} records", failures.first_error
    return f"the delivery of {subject} failed; first cause: {type(error).__name__}: {error.message}"
