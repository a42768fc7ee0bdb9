"""A broker-wide LRU cache of open files and memory maps that bounds file descriptor use.

Eviction only drops a reference; the file closes when its last reader finishes. Keys are never reused, so a file
recreated under the same name is a different entry.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from flyq.model.limits import MAX_OPEN_SEGMENT_FILES

T = TypeVar("T")


class Token:
    """A key for one file or map in its life. `forgotten`: that has ended, what a late reader opens is his alone."""

    __slots__ = ("forgotten",)

    def __init__(self) -> None:
        self.forgotten = False


class ActiveFile(Protocol):
    """A segment that holds its file open for appending."""

    last_used: int

    def close_if_clean(self) -> bool:
        """Close the file unless it has bytes that were not flushed; True if it is closed now."""
        ...

    def sync_for_eviction(self) -> None:
        """Flush the file so that it can be closed. An error is raised by the owner's next sync, not here."""
        ...


class FileCache:
    """Thread-safe. `capacity` bounds cached files and maps, and separately the files open for appending, unless
    `appending` allows more of these. They are closed when they are clean, the longest unused first; if too few are
    clean, others are flushed first."""

    def __init__(self, capacity: int = MAX_OPEN_SEGMENT_FILES, appending: int = 0) -> None:
        self._appending = max(capacity, appending)
        self._capacity = capacity
        self._lock = threading.Lock()
        self._entries: OrderedDict[Token, Any] = OrderedDict()
        self._active: dict[Token, ActiveFile] = {}

    def __len__(self) -> int:
        return len(self._entries) + len(self._active)

    def get(self, token: Token, opener: Callable[[], T]) -> T:
        """The entry of `token`, opened if need be (outside the lock: it may wait for the disk)."""
        with self._lock:
            found: T | None = self._entries.get(token)
            if found is not None:
                self._entries.move_to_end(token)
                return found
        opened = opener()
        with self._lock:
            if token.forgotten:  # nobody would drop it, and it would hold a deleted file's bytes on the disk
                return opened
            # another thread may have been faster: its entry stays, ours is closed with its last reference
            kept: T = self._entries.setdefault(token, opened)
            self._entries.move_to_end(token)
            while len(self._entries) > self._capacity:
                self._entries.popitem(last=False)
        return kept

    def peek(self, token: Token) -> Any | None:
        """The entry if it is open; never opens."""
        with self._lock:
            found = self._entries.get(token)
            if found is not None:
                self._entries.move_to_end(token)
            return found

    def forget(self, *tokens: Token) -> None:
        """Drop entries for good: their files are gone or replaced."""
        with self._lock:
            for token in tokens:
                token.forgotten = True
                self._entries.pop(token, None)

    def opened_for_append(self, token: Token, file: ActiveFile) -> None:
        """Count a file that was opened for appending; closes the longest unused ones beyond the bound."""
        with self._lock:
            self._active[token] = file
            excess = len(self._active) - self._appending
            idle = sorted(self._active.items(), key=lambda item: item[1].last_used) if excess > 0 else []
        for flush in (False, True):
            for other, active in idle:
                if len(self._active) <= self._appending:
                    return
                if other is token:
                    continue
                if flush:
                    active.sync_for_eviction()
                if active.close_if_clean():
                    self.closed_for_append(other)

    def closed_for_append(self, token: Token) -> None:
        """The file is closed or sealed."""
        with self._lock:
            self._active.pop(token, None)
