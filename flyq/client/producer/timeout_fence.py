"""Lets runs decide what a timeout of their producer does.

A run does not call a handler again, so by default its output outlasts an outage. With an explicit timeout, the run
stops. It starts a key's next record before the previous record's output is stored, so that later output must fail too.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from flyq.model.errors import DeliveryTimeout, DeliveryUnknown, FlyqError

WHOLE_TOPIC = -1
"""The partition of records that have none yet."""
AFTER_TIMEOUT = "after_timeout"
"""The detail that marks the error of a record that the fence has stopped."""


class FenceHolder(Protocol):
    """A hashable user of the producer. The producer's loop calls these methods, which must not send or block."""

    def on_timeout(self) -> bool:
        """Records are about to fail with a timeout. Return True to keep the fence up until `release` or `detach`."""

    def on_lowered(self) -> None:
        """Records are sent to every partition again."""


class TimeoutFence:
    """One producer's fenced partitions. Any thread may call the methods above "in the producer's loop".

    Attributes:
        fenced: The topic and partition of each timeout since the fence went up.
        runs: For each run, a function that gets the cause of an outage, and returns whether it awaits any output.
    """

    def __init__(self) -> None:
        self.fenced: set[tuple[str, int]] = set()
        self.runs: set[Callable[[str], bool]] = set()
        self._lock = threading.Lock()
        self._holders: dict[FenceHolder, bool] = {}  # with whether each keeps the fence up
        self._loop: asyncio.AbstractEventLoop | None = None
        self._fail_fenced: Callable[[], None] = lambda: None
        self._resume_sending: Callable[[], None] = lambda: None

    @property
    def is_up(self) -> bool:
        """Whether any partition is fenced. If so, the attached holders will get `on_lowered`."""
        return bool(self.fenced)

    def attach(self, holder: FenceHolder) -> None:
        with self._lock:
            self._holders.setdefault(holder, False)

    def detach(self, holder: FenceHolder) -> None:
        with self._lock:
            was_holding = self._holders.pop(holder, False)
        if was_holding:
            self.enforce_soon()

    def release(self, holder: FenceHolder) -> None:
        """Stop keeping the fence up. Call this once the holder's deliveries have completed.

        A record that still waits for metadata or for buffer space when the fence goes down is sent.
        """
        if self._set_holding(holder, False):
            self.enforce_soon()

    def _set_holding(self, holder: FenceHolder, is_holding: bool) -> bool | None:
        """Return the previous state, or None if the holder is not attached."""
        with self._lock:
            was_holding = self._holders.get(holder)
            if was_holding is not None:
                self._holders[holder] = is_holding
            return was_holding

    def enforce_soon(self) -> None:
        """Have the loop fail the fenced records, and remove the fence if it is no longer held.

        That never happens inside a call of the producer, so a sender that retries at once cannot block the loop.
        """
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._enforce)

    # -- in the producer's loop ---------------------------------------------------------------------------

    def bind(self, fail_fenced: Callable[[], None], resume_sending: Callable[[], None]) -> None:
        """Connect the fence to the producer's sender. Holders may have attached earlier."""
        self._loop = asyncio.get_running_loop()
        self._fail_fenced, self._resume_sending = fail_fenced, resume_sending

    def is_awaited(self, cause: str) -> bool:
        """Whether records must outlast an outage, because some may be the output of a handler."""
        answers = [awaits_output(cause) for awaits_output in self.runs.copy()]
        return any(answers)

    def covers(self, topic: str, partition: int) -> bool:
        return (topic, partition) in self.fenced or (topic, WHOLE_TOPIC) in self.fenced

    def before_failure(self, topic: str, partition: int, error: FlyqError) -> None:
        """Note that records are about to fail. After a timeout, fence their partition if a holder wants that."""
        if not self._holders or not is_timeout(error):
            return
        wishes = [self._ask(holder) for holder in self._attached()]
        if any(wishes):
            self.fenced.add((topic, partition))
            self.enforce_soon()

    def _ask(self, holder: FenceHolder) -> bool:
        # Set first, because the holder's thread may call `release` before `on_timeout` has returned here.
        was_holding = self._set_holding(holder, True)
        if was_holding is None:
            return False
        wants_fence = holder.on_timeout()
        if not wants_fence and not was_holding:
            self._set_holding(holder, False)
        return wants_fence

    def _attached(self) -> list[FenceHolder]:
        with self._lock:
            return list(self._holders)

    def _enforce(self) -> None:
        if not self.fenced:
            return
        # Read first: a delivery callback may send again and then release, and that record must fail too.
        with self._lock:
            is_held = any(self._holders.values())
        self._fail_fenced()
        if not is_held:
            self.fenced.clear()
            self._resume_sending()
            for holder in self._attached():
                holder.on_lowered()


def is_timeout(error: FlyqError) -> bool:
    """Whether nothing has refused the records: time ran out, or an interrupted attempt could not be repeated."""
    is_transient = error.retriable or isinstance(error, DeliveryTimeout | DeliveryUnknown)
    return is_transient and AFTER_TIMEOUT not in error.details


def fenced_error(topic: str, partition: int, *, attempts: int = 0, is_unknown: bool = False) -> DeliveryTimeout:
    """Return the error of records that the fence has stopped."""
    destination, kind = (topic, "topic") if partition == WHOLE_TOPIC else (f"{topic}-{partition}", "partition")
    outcome = "the outcome is unknown: they may have been written" if is_unknown else "they were not written"
    return DeliveryTimeout(
        f"records for {destination} failed to keep their order, because an earlier record of this {kind} timed out; "
        f"{outcome}",
        {"outcome": "unknown" if is_unknown else "not written", "attempts": attempts, AFTER_TIMEOUT: True},
    )
