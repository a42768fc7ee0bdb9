"""A background task that resolves seeks and offset resets, and handles expanded, recreated and deleted topics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.leaders import list_offsets
from flyq.client.consumer.fetch_state import FetchEntry, FetchState, PartitionState, Reset
from flyq.model.errors import (
    FlyqError,
    OffsetOutOfRange,
    UnknownPartition,
    UnknownTopic,
    UnknownTopicId,
    UsageError,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST, OffsetResult

_LOOKUP_SECONDS = 5.0  # timeout of one round of offset lookups; unanswered partitions are retried


class PositionResolver:
    """Resolves pending positions and applies metadata changes to the assignment.

    `policy` is the `auto_offset_reset` target, or None to raise errors instead. `on_change` is called after each round.
    """

    def __init__(
        self, cluster: Cluster, state: FetchState, policy: Reset | None, on_change: Callable[[], None]
    ) -> None:
        self.topics: tuple[str, ...] = ()
        self.pinned = False
        """Whether to ignore the deletion and recreation of topics. Set for group members, because the group revokes
        the partitions of a deleted topic and treats a recreated topic as a new one."""
        self.drops_deleted = False
        """Whether the partitions of a deleted topic are unassigned, instead of raising an error."""
        self.resumes_at_log_start = False
        """Whether a position below the log start offset is reset to that offset, even if the policy is `latest`."""
        self.on_recreated: Callable[[PartitionState], None] = lambda state: None
        self.state = state
        self._cluster = cluster
        self._policy = policy
        self._on_change = on_change
        self._work = asyncio.Event()
        self._stale: set[str] = set()
        self._task = cluster.spawn(self._maintain(), "flyq-consumer")

    def stop(self) -> None:
        self._task.cancel()

    def soon(self) -> None:
        """Wake the background task to look up pending positions."""
        self._work.set()

    def refresh(self, topic: str) -> None:
        self._stale.add(topic)
        self._work.set()

    def reset(self, state: PartitionState, reset: Reset, why: str) -> None:
        """Report an offset reset and schedule the lookup of the new position."""
        to = "the earliest" if reset.at == AT_EARLIEST else "the latest"
        self._cluster.events.emit(
            "offset_reset", f"{why}; resetting to {to} offset", old=state.fetch_from, **state.where()
        )
        self.state.look_up(state, reset)
        state.was_reset = True
        self._work.set()

    def out_of_range(self, state: PartitionState, error: OffsetOutOfRange) -> None:
        """Handle an out-of-range fetch offset. Prefetched records are still valid, and are returned first."""
        why = f"offset {state.fetch_from} is out of range: {error.message}"
        if self._policy is None:
            why += "; seek to a valid offset, or set auto_offset_reset"
        state.error = OffsetOutOfRange(f"{state.tp}: {why}", error.details)
        if state.position == state.fetch_from:
            self.recover(state)

    def truncated(self, state: PartitionState, error: FlyqError) -> None:
        """Handle a log truncation below the fetch offset. Prefetched records are returned first."""
        advice = "" if self._policy is not None else f"; seek to offset {error.details['divergence']} to skip nothing"
        state.error = type(error)(f"{state.tp}: {error.message}{advice}", error.details)
        if state.position == state.fetch_from:
            self.recover(state)

    def recover(self, state: PartitionState) -> bool:
        """Apply `auto_offset_reset` once the application reaches the partition's error. Return whether it applied."""
        if self._policy is not None and state.error is not None and "divergence" in state.error.details:
            offset, epoch = state.error.details["divergence"], state.error.details["leader_epoch"]
            self._cluster.events.emit(
                "log_truncated", f"{state.error.message}; resuming at offset {offset}", offset=offset, **state.where()
            )
            self.state.move(state, offset)
            state.position_epoch = epoch
            state.was_reset = True
            self._work.set()
            return True
        if self._policy is None or not isinstance(state.error, OffsetOutOfRange):
            return False
        to_start = self.resumes_at_log_start and state.fetch_from < state.error.details.get("start", 0)
        self.reset(state, Reset(AT_EARLIEST) if to_start else self._policy, state.error.message)
        return True

    def unplaced(self) -> bool:
        """With `auto_offset_reset="none"`, set an error on unpaused partitions that have no position.

        Reading them would otherwise wait forever. Returns whether any error was set.
        """
        found = False
        for state in self.state.partitions.values() if self._policy is None else ():
            if state.fetch_from < 0 and state.reset is None and state.error is None and not state.paused:
                state.error = UsageError(f"{state.tp} has no position: call seek() or set auto_offset_reset")
                found = True
        return found

    async def _maintain(self) -> None:
        """Refresh metadata and look up positions when woken, and at least every `metadata_max_age_ms`."""
        attempt = 0
        period = self._cluster.settings.metadata_max_age_ms / 1000
        while True:
            try:
                async with asyncio.timeout(period):
                    await self._work.wait()
            except TimeoutError:
                pass  # the cluster refreshes its own cache; check it for new partitions
            self._work.clear()
            try:
                stale, self._stale = self._stale, set()
                if stale:
                    await self._cluster.refresh(stale)
                self._follow()
                self._grow()
                gone = {tp.topic for tp in self.state.partitions if tp.topic not in self._cluster.cache.topics}
                left = await self._look_up()
                if gone:  # poll with backoff, since the topic may be recreated
                    self._stale |= gone
                    left = True
            except FlyqError:
                left = True  # the cluster has already emitted an event
                self._stale |= stale
            attempt = attempt + 1 if left else 0
            self._on_change()
            if left:
                self._work.set()
                await asyncio.sleep(self._cluster.backoff.delay(attempt))

    def _follow(self) -> None:
        """Handle the topics that the cached metadata shows as deleted or recreated."""
        cache = self._cluster.cache
        if self.drops_deleted:
            kept = [(tp, state.topic_id) for tp, state in self.state.partitions.items() if self._exists(state)]
            if len(kept) < len(self.state.partitions):
                self.state.assign(kept, None)
                self._work.set()  # `_grow` adds a recreated topic
        for state in self.state.partitions.values():
            view = cache.topics.get(state.tp.topic)
            if view is None:
                if state.tp.topic in cache.errors and state.error is None and not self.pinned:
                    state.error = cache.errors[state.tp.topic]
            elif view.topic_id != state.topic_id and not self.pinned:
                state.topic_id = view.topic_id
                state.high_watermark = -1
                self.on_recreated(state)
                if state.reset is not None:
                    self.state.look_up(state, state.reset)  # repeat the lookup in the new topic
                elif self._policy is None:
                    self.state.move(state, -1)
                    state.error = UnknownTopicId(
                        f"{state.tp.topic} was deleted and recreated; seek to an offset in the new topic"
                    )
                else:
                    self.reset(state, Reset(AT_EARLIEST), f"{state.tp}: the topic was deleted and recreated")

    def _exists(self, state: PartitionState) -> bool:
        view = self._cluster.cache.topics.get(state.tp.topic)
        if view is None:  # only `UnknownTopic` proves a deletion; after other errors the position must be kept
            return not isinstance(self._cluster.cache.errors.get(state.tp.topic), UnknownTopic)
        return view.topic_id == state.topic_id

    def _grow(self) -> None:
        """Assign the new partitions of subscribed topics. They start at the beginning, so no record is missed."""
        wanted: dict[TopicPartition, int] = {tp: state.topic_id for tp, state in self.state.partitions.items()}
        new: list[TopicPartition] = []
        for topic in self.topics:
            view = self._cluster.cache.topics.get(topic)
            for partition in range(len(view.partitions) if view is not None else 0):
                tp = TopicPartition(topic, partition)
                if view is not None and tp not in wanted:
                    wanted[tp] = view.topic_id
                    new.append(tp)
        if new:
            self.state.assign(wanted.items(), Reset(AT_EARLIEST))
            names = ", ".join(map(str, new))
            self._cluster.events.emit("partitions_added", f"new partitions: {names}", partitions=list(map(str, new)))

    async def _look_up(self) -> bool:
        """Look up the offsets of pending resets. Return whether any need another attempt."""
        asked = [
            FetchEntry(state, state.generation) for state in self.state.partitions.values() if state.reset is not None
        ]
        at = {state.tp: state.reset.at for state, _ in asked if state.reset is not None}
        if not asked:
            return False
        answers = await list_offsets(self._cluster, at, timeout=_LOOKUP_SECONDS)
        ends = [tp for tp, a in answers.items() if isinstance(a, OffsetResult) and a.offset < 0]
        if ends:  # no record at or after the timestamp: continue at the end
            answers |= await list_offsets(self._cluster, dict.fromkeys(ends, AT_LATEST), timeout=_LOOKUP_SECONDS)
            # Repeat the timestamp lookup, so that a record written between the two requests is not skipped.
            again = await list_offsets(self._cluster, {tp: at[tp] for tp in ends}, timeout=_LOOKUP_SECONDS)
            answers |= {tp: a for tp, a in again.items() if isinstance(a, FlyqError) or a.offset >= 0}
        self._follow()  # invalidates the responses for topics that were recreated meanwhile
        left = False
        for state, generation in asked:
            tp, answer = state.tp, answers[state.tp]
            if state.generation != generation:
                left |= state.reset is not None  # a seek or reset has superseded this lookup
            elif not isinstance(answer, FlyqError):
                self.state.move(state, answer.offset)
                state.position_epoch = answer.leader_epoch
            elif answer.retriable or (self.pinned and isinstance(answer, UnknownTopic | UnknownPartition)):
                left = True
                if state.trouble is None:
                    self._cluster.events.emit(
                        "fetch_failed", f"{tp}: offset lookup failed: {answer.message}",
                        error=type(answer).__name__, **state.where(),
                    )  # fmt: skip
                state.trouble = answer
            elif state.error is None:
                state.error = answer
        return left
