"""Requests the parts of data files before they are needed, so that the round trips to a store overlap."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from flyq.backup.manifest import DataFile
from flyq.backup.storage import MAX_REQUESTS, Storage
from flyq.host.clock import boot_time
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptState
from flyq.model.limits import MIB

_PART_BYTES = 4 * MIB
_MIN_BUDGET = 12 * MIB
_MAX_BUDGET = 64 * MIB
_MAX_PARTS = 3 * MAX_REQUESTS  # each request needs a thread and a file descriptor
_SLOW_SECONDS = 3.0


class ReadBudget:
    """Limits the parts and bytes that all readers of a location have requested but not used yet. Thread-safe.

    The limit grows only while requests are quick, because on a slow link many large ones would all time out.
    """

    def __init__(self) -> None:
        self._limit, self._reserved, self._parts = _MIN_BUDGET, 0, 0
        self._lock = threading.RLock()  # the garbage collector may close an abandoned reader at any point

    def reserve(self, size: int, *, force: bool) -> bool:
        """Reserve `size` bytes if they fit or `force` is set, and return whether it did."""
        with self._lock:
            granted = force or (self._reserved + size <= self._limit and self._parts < _MAX_PARTS)
            if granted:
                self._reserved += size
                self._parts += 1
            return granted

    def release(self, size: int) -> None:
        with self._lock:
            self._reserved -= size
            self._parts -= 1

    def completed(self, size: int, seconds: float) -> None:
        """Adapt the limit to the duration of a request."""
        with self._lock:
            change = size if seconds < _SLOW_SECONDS else -size
            self._limit = min(max(self._limit + change, _MIN_BUDGET), _MAX_BUDGET)


class _Part(NamedTuple):
    number: int
    """The index of its file."""
    position: int
    size: int


class ReadAhead:
    """Reads `files` in order, for one thread at a time. It must be closed.

    A reader may always request one part, even beyond the budget, so readers never wait for each other.
    """

    def __init__(self, storage: Storage, budget: ReadBudget, files: Sequence[DataFile]) -> None:
        self._storage, self._budget, self._files = storage, budget, files
        self._workers = ThreadPoolExecutor(MAX_REQUESTS)
        self._next = 0, 0
        """The file and position of the first part that has not been requested."""
        self._requested: deque[tuple[_Part, Future[Buffer]]] = deque()
        self._number, self._start, self._end, self._data = -1, 0, 0, memoryview(b"")
        """The current file, the position of `_data` in it, and its size."""

    def read(self, number: int, length: int, position: int) -> Buffer:
        """Like `Storage.read` for `files[number]`. A read starts within the previous one, or at 0 of a later file."""
        if number != self._number:
            self._skip_to(number)
            self._number, self._start, self._end, self._data = number, 0, self._files[number].size, memoryview(b"")
        rest = self._data[position - self._start :]
        pieces: list[Buffer] = [rest] if rest else []
        available = position + len(rest)
        while available < min(position + length, self._end):
            self._request_more()
            part, future = self._requested[0]
            pieces.append(future.result())
            self._drop_first()
            available += len(pieces[-1])
            if len(pieces[-1]) < part.size:  # the file is truncated
                self._end = available
        self._request_more()
        self._start, self._data = position, memoryview(pieces[0] if len(pieces) == 1 else b"".join(pieces))
        return self._data[:length]

    def close(self) -> None:
        """Release the budget. Does not wait for the requests in flight."""
        self._skip_to(len(self._files))
        self._workers.shutdown(wait=False)

    def _skip_to(self, number: int) -> None:
        self._next = max(self._next, (number, 0))
        while self._requested and self._requested[0][0].number < number:
            self._drop_first()

    def _drop_first(self) -> None:
        part, future = self._requested.popleft()
        future.cancel()
        self._budget.release(part.size)

    def _request_more(self) -> None:
        while len(self._requested) < MAX_REQUESTS and self._next[0] < len(self._files):
            number, position = self._next
            remaining = self._files[number].size - position
            part = _Part(number, position, min(remaining, _PART_BYTES))
            if not self._budget.reserve(part.size, force=not self._requested):
                return
            self._requested.append((part, self._workers.submit(self._fetch, part)))
            self._next = (number, position + part.size) if part.size < remaining else (number + 1, 0)

    def _fetch(self, part: _Part) -> Buffer:
        file, started = self._files[part.number], boot_time()
        # One more byte reveals a file that is too long, without a request for its size.
        extra = 1 if part.position + part.size == file.size else 0
        data = self._storage.read(file.name, part.size + extra, part.position)
        self._budget.completed(part.size, boot_time() - started)
        if len(data) > part.size:
            raise CorruptState(f"{self._storage.path_of(file.name)} is damaged: it has more than {file.size} bytes")
        return data
