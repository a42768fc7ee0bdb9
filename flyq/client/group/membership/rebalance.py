"""Applies assignment changes to a consumer, in the application's event loop.

An assigned partition starts at its committed offset, fetched with a read barrier so that it is not stale (O2). A
revoked partition is released once the application has processed the records that it received, the rebalance listener
has returned and the offset is committed. A lost partition is dropped immediately, because its commits would be
rejected. A *start offset* records where the group began reading a partition that has no commit yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Coroutine, Iterable, Mapping
from typing import Any

from flyq.client import listener as listeners
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.metadata import TopicView
from flyq.client.consumer.fetch_state import RESET_POLICIES, Reset
from flyq.client.consumer.fetcher import Fetcher
from flyq.client.events import EventKind, log
from flyq.client.group.membership.assignment import AssignedPartition, AssignmentState
from flyq.client.group.membership.committer import Committer
from flyq.client.group.membership.member import PartitionKey
from flyq.client.group.membership.membership import (
    Accepted,
    Event,
    HeartbeatFailed,
    Joined,
    Left,
    Membership,
    PartitionsAssigned,
    PartitionsLost,
    PartitionsRevoked,
    PauseChanged,
    Progress,
)
from flyq.client.group.membership.offsets import fetch_committed, set_position, store_start_offsets
from flyq.client.settings import ConsumerSettings, GroupSettings
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import FlyqError, ListenerFailed
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import AT_EARLIEST
from flyq.model.messages.group import ASSIGNED, ASSIGNING
from flyq.model.messages.offset import CommittedPartition

_FETCH_SECONDS = 10.0


class Rebalance:
    """Handles membership events. Other tasks can await `changed` to learn of any change in the assignment."""

    def __init__(
        self,
        cluster: Cluster,
        fetcher: Fetcher,
        settings: ConsumerSettings,
        group: GroupSettings,
        assignments: AssignmentState,
        membership: Membership,
        committer: Committer,
        listener: Any,
    ) -> None:
        self.topics: dict[str, TopicView] = {}
        """The subscribed topics, as they were when this consumer subscribed."""
        self.should_store_start_offsets = False
        """Whether to store where the group starts, so that a crash before the first commit skips no records."""
        self.fallback_starts: Mapping[PartitionKey, Reset | int] = {}
        """A partition whose start offset could not be stored when subscribing starts at that offset or time."""
        self.listener_enabled = asyncio.Event()
        """Set once the application's rebalance listener may be called."""
        self.auto_commits = group.enable_auto_commit
        self.fatal_error: FlyqError | None = None
        self.listener_error: ListenerFailed | None = None
        """The listener's first failure. Every later read raises it."""
        self.joined = False
        self.left = asyncio.Event()
        self._progress = ASSIGNING
        self._heartbeat_failed = False
        self._seeks_on_arrival: dict[PartitionKey, int] = {}
        self._awaiting_start_offset: set[AssignedPartition] = set()
        self._cluster = cluster
        self._fetcher = fetcher
        self._reset_policy = RESET_POLICIES[settings.auto_offset_reset]
        self._group = group
        self._assignments = assignments
        self._membership = membership
        self._committer = committer
        self._listener = listener
        self._listener_lock = asyncio.Lock()
        self._unprepared: set[AssignedPartition] = set()
        """Partitions whose `on_partitions_assigned` failed. The listener has no state of theirs to save or discard."""
        self._unsaved: set[AssignedPartition] = set()
        """Partitions whose `on_partitions_revoked` failed. Their results may be unsaved, so they get no last commit."""
        self._change_event = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    # -- first assignment ------------------------------------------------------------------------------------

    def subscribed(self, topics: dict[str, TopicView]) -> None:
        """Begin waiting for the first assignment of a subscription."""
        self.topics = topics
        self._progress = ASSIGNING

    @property
    def has_initial_assignment(self) -> bool:
        """Whether the consumer's `start` can return.

        True once all of this member's partitions are being fetched, except those that another member must release.
        Also true after a failed heartbeat, since joining then continues in the background.
        """
        return self._heartbeat_failed or (
            self._progress != ASSIGNING and not self._not_yet_fetching() and not self._awaiting_start_offset
        )

    def expected_partitions(self) -> dict[TopicPartition, PartitionKey]:
        """Return the partitions that may still arrive as part of the first assignment."""
        not_yet_fetching = self._not_yet_fetching()
        if self._progress == ASSIGNED and not not_yet_fetching:
            return {}
        return {
            tp: (view.topic_id, number)
            for name, view in self.topics.items()
            for number in range(len(view.partitions))
            if (tp := TopicPartition(name, number)) not in self._assignments.by_tp
            and (self._progress != ASSIGNED or (view.topic_id, number) in not_yet_fetching)
        }

    def seek_on_arrival(self, offsets: Mapping[TopicPartition, int]) -> None:
        """Remember the offsets given for `expected_partitions`. Each is applied when its partition is assigned."""
        self._seeks_on_arrival = {key: offsets[tp] for tp, key in self.expected_partitions().items() if tp in offsets}

    def _not_yet_fetching(self) -> set[PartitionKey]:
        return {key for key, owned in self._assignments.by_key.items() if owned.tp is None}

    def _on_progress(self, event: Progress) -> None:
        if self._progress == ASSIGNED or event.topics != self.topics.keys():
            return
        self._progress = event.progress
        if event.progress == ASSIGNED:
            self._seeks_on_arrival = {
                key: self._seeks_on_arrival[key] for key in self._not_yet_fetching() & self._seeks_on_arrival.keys()
            }

    # -- events ----------------------------------------------------------------------------------------------

    def handle_events(self, events: list[Event]) -> None:
        """Handle the membership's events in order."""
        for event in events:
            if isinstance(event, PartitionsAssigned):
                self._on_assigned(event)
            elif isinstance(event, PartitionsRevoked):
                self._on_revoked(self._assignments.matching(event.partitions))
            elif isinstance(event, PartitionsLost):
                self._on_lost(self._assignments.matching(event.partitions), event.reason)
            elif isinstance(event, Progress):
                self._on_progress(event)
            elif isinstance(event, Joined):
                self.joined = True
                self._emit("group_joined", f"joined as {event.member.hex()}", member=event.member.hex())
            elif isinstance(event, HeartbeatFailed):
                self._heartbeat_failed = True
                if event.fatal:
                    self.fatal_error = event.error
                self._emit("group_trouble", event.error.message, error=type(event.error).__name__)
            elif isinstance(event, Accepted):
                self.fatal_error = None
            elif isinstance(event, PauseChanged):
                self._emit(event.kind, event.message)
            elif isinstance(event, Left):
                self.left.set()
                self._emit("group_left", "left the group")
        self.notify_changed()

    def notify_changed(self) -> None:
        """Wake the tasks that wait for a change, so that they check their conditions again."""
        self._change_event.set()
        self._change_event = asyncio.Event()
        self._fetcher.changed()

    async def changed(self, seconds: float | None) -> None:
        """Wait for the next `notify_changed`, for at most `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                await self._change_event.wait()
        except TimeoutError:
            return

    def _emit(self, kind: EventKind, message: str, **facts: Any) -> None:
        group = self._group.group_id.decode(errors="backslashreplace")
        self._cluster.events.emit(kind, f"group {group}: {message}", group=group, **facts)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that is cancelled when the consumer closes."""
        return self._track(self._cluster.spawn(work, "flyq-rebalance"))

    def _track(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("a rebalance failed", exc_info=error)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    # -- assigned partitions ---------------------------------------------------------------------------------

    def _on_assigned(self, event: PartitionsAssigned) -> None:
        new = [AssignedPartition(key, serial) for key, serial in sorted(event.partitions.items())]
        for owned in new:
            self._assignments.add(owned)
        self._track(self._cluster.own(start_loop("flyq-assign", self._initialize_partitions, new)))

    async def _initialize_partitions(self, new: list[AssignedPartition]) -> None:
        """Fetch the committed offsets and start reading. Retry for as long as the partitions stay assigned."""
        attempts, reported = 0, False
        while pending := [owned for owned in new if not owned.is_removed and not owned.revoked and owned.tp is None]:
            attempts += 1
            try:
                names = await self._topic_names([owned.key for owned in pending])
                resolved = [owned for owned in pending if owned.key in names]
                found = await fetch_committed(
                    self._cluster, self._group.group_id, [owned.key for owned in resolved], timeout=_FETCH_SECONDS
                )
            except FlyqError as error:
                if not reported:
                    self._emit("group_trouble", f"cannot fetch committed offsets: {error.message}",
                               error=type(error).__name__)  # fmt: skip
                reported = True
            else:
                await self._start_partitions(
                    [owned for owned in resolved if not owned.is_removed and not owned.revoked], names, found
                )
                if len(resolved) == len(pending):
                    return
            await asyncio.sleep(self._cluster.backoff.delay(attempts))

    async def _topic_names(self, keys: Collection[PartitionKey]) -> dict[PartitionKey, str]:
        """Return each partition's topic name, leaving out those that are still missing from refreshed metadata."""
        names: dict[PartitionKey, str] = {}
        for refresh in (False, True):
            if refresh:
                await self._cluster.refresh(self.topics)
            views = {name: self._cluster.cache.topics.get(name) for name in self.topics}
            by_id = {view.topic_id: (name, len(view.partitions)) for name, view in views.items() if view is not None}
            for topic_id, number in keys:
                name, count = by_id.get(topic_id, ("", 0))
                if number < count:
                    names[topic_id, number] = name
            if len(names) == len(keys):
                break
        return names

    async def _start_partitions(
        self,
        new: list[AssignedPartition],
        names: dict[PartitionKey, str],
        found: dict[PartitionKey, CommittedPartition],
    ) -> None:
        for owned in new:
            tp = TopicPartition(names[owned.key], owned.key[1])
            self._start_fetching(owned, tp, found[owned.key])
        if self.should_store_start_offsets and (
            without_offset := [owned for owned in new if found[owned.key].offset < 0]
        ):
            self._awaiting_start_offset.update(without_offset)
            self._track(self._cluster.own(start_loop("flyq-start-offsets", self._store_start_offsets, without_offset)))
        self.notify_changed()
        if not new:
            return
        partitions = [owned.tp for owned in new if owned.tp is not None]
        listing = ", ".join(map(str, partitions))
        self._emit("partitions_assigned", f"assigned {listing}", partitions=list(map(str, partitions)))
        await self._call_listener("on_partitions_assigned", new)
        if self.listener_error is None:
            for owned in new:
                owned.ready, owned.is_seek_provisional = True, False
        self.notify_changed()

    async def _store_start_offsets(self, waiting: list[AssignedPartition]) -> None:
        """Store the start offsets that could not be stored when the consumer subscribed."""
        while waiting:
            offsets = {
                # `moved_to` is the offset of the latest seek or reset. `reset` is None once no lookup is pending.
                owned: owned.state.moved_to
                for owned in waiting
                if owned.state is not None and owned.state.reset is None
            }
            if not offsets:
                await self._fetcher.wait(None)
                continue
            resolved = {owned.key: offset for owned, offset in offsets.items() if offset >= 0}
            error = await store_start_offsets(self._cluster, self._group.group_id, resolved, _FETCH_SECONDS)
            if error is not None:
                # An ordinary commit keeps the positions too.
                await self.commit_processed(offsets)
            waiting = [owned for owned in waiting if owned not in offsets]
            self._awaiting_start_offset -= offsets.keys()
            self.notify_changed()

    def _start_fetching(self, owned: AssignedPartition, tp: TopicPartition, entry: CommittedPartition) -> None:
        """Begin fetching. Without a stored offset, a partition created after the subscription starts at its beginning.

        The broker stores that start only if the group already has an offset in the topic.
        """
        state = self._fetcher.state
        subscribed_view = self.topics.get(tp.topic)
        is_new = subscribed_view is not None and (
            subscribed_view.topic_id != owned.key[0] or tp.partition >= len(subscribed_view.partitions)
        )
        partition_state = state.add(tp, owned.key[0], Reset(AT_EARLIEST) if is_new else self._reset_policy)
        self._assignments.attach(owned, tp, partition_state)
        set_position(state, owned, entry, self.fallback_starts.get(owned.key), self._cluster.events)
        if (offset := self._seeks_on_arrival.pop(owned.key, None)) is not None:
            state.move(partition_state, offset)
            owned.record_seek(offset)

    # -- revoked and lost partitions -------------------------------------------------------------------------

    def _stop_fetching(self, partitions: list[AssignedPartition]) -> None:
        """Stop fetching these partitions and discard their prefetched records."""
        for owned in partitions:
            self._seeks_on_arrival.pop(owned.key, None)
        states = {owned.state for owned in partitions if owned.state is not None}
        remaining = {tp: s.topic_id for tp, s in self._fetcher.state.partitions.items() if s not in states}
        self._fetcher.state.assign(remaining.items(), None)

    def _on_revoked(self, to_release: list[AssignedPartition]) -> None:
        to_release = [owned for owned in to_release if not owned.revoked]
        for owned in to_release:
            owned.sync_with_tracker()
            owned.sync_with_position()
            owned.revoke()
        self._stop_fetching(to_release)
        if to_release:
            self.spawn(self._release(to_release))

    async def _release(self, to_release: list[AssignedPartition]) -> None:
        """Wait for processing to end, call the listener, and commit. The partitions are released even on failure."""
        fetching = [owned for owned in to_release if owned.tp is not None]
        try:
            while any(not owned.is_removed and not owned.is_drained for owned in fetching):
                await self.changed(None)
            still_owned = [owned for owned in fetching if not owned.is_removed]
            if still_owned:
                await self._call_listener("on_partitions_revoked", still_owned)
            await self.commit_processed(still_owned)
        finally:
            not_lost = [owned for owned in to_release if not owned.is_removed]
            self._assignments.remove(not_lost, lost=False)
            self._membership.released({owned.key: owned.serial for owned in not_lost})
        if fetching:
            listing = ", ".join(str(owned.tp) for owned in fetching)
            self._emit("partitions_revoked", f"revoked {listing}", partitions=[str(owned.tp) for owned in fetching])
        self.notify_changed()

    async def commit_processed(self, partitions: Iterable[AssignedPartition] | None = None) -> None:
        """Auto-commit the processed offsets of `partitions` (default: all). Rejections are reported as events."""
        if not self.auto_commits:
            return
        chosen = None if partitions is None else set(partitions)
        offsets_to_commit = {
            owned: offset
            for owned, offset in self._assignments.offsets_to_commit().items()
            if (chosen is None or owned in chosen) and owned not in self._unsaved
        }
        if offsets_to_commit:
            self.report_commit_failures(await self._committer.commit(offsets_to_commit))

    def report_commit_failures(self, outcome: dict[AssignedPartition, FlyqError | None]) -> None:
        for owned, error in outcome.items():
            if error is not None:
                details = {} if owned.tp is None else {"topic": owned.tp.topic, "partition": owned.tp.partition}
                self._emit("commit_failed", error.message, error=type(error).__name__, **details)

    def _on_lost(self, lost: list[AssignedPartition], reason: str) -> None:
        fetching = [owned for owned in lost if owned.tp is not None]
        self._stop_fetching(lost)
        self._assignments.remove(lost, lost=True)
        if fetching:
            listing = ", ".join(str(owned.tp) for owned in fetching)
            self._emit("partitions_lost", f"lost {listing}: {reason}", partitions=[str(owned.tp) for owned in fetching])
            self.spawn(self._call_listener("on_partitions_lost", fetching))

    async def _call_listener(self, name: str, assignments: list[AssignedPartition]) -> None:
        """Call a listener method, one call at a time."""
        if self._listener is None:
            return
        async with self._listener_lock:
            await self.listener_enabled.wait()
            partitions = [owned.tp for owned in assignments if owned.tp is not None and owned not in self._unprepared]
            try:
                if partitions:
                    await listeners.call(self._listener, name, partitions)
            except Exception as error:
                message = f"the rebalance listener's {name} failed"
                log.exception("%s, so the consumer delivers no more records", message)  # no read may follow
                if name == "on_partitions_assigned":
                    self._unprepared.update(assignments)
                elif name == "on_partitions_revoked":
                    self._unsaved.update(assignments)
                details = {"method": name, "partitions": list(map(str, sorted(partitions)))}
                self._stop_delivering(ListenerFailed(f"{message}: {error!r}", details), error)

    def _stop_delivering(self, error: ListenerFailed, cause: Exception) -> None:
        error.__cause__ = cause
        self.listener_error = self.listener_error or error
        for owned in list(self._assignments.by_key.values()):
            owned.close_cursor()
        self.notify_changed()

    # -- closing ---------------------------------------------------------------------------------------------

    async def finish(self, deadline: float) -> None:
        """Revoke all partitions. The listener and the final commit are abandoned at `deadline` (event loop time)."""
        not_revoked = [owned for owned in self._assignments.by_key.values() if not owned.revoked]
        fetching = [owned for owned in not_revoked if owned.tp is not None]
        for owned in not_revoked:
            owned.revoke()
        try:
            async with asyncio.timeout_at(deadline):
                if fetching and self.listener_enabled.is_set():
                    await self._call_listener("on_partitions_revoked", fetching)
                await self.commit_processed()
        except TimeoutError:
            message = self._cluster.explain("the consumer closed before its final commit was confirmed")
            self._emit("commit_failed", message, error="TimeoutError")
        self.stop()
        self._assignments.remove(list(self._assignments.by_key.values()), lost=False)
