"""The partitions that a request could not read, and the records that a search could not decode."""

from __future__ import annotations

from typing import Any

from flyq.gateway.dispatcher import for_reader
from flyq.model.errors import AuthenticationFailed, FlyqError, NotAuthorized, UnknownIndex, error_from_code
from flyq.model.messages.core import Result

_REQUEST_ERRORS = (AuthenticationFailed, NotAuthorized, UnknownIndex)
"""These apply to every partition, so they always fail the request."""


class Unavailable:
    """Collects the errors of partitions. Unless the response may be `partial`, the first error fails the request."""

    def __init__(self, *, partial: bool) -> None:
        self._partial = partial
        self._reasons: dict[int, str] = {}
        self._undecoded: dict[int, dict[str, Any]] = {}

    def __contains__(self, partition: int) -> bool:
        return partition in self._reasons

    def add(self, partition: int, error: FlyqError) -> None:
        """Record a partition's error, or raise it if it fails the request."""
        if not self._partial or isinstance(error, _REQUEST_ERRORS):
            raise error
        self._reasons[partition] = for_reader(error.message)

    def add_undecoded(self, partition: int, records: int | None, offset: int | None, reason: str) -> None:
        """Count records that may match, but were not decoded. `offset` and `reason` are those of the first."""
        if (row := self._undecoded.get(partition)) is None:
            self._undecoded[partition] = {
                "partition": partition,
                "records": records,
                "offset": offset,
                "reason": reason,
            }
        else:
            row["records"] = None if None in (records, row["records"]) else row["records"] + records

    def succeeded(self, partition: int, result: Result) -> bool:
        """Return whether `result` has no error. An error is passed to `add`."""
        if result.error:
            self.add(partition, error_from_code(result.error, result.message, result.details))
        return not result.error

    def fields(self, **progress: object) -> dict[str, Any]:
        """Return `undecoded` if there is any, and if the response may be partial, `unavailable` and `progress`."""
        rows = [{"partition": partition, "reason": reason} for partition, reason in sorted(self._reasons.items())]
        undecoded = {"undecoded": list(self._undecoded.values())} if self._undecoded else {}
        return {"unavailable": rows, **progress, **undecoded} if self._partial else undecoded
