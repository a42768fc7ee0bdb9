"""The reason that an operator gives for an action, which logs and commands repeat."""

from __future__ import annotations

from flyq.model.errors import FlyqError, UsageError
from flyq.model.limits import MAX_PAUSE_REASON


def check_reason(reason: str, error_type: type[FlyqError] = UsageError, limit: int = MAX_PAUSE_REASON) -> None:
    """Raise `error_type` unless the reason is one line of at most `limit` characters."""
    if len(reason) > limit:
        raise error_type(f"a reason can have at most {limit} characters, not {len(reason)}")
    if not reason.isprintable():
        raise error_type("a reason must be one line of printable text")
