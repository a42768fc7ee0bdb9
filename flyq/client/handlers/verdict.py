"""Classifies a handler's exception. An exception group counts as its members, whatever their number."""

from __future__ import annotations

from collections.abc import Iterator
from gzip import BadGzipFile
from typing import NamedTuple

from flyq.client.decoder_outages import unavailable_schema
from flyq.client.error_causes import members_of, with_causes
from flyq.client.handlers.call import Call
from flyq.client.handlers.control import Fail, RetryAfter
from flyq.client.retry import Retry
from flyq.model.errors import RegistryUnavailable, UndecodableRecord

_MAX_CAUSE_DEPTH = 10
"""Causes can form a cycle."""

Kinds = tuple[type[Exception], ...]


class Verdict(NamedTuple):
    """See the attributes of `Failure` with the same names."""

    is_retriable: bool
    delay: float | None = None
    is_decoder_outage: bool = False
    is_declared_outage: bool = False


def classify(error: BaseException, call: Call, retry: Retry) -> Verdict:
    """Decide what the failure of an attempt means for its record. The exception's own methods may raise."""
    if not (isinstance(error, UndecodableRecord) and error.record is call.record):
        members = members_of(error)
        is_retriable, delay = _next_attempt(members, [error, *members], call, retry)
        if is_caused_by(error, (RegistryUnavailable,)):  # a blocking send lacks its schema's id
            return Verdict(is_retriable, delay, is_decoder_outage=True, is_declared_outage=True)
        return Verdict(is_retriable, delay, is_declared_outage=is_caused_by(error, retry.outage_on))
    if unavailable_schema(error) is not None:  # FlyQ's own codec is certain of it, so no attempt is used
        return Verdict(call.number < call.limit, error.retry_after, is_decoder_outage=True, is_declared_outage=True)
    causes, is_decoder_outage = list(with_causes(error)), error.retry_after is not None
    may_be_malformed = not is_decoder_outage and not any(isinstance(each, OSError) and each.errno for each in causes)
    # Decompressors and image libraries raise `OSError` for bad data, so only a narrower class shows an outage.
    kinds = tuple(kind for kind in retry.outage_on if not (may_be_malformed and issubclass(BadGzipFile, kind)))
    candidates = causes if is_decoder_outage or any(map(_is_io_error, causes)) else []
    is_retriable, delay = _next_attempt(members_of(error.__cause__ or error), candidates, call, retry)
    return Verdict(is_retriable, delay, is_decoder_outage, is_caused_by(error, kinds))


def _next_attempt(
    raised: list[BaseException], candidates: list[BaseException], call: Call, retry: Retry
) -> tuple[bool, float | None]:
    """Return whether another attempt follows, and the delay of a `RetryAfter`. `Retry.on` must name a candidate."""
    if any(isinstance(each, Fail) for each in raised):
        return False, None
    if delays := [float(each.seconds) for each in raised if isinstance(each, RetryAfter)]:
        return call.number < call.limit, max(delays)
    return any(isinstance(each, Exception) and retry.may_follow(call.number, each) for each in candidates), None


def is_caused_by(error: BaseException, kinds: Kinds) -> bool:
    return any(isinstance(cause, kinds) for cause in explicit_causes(error))


def explicit_causes(error: BaseException | None, depth: int = 0) -> Iterator[BaseException]:
    """Stops at a `Fail`. Omits contexts, because if `run` is called in an `except` block, every error has one."""
    if error is None or isinstance(error, Fail) or depth > _MAX_CAUSE_DEPTH:
        return
    yield error
    for inner in error.exceptions if isinstance(error, BaseExceptionGroup) else [error.__cause__]:
        yield from explicit_causes(inner, depth + 1)


def _is_io_error(error: BaseException) -> bool:
    """Whether a decoder may have failed for lack of a resource. HTTP and database clients wrap their `OSError`."""
    return isinstance(error, OSError) and not isinstance(error, BadGzipFile | ValueError)
