"""Finds the topics that running groups have given up on purpose. No I/O.

Several applications can share a group, so a topic that has lost its subscribers may also belong to one that has died.
It counts as dropped only if a member changed its subscription, or a deploy replaced that subscription with another.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeAlias, TypeVar

import msgspec

from flyq.metadata.image.group_image import GroupState, subscription_of

DEPLOY_MS = 300_000
"""In a deploy, an instance stops at most this long before or after its successor starts."""
ROLLOUT_MS = 3_600_000
"""Subscriptions without a common topic belong to different applications if they coexist for longer."""
MAX_DROPPED = 10_000
MAX_GROUPS = 2_000
"""The limit on groups whose subscriptions are remembered. The least recently changed one is forgotten first."""
MAX_SUBSCRIPTIONS = 8
"""The same limit within a group."""

Topics: TypeAlias = tuple[str, ...]
Dropped: TypeAlias = dict[tuple[bytes, str], int]
"""When each group dropped a topic."""
_K = TypeVar("_K")
_V = TypeVar("_V")


class _Subscription(msgspec.Struct, gc=False):
    """When the first and the latest member joined with these topics, and when one last left. 0 if that was not seen."""

    topics: Topics
    first_ms: int = 0
    joined_ms: int = 0
    left_ms: int = 0

    def replaces(self, old: _Subscription) -> bool:
        """Return whether this is a later version of the application. Those that started together are peers."""
        is_new = self.first_ms > max(old.left_ms - ROLLOUT_MS, (old.first_ms + old.left_ms) // 2)
        return self is not old and (is_new or not set(self.topics).isdisjoint(old.topics))


class DroppedTopics:
    """Only `found` needs to outlast the process."""

    def __init__(self) -> None:
        self.found: Dropped = {}
        self._subscriptions: dict[bytes, dict[Topics, _Subscription]] = {}

    def reset(self) -> None:
        """Note that changes were missed."""
        self._subscriptions = {}

    def has(self, group_id: bytes, topic: str, committed_ms: int) -> bool:
        """Return whether a topic was dropped. A later commit shows that this broker has missed the group's return."""
        at_ms = self.found.get((group_id, topic))
        return at_ms is not None and committed_ms <= at_ms + DEPLOY_MS

    def changed(self, group_id: bytes, old: GroupState, changes: Iterable[tuple[Topics, Topics]], now_ms: int) -> None:
        """Note the earlier and the new subscription of each member that has joined, left or changed it."""
        known = self._subscriptions.get(group_id) or {
            topics: _Subscription(topics) for topics in map(subscription_of, old.members.values()) if topics
        }
        _put(self._subscriptions, group_id, known, MAX_GROUPS)
        # A deploy may stop the whole group for any length of time.
        running_ms = now_ms if len(old.members) else max((it.left_ms for it in known.values()), default=now_ms)
        for earlier, later in dict.fromkeys(changes):
            for topic in earlier + later:
                self.found.pop((group_id, topic), None)
            if later:
                joined = known.get(later) or _Subscription(later, now_ms)
                joined.joined_ms = now_ms
                _put(known, later, joined, MAX_SUBSCRIPTIONS)
                replaced = [it for it in known.values() if running_ms - it.left_ms <= DEPLOY_MS and joined.replaces(it)]
                for topics in filter(None, (earlier, *(it.topics for it in replaced))):
                    self._drop(group_id, topics, later, now_ms)
            elif earlier:
                left = known.get(earlier) or _Subscription(earlier)
                left.left_ms = now_ms
                _put(known, earlier, left, MAX_SUBSCRIPTIONS)
                for it in [it for it in known.values() if now_ms - it.joined_ms <= DEPLOY_MS and it.replaces(left)]:
                    self._drop(group_id, earlier, it.topics, now_ms)

    def _drop(self, group_id: bytes, old: Topics, new: Topics, now_ms: int) -> None:
        self._subscriptions[group_id].pop(old, None)  # after a rollback, it is new again
        for topic in set(old).difference(new):
            _put(self.found, (group_id, topic), now_ms, MAX_DROPPED)

    def prune(self, find_group: Callable[[bytes], GroupState | None]) -> Iterator[None]:
        """Forget deleted groups. Yields at each step, so that other tasks can run."""
        for key in list(self.found):
            yield
            if find_group(key[0]) is None:
                self.found.pop(key, None)
        for group_id in list(self._subscriptions):
            yield
            if find_group(group_id) is None:
                self._subscriptions.pop(group_id, None)


def _put(recent: dict[_K, _V], key: _K, value: _V, limit: int) -> None:
    recent.pop(key, None)
    recent[key] = value
    if len(recent) > limit:
        del recent[next(iter(recent))]
