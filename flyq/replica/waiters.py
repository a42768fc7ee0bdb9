"""Notifies fetches that a partition has changed."""

from __future__ import annotations

from typing import Protocol


class Watcher(Protocol):
    """A fetch's interest in one partition. The methods must not read the partition or raise."""

    def advanced(self, stable: int, watermark: int) -> None:
        """The last stable offset or the high watermark has risen."""

    def changed(self) -> None:
        """Something else that reads depend on may have changed, such as the leader or the log start offset."""


class Watchers(dict[Watcher, None]):
    """An ordered set of watchers. A notification removes them, so that an abandoned one costs time only once."""

    __slots__ = ()

    def advanced(self, stable: int, watermark: int) -> None:
        """Call and remove every watcher. A watcher may add itself again."""
        watchers = list(self)
        self.clear()
        for watcher in watchers:
            watcher.advanced(stable, watermark)

    def changed(self) -> None:
        """Like `advanced`, for any other change."""
        watchers = list(self)
        self.clear()
        for watcher in watchers:
            watcher.changed()
