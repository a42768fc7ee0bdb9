"""The failed records that the application has not read, and the `DeliveryFailed` that reports them.

The event loop adds failures while any thread reads them. There is no lock, because a signal handler may flush.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from weakref import ref

from flyq.client.producer.batch import Batch, copy_without_traceback
from flyq.host.clock import boot_time
from flyq.model.errors import DeliveryFailed, FlyqError

_MIN_FAILURES_TO_MERGE = 100
_sequence = count(1)


class Failure:
    """The records of a failed batch.

    Attributes:
        sequence: Orders the failures of the process by time.
        first_sequence: Less than `sequence` if earlier failures were merged into this one.
        failed_at: The time on `boot_time`.
        is_raised: Whether a `DeliveryFailed` has reported the records. That does not make them read.
    """

    __slots__ = ("_batch", "_merged", "_unread", "error", "failed_at", "first_sequence", "is_raised", "sequence")

    def __init__(self, batch: Batch) -> None:
        assert batch.error is not None
        self.error: FlyqError = batch.error
        self.first_sequence = self.sequence = next(_sequence)
        self.failed_at = boot_time()
        self.is_raised = False
        self._batch = ref(batch)
        self._unread = batch.unread
        self._merged = 0

    @property
    def unread(self) -> int:
        """The number of records whose error the application has not read."""
        return self._merged + self._unread.count(1)

    @property
    def is_final(self) -> bool:
        """Whether no delivery or result is left from which the error could be read."""
        return self._batch() is None

    def merged_with(self, later: Failure) -> Failure:
        """Return one failure for two final ones, with the first error and the position of the later one."""
        merged = Failure.__new__(Failure)
        merged.error = self.error
        merged.first_sequence = min(self.first_sequence, later.first_sequence)
        merged.sequence = later.sequence
        merged.failed_at = later.failed_at
        merged.is_raised = later.is_raised
        merged._batch = later._batch
        merged._unread = bytearray()
        merged._merged = self.unread + later.unread
        return merged


class FailureLog:
    """Failures in the order of their occurrence. Memory grows only with the deliveries that the application keeps."""

    def __init__(self) -> None:
        self._failures: list[Failure] = []
        self._merge_at = _MIN_FAILURES_TO_MERGE

    def add(self, failure: Failure) -> None:
        if len(self._failures) >= self._merge_at:
            self._merge_final()
        self._failures.append(failure)

    def unread(self) -> list[Failure]:
        return [failure for failure in self._failures.copy() if failure.unread]

    def _merge_final(self) -> None:
        readable = []
        merged: dict[bool, Failure] = {}
        for failure in self.unread():
            if not failure.is_final:
                readable.append(failure)
            elif earlier := merged.get(failure.is_raised):
                merged[failure.is_raised] = earlier.merged_with(failure)
            else:
                merged[failure.is_raised] = failure
        self._failures = sorted([*merged.values(), *readable], key=_by_sequence)
        self._merge_at = _MIN_FAILURES_TO_MERGE + 2 * len(self._failures)


def _by_sequence(failure: Failure) -> int:
    return failure.sequence


def failure_of(records: int, cause: FlyqError, consequence: str = "") -> DeliveryFailed:
    """Return the error for some failed records. Its message ends with `consequence`."""
    subject = "1 record" if records == 1 else f"{records} records"
    message = f"the delivery of {subject} failed; first cause: {type(cause).__name__}: {cause.message}{consequence}"
    error = DeliveryFailed(message, {"records": records, "error": type(cause).__name__})
    error.__cause__ = copy_without_traceback(cause)
    return error


def delivery_failed(failures: Sequence[Failure], consequence: str = "") -> DeliveryFailed:
    """Like `failure_of`, for at least one failure."""
    records = sum(failure.unread for failure in failures)
    return failure_of(records, min(failures, key=_by_sequence).error, consequence)


def raise_failures(failures: Sequence[Failure], consequence: str = "") -> None:
    """Raise one `DeliveryFailed` if there are any failures."""
    for failure in failures:
        failure.is_raised = True
    if failures:
        raise delivery_failed(failures, consequence)
