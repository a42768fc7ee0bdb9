"""Infers how each consumer group is used, from its state and from the changes that this broker has seen. No I/O.

Without evidence to the contrary, a group is a service that should be running.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TypeAlias

import msgspec

from flyq.groups.dropped_topics import DEPLOY_MS, DroppedTopics
from flyq.metadata.image.group_image import NO_GROUP, GroupState, PartitionKey, subscription_of
from flyq.metadata.image.image import MetadataImage
from flyq.model.ids import MOVED_MEMBER, REWOUND_MEMBER, START_MEMBER
from flyq.model.reports.lag_rules import Usage

SINGLE_USE_MS = 60_000
"""A group that has run for longer was not only used to look at records."""
RESTART_MS = 45_000
"""How long a member that has left may take to return. A killed one stays in its group for as long, by default."""
MAX_RETIRED = 10_000

_CONSOLE_CLIENTS = frozenset({"flyq-cli", "console-consumer"})
_NOT_CONSUMERS = frozenset({b"", MOVED_MEMBER, START_MEMBER, REWOUND_MEMBER})
_WORD = re.compile(rb"[0-9A-Za-z]+")
_NUMBER = re.compile(rb"[0-9]+")
_GENERATED_WORD = re.compile(rb"[0-9a-fA-F]{4,}|[0-9b-df-hj-np-tv-z]{5,}|.*[0-9][A-Za-z]+[0-9].*")
"""A part of a UUID, a suffix of a Kubernetes pod, which has no vowels, or a word with several numbers."""

Retired: TypeAlias = dict[bytes, tuple[Usage, int]]
"""The groups that are not expected to run again, each with its `last_active_ms`. Later activity voids an entry."""


class _Run(msgspec.Struct, gc=False):
    """A period in which a group has members.

    Attributes:
        deployed_ms: When a member last joined, or changed its subscription.
        created_ms: The start of the group's first run, or 0 for another run.
        topics: The subscription of that member, or finally of the last members.
        single_use: The run may still turn out to be one look at records.
    """

    deployed_ms: int
    created_ms: int = 0
    stopped_ms: int = 0
    topics: tuple[str, ...] = ()
    single_use: bool = False
    is_console: bool = False
    records: int = 0
    has_predecessor: bool = False


class UsageTracker:
    """`log_start` returns a partition's log start offset, or 0 if it is unknown."""

    def __init__(self, now_ms: int, log_start: Callable[[PartitionKey], int]) -> None:
        self.retired: Retired = {}
        self.dropped = DroppedTopics()
        self._since_ms = now_ms
        self._log_start = log_start
        self._runs: dict[bytes, _Run] = {}

    def reset(self, now_ms: int) -> None:
        """Note that changes were missed."""
        self._since_ms, self._runs = now_ms, {}
        self.dropped.reset()

    def changed(self, group_id: bytes, old: GroupState | None, new: GroupState | None, now_ms: int) -> None:
        if new is None or new.share:
            self._runs.pop(group_id, None)
            return
        old, run = old or NO_GROUP, self._runs.get(group_id)
        if run is not None and run.single_use and not run.is_console:
            run.records += self._records_committed(old, new)
            run.single_use = run.records <= 1
        if new.members is old.members or not (len(old.members) or len(new.members)):
            return
        members = [(old.members.get(key), new.members.get(key)) for key in new.members.changed_keys(old.members)]
        subscriptions = ((subscription_of(earlier), subscription_of(later)) for earlier, later in members)
        if changes := [(earlier, later) for earlier, later in subscriptions if earlier != later]:
            self.dropped.changed(group_id, old, changes, now_ms)
        if not len(old.members):
            self._runs[group_id] = _new_run(old, new, now_ms)
            return
        run = self._runs.setdefault(group_id, _Run(self._since_ms))
        run.single_use &= all(earlier is not None for earlier, _ in members)
        for topics in (later for _, later in changes if later):
            run.deployed_ms, run.topics = now_ms, topics
        if not len(new.members):
            run.stopped_ms, run.topics = now_ms, _subscriptions(old)
            if run.single_use and (run.is_console or run.records) and now_ms - run.created_ms <= SINGLE_USE_MS:
                self._retire(group_id, new, Usage.USED_ONCE)

    def _records_committed(self, old: GroupState, new: GroupState) -> int:
        records = 0
        for key in new.offsets.changed_keys(old.offsets):
            if (entry := new.offsets.get(key)) is not None and entry.member != START_MEMBER:
                earlier = old.offsets.get(key)
                records += abs(entry.offset - (self._log_start(key) if earlier is None else earlier.offset))
        return records

    def _retire(self, group_id: bytes, group: GroupState, usage: Usage) -> None:
        self.retired[group_id] = usage, group.last_active_ms
        if len(self.retired) > MAX_RETIRED:
            del self.retired[next(iter(self.retired))]

    def _retirement(self, group_id: bytes, group: GroupState) -> Usage | None:
        usage, active_ms = self.retired.get(group_id, (None, 0))
        return usage if usage and not len(group.members) and active_ms == group.last_active_ms else None

    def update(self, find_group: Callable[[bytes], GroupState | None], now_ms: int) -> Iterator[None]:
        """Find the replaced groups, and forget old runs. Yields at each step, so that other tasks can run."""
        successors: dict[tuple[bytes, tuple[str, ...]], list[_Run]] = {}
        for group_id in list(self._runs):
            yield
            run = self._runs.get(group_id)
            if run is None or 0 < run.stopped_ms < now_ms - 2 * DEPLOY_MS:
                self._runs.pop(group_id, None)
            elif run.created_ms > max(0, now_ms - 3 * DEPLOY_MS) and _may_replace(run, now_ms):
                successors.setdefault((_pattern(group_id), run.topics), []).append(run)
        for runs in successors.values():
            runs.sort(key=lambda run: run.created_ms)
        for group_id in list(self._runs) if successors else ():
            yield
            run, group = self._runs.get(group_id), find_group(group_id)
            if run is None or group is None or not run.stopped_ms or self._retirement(group_id, group):
                continue
            if _take_successor(run, successors.get((_pattern(group_id), run.topics), [])):
                self._retire(group_id, group, Usage.REPLACED)
        for group_id in list(self.retired):
            yield
            if not self._retirement(group_id, find_group(group_id) or NO_GROUP):
                self.retired.pop(group_id, None)
        yield from self.dropped.prune(find_group)

    def recently_stopped(self) -> list[bytes]:
        """Return the groups that have stopped in the last minutes, and are expected to run again."""
        return [group_id for group_id, run in self._runs.items() if run.stopped_ms and group_id not in self.retired]

    def usages(
        self, image: MetadataImage, group_id: bytes, group: GroupState, assigned: Collection[PartitionKey], now_ms: int
    ) -> Mapping[int, Usage]:
        """Return the usage of each topic, by id, in which a group has offsets or `assigned` partitions."""
        commits, assigned_topics = last_commits(group), {key[0] for key in assigned}
        topic_ids, run = assigned_topics.union(commits), self._runs.get(group_id)
        if len(group.members):
            usage = Usage.RUNNING
            subscribed = () if topic_ids == assigned_topics else _subscriptions(group)
        elif retirement := self._retirement(group_id, group):
            return dict.fromkeys(topic_ids, retirement)
        elif max(commits.values(), default=0) > group.emptied_ms:
            return dict.fromkeys(topic_ids, Usage.MANUAL)
        elif run is not None and now_ms - run.stopped_ms < DEPLOY_MS < run.stopped_ms - run.deployed_ms:
            usage, subscribed = Usage.STOPPED, run.topics  # a restart must not turn harmless lag into an alert
        else:
            return dict.fromkeys(topic_ids, Usage.STOPPED)
        found = dict.fromkeys(topic_ids, usage if _has_committed(group) else Usage.UNCOMMITTED)
        for topic_id in topic_ids - assigned_topics if subscribed else ():
            topic = image.topic_by_id(topic_id)
            if topic and topic.name not in subscribed and self.dropped.has(group_id, topic.name, commits[topic_id]):
                found[topic_id] = Usage.UNSUBSCRIBED
        return found


