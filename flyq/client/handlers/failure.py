"""Turns a handler's exception into text and a decision.

An exception's methods are application code too. They are called where the handler ran, and may raise anything.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, TypeVar, cast

from flyq.client.decoder_outages import unavailable_schema
from flyq.client.error_causes import members_of, with_causes
from flyq.client.handler_batches import undecodable_index
from flyq.client.handlers.call import Call
from flyq.client.handlers.verdict import Verdict, classify, explicit_causes, is_caused_by
from flyq.client.producer.failures.misuse import affects_every_record
from flyq.client.producer.transactions.attempt import OUTPUT_TOPIC
from flyq.client.records import ConsumerRecord
from flyq.client.refusals import DESTINATION, is_about_destination, is_refusal
from flyq.client.retry import Retry
from flyq.model.errors import (
    ClientClosed,
    FlyqError,
    InvalidBatch,
    InvalidRecord,
    KeyRequired,
    RecordTooLarge,
    RejectedByValidator,
    UnsupportedCodec,
)

T = TypeVar("T")

_MAX_TEXT_LENGTH = 1_000
_MAX_ENTRY_BYTES = 600
"""The limit for one frame or message of a traceback, so that a long message does not displace the frames."""
_MAX_TRACEBACK_BYTES = 65_536
_REFUSALS = (InvalidBatch, InvalidRecord, KeyRequired, RecordTooLarge, RejectedByValidator, UnsupportedCodec)


class WaitLimit(NamedTuple):
    """For how long a worker may keep postponing a job, and the time at which that job became due."""

    timeout_ms: float
    due_ms: float


class Failure(NamedTuple):
    """A failed attempt.

    Attributes:
        error: The exception, or None if it stayed in a child process or cannot be formatted.
        summary: Its class and message, or those of a group's members.
        text: Its `repr`.
        is_retriable: Whether the record gets another attempt.
        delay: The seconds until then, or None for the policy's backoff.
        affects_every_record: Whether the record is not to blame, so that it must not become a dead letter.
        is_closed: Whether a closed client caused it.
        output_errors: Its causes that name an unusable output topic of an exactly-once run.
        was_skipped: Whether the handler was not called, because its previous call for the record still runs.
        postpone_ms: The delay of a `Postpone`.
        is_logged: Whether a child process has passed it to its `FailureLogger`.
        wait_limit: The limit of a `Postpone`.
        log_scope: See `Call.log_scope`.
        is_decoder_outage: Whether the decoder lacked a service, so that a last attempt is repeated.
        is_declared_outage: Whether `Retry.outage_on` names its cause, so that the call uses no attempt.
        is_refusal: Whether a record that the handler sent is invalid, so that sending it again cannot succeed.
        is_too_slow: Whether it has exceeded the time limit.
        undecodable_index: The place in a `HandlerBatch` of a record that could not be decoded. The handler did not run.
        is_pending: Whether the record's schema is being fetched. The same attempt continues after `delay`.
    """

    error: BaseException | None
    type_name: str
    summary: str
    text: str
    traceback: bytes
    is_retriable: bool = False
    delay: float | None = None
    affects_every_record: bool = False
    is_closed: bool = False
    output_errors: tuple[FlyqError, ...] = ()
    was_skipped: bool = False
    postpone_ms: int | None = None
    is_logged: bool = False
    wait_limit: WaitLimit | None = None
    log_scope: Callable[[], AbstractContextManager[object]] = nullcontext
    is_decoder_outage: bool = False
    is_declared_outage: bool = False
    is_refusal: bool = False
    is_too_slow: bool = False
    undecodable_index: int | None = None
    is_pending: bool = False

    @property
    def for_log(self) -> BaseException | str:
        if self.is_logged:
            return ""
        return self.traceback.decode() if self.error is None else self.error


FailureLogger = Callable[[ConsumerRecord, Failure], None]
"""Reports a record's final failure in the application's own log."""


class Failed(Exception):
    """Carries a failure that is already described."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.summary)
        self.failure = failure


class Postpone(Exception):
    """Raised by a handler that has not begun a job, to return it to its queue without using an attempt.

    If the job cannot wait, because of retention or `limit`, the attempt fails with `reason`.
    """

    def __init__(self, reason: Exception, delay_ms: int, limit: WaitLimit | None = None) -> None:
        super().__init__(reason, delay_ms, limit)
        self.reason, self.delay_ms, self.limit = reason, delay_ms, limit


class ExecutorFailed(Exception):
    """The executor could not run the function: it is shut down or broken, or could not pickle the call."""


