"""Reports client events to the log and the optional `on_state` callback."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Literal, TypeAlias, get_args

import msgspec

from flyq.client.coroutines import start_returned
from flyq.client.repeats import INTERVAL_SECONDS, Repeats
from flyq.host.clock import boot_time

log = logging.getLogger("flyq.client")

EventKind: TypeAlias = Literal[
    "connected",
    "disconnected",
    "unreachable",
    "metadata_failed",
    "offset_reset",
    "log_truncated",
    "fetch_failed",
    "fetch_recovered",
    "partitions_added",
    "corrupt_batch",
    "possible_duplicate",
    "producer_epoch_raised",
    "delivery_failed",
    "group_joined",
    "group_left",
    "group_trouble",
    "partitions_assigned",
    "partitions_revoked",
    "partitions_lost",
    "commit_failed",
    "record_retried",
    "dead_letter",
    "handlers_abandoned",
    "record_dropped",
    "lock_lost",
    "closed",
    "dead_letter_failed",
    "delay_shortened",
    "schedule_failed",
    "job_postponed",
    "group_paused",
    "group_resumed",
    "table_reloading",
    "table_trouble",
]
"""All event kinds; docs/reference/client.md describes when each is emitted."""

KINDS: tuple[EventKind, ...] = get_args(EventKind)

_WARNING_KINDS = {"unreachable", "metadata_failed", "offset_reset", "log_truncated", "fetch_failed", "corrupt_batch",
         "possible_duplicate", "producer_epoch_raised", "delivery_failed",
         "group_trouble", "partitions_lost", "commit_failed", "record_retried", "dead_letter",
         "handlers_abandoned", "record_dropped", "lock_lost", "dead_letter_failed",
         "delay_shortened", "schedule_failed", "job_postponed", "group_paused", "group_resumed",
         "table_reloading", "table_trouble"}  # fmt: skip

_LEVELS = {"disconnected": logging.INFO}


class StateEvent(msgspec.Struct, frozen=True):
    """A client event, passed to the `on_state` callback.

    Attributes:
        kind: The event name, such as `"connected"`.
        message: A description for logs.
        facts: Structured details for logs and metrics.
    """

    kind: EventKind
    message: str
    facts: dict[str, Any]


OnState: TypeAlias = Callable[[StateEvent], object]


class Notifier:
    """Logs and counts events and passes them to the `on_state` callback. Exceptions from the callback are logged."""

    def __init__(self, hook: OnState | None = None) -> None:
        self._callback = hook
        self.counts: dict[str, int] = dict.fromkeys(KINDS, 0)
        self._repeats = Repeats()

    def emit(
        self,
        kind: EventKind,
        message: str,
        *,
        quiet: bool = False,
        exception: BaseException | str | None = None,
        **facts: Any,
    ) -> None:
        """Report an event. With `quiet`, which is meant for repeated events, it is not logged as a warning.

        `exception` is a handler's error, or its formatted traceback. It is only logged.
        """
        self.counts[kind] += 1
        level = logging.WARNING if kind in _WARNING_KINDS and not quiet else _LEVELS.get(kind, logging.DEBUG)
        if kind == "closed":
            self._log_omitted()
        if exception is None and level == logging.WARNING:
            self._warn(kind, message, facts)
        elif exception is None:
            log.log(level, "%s: %s", kind, message)
        elif isinstance(exception, str):
            log.log(level, "%s: %s%s", kind, message, exception and f"\n{exception}", extra=facts)
        else:
            log.log(level, "%s: %s", kind, message, exc_info=exception, extra=facts)
        if self._callback is None:
            return
        try:
            if (result := self._callback(StateEvent(kind, message, facts))) is not None:
                start_returned(result, "the on_state callback")
        except Exception:
            log.exception("the on_state callback failed")

    def _warn(self, kind: EventKind, message: str, facts: dict[str, Any]) -> None:
        """Limit repeated warnings, which a logging handler that sends to FlyQ would otherwise cause without end."""
        is_about_sends = kind in ("delivery_failed", "possible_duplicate")  # their texts differ in numbers only
        subject = f"topic {facts.get('topic')} {facts.get('error', '')}".rstrip() if is_about_sends else message
        if (admitted := self._repeats.admit((kind, subject), boot_time())) is None:
            return
        if admitted.omitted:
            message += f" ({admitted.omitted} similar warnings were omitted)"
        if admitted.is_last:
            message += f" (further ones are omitted for up to {INTERVAL_SECONDS:g} s)"
        log.warning("%s: %s", kind, message)

    def _log_omitted(self) -> None:
        for (kind, subject), count in self._repeats.take_omitted().items():
            if kind in ("delivery_failed", "possible_duplicate"):  # the others would repeat after each failed start
                log.warning("%s: %d further warnings for %s were omitted", kind, count, subject)