def may_be_restarting(group: GroupState, now_ms: int) -> bool:
    return now_ms - group.emptied_ms < RESTART_MS


def _new_run(old: GroupState, new: GroupState, now_ms: int) -> _Run:
    run = _Run(now_ms, topics=_subscriptions(new))
    if old.is_unused or not (old.emptied_ms or _has_committed(old)):
        run.created_ms, run.single_use = now_ms, len(new.members) == 1
        run.is_console = all(member.client_id in _CONSOLE_CLIENTS for member in new.members.values())
    return run


def _may_replace(run: _Run, now_ms: int) -> bool:
    may_be_one_look = run.single_use and (run.stopped_ms or now_ms) - run.created_ms <= SINGLE_USE_MS
    return not (run.has_predecessor or run.is_console or may_be_one_look)


def _take_successor(stopped: _Run, candidates: list[_Run]) -> bool:
    """Remove the first candidate that started near the end of `stopped`. Groups that started together are peers."""
    earliest_ms = max(stopped.stopped_ms - DEPLOY_MS, (stopped.deployed_ms + stopped.stopped_ms) // 2)
    index = bisect_right(candidates, earliest_ms, key=lambda run: run.created_ms)
    if index == len(candidates) or candidates[index].created_ms > stopped.stopped_ms + DEPLOY_MS:
        return False
    candidates.pop(index).has_predecessor = True
    return True


def _pattern(group_id: bytes) -> bytes:
    return _WORD.sub(lambda word: b"*" if _GENERATED_WORD.fullmatch(word[0]) else _NUMBER.sub(b"*", word[0]), group_id)


def _has_committed(group: GroupState) -> bool:
    return any(entry.member != START_MEMBER for entry in group.offsets.values())


def last_commits(group: GroupState) -> dict[int, int]:
    """Return when a consumer last committed in each topic that has offsets, or 0."""
    times: dict[int, int] = {}
    for (topic_id, _), entry in group.offsets.items():
        time_ms = 0 if entry.member in _NOT_CONSUMERS else entry.time_ms
        if time_ms >= times.get(topic_id, 0):
            times[topic_id] = time_ms
    return times


def _subscriptions(group: GroupState) -> tuple[str, ...]:
    return tuple(sorted({topic for member in group.members.values() for topic in subscription_of(member)}))
