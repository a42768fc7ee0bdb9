"""Keeps a group from committing, and a queue from accepting, past an unread failure of the process's producers.

Any send may be the output of any record that was read before it, so the gate considers all of them. Transactional and
best-effort producers are not registered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

from flyq.client.callback_thread import wait_for_callbacks
from flyq.client.producer.failures.registry import OpenProducer, process_producers
from flyq.client.producer.failures.unread import Failure, delivery_failed, raise_failures
from flyq.host.clock import boot_time
from flyq.model.errors import DeliveryFailed, DeliveryTimeout, FlyqError

_READ_SECONDS = 10.0
"""How long a commit waits for a failure to be read, while that is still possible."""
_CLOSING_READ_SECONDS = 1.0
_BLOCKED_SECONDS = 10.0
"""How long a commit waits for a producer's event loop to respond. The commit's own caller may be blocking it."""
_RECHECK_SECONDS = 0.01
_LOOP_CHECK_SECONDS = 0.1
_REMEDY = (
    "; to handle a failure yourself, read it from the record's Delivery, and for best effort, create the producer with "
    "raise_errors=False"
)
NOT_COMMITTED = "; the records since the last commit are not committed, and will be delivered again" + _REMEDY
NOT_ACCEPTED = "; the jobs that finished meanwhile are not accepted, and will be delivered again" + _REMEDY
NOT_FINISHED = "; the records in progress are not finished, and will be delivered again" + _REMEDY
_NOT_RESUMED = "progress is not stored, because a producer has raised DeliveryFailed, and reading has not continued"
_BLOCKED = (
    "progress is not stored, because an asyncio producer of this process has undelivered records, and its event loop "
    "is blocked or stopped; flush that producer first, and do not call flyq.sync in a coroutine"
)


class OutputGate:
    """Decides whether one consumer or worker may store its progress. Earlier failures cannot concern its records.

    Attributes:
        on_refusal: Called when `check` has found an unread failure.
        reader: Returns the task or thread whose loop reads the records, or None.
        refused: The failures that the latest `check` has found.
        has_raised: Whether `raise_if_refused` has raised.
        is_closing: Whether the reader is closing, which leaves little time for a failure to be read.
    """

    def __init__(self, consequence: str) -> None:
        self._producers = process_producers()
        self._consequence = consequence
        self.failures = self._producers.new_log()
        self.on_refusal: Callable[[], None] = lambda: None
        self.reader: Callable[[], object] = lambda: None
        self._read_count = self._producers.read_count
        self.has_raised = False
        self.is_closing = False
        self.refused: list[Failure] = []

    @property
    def needs_check(self) -> bool:
        """Whether `check` could wait or refuse. Thread-safe, because a producer fails its records before it leaves."""
        return bool(self._producers.open or self.failures.unread())

    async def check(self) -> FlyqError | None:
        """Wait for the sends made so far, but not for later ones. Return an error if progress must not be stored."""
        if not await self._flush_producers():
            return DeliveryTimeout(_BLOCKED)
        failures = self.failures.unread()
        while failures and self._may_be_read_in_time(failures[0]):
            await asyncio.sleep(_RECHECK_SECONDS)
            failures = [failure for failure in failures if failure.unread]
        if failures:
            await wait_for_callbacks(lambda: any(failure.unread for failure in failures))
            failures = [failure for failure in failures if failure.unread]
        self.refused = failures
        if not failures and not self._is_reader_interrupted():
            return None
        self.on_refusal()
        return delivery_failed(failures, self._consequence) if failures else DeliveryFailed(_NOT_RESUMED)

    def note_reader_continues(self) -> None:
        """Note that the application has caught the errors that have read failures so far."""
        self._read_count = self._producers.read_count

    def _is_reader_interrupted(self) -> bool:
        """Whether the reader has got such an error, which may be ending its loop."""
        return (reader := self.reader()) is not None and self._producers.has_read_since(reader, self._read_count)

    async def _flush_producers(self) -> bool:
        """Return whether every earlier send has its outcome."""
        producers = self._producers.open.copy().values()
        flushes = [_flush(producer) for producer in producers if not producer.is_idle()]
        outcomes = await asyncio.gather(*flushes) if len(flushes) > 1 else [await flush for flush in flushes]
        if outcomes:
            self._producers.remove_abandoned()
        return all(outcomes)

    def _may_be_read_in_time(self, failure: Failure) -> bool:
        seconds = min(_READ_SECONDS, _CLOSING_READ_SECONDS) if self.is_closing else _READ_SECONDS
        return failure.can_be_read and boot_time() < failure.failed_at + seconds

    @property
    def first_refused(self) -> Failure | None:
        """The first failure of the latest `check` that is still unread."""
        return next((failure for failure in self.refused if failure.unread), None) if self.refused else None

    def raise_if_refused(self) -> None:
        if self.refused and (failures := [failure for failure in self.refused if failure.unread]):
            self.has_raised = True
            raise_failures(failures, self._consequence)


async def _flush(producer: OpenProducer) -> bool:
    """Flush a producer of any event loop. Return False if that loop stops responding, but is not closed."""
    loop = producer.loop
    if loop is asyncio.get_running_loop():
        await producer.flush()
        return True
    while await _responds(loop):
        try:
            flushing = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(producer.flush(), loop))
        except RuntimeError:  # the loop has just closed
            break
        try:
            while not (await asyncio.wait([flushing], timeout=_LOOP_CHECK_SECONDS))[0]:
                if not await _responds(loop):
                    return loop.is_closed()
        finally:
            if not loop.is_closed():
                flushing.cancel()
        if not flushing.cancelled():  # `asyncio.run` cancels all tasks before it closes the loop
            flushing.result()
            return True
    return loop.is_closed()


async def _responds(loop: asyncio.AbstractEventLoop) -> bool:
    response: Future[None] = Future()
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(response.set_result, None)
    responded, deadline = asyncio.wrap_future(response), boot_time() + _BLOCKED_SECONDS
    while not responded.done() and not loop.is_closed() and boot_time() < deadline:
        await asyncio.wait([responded], timeout=_LOOP_CHECK_SECONDS)
    return responded.done()
