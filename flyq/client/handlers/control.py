"""What a handler can know and decide about its attempt."""

from __future__ import annotations

from datetime import timedelta

import msgspec

from flyq.client.arguments import to_seconds
from flyq.client.handler_batches import HandlerBatch
from flyq.client.handlers.call import attempt_limit, current_call
from flyq.client.retry import RetryDecision
from flyq.model.errors import UsageError

MAX_DELAY_MS = 24 * 24 * 3_600_000
"""24 days, which fits the protocol's 31 bits."""


class Attempt(msgspec.Struct, frozen=True):
    """The attempt that a handler is making.

    Attributes:
        number: The number of this attempt, from 1. A consumer group counts again after a restart or a rebalance.
        limit: The `attempts` of the retry policy.
    """

    number: int
    limit: int

    @property
    def is_last(self) -> bool:
        """Whether a failure of this attempt is final. It never is for a batch of several records."""
        return self.number >= self.limit


class BatchAttempt(Attempt, frozen=True):
    """An attempt at several records, which are handled one at a time after the last."""

    @property
    def is_last(self) -> bool:
        return False


def current_attempt() -> Attempt:
    """Describe the calling handler's attempt.

    Returns:
        The attempt. Outside a run, as when a test calls the handler itself, it is the first of one.
    """
    if (call := current_call.get()) is None:
        return Attempt(1, attempt_limit.get())
    return (BatchAttempt if type(call.record) is HandlerBatch else Attempt)(call.number, call.limit)


class RetryAfter(RetryDecision):
    """Raised by a handler to fail its attempt and set the delay before the next, whatever `Retry.on` is.

    A deserializer raises it to report an outage. The record is then neither skipped nor, within
    `Retry.max_outage`, written as a dead letter.

    Args:
        seconds: The delay, which is limited to between 0 and 24 days.

    Raises:
        UsageError: `seconds` is not a number or a `timedelta`.
    """

    def __init__(self, seconds: float | timedelta) -> None:
        try:
            self.seconds = min(max(0.0, float(to_seconds(seconds))), MAX_DELAY_MS / 1000)
        except (TypeError, ValueError):
            raise UsageError(f"RetryAfter takes seconds or a timedelta, not {seconds!r}") from None
        super().__init__(self.seconds)

    def _retry_seconds(self) -> float:
        return self.seconds


class Fail(RetryDecision):
    """Raised by a handler to make this attempt the record's last."""
