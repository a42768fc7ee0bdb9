"""A background task that resolves seeks and offset resets, and handles expanded, recreated and deleted topics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.leaders import list_positions
from flyq.client.consumer.fetch_state import FetchEntry, FetchState, PartitionState, Reset
from flyq.host.concurrency.tasks import report_failure, start_loop
from flyq.model.errors import (
    FlyqError,
    OffsetOutOfRange,
    UnknownPartition,
    UnknownTopic,
    UnknownTopicId,
    UsageError,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import AT_EARLIEST

_LOOKUP_SECONDS = 5.0  # timeout of one attempt to look up offsets; partitions without a result are retried


class PositionResolver:
    """Resolves pending positions and applies metadata changes to the assignment.

    `policy` is the `auto_offset_reset` target, or None to raise errors instead. `on_change` is called after each
    iteration of the background task.
    """

    def __init__(
        self, cluster: Cluster, state: FetchState, policy: Reset | None, on_change: Callable[[], None]
    ) -> None:
        self.topics: tuple[str, ...] = ()
        """The topics whose partitions are all consumed, including partitions that are added later."""
        self.managed_by_group = False
        """Whether to ignore the deletion and recreation of topics. Set for group members, because the group revokes
        the partitions of a deleted topic and treats a recreated topic as a new one."""
        self.unassigns_deleted_topics = False
        """Whether the partitions of a deleted topic are unassigned, instead of raising an error."""
        self.resumes_at_oldest = False
        """Whether a position that retention has removed continues at the oldest record, whatever the policy."""
        self.on_recreated: Callable[[PartitionState], None] = lambda state: None
        self.state = state
        self._cluster = cluster
        self._reset_policy = policy
        self._on_change = on_change
        self._wakeup = asyncio.Event()
        self._stale_topics: set[str] = set()
        self._task = cluster.own(start_loop("flyq-consumer", self._run))

    def stop(self) -> None:
        self._task.cancel()

    def wake(self) -> None:
        """Wake the background task to look up pending positions."""
        self._wakeup.set()

    def refresh(self, topic: str) -> None:
        self._stale_topics.add(topic)
        self._wakeup.set()

    def reset(self, state: PartitionState, reset: Reset, reason: str) -> None:
        """Report an offset reset and schedule the lookup of the new position."""
        target = "the earliest" if reset.at == AT_EARLIEST else "the latest"
        self._cluster.events.emit(
            "offset_reset", f"{reason}; resetting to {target} offset", old=state.fetch_from, **state.event_fields()
        )
        self.state.look_up(state, reset)
        state.was_reset = True
        self._wakeup.set()

    def out_of_range(self, state: PartitionState, error: OffsetOutOfRange) -> None:
        """Handle an out-of-range fetch offset. Prefetched records are still valid, and are returned first."""
        reason = f"offset {state.fetch_from} is out of range: {error.message}"
        if self._reset_policy is None:
            reason += "; seek to a valid offset, or set auto_offset_reset"
        state.error = OffsetOutOfRange(f"{state.tp}: {reason}", error.details)
        if state.position == state.fetch_from:
            self.recover(state)

    def truncated(self, state: PartitionState, error: FlyqError) -> None:
        """Handle a log truncation below the fetch offset. Prefetched records are returned first."""
        advice = (
            "" if self._reset_policy is not None else f"; seek to offset {error.details['divergence']} to skip nothing"
        )
        state.error = type(error)(f"{state.tp}: {error.message}{advice}", error.details)
        if state.position == state.fetch_from:
            self.recover(state)

    def recover(self, state: PartitionState) -> bool:
        """Handle an out-of-range or truncation error once the application has read the records that precede it.

        Returns whether the position was reset, which requires an `auto_offset_reset` policy.
        """
        # After a truncation, `divergence` is the offset from which the leader's log differs from the records read.
        if self._reset_policy is not None and state.error is not None and "divergence" in state.error.details:
            offset, epoch = state.error.details["divergence"], state.error.details["leader_epoch"]
            self._cluster.events.emit(
                "log_truncated",
                f"{state.error.message}; resuming at offset {offset}",
                offset=offset,
                **state.event_fields(),
            )
            self.state.move(state, offset)
            state.position_epoch = epoch
            state.was_reset = True
            self._wakeup.set()
            return True
        if self._reset_policy is None or not isinstance(state.error, OffsetOutOfRange):
            return False
        skips_nothing = self.resumes_at_oldest and state.fetch_from < state.error.details.get("start", 0)
        self.reset(state, Reset(AT_EARLIEST) if skips_nothing else self._reset_policy, state.error.message)
        return True

    def flag_missing_positions(self) -> bool:
        """With `auto_offset_reset="none"`, set an error on unpaused partitions that have no position.

        Reading such a partition would otherwise wait forever. Returns whether any error was set.
        """
        found = False
        for state in list(self.state.unplanned) if self._reset_policy is None else ():
            if state.fetch_from < 0 and state.reset is None and state.error is None and not state.paused:
                state.error = UsageError(f"{state.tp} has no position: call seek() or set auto_offset_reset")
                found = True
        return found

    async def _run(self) -> None:
        """Refresh metadata and look up positions when woken, and at least every `metadata_max_age_ms`."""
        attempt = 0
        period = self._cluster.settings.metadata_max_age_ms / 1000
        while True:
            try:
                async with asyncio.timeout(period):
                    await self._wakeup.wait()
            except TimeoutError:
                pass  # `Cluster` refreshes the metadata periodically; check it for new partitions below
            self._wakeup.clear()
            try:
                stale, self._stale_topics = self._stale_topics, set()
                if stale:
                    await self._cluster.refresh(stale)
                self._apply_topic_changes()
                self._assign_new_partitions()
                missing_topics = {
                    tp.topic for tp in self.state.partitions if tp.topic not in self._cluster.cache.topics
                }
                needs_retry = await self._look_up()
                if missing_topics:  # poll with backoff, since the topic may be recreated
                    self._stale_topics |= missing_topics
                    needs_retry = True
            except FlyqError:
                needs_retry = True  # `Cluster` has already reported the error as an event
                self._stale_topics |= stale
            except Exception as error:
                report_failure("flyq-consumer", error)
                needs_retry = True
                self._stale_topics |= stale
            attempt = attempt + 1 if needs_retry else 0
            self._on_change()
            if needs_retry:
                self._wakeup.set()
                await asyncio.sleep(self._cluster.backoff.delay(attempt))

    def _apply_topic_changes(self) -> None:
        """Handle the topics that the cached metadata shows as deleted or recreated."""
        cache = self._cluster.cache
        if self.unassigns_deleted_topics:
            existing = [(tp, state.topic_id) for tp, state in self.state.partitions.items() if self._exists(state)]
            if len(existing) < len(self.state.partitions):
                self.state.assign(existing, None)
                self._wakeup.set()  # if the topic was recreated, `_assign_new_partitions` assigns it again
        for state in self.state.partitions.values():
            view = cache.topics.get(state.tp.topic)
            if view is None:
                if state.tp.topic in cache.errors and state.error is None and not self.managed_by_group:
                    self.state.refused(state, cache.errors[state.tp.topic], asyncio.get_running_loop().time())
            elif view.topic_id != state.topic_id and not self.managed_by_group:
                state.topic_id = view.topic_id
                state.high_watermark = -1
                self.on_recreated(state)
                if state.reset is not None:
                    self.state.look_up(state, state.reset)  # repeat the lookup in the new topic
                elif self._reset_policy is None:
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

    def _assign_new_partitions(self) -> None:
        """Assign the new partitions of subscribed topics. They start at the earliest offset, to miss no record."""
        topic_ids: dict[TopicPartition, int] = {tp: state.topic_id for tp, state in self.state.partitions.items()}
        new: list[TopicPartition] = []
        for topic in self.topics:
            view = self._cluster.cache.topics.get(topic)
            for partition in range(len(view.partitions) if view is not None else 0):
                tp = TopicPartition(topic, partition)
                if view is not None and tp not in topic_ids:
                    topic_ids[tp] = view.topic_id
                    new.append(tp)
        if new:
            self.state.assign(topic_ids.items(), Reset(AT_EARLIEST))
            names = ", ".join(map(str, new))
            self._cluster.events.emit("partitions_added", f"new partitions: {names}", partitions=list(map(str, new)))

    async def _look_up(self) -> bool:
        """Look up the offsets of pending resets. Return whether any lookup needs another attempt."""
        pending = [
            FetchEntry(state, state.generation) for state in self.state.partitions.values() if state.reset is not None
        ]
        # `reset.at` is a timestamp, `AT_EARLIEST` or `AT_LATEST`.
        targets = {state.tp: state.reset.at for state, _ in pending if state.reset is not None}
        if not pending:
            return False
        results = await list_positions(
            self._cluster, targets, timeout=_LOOKUP_SECONDS, read_uncommitted=self.state.read_uncommitted
        )
        self._apply_topic_changes()  # invalidates the responses for topics that were recreated meanwhile
        needs_retry = False
        for state, generation in pending:
            tp, result = state.tp, results[state.tp]
            if state.generation != generation:  # a seek or reset has superseded this lookup
                needs_retry |= state.reset is not None
            elif not isinstance(result, FlyqError):
                self.state.move(state, result.offset)
                state.position_epoch = result.leader_epoch
            elif result.retriable or (self.managed_by_group and isinstance(result, UnknownTopic | UnknownPartition)):
                needs_retry = True
                if state.last_retriable_error is None:
                    self._cluster.events.emit(
                        "fetch_failed", f"{tp}: offset lookup failed: {result.message}",
                        error=type(result).__name__, **state.event_fields(),
                    )  # fmt: skip
                state.last_retriable_error = result
            else:
                needs_retry = True  # the cause may end, and a successful lookup clears the error
                state.error = state.error or result
        return needs_retry
