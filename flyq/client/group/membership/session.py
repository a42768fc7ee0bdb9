"""A consumer's lifecycle in a group: joining or manual assignment, auto-commit, ownership checks and leaving."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.metadata import TopicView
from flyq.client.consumer.fetch_state import RESET_POLICIES, Reset
from flyq.client.consumer.fetcher import Fetcher
from flyq.client.group.membership.assignment import AssignedPartition, AssignmentState
from flyq.client.group.membership.committer import Committer
from flyq.client.group.membership.heartbeats import Heartbeats
from flyq.client.group.membership.member import GroupMember, PartitionKey
from flyq.client.group.membership.membership import CommitIdentity, Event, Membership
from flyq.client.group.membership.offsets import (
    fetch_committed,
    refresh_after_barrier,
    set_position,
    store_ends_as_start_offsets,
    store_fallback_starts,
)
from flyq.client.group.membership.rebalance import Rebalance
from flyq.client.output_gate import NOT_COMMITTED, OutputGate
from flyq.client.settings import ConsumerSettings, GroupSettings
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import ClientClosed, FlyqError, OffsetConflict, RequestTimedOut, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_SUBSCRIBED_TOPICS

_ID_BYTES = 16
_TOO_MANY_TOPICS = f"a group member can subscribe to at most {MAX_SUBSCRIBED_TOPICS} topics"
_LISTENER_DELAY = 0.3
"""Seconds from the end of `join` to the first call of the rebalance listener, unless records are requested earlier. The
delay lets `with ... as consumer` bind its variable before the listener, possibly in another thread, uses it."""
_MAX_RESPONSE_SECONDS = 1.0
_RESPONSES_PER_TRANSACTION = 10
_COMMIT_FRACTION = 0.7
"""The fraction of the close timeout for the rebalance listener and the final commit. The rest is for leaving."""


class GroupSession:
    """A consumer's group state. `join` makes the consumer a member; `assign` reads partitions without membership."""

    def __init__(
        self,
        cluster: Cluster,
        fetcher: Fetcher,
        settings: ConsumerSettings,
        group: GroupSettings,
        heartbeats: Heartbeats,
        listener: Any,
    ) -> None:
        self.assignments = AssignmentState()
        fetcher.resolver.on_recreated = self.assignments.recreated
        self.membership: Membership | None = None
        self.rebalance: Rebalance | None = None
        self.conflict: FlyqError | None = None
        """An `OffsetConflict` from an automatic commit, which the next poll raises."""
        self.undecided: FlyqError | None = None
        """Set while it is unknown whether a transaction has committed this consumer's offsets."""
        self.outcome_never_known = False
        """Whether the outcome of a transaction with this consumer's offsets can no longer be learned."""
        self.group_id = group.group_id
        self.auto_commits = group.enable_auto_commit
        # Start offsets record where a group with "latest" began, so that a crash before the first commit skips nothing.
        # Without auto-commit they are not stored, because the application may want the log end on every start.
        self.should_store_start_offsets = settings.auto_offset_reset == "latest" and group.enable_auto_commit
        self._fallback_starts: dict[PartitionKey, Reset | int] = {}
        """Partitions whose start offset could not be stored, each with a timestamp or offset to start reading from."""
        self._starts_to_retry: dict[TopicPartition, PartitionKey] = {}
        """Those whose failure was temporary. `close` stores their start offsets, unless an owner has done so."""
        self._without_barrier: dict[str, TopicView] = {}
        """The topics that may have had more partitions than these, because the barrier failed. `close` repeats it."""
        self._cluster = cluster
        self._fetcher = fetcher
        self._settings = settings
        self._group = group
        self._heartbeats = heartbeats
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._standalone_id = os.urandom(_ID_BYTES)
        self._standalone_seq = 0
        self._closing = False
        self._sends_heartbeats = False
        self.gate = OutputGate(NOT_COMMITTED)
        self.gate.on_refusal = self._interrupt_reading
        self.committer = Committer(cluster, group.group_id, self._standalone_identity, self.gate, is_member=False)
        self._timer: asyncio.Task[None] | None = None

    # -- members ---------------------------------------------------------------------------------------------

    async def join(self, topics: Iterable[str]) -> None:
        """Join the group and wait for the initial assignment, but not for partitions that other members still hold.

        After `request_timeout_ms`, joining continues in the background. Raises if the group rejects this consumer.
        """
        deadline = self._loop.time() + self._cluster.settings.request_timeout_ms / 1000
        views = await self._prepare(list(topics))
        if self._closing:
            raise ClientClosed("the consumer is closed")
        clock = self._heartbeats.clock
        member = GroupMember(
            self._group.group_id,
            list(views),
            clock(),
            lambda: os.urandom(_ID_BYTES),
            instance=self._group.instance,
            assignor=self._group.assignor,
            rebalance_timeout_ms=self._group.max_poll_interval_ms,
        )
        self.membership = membership = Membership(member, clock, self._forward_events)
        self.committer = Committer(
            self._cluster, self._group.group_id, membership.commit_identity, self.gate, is_member=True
        )
        self.rebalance = Rebalance(
            self._cluster, self._fetcher, self._settings, self._group, self.assignments, membership, self.committer,
            self._listener,
        )  # fmt: skip
        self.rebalance.subscribed(views)
        self.rebalance.should_store_start_offsets = self.should_store_start_offsets
        self.rebalance.fallback_starts = self._fallback_starts
        self._fetcher.resolver.managed_by_group = True
        self._start_heartbeats()
        self.start_committing()
        while (
            views and not self.rebalance.has_initial_assignment and not self._closing and self._loop.time() < deadline
        ):
            await self.rebalance.changed(deadline - self._loop.time())
        if self.rebalance.fatal_error is not None:
            raise self.rebalance.fatal_error
        self._loop.call_later(_LISTENER_DELAY, self.rebalance.listener_enabled.set)

    async def refresh(self, topics: Iterable[str]) -> None:
        """Refresh the cached metadata of `topics`, which may have gained partitions or been recreated.

        If the refresh fails, the cached metadata stays in use.
        """
        if cached := {name for name in topics if name in self._cluster.cache.topics}:
            with suppress(FlyqError):
                await self._cluster.refresh(cached)

    async def _prepare(self, topics: list[str]) -> dict[str, TopicView]:
        """Look up newly subscribed topics, and store the group's start offsets for their partitions if needed."""
        if len(set(topics)) > MAX_SUBSCRIBED_TOPICS:
            raise UsageError(f"{_TOO_MANY_TOPICS}, not {len(set(topics))}")
        deadline = self._loop.time() + self._cluster.settings.request_timeout_ms / 1000
        await self.refresh(topics)
        views = {name: await self._cluster.topic(name) for name in topics}
        covered: dict[TopicPartition, int] = {}
        while self.should_store_start_offsets and (new := _partitions_not_in(covered, views)):
            await self._store_start_offsets(new)
            covered |= new
            # Brokers add start offsets for new partitions only from now on. Earlier ones are missing from `views` if
            # they were added meanwhile, or if the metadata came from a broker that was behind.
            try:
                await refresh_after_barrier(self._cluster, self._group.group_id, topics, deadline)
            except FlyqError as error:
                self._report_unstored_start("recently added partitions", error)
                if error.retriable:
                    self._without_barrier = views | self._without_barrier
            views = {name: self._cluster.cache.topics.get(name, view) for name, view in views.items()}
        return views

    async def _store_start_offsets(self, topic_ids: Mapping[TopicPartition, int]) -> None:
        if not self.should_store_start_offsets:
            return
        fallbacks, error = await store_ends_as_start_offsets(
            self._cluster, self._group.group_id, topic_ids, self._settings.read_uncommitted
        )
        self._fallback_starts.update(fallbacks)
        if error is not None and error.retriable:
            keys = {tp: (topic_id, tp.partition) for tp, topic_id in topic_ids.items()}
            self._starts_to_retry |= {tp: key for tp, key in keys.items() if key in fallbacks}
            self._report_unstored_start(f"{len(fallbacks)} of {len(topic_ids)} partitions", error)

    async def _retry_start_offsets(self, topics: Collection[str], deadline: float) -> None:
        async def store(keys: dict[TopicPartition, PartitionKey], starts: Mapping[PartitionKey, Reset | int]) -> None:
            if keys:
                await store_fallback_starts(self._cluster, self.group_id, keys, starts, self._settings.read_uncommitted)

        try:
            async with asyncio.timeout_at(deadline):
                keys = {tp: key for tp, key in self._starts_to_retry.items() if tp.topic in topics}
                await store(keys, self._fallback_starts)
                added = await self._added_without_barrier(topics, deadline)
                await store(added, dict.fromkeys(added.values(), 0))  # from their beginning, as a member reads them
        except TimeoutError:
            message = self._cluster.explain("closing the consumer timed out")
            self._report_unstored_start("some partitions", RequestTimedOut(message))
        except FlyqError as error:
            self._report_unstored_start("some partitions", error)

    async def _added_without_barrier(
        self, topics: Collection[str], deadline: float
    ) -> dict[TopicPartition, PartitionKey]:
        """Repeat a failed barrier, and return the partitions that the subscription did not know."""
        if not (known := {name: view for name, view in self._without_barrier.items() if name in topics}):
            return {}
        await refresh_after_barrier(self._cluster, self.group_id, known, deadline)
        current = {name: self._cluster.cache.topics.get(name, view) for name, view in known.items()}
        added = _partitions_not_in(_partitions_not_in({}, known), current)
        return {tp: (topic_id, tp.partition) for tp, topic_id in added.items()}

    def _report_unstored_start(self, partitions: str, error: FlyqError) -> None:
        if not error.retriable:  # a rejection is raised by the next request, or means that the group keeps no starts
            return
        group = self.group_id.decode(errors="backslashreplace")
        message = (
            f"group {group}: cannot store start offsets for {partitions}: {error.message}. Where the group has no "
            "offset, another consumer would start at the log end"
        )
        self._cluster.events.emit("group_trouble", message, group=group, error=type(error).__name__)

    def _forward_events(self, events: list[Event]) -> None:
        """Forward events from the heartbeat thread to the application's event loop."""
        try:
            self._loop.call_soon_threadsafe(self._handle_events, events)
        except RuntimeError:
            return  # the application's loop is closed

    def _handle_events(self, events: list[Event]) -> None:
        if self.rebalance is not None:
            self.rebalance.handle_events(events)

    async def subscribe(self, topics: Collection[str]) -> None:
        if self.rebalance is None or self.membership is None:
            raise UsageError("subscribe() requires a consumer created with topics; use assign() instead")
        previous = self.rebalance.topics
        views = previous | await self._prepare([name for name in topics if name not in previous])
        self.rebalance.subscribed({name: views[name] for name in topics})
        self.membership.subscribe(self.rebalance.topics)
        self._start_heartbeats()

    def set_matching_topics(self, topics: Mapping[str, TopicView]) -> None:
        """Replace the subscription with `topics`, which are the topics that now match the consumer's pattern.

        Added topics are read from the beginning, unless the group has an offset.
        """
        assert self.rebalance is not None and self.membership is not None
        previous = self.rebalance.topics
        names = sorted(topics, key=lambda name: name not in previous)
        if ignored := names[MAX_SUBSCRIBED_TOPICS:]:
            message = f"{_TOO_MANY_TOPICS}; {len(ignored)} matching topics, such as {ignored[0]}, are not read"
            self._cluster.events.emit("group_trouble", message, error="UsageError")
        # An added topic is recorded without partitions, so that `Rebalance` treats all of its partitions as new.
        views = {
            name: previous.get(name) or replace(topics[name], partitions=()) for name in names[:MAX_SUBSCRIBED_TOPICS]
        }
        if views and views != previous:
            self.rebalance.subscribed(views)
            self.membership.subscribe(views)
            self._start_heartbeats()

    def _start_heartbeats(self) -> None:
        """Start heartbeats, and thereby join, once a topic is subscribed. Coordinators reject an empty subscription."""
        assert self.rebalance is not None and self.membership is not None
        if self.rebalance.topics and not self._sends_heartbeats and not self._closing:
            self._sends_heartbeats = True
            self._heartbeats.add(self.membership)

    # -- without membership ----------------------------------------------------------------------------------

    async def assign(self, topic_ids: Mapping[TopicPartition, int]) -> None:
        """Replace the manual assignment. New partitions start at the group's offsets."""
        removed = [owned for tp, owned in self.assignments.by_tp.items() if topic_ids.get(tp) != owned.key[0]]
        if removed and self.auto_commits:
            offsets_to_commit = self.assignments.offsets_to_commit()
            await self._commit({owned: offsets_to_commit[owned] for owned in removed if owned in offsets_to_commit})
        new = {tp: AssignedPartition((topic_id, tp.partition), 0) for tp, topic_id in topic_ids.items()}
        new = {
            tp: owned
            for tp, owned in new.items()
            if tp not in self.assignments.by_tp or self.assignments.by_tp[tp] in removed
        }
        await self._store_start_offsets({tp: topic_ids[tp] for tp in new})
        keys = [owned.key for owned in new.values()]
        found = await fetch_committed(self._cluster, self._group.group_id, keys, to_consume=True)
        self.assignments.remove(removed, lost=False)
        state = self._fetcher.state
        remaining = [(tp, s.topic_id) for tp, s in state.partitions.items() if tp in topic_ids and tp not in new]
        state.assign(remaining, None)
        state.assign(topic_ids.items(), RESET_POLICIES[self._settings.auto_offset_reset])
        for tp, owned in new.items():
            owned.ready = True
            self.assignments.add(owned)
            self.assignments.attach(owned, tp, state.partitions[tp])
            set_position(state, owned, found[owned.key], self._fallback_starts.get(owned.key), self._cluster.events)
        self._fetcher.changed()
        self.start_committing()

    def _standalone_identity(self, partitions: Mapping[PartitionKey, int]) -> CommitIdentity:
        self._standalone_seq += 1
        return CommitIdentity(self._standalone_id, 0, self._standalone_seq, frozenset(partitions))

    def now(self) -> float:
        """Return the time in seconds on the membership's clock."""
        return self._heartbeats.clock()

    # -- records ---------------------------------------------------------------------------------------------

    def may_deliver(self, owned: AssignedPartition) -> bool:
        """Whether a record of this partition may be delivered now (O3)."""
        if not owned.ready or owned.is_removed or owned.revoked or self.undecided is not None:
            return False
        return self.membership is None or self.membership.may_deliver(owned.key, owned.serial)

    def may_finish(self, owned: AssignedPartition) -> bool:
        """Whether the partition is still owned, even if it is being revoked.

        During revocation, a record must still be handled if a later record of its partition has already been started.
        Otherwise, the committed offset could not advance past the later record.
        """
        if not owned.ready or owned.is_removed:
            return False
        return self.membership is None or self.membership.may_finish(owned.key, owned.serial)

    def set_paused(self, owned: AssignedPartition, paused: bool) -> bool:
        """Pause or resume a partition. Return whether that changed it."""
        state = owned.state
        if state is None or owned.is_removed or owned.revoked or state.paused == paused:
            return False
        state.paused = paused
        if paused and state.position >= 0:  # discards the decoded records
            self._fetcher.state.refetch(state)
        self._fetcher.changed()
        return True

    def finish(self) -> None:
        """Mark the delivered records as processed, and wake any revocation that waits for them."""
        if self.assignments.processing:
            revocation_waiting = any(owned.revoked for owned in self.assignments.processing)
            self.assignments.finish()
            if revocation_waiting and self.rebalance is not None:
                self.rebalance.notify_changed()

    def check(self) -> None:
        """Raise the error, if any, that a poll must report.

        That is an `OffsetConflict`, a transaction outcome that can never be known, or the group's rejection of a member
        that has no partitions.
        """
        if self.conflict is not None:
            error, self.conflict = self.conflict, None
            raise error
        if self.outcome_never_known and self.undecided is not None:
            raise type(self.undecided)(self.undecided.message, self.undecided.details)
        if self.rebalance is not None and self.rebalance.fatal_error is not None and not self.assignments.by_key:
            raise self.rebalance.fatal_error

    async def changed(self, seconds: float) -> None:
        """Wait for a change in the group, for at most `seconds`."""
        if self.rebalance is not None:
            await self.rebalance.changed(seconds)
        else:
            await asyncio.sleep(seconds)

    # -- commits ---------------------------------------------------------------------------------------------

    def share_connections(self, transaction_timeout: float, is_busy: Callable[[], bool] = lambda: False) -> None:
        """Keep a transaction's requests from timing out behind fetches, which use the same connections and quota."""
        size = self._fetcher.response_size
        size.max_seconds = min(_MAX_RESPONSE_SECONDS, transaction_timeout / _RESPONSES_PER_TRANSACTION)
        self._fetcher.yields_to = is_busy

    def set_undecided(self, error: FlyqError | None, *, for_good: bool = False) -> None:
        """Stop delivering records and fail commits with `error`. If `error` is None, resume delivery and commits.

        `for_good` means that the transaction's outcome can never be known, so that every poll raises `error` too.
        """
        self.undecided = self.committer.refusal = error
        self.outcome_never_known = for_good
        for owned in list(self.assignments.processing):
            owned.close_cursor()
        if for_good:
            self._fetcher.changed()

    def set_auto_commits(self, enabled: bool) -> None:
        self.auto_commits = enabled
        if self.rebalance is not None:
            self.rebalance.auto_commits = enabled

    def restore_auto_commits(self) -> None:
        """Return to `enable_auto_commit`, which `run` overrides."""
        self.set_auto_commits(self._group.enable_auto_commit)

    def start_committing(self) -> None:
        if self._timer is None and self.auto_commits:
            self._timer = self._cluster.own(start_loop("flyq-auto-commit", self._auto_commit_loop))

    async def _auto_commit_loop(self) -> None:
        while True:
            await asyncio.sleep(self._group.auto_commit_interval_ms / 1000)
            if self.committer.redirect is not None or not self.auto_commits:
                continue
            try:
                await self.commit_processed()
            except FlyqError as error:
                self._cluster.events.emit("commit_failed", error.message, error=type(error).__name__)

    async def commit_processed(self) -> None:
        """Commit the processed offsets. Rejections become events, not exceptions."""
        await self._commit(self.assignments.offsets_to_commit())

    async def _commit(self, offsets_to_commit: Mapping[AssignedPartition, Any]) -> None:
        outcome = await self.committer.commit(offsets_to_commit) if offsets_to_commit else {}
        if self.rebalance is not None:
            self.rebalance.report_commit_failures(outcome)
            return
        for error in outcome.values():
            if isinstance(error, OffsetConflict):
                self.conflict = error
                self._interrupt_reading()
            if error is not None:
                self._cluster.events.emit("commit_failed", error.message, error=type(error).__name__)

    def _interrupt_reading(self) -> None:
        """End the iteration over fetched records, so that no more are returned before an error is raised."""
        for owned in list(self.assignments.processing):
            owned.close_cursor()
        self._fetcher.changed()

    # -- closing ---------------------------------------------------------------------------------------------

    async def close(self, deadline: float) -> None:
        """Auto-commit, release the partitions and leave the group, timing out at `deadline` (event loop time).

        A static member's partitions stay reserved, so that it gets them back when it restarts.
        """
        if self._closing:
            return
        self._closing = self.gate.is_closing = True
        now = self._loop.time()
        if self._timer is not None:
            self._timer.cancel()
        try:
            if self.rebalance is not None and self.membership is not None and self._sends_heartbeats:
                commit_deadline = now + (deadline - now) * _COMMIT_FRACTION
                await self.rebalance.finish(commit_deadline)
                await self._retry_start_offsets(self.rebalance.topics, commit_deadline)
                self.membership.leave(static=self._group.instance is not None)
                async with asyncio.timeout_at(deadline):
                    await self.rebalance.left.wait()
            else:
                if self.auto_commits:
                    async with asyncio.timeout_at(deadline):
                        await self.commit_processed()
                await self._retry_start_offsets({tp.topic for tp in self.assignments.by_tp}, deadline)
        except TimeoutError:
            message = "the consumer closed before the coordinator confirmed that it left the group"
            self._cluster.events.emit("group_trouble", self._cluster.explain(message), error="TimeoutError")
        finally:
            self.committer.stop()
            if self.membership is not None and self._sends_heartbeats:
                self._heartbeats.drop(self.membership)


def _partitions_not_in(
    known: Mapping[TopicPartition, int], views: Mapping[str, TopicView]
) -> dict[TopicPartition, int]:
    """Return the topic id of each partition in `views` that `known` lacks, or has with another topic id."""
    return {
        tp: view.topic_id
        for name, view in views.items()
        for number in range(len(view.partitions))
        if known.get(tp := TopicPartition(name, number)) != view.topic_id
    }
