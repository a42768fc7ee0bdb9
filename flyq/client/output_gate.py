"""Keeps a group from committing, and a queue from accepting, past an unread failure of the client's producers.

Any send may be the output of any record that was read before it, so the gate considers all of them. Transactional and
best-effort producers are not registered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from flyq.client.callback_thread import wait_for_callbacks
from flyq.client.cluster.producer_registry import ProducerRegistry
from flyq.client.producer.failures import Failure, FailureLog, delivery_failed, raise_failures
from flyq.host.clock import boot_time
from flyq.model.errors import DeliveryFailed

_READ_SECONDS = 1.0
"""How long a commit waits for a failure to be read. A callback or another thread may be about to do so."""
_RECHECK_SECONDS = 0.01
_REMEDY = (
    "; to handle a failure yourself, read it from the record's Delivery, and for best effort, create the producer with "
    "raise_errors=False"
)
NOT_COMMITTED = "; the records since the last commit are not committed, and will be delivered again" + _REMEDY
NOT_ACCEPTED = "; the jobs that finished meanwhile are not accepted, and will be delivered again" + _REMEDY
NOT_FINISHED = "; the records in progress are not finished, and will be delivered again" + _REMEDY


class OutputGate:
    """Decides whether one consumer or worker may store its progress. Earlier failures cannot concern its records.

    Attributes:
        on_refusal: Called when `check` has found an unread failure.
        refused: The failures that the latest `check` has found.
        has_raised: Whether `raise_if_refused` has raised.
    """

    def __init__(self, producers: ProducerRegistry, consequence: str) -> None:
        self.failures = FailureLog()
        self.on_refusal: Callable[[], None] = lambda: None
        self.has_raised = False
        self._producers = producers
        self._consequence = consequence
        self.refused: list[Failure] = []
        producers.add_sink(self.failures)

    @property
    def needs_check(self) -> bool:
        """Whether `check` could wait or refuse. Thread-safe, because a producer fails its records before it leaves."""
        return bool(self._producers.watched_flushes() or self.failures.unread())

    async def check(self) -> DeliveryFailed | None:
        """Wait for the sends made so far, but not for later ones. Return an error if a failure is unread."""
        if len(flushes := self._producers.watched_flushes()) == 1:
            await flushes[0]()
        elif flushes:
            await asyncio.gather(*(flush() for flush in flushes))
        failures = self.failures.unread()
        while failures and boot_time() < failures[0].failed_at + _READ_SECONDS:
            await asyncio.sleep(_RECHECK_SECONDS)
            failures = [failure for failure in failures if failure.unread]
        if failures:
            await wait_for_callbacks(lambda: any(failure.unread for failure in failures))
            failures = [failure for failure in failures if failure.unread]
        self.refused = failures
        if not failures:
            return None
        self.on_refusal()
        return delivery_failed(failures, self._consequence)

    @property
    def first_refused(self) -> Failure | None:
        """The first failure of the latest `check` that is still unread."""
        return next((failure for failure in self.refused if failure.unread), None) if self.refused else None

    def raise_if_refused(self) -> None:
        if self.refused and (failures := [failure for failure in self.refused if failure.unread]):
            self.has_raised = True
            raise_failures(failures, self._consequence)
