"""Applies assignment changes to a consumer, in the application's event loop.

An assigned partition starts at its committed offset, fetched with a read barrier (O2). A revoked partition is released
once its returned records are processed, the listener has returned and the offset is committed. A lost partition is
dropped immediately, because its commits would be rejected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Coroutine, Iterable, Mapping
from typing import Any

from flyq.client import listener as listeners
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.metadata import TopicView
from flyq.client.consumer.fetch_state import POLICY, Reset
from flyq.client.consumer.fetcher import Fetcher
from flyq.client.events import EventKind, log
from flyq.client.group.assignment import AssignedPartition, AssignmentState
from flyq.client.group.committer import Committer
from flyq.client.group.member import PartitionKey
from flyq.client.group.membership import (
    Event,
    HeartbeatFailed,
    Joined,
    Left,
    Membership,
    PartitionsAssigned,
    PartitionsLost,
    PartitionsRevoked,
    Progress,
)
from flyq.client.group.offsets import fetch_committed, set_position, store_start_offsets
from flyq.client.settings import ConsumerSettings, GroupSettings
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import AT_EARLIEST
from flyq.model.messages.group import ASSIGNED, ASSIGNING
from flyq.model.messages.offset import CommittedPartition

_FETCH_SECONDS = 10.0


class Rebalance:
    """Handles membership events. Each step that other tasks may wait for calls `settle`, which wakes `changed`."""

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
        self.stores_start = False
        self.start_times: Mapping[PartitionKey, Reset] = {}
        """The subscription time, as a fallback start for partitions whose end offset was unavailable at that time."""
        self.listening = asyncio.Event()
        """Set once the listener may be called."""
        self.commits_itself = group.enable_auto_commit
        self.refused: FlyqError | None = None
        self.joined = False
        self.left = asyncio.Event()
        self._progress = ASSIGNING
        self._troubled = False
        self._seeks: dict[PartitionKey, int] = {}
        self._unstored: set[AssignedPartition] = set()
        self._cluster = cluster
        self._fetcher = fetcher
        self._policy = POLICY[settings.auto_offset_reset]
        self._group = group
        self._assignments = assignments
        self._membership = membership
        self._committer = committer
        self._listener = listener
        self._one_at_a_time = asyncio.Lock()
        self._pulse = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    # -- first assignment ------------------------------------------------------------------------------------

    def subscribed(self, topics: dict[str, TopicView]) -> None:
        """Begin waiting for the first assignment of a subscription."""
        self.topics = topics
        self._progress = ASSIGNING

    @property
    def is_started(self) -> bool:
        """Whether `start` can return: the partitions that no other member holds are set up, or a heartbeat failed."""
        return self._troubled or (self._progress != ASSIGNING and not self._unplaced() and not self._unstored)

    def expected(self) -> dict[TopicPartition, PartitionKey]:
        """Return the partitions that may still arrive as part of the first assignment."""
        unplaced = self._unplaced()
        if self._progress == ASSIGNED and not unplaced:
            return {}
        return {
            tp: (view.topic_id, number)
            for name, view in self.topics.items()
            for number in range(len(view.partitions))
            if (tp := TopicPartition(name, number)) not in self._assignments.by_tp
            and (self._progress != ASSIGNED or (view.topic_id, number) in unplaced)
        }

    def seek_on_arrival(self, offsets: Mapping[TopicPartition, int]) -> None:
        """Start the `expected` partitions at these offsets."""
        self._seeks = {key: offsets[tp] for tp, key in self.expected().items() if tp in offsets}

    def _unplaced(self) -> set[PartitionKey]:
        return {key for key, owned in self._assignments.by_key.items() if owned.tp is None}

    def _progressed(self, event: Progress) -> None:
        if self._progress == ASSIGNED or event.topics != self.topics.keys():
            return
        self._progress = event.progress
        if event.progress == ASSIGNED:
            self._seeks = {key: self._seeks[key] for key in self._unplaced() & self._seeks.keys()}

    # -- events ----------------------------------------------------------------------------------------------

    def heard(self, events: list[Event]) -> None:
        """Handle the membership's events in order."""
        for event in events:
            if isinstance(event, PartitionsAssigned):
                self._given(event)
            elif isinstance(event, PartitionsRevoked):
                self._asked(self._assignments.matching(event.partitions))
            elif isinstance(event, PartitionsLost):
                self._taken(self._assignments.matching(event.partitions), event.reason)
            elif isinstance(event, Progress):
                self._progressed(event)
            elif isinstance(event, Joined):
                self.joined, self.refused = True, None
                self._emit("group_joined", f"joined as {event.member.hex()}", member=event.member.hex())
            elif isinstance(event, HeartbeatFailed):
                self._troubled = True
                if event.fatal:
                    self.refused = event.error
                self._emit("group_trouble", event.error.message, error=type(event.error).__name__)
            elif isinstance(event, Left):
                self.left.set()
                self._emit("group_left", "left the group")
        self.settle()

    def settle(self) -> None:
        """Wake the tasks that wait for a change, so that they check their conditions again."""
        self._pulse.set()
        self._pulse = asyncio.Event()
        self._fetcher.changed()

    async def changed(self, seconds: float | None) -> None:
        """Wait for the next `settle`, for at most `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                await self._pulse.wait()
        except TimeoutError:
            return

    def _emit(self, kind: EventKind, message: str, **facts: Any) -> None:
        group = self._group.group_id.decode(errors="backslashreplace")
        self._cluster.events.emit(kind, f"group {group}: {message}", group=group, **facts)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that is cancelled when the consumer closes."""
        task = self._cluster.spawn(work, "flyq-rebalance")
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("a rebalance failed", exc_info=error)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    # -- assigned partitions ---------------------------------------------------------------------------------

    def _given(self, event: PartitionsAssigned) -> None:
        new = [AssignedPartition(key, serial) for key, serial in sorted(event.partitions.items())]
        for owned in new:
            self._assignments.add(owned)
        self.spawn(self._begin(new))

    async def _begin(self, new: list[AssignedPartition]) -> None:
        """Fetch the committed offsets and start reading. Retry for as long as the partitions stay assigned."""
        tries, told = 0, False
        while wanted := [h for h in new if not h.gone and not h.revoked and h.tp is None]:
            tries += 1
            try:
                names = await self._names([h.key for h in wanted])
                known = [h for h in wanted if h.key in names]
                found = await fetch_committed(
                    self._cluster, self._group.group_id, [h.key for h in known], timeout=_FETCH_SECONDS
                )
            except FlyqError as error:
                if not told:
                    self._emit("group_trouble", f"cannot fetch committed offsets: {error.message}",
                               error=type(error).__name__)  # fmt: skip
                told = True
            else:
                await self._place([h for h in known if not h.gone and not h.revoked], names, found)
                if len(known) == len(wanted):
                    return
            await asyncio.sleep(self._cluster.backoff.delay(tries))

    async def _names(self, keys: Collection[PartitionKey]) -> dict[PartitionKey, str]:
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

    async def _place(
        self,
        new: list[AssignedPartition],
        names: dict[PartitionKey, str],
        found: dict[PartitionKey, CommittedPartition],
    ) -> None:
        for owned in new:
            tp = TopicPartition(names[owned.key], owned.key[1])
            self._read(owned, tp, found[owned.key])
        if self.stores_start and (unstored := [h for h in new if found[h.key].offset < 0]):
            self._unstored.update(unstored)
            self.spawn(self._store_start(unstored))
        self.settle()
        if not new:
            return
        names_of = [h.tp for h in new if h.tp is not None]
        shown = ", ".join(map(str, names_of))
        self._emit("partitions_assigned", f"assigned {shown}", partitions=list(map(str, names_of)))
        await self._tell("on_partitions_assigned", new)
        for owned in new:
            owned.ready = True
        self.settle()

    async def _store_start(self, waiting: list[AssignedPartition]) -> None:
        """Store the start offsets that could not be stored when the consumer subscribed."""
        while waiting:
            offsets = {h: h.state.moved_to for h in waiting if h.state is not None and h.state.reset is None}
            if not offsets:
                await self._fetcher.wait(None)
                continue
            known = {h.key: offset for h, offset in offsets.items() if offset >= 0}
            if not await store_start_offsets(self._cluster, self._group.group_id, known, _FETCH_SECONDS):
                await self.commit_due(offsets)  # older brokers refuse start offsets once a group has members
            waiting = [owned for owned in waiting if owned not in offsets]
            self._unstored -= offsets.keys()
            self.settle()

    def _read(self, owned: AssignedPartition, tp: TopicPartition, entry: CommittedPartition) -> None:
        """Begin fetching. Without a stored offset, a partition created after the subscription starts at its beginning.

        This is decided here because older brokers store no start offset for such a partition.
        """
        state = self._fetcher.state
        first = self.topics.get(tp.topic)
        is_new = first is not None and (first.topic_id != owned.key[0] or tp.partition >= len(first.partitions))
        reading = state.add(tp, owned.key[0], Reset(AT_EARLIEST) if is_new else self._policy)
        self._assignments.place(owned, tp, reading)
        set_position(state, owned, entry, self.start_times.get(owned.key), self._cluster.events)
        if (offset := self._seeks.pop(owned.key, None)) is not None:
            state.move(reading, offset)
            owned.moved(offset)

    # -- revoked and lost partitions -------------------------------------------------------------------------

    def _unread(self, gone: list[AssignedPartition]) -> None:
        """Stop fetching these partitions and discard their prefetched records."""
        for owned in gone:
            self._seeks.pop(owned.key, None)
        states = {h.state for h in gone if h.state is not None}
        left = {tp: s.topic_id for tp, s in self._fetcher.state.partitions.items() if s not in states}
        self._fetcher.state.assign(left.items(), None)

    def _asked(self, back: list[AssignedPartition]) -> None:
        back = [owned for owned in back if not owned.revoked]
        for owned in back:
            owned.tracked()
            owned.began()
            owned.revoke()
        self._unread(back)
        if back:
            self.spawn(self._release(back))

    async def _release(self, back: list[AssignedPartition]) -> None:
        """Wait for processing to end, call the listener, and commit. The partitions are released even on failure."""
        placed = [owned for owned in back if owned.tp is not None]
        try:
            while any(not h.gone and not h.is_settled for h in placed):
                await self.changed(None)
            left = [owned for owned in placed if not owned.gone]
            if left:
                await self._tell("on_partitions_revoked", left)
            await self.commit_due(left)
        finally:
            still = [owned for owned in back if not owned.gone]
            self._assignments.remove(still, lost=False)
            self._membership.released({h.key: h.serial for h in still})
        if placed:
            shown = ", ".join(str(h.tp) for h in placed)
            self._emit("partitions_revoked", f"revoked {shown}", partitions=[str(h.tp) for h in placed])
        self.settle()

    async def commit_due(self, some: Iterable[AssignedPartition] | None = None) -> None:
        """Auto-commit the processed offsets of `some` (default: all) partitions. Rejections are reported as events."""
        if not self.commits_itself:
            return
        chosen = None if some is None else set(some)
        due = {h: o for h, o in self._assignments.due().items() if chosen is None or h in chosen}
        if due:
            self.report(await self._committer.commit(due))

    def report(self, outcome: dict[AssignedPartition, FlyqError | None]) -> None:
        for owned, error in outcome.items():
            if error is not None:
                where = {} if owned.tp is None else {"topic": owned.tp.topic, "partition": owned.tp.partition}
                self._emit("commit_failed", error.message, error=type(error).__name__, **where)

    def _taken(self, lost: list[AssignedPartition], reason: str) -> None:
        placed = [owned for owned in lost if owned.tp is not None]
        self._unread(lost)
        self._assignments.remove(lost, lost=True)
        if placed:
            shown = ", ".join(str(h.tp) for h in placed)
            self._emit("partitions_lost", f"lost {shown}: {reason}", partitions=[str(h.tp) for h in placed])
            self.spawn(self._tell("on_partitions_lost", placed))

    async def _tell(self, name: str, assignments: list[AssignedPartition]) -> None:
        """Call a listener method, one call at a time. Its exceptions are logged."""
        if self._listener is None:
            return
        async with self._one_at_a_time:
            await self.listening.wait()
            try:
                await listeners.call(self._listener, name, [h.tp for h in assignments if h.tp is not None])
            except Exception:
                log.exception("the rebalance listener's %s failed", name)

    # -- closing ---------------------------------------------------------------------------------------------

    async def finish(self, deadline: float) -> None:
        """Revoke all partitions. The listener and the final commit are abandoned at `deadline` (event loop time)."""
        held = [owned for owned in self._assignments.by_key.values() if not owned.revoked]
        placed = [owned for owned in held if owned.tp is not None]
        for owned in held:
            owned.revoke()
        try:
            async with asyncio.timeout_at(deadline):
                if placed and self.listening.is_set():
                    await self._tell("on_partitions_revoked", placed)
                await self.commit_due()
        except TimeoutError:
            self._emit("commit_failed", "the consumer closed before its final commit was confirmed",
                       error="TimeoutError")  # fmt: skip
        self.stop()
        self._assignments.remove(list(self._assignments.by_key.values()), lost=False)
