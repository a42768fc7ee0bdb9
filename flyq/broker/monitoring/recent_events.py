"""Keep recent events in memory: administrative changes, changes to leaders, topics and brokers, and slow requests."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from flyq.metadata.image.delta import Delta, PartitionChange, delta_between
from flyq.metadata.image.image import BrokerState, MetadataImage
from flyq.metadata.image.records import Record
from flyq.model.messages.history import EventInfo
from flyq.model.reports.limits import MAX_LISTED_NAMES, abbreviate
from flyq.net.registry import NamedApi
from flyq.protocol import apis

ADMIN, LEADERS, REPLICAS, TOPICS = "admin", "leaders", "replicas", "topics"
DELETIONS, BROKERS, SLOW, TRANSACTIONS = "deletions", "brokers", "slow", "transactions"
MAX_EVENTS_PER_KIND = 200
"""Events kept per kind, so that a burst of one kind does not evict the others."""
SLOW_SECONDS = 1.0
SLOW_MERGE_WINDOW_MS = 10_000
_LONG_POLL_APIS = frozenset(
    (
        apis.FETCH.name, apis.GROUP_HEARTBEAT.name, apis.CREATE_TOPICS.name, apis.DELETE_TOPICS.name,
        apis.TRANSFER_RAFT.name, apis.VERIFY_INDEXES.name, "join_group", "sync_group", apis.SHARE_FETCH.name,
        apis.ALTER_VOTERS.name, "consumer_group_heartbeat", apis.VERIFY_REMOTE_LOG.name,
    )
)  # fmt: skip
"""APIs that wait by design, and are therefore never reported as slow."""


class _SlowRequests(NamedTuple):
    """Slow requests of one API that are reported as one event. `seconds` is the duration of the slowest."""

    event: EventInfo
    requests: int
    seconds: float


class RecentEvents:
    """Collects events from metadata changes (`changed`), finished requests (`request`) and other sources (`add`)."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._events_by_kind: dict[str, deque[EventInfo]] = {}
        self._slow: dict[str, _SlowRequests] = {}
        self._last_log_start_offsets: dict[tuple[str, int], int] = {}
        self.leader_changes = 0
        """The number of partition leader changes since the broker started."""

    def add(self, kind: str, text: str, *, who: str = "", topic: str = "", index: int = 0) -> None:
        event = EventInfo(self._wall_ms(), kind, text[:1000], who, topic, index)
        self._events_by_kind.setdefault(kind, deque(maxlen=MAX_EVENTS_PER_KIND)).append(event)

    def since(self, since_ms: int) -> list[EventInfo]:
        """Return the events at or after `since_ms`, oldest first."""
        found = [event for events in self._events_by_kind.values() for event in events if event.at_ms >= since_ms]
        return sorted(found, key=lambda event: event.at_ms)

    def request(self, api: NamedApi, seconds: float, error: int) -> None:
        """Record a request if it was slow. Slow requests of one API share an event for `SLOW_MERGE_WINDOW_MS`."""
        if seconds < SLOW_SECONDS or api.name in _LONG_POLL_APIS:
            return
        last, now = self._slow.get(api.name), self._wall_ms()
        if last is None or not 0 <= now - last.event.at_ms < SLOW_MERGE_WINDOW_MS:
            failed = f", and failed with error {error}" if error else ""
            self.add(SLOW, f"{api.name} took {seconds:.1f} s{failed}")
            self._slow[api.name] = _SlowRequests(self._events_by_kind[SLOW][-1], 1, seconds)
            return
        last = self._slow[api.name] = _SlowRequests(last.event, last.requests + 1, max(last.seconds, seconds))
        last.event.text = f"{last.requests} {api.name} requests took up to {last.seconds:.1f} s"

    def log_starts(self, starts: dict[tuple[str, int], int]) -> None:
        """Record a deletion event for log start offsets that have advanced since the previous call.

        Call this periodically with the start offsets of the partitions that this broker leads, keyed by topic and
        partition.
        """
        advanced = [
            (*key, start) for key, start in starts.items() if start > self._last_log_start_offsets.get(key, start)
        ]
        self._last_log_start_offsets = starts
        if len(advanced) == 1:
            [(topic, partition, start)] = advanced
            self.add(
                DELETIONS, f"old records of {topic}-{partition} were deleted: the log starts at {start:,}", topic=topic
            )
        elif advanced:
            names = abbreviate([f"{topic}-{partition}" for topic, partition, _ in advanced])
            self.add(
                DELETIONS, f"old records were deleted: {names}", topic=_single_name({topic for topic, *_ in advanced})
            )

    def changed_soon(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        """Call `changed` in the next iteration of the event loop, because a failover's role changes fill this one."""
        if before.topics_by_id is not after.topics_by_id or before.brokers != after.brokers:
            asyncio.get_running_loop().call_soon(self.changed, before, after, records)

    def changed(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        """Record the events of a metadata change.

        `records` is None if `after` was loaded from a snapshot. Then only the net difference is recorded.
        """
        delta = delta_between(before, after, records)
        self.leader_changes += sum(move.before.leader != move.after.leader for move in delta.changed)
        for kind, text, topic in describe_changes(before, after, delta):
            self.add(kind, text, topic=topic, index=after.index)


def describe_changes(before: MetadataImage, after: MetadataImage, delta: Delta) -> Iterator[tuple[str, str, str]]:
    """Yield (kind, text, topic) for each event. The topic is empty unless the event concerns one existing topic."""
    for broker in delta.brokers:
        text = _broker_event(before.brokers.get(broker), after.brokers.get(broker))
        if text:
            yield BROKERS, f"broker {broker} {text}", ""
    names = {topic for topic in (entry.topic.name for entry in delta.created) if before.topic(topic) is None}
    if names:
        yield TOPICS, f"created: {abbreviate(sorted(names))}", _single_name(names)
    grown = {entry.topic.name for entry in delta.created} - names
    if grown:
        yield TOPICS, f"partitions added: {abbreviate(sorted(grown))}", _single_name(grown)
    deleted_topics = {entry.topic.name for entry in delta.deleted}
    if deleted_topics:
        yield TOPICS, f"deleted: {abbreviate(sorted(deleted_topics))}", ""
    yield from _leader_events([move for move in delta.changed if move.before.leader != move.after.leader])
    yield from _replica_events(delta.changed)


def _broker_event(before: BrokerState | None, after: BrokerState | None) -> str:
    if after is None:
        return "was decommissioned"
    if before is None:
        return "joined the cluster"
    if after.incarnation != before.incarnation:
        return "started"
    if after.fenced != before.fenced:
        return "is fenced and leads no partitions" if after.fenced else "is no longer fenced"
    if after.demoted_by != before.demoted_by:
        if after.slow:
            return f"is demoted because it is slow; likely cause: {after.slow}"
        return "is demoted" if after.demoted else "is no longer demoted"
    return ""


def _leader_events(moves: Sequence[PartitionChange]) -> Iterator[tuple[str, str, str]]:
    if len(moves) <= MAX_LISTED_NAMES:
        for topic, old, new in moves:
            new_state = f"is now led by broker {new.leader}" if new.leader is not None else "has no leader"
            previous = f", previously by broker {old.leader}" if old.leader is not None else ""
            yield (
                LEADERS,
                f"{topic.name}-{new.partition} {new_state}{previous if new.leader is not None else ''}",
                topic.name,
            )
        return
    counts = Counter((move.before.leader, move.after.leader) for move in moves)
    summary = ", ".join(
        f"{_broker(old)} to {_broker(new)}: {count}" for (old, new), count in sorted(counts.items(), key=str)
    )
    yield LEADERS, f"{len(moves)} partitions changed leader ({summary})", _single_name({m.topic.name for m in moves})


def _replica_events(moves: Iterable[PartitionChange]) -> Iterator[tuple[str, str, str]]:
    """Yield ISR changes grouped by broker, because a failed broker leaves the ISRs of all its partitions at once."""
    changes: dict[tuple[int, str], list[PartitionChange]] = {}
    for move in moves:
        _, old, new = move
        for broker in {*old.isr} ^ {*new.isr}:
            if broker in new.isr:
                change = "has a new replica in sync" if broker in old.adding else "is in sync again"
            else:
                change = "is not in sync" if broker in new.replicas else "no longer has a replica"
            changes.setdefault((broker, change), []).append(move)
    for (broker, change), affected in sorted(changes.items(), key=lambda item: item[0]):
        names = abbreviate([f"{topic.name}-{partition.partition}" for topic, _, partition in affected])
        yield REPLICAS, f"broker {broker} {change}: {names}", _single_name({entry.topic.name for entry in affected})


def _broker(number: int | None) -> str:
    return "none" if number is None else f"broker {number}"


def _single_name(names: Iterable[str]) -> str:
    found = {*names}
    return found.pop() if len(found) == 1 else ""
