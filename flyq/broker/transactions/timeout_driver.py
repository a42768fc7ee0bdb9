"""Periodically proposes transaction timeouts and the expiry of idle ids. The timer runs only while ids exist."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from flyq.broker.transactions.proposer import TransactionProposer
from flyq.broker.transactions.timeouts import EXPIRY_INTERVAL_SECONDS, TransactionTimeouts
from flyq.host.clock import Clock
from flyq.host.concurrency.tasks import reporting_failures
from flyq.metadata.commands.transaction_commands import OperationResult, TimeOutTransaction
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import Record
from flyq.metadata.image.transaction_image import TransactionState
from flyq.model.names import group_text

_log = logging.getLogger("flyq.broker")

TICK_SECONDS = 0.25
"""The interval of checks while a transaction is open. A timeout is proposed up to two ticks late."""


class TimeoutDriver:
    """Pass every metadata change to `changed`. `publish` gets a description of each timeout, for the dashboard."""

    def __init__(
        self,
        broker_id: int,
        image: MetadataImage,
        clock: Clock,
        proposer: TransactionProposer,
        publish: Callable[[str], None],
    ) -> None:
        self._image = image
        self._clock = clock
        self._proposer = proposer
        self._publish = publish
        self._timeouts = TransactionTimeouts(broker_id, image, clock.monotonic())
        self._timer: asyncio.TimerHandle | None = None
        self._is_ticking = False
        """Whether the timer runs every `TICK_SECONDS`, rather than at the longer interval for expiring idle ids."""
        self._stopped = False
        self._schedule()

    def changed(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        """Apply a metadata change."""
        self._image = after
        if self._is_ticking or after.transactions is before.transactions:
            return
        if self._timer is None or len(after.transactions.active):
            self._timeouts.observe(before)
            self._schedule()

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        transactions = self._image.transactions
        self._is_ticking = len(transactions.active) > 0
        if len(transactions.ids) and not self._stopped:
            delay = TICK_SECONDS if self._is_ticking else EXPIRY_INTERVAL_SECONDS
            self._timer = asyncio.get_running_loop().call_later(delay, self._tick)

    def _tick(self) -> None:
        self._schedule()
        with reporting_failures("flyq-transaction-timeouts"):
            for operation in self._timeouts.due(self._image, self._clock.monotonic(), self._clock.wall_ms()):
                state = self._image.transactions.get(operation.transactional_id)
                timed_out = state if isinstance(operation, TimeOutTransaction) else None
                self._proposer.submit(operation).add_done_callback(partial(self._report, timed_out))

    def _report(self, timed_out: TransactionState | None, future: asyncio.Future[OperationResult]) -> None:
        """Record a timeout that took effect. A failed operation is proposed again by a later tick."""
        if future.exception() is None and future.result().changed and timed_out is not None:
            text = (
                f"the transaction of {group_text(timed_out.transactional_id)!r} was aborted, because it exceeded its "
                f"timeout of {timed_out.timeout_ms} ms"
            )
            _log.warning("%s", text, extra={"fields": {"event": "transaction_timed_out"}})
            self._publish(text)

    def stop(self) -> None:
        """Stop the timer."""
        self._stopped = True
        self._schedule()
