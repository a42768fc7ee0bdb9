"""Tracks whether a log is closed or has failed, and translates its I/O errors (S3)."""

from __future__ import annotations

import errno
from typing import NoReturn

from flyq.model.errors import (
    CorruptLog,
    LogClosed,
    StorageFailed,
)
from flyq.storage.files.failures import is_full, storage_error
from flyq.storage.files.identity import PartitionIdentity


class LogStatus:
    """Shared by a log and its components, so that a failure in any of them stops all writes."""

    def __init__(self, directory: str, identity: PartitionIdentity) -> None:
        self.directory = directory
        self.topic_partition = identity.topic_partition
        self.closed = False
        self.failure: StorageFailed | None = None

    def check_usable(self) -> None:
        if self.failure is not None:
            raise self.failure
        if self.closed:
            raise LogClosed(f"the log of {self.topic_partition} is closed")

    def guard(self, operation: str, *, fatal: bool = False) -> _Guard:
        """Return a context manager that passes an `OSError` to `fail`.

        Appends and reads use `try` instead, which costs nothing unless an error occurs.
        """
        return _Guard(self, operation, fatal)

    def fail(self, error: OSError, operation: str, *, fatal: bool = False) -> NoReturn:
        """Raise the storage error for `error`. Unless the disk is merely full, the log fails permanently (S3).

        With `fatal`, a full disk also fails the log, because the operation is half done and the log needs recovery.
        """
        problem = storage_error(error, f"{operation} of {self.topic_partition}")
        if fatal or not is_full(error):
            problem = self.failure = StorageFailed(problem.message)
        raise problem from error

    def raise_read_error(self, error: OSError) -> NoReturn:
        """Raise `CorruptLog` for EIO and `StorageFailed` for other read errors, without failing the log."""
        if error.errno == errno.EIO:
            reason = f"disk read error: {error}"
            raise CorruptLog(
                f"the log in {self.directory} is damaged: {reason}", {"folder": self.directory, "reason": reason}
            ) from error
        raise StorageFailed(f"reading {self.topic_partition} failed: {error}") from error


class _Guard:
    __slots__ = ("_fatal", "_operation", "_status")

    def __init__(self, status: LogStatus, operation: str, fatal: bool) -> None:
        self._status = status
        self._operation = operation
        self._fatal = fatal

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, OSError):
            self._status.fail(error, self._operation, fatal=self._fatal)
