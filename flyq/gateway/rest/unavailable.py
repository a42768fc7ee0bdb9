"""The partitions that a request could not read."""

from __future__ import annotations

from typing import Any

from flyq.model.errors import AuthenticationFailed, FlyqError, NotAuthorized, UnknownIndex, error_from_code
from flyq.model.messages.core import Result

_REQUEST_ERRORS = (AuthenticationFailed, NotAuthorized, UnknownIndex)
"""These apply to every partition, so they always fail the request."""


class Unavailable:
    """Collects the errors of partitions. Unless the response may be `partial`, the first error fails the request."""

    def __init__(self, *, partial: bool) -> None:
        self._partial = partial
        self._reasons: dict[int, str] = {}

    def __contains__(self, partition: int) -> bool:
        return partition in self._reasons

    def add(self, partition: int, error: FlyqError) -> None:
        """Record a partition's error, or raise it if it fails the request."""
        if not self._partial or isinstance(error, _REQUEST_ERRORS):
            raise error
        self._reasons[partition] = error.message

    def succeeded(self, partition: int, result: Result) -> bool:
        """Return whether `result` has no error. An error is passed to `add`."""
        if result.error:
            self.add(partition, error_from_code(result.error, result.message, result.details))
        return not result.error

    def fields(self, **progress: object) -> dict[str, Any]:
        """Return the fields that only a response that may be partial has: `unavailable` and those of `progress`."""
        rows = [{"partition": partition, "reason": reason} for partition, reason in sorted(self._reasons.items())]
        return {"unavailable": rows, **progress} if self._partial else {}
