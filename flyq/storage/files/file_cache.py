"""A broker-wide LRU cache of open files and memory maps that bounds file descriptor use.

Eviction only drops a reference; the file closes when its last reader finishes. Keys are never reused, so a file
recreated under the same name is a different entry.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, deque
from collections.abc import Callable
from itertools import islice
from operator import itemgetter
from typing import Any, Protocol, TypeVar

from flyq.model.limits import MAX_OPEN_SEGMENT_FILES

T = TypeVar("T")

_EVICTIONS_DIVISOR = 8
"""Sorting the open files is slow, so each sort selects an eighth of them for the next evictions."""


class Token:
    """The cache key of one file or map. After `FileCache.forget`, nothing is cached under this key again."""

    __slots__ = ("forgotten",)

    def __init__(self) -> None:
        self.forgotten = False


class ActiveFile(Protocol):
    """A segment that holds its file open for appending."""

    last_used: int

    def close_if_clean(self) -> bool:
        """Close the file unless it has unflushed bytes, and return whether it is closed."""
        ...

    def sync_for_eviction(self) -> None:
        """Flush the file so that it can be closed. An error is raised by the segment's next sync, not here."""
        ...


class FileCache:
    """A thread-safe LRU cache of at most `capacity` files and maps.

    Files open for appending have a separate limit, the larger of `capacity` and `appending`. Above that limit, those
    with no unflushed bytes are closed, least recently used first. If that is not enough, others are flushed and closed.
    """

    def __init__(self, capacity: int = MAX_OPEN_SEGMENT_FILES, appending: int = 0) -> None:
        self._max_appending = max(capacity, appending)
        self._capacity = capacity
        self._lock = threading.Lock()
        self._entries: OrderedDict[Token, Any] = OrderedDict()
        self._active: dict[Token, ActiveFile] = {}
        self._next_to_evict: tuple[deque[tuple[Token, int]], bool] = deque(), False
        """The files that the last sort selected, with their `last_used` at that time, and whether to flush them."""

    def __len__(self) -> int:
        return len(self._entries) + len(self._active)

    def get(self, token: Token, opener: Callable[[], T]) -> T:
        """Return the entry for `token`. On a miss, call `opener` outside the lock, because it may block."""
        with self._lock:
            found: T | None = self._entries.get(token)
            if found is not None:
                self._entries.move_to_end(token)
                return found
        opened = opener()
        with self._lock:
            # A forgotten file was deleted or replaced. Caching it would keep its disk space allocated.
            if token.forgotten:
                return opened
            # If another thread cached the file first, keep its entry. `opened` then closes when it is unreferenced.
            kept: T = self._entries.setdefault(token, opened)
            self._entries.move_to_end(token)
            while len(self._entries) > self._capacity:
                self._entries.popitem(last=False)
        return kept

    def peek(self, token: Token) -> Any | None:
        """Return the cached entry, or None. Never opens a file."""
        with self._lock:
            found = self._entries.get(token)
            if found is not None:
                self._entries.move_to_end(token)
            return found

    def forget(self, *tokens: Token) -> None:
        """Permanently drop the entries of files that were deleted or replaced."""
        with self._lock:
            for token in tokens:
                token.forgotten = True
                self._entries.pop(token, None)

    def opened_for_append(self, token: Token, file: ActiveFile) -> None:
        """Track a file opened for appending, and close the least recently used ones above the limit."""
        with self._lock:
            self._active[token] = file
        if self._evict(*self._next_to_evict):
            return
        with self._lock:
            others = [(other, active.last_used) for other, active in self._active.items() if other is not token]
        others.sort(key=itemgetter(1))
        for flush in (False, True):
            if self._evict(candidates := deque(others), flush):
                self._next_to_evict = deque(islice(candidates, self._max_appending // _EVICTIONS_DIVISOR)), flush
                return

    def _evict(self, candidates: deque[tuple[Token, int]], flush: bool) -> bool:
        """Close candidates that were not used since they were listed. Return whether the limit is now met."""
        while len(self._active) > self._max_appending:
            with self._lock:
                if not candidates:
                    return False
                token, last_used = candidates.popleft()
                active = self._active.get(token)
            if active is None or active.last_used != last_used:
                continue
            if flush and not active.close_if_clean():
                active.sync_for_eviction()
            if active.close_if_clean():
                self.closed_for_append(token)
        return True

    def closed_for_append(self, token: Token) -> None:
        """Stop tracking a file that was closed or sealed."""
        with self._lock:
            self._active.pop(token, None)