def describe(error: BaseException) -> Failure:
    """Return a final failure. Never raises."""
    if type(error) is Failed:
        return error.failure
    members = _or_default(lambda: members_of(error), [error])  # a group's own message names no cause
    name = type(members[0]).__name__
    summary = _printable("; ".join(dict.fromkeys(map(_summary_of, members))))
    text = _printable(_or_default(lambda: f"{error!r}", summary))
    entries = _or_default(lambda: traceback.format_exception(error), [])
    is_loggable = bool(entries) and _or_default(lambda: bool(error), False)
    if not entries:
        entries = [*_or_default(lambda: traceback.format_tb(error.__traceback__), []), summary]
    trace = b"".join(shorten(entry.encode("utf-8", "replace"), _MAX_ENTRY_BYTES) for entry in entries)
    return Failure(error if is_loggable else None, name, summary, text, shorten(trace.rstrip(), _MAX_TRACEBACK_BYTES))


def _summary_of(error: BaseException) -> str:
    name = type(error).__name__
    return _printable(_or_default(lambda: f"{name}: {error}", name))


def assess(error: BaseException, call: Call, retry: Retry) -> Failure:
    """Describe an attempt's exception, and decide whether another attempt follows. Never raises."""
    if type(error) is Failed:
        return error.failure
    if type(error) is Postpone:
        return assess(error.reason, call, retry)._replace(postpone_ms=error.delay_ms, wait_limit=error.limit)
    if (lookup := unavailable_schema(error)) is not None and lookup.is_pending:
        return Failure(None, "", "", "", b"", delay=lookup.seconds, is_pending=True)
    if (index := _or_default(lambda: undecodable_index(call.record, error), None)) is not None:
        return describe(error)._replace(undecodable_index=index)
    if issubclass(type(error), Exception):
        _or_default(lambda: _drop_calling_frames(error), None)
    # These have a meaning to generators and event loops, so they must not be raised again.
    if issubclass(type(error), StopIteration) or not issubclass(type(error), Exception):
        cause = error
        error = RuntimeError(f"the handler raised {describe(cause).text}")
        error.__cause__ = cause
    verdict = _or_default(lambda: classify(error, call, retry), Verdict(call.number < call.limit))
    causes = _or_default(lambda: [cause for cause in with_causes(error) if isinstance(cause, FlyqError)], [])
    is_misuse = _or_default(lambda: affects_every_record(error), False)
    is_closed = any(isinstance(cause, ClientClosed) for cause in causes)
    may_pass = not is_misuse and not is_closed  # waiting repairs neither, whatever `outage_on` names
    lacks_destination = _or_default(lambda: any(map(_lacks_destination, explicit_causes(error))), False)
    return describe(error)._replace(
        is_retriable=verdict.is_retriable and (not lacks_destination or verdict.delay is not None),
        delay=verdict.delay,
        affects_every_record=is_misuse or lacks_destination,
        is_closed=is_closed,
        output_errors=_or_default(lambda: tuple(cause for cause in causes if OUTPUT_TOPIC in cause.details), ()),
        log_scope=call.log_scope,
        is_decoder_outage=verdict.is_decoder_outage,
        is_declared_outage=may_pass and verdict.is_declared_outage,
        is_refusal=_or_default(lambda: is_caused_by(error, _REFUSALS), False),
    )


def _lacks_destination(error: BaseException) -> bool:
    return isinstance(error, FlyqError) and DESTINATION in error.details


def after_return(failure: Failure) -> Failure:
    """Make the failure of a handler's output final, because a handler that has returned is not called again.

    The record becomes a dead letter, unless the output's destination or an outage is the cause.
    """
    error = failure.error
    is_blameless = isinstance(error, FlyqError) and (is_about_destination(error) or not is_refusal(error))
    return failure._replace(
        is_retriable=False,
        delay=None,
        is_declared_outage=False,
        affects_every_record=failure.affects_every_record or is_blameless,
    )


def _drop_calling_frames(error: BaseException) -> None:
    """Start the traceback at the application's first frame, if it has one."""
    entry = error.__traceback__
    while entry is not None and str(entry.tb_frame.f_globals.get("__name__")).startswith("flyq."):
        entry = entry.tb_next
    if entry is not None:
        BaseException.with_traceback(error, entry)


def _or_default(function: Callable[[], T], default: Any) -> T:
    """Call a function that uses the application's exception, whose methods may raise anything."""
    try:
        return function()
    except BaseException:
        return cast(T, default)


def _printable(text: str) -> str:
    return str.encode(text, "utf-8", "replace").decode()[:_MAX_TEXT_LENGTH]


def shorten(text: bytes, limit: int) -> bytes:
    """Remove the middle of UTF-8 text. Most of what remains is its end, where a traceback has the innermost frames."""
    if len(text) <= limit:
        return text
    head = text[: limit // 4] + b" [...] "
    return (head + text[len(head) - limit :]).decode("utf-8", "ignore").encode()
