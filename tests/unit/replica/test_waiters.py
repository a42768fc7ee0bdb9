"""Watchers are notified once, in order, and may watch again."""

from __future__ import annotations

from flyq.replica.waiters import Watchers


class Recorder:
    def __init__(self, name: str, calls: list[object], again: Watchers | None = None) -> None:
        self.name, self.calls, self.again = name, calls, again

    def advanced(self, stable: int, watermark: int) -> None:
        self.calls.append((self.name, stable, watermark))
        if self.again is not None:
            self.again[self] = None

    def changed(self) -> None:
        self.calls.append(self.name)


def test_watchers_are_notified_once_and_in_order() -> None:
    watchers, calls = Watchers(), []
    watchers.update({Recorder(name, calls): None for name in "ba"})
    watchers.advanced(3, 4)
    watchers.advanced(5, 5)
    watchers.changed()
    assert calls == [("b", 3, 4), ("a", 3, 4)] and not watchers


def test_a_watcher_may_watch_again_while_it_is_notified() -> None:
    watchers, calls = Watchers(), []
    watchers[Recorder("a", calls, watchers)] = None
    watchers.advanced(1, 1)
    watchers.advanced(2, 2)
    watchers.changed()
    watchers.changed()
    assert calls == [("a", 1, 1), ("a", 2, 2), "a"]
