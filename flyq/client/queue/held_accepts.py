"""Holds a worker's accepts until the sends that preceded them are stored. Their jobs stay locked meanwhile."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial

from flyq.client.output_gate import OutputGate
from flyq.client.queue.locked_jobs import LockedJob, Outcome
from flyq.client.queue.shared_jobs import SharedJobs
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import FlyqError
from flyq.model.messages.share import ACCEPT

_RECHECK_SECONDS = 0.05


class HeldAccepts:
    """The heartbeat thread adds and takes outcomes, and a task in the application's event loop decides about them.

    `post` calls a function in that loop, and `wake_driver` makes the heartbeat thread call `exchange`.
    """

    def __init__(
        self,
        gate: OutputGate,
        jobs: SharedJobs,
        post: Callable[[Callable[[], None]], None],
        wake_driver: Callable[[], None],
    ) -> None:
        self._gate = gate
        self._jobs = jobs
        self._post = post
        self._wake_driver = wake_driver
        self._lock = threading.Lock()
        self._held: list[Outcome] = []
        self._decided: list[Outcome] = []
        self._task: asyncio.Task[None] | None = None

    # -- for the heartbeat thread ----------------------------------------------------------------------------

    def exchange(self, outcomes: list[Outcome]) -> list[Outcome]:
        """Take new outcomes, and return those that may be sent now."""
        with self._lock:
            decided, self._decided = self._decided, []
            if outcomes and self._gate.needs_check:
                self._held += [outcome for outcome in outcomes if outcome.action == ACCEPT]
                outcomes = [outcome for outcome in outcomes if outcome.action != ACCEPT]
                self._post(self._start)
        return decided + outcomes if decided else outcomes

    def renewable(self) -> list[LockedJob]:
        with self._lock:
            return [outcome.job for outcome in self._held if not outcome.job.is_lost]

    # -- for the application's event loop --------------------------------------------------------------------

    def _start(self) -> None:
        if self._held and (self._task is None or self._task.done()):
            self._task = start_loop("flyq-queue-output", self._decide_loop, on_failure=self.give_up)

    async def _decide_loop(self) -> None:
        while count := len(self._held):
            error = await self._gate.check()
            if error is None or self._gate.is_closing or self._held[0].on_settled is not None:
                self._decide(count, error)
            else:  # a running handler may still read the failure; otherwise the run ends
                await asyncio.sleep(_RECHECK_SECONDS)

    def give_up(self, error: FlyqError) -> int:
        """Return the held jobs to the queue instead of accepting them. Returns their number."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._decide(count := len(self._held), error)
        return count

    def _decide(self, count: int, error: FlyqError | None) -> None:
        with self._lock:
            outcomes, self._held = self._held[:count], self._held[count:]
            if error is not None:
                for outcome in outcomes:
                    self._jobs.withdraw_accept(outcome)
                    if outcome.on_settled is not None:
                        outcome.on_settled = partial(_report, outcome.on_settled, error)
            self._decided += outcomes
        self._wake_driver()


def _report(on_settled: Callable[[FlyqError | None], None], error: FlyqError, _: FlyqError | None) -> None:
    on_settled(error)
