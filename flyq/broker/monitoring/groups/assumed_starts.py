"""Where a group started in the partitions that it is assigned, but in which it has not committed.

A consumer does not send its `auto.offset.reset`. Each in-sync replica therefore notes where its log ended at the
assignment: later records are unread under either policy. The leader also sees which end of the log the new owner looks
up. Only a pause stores these offsets.

A pause also delays the first assignment of a partition to which the group newly subscribes. Its end is then noted at
the subscription and stored with the pause. The owner that looks up the end after the resume gets that offset (O12).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

from flyq.broker.services.context import LogContext
from flyq.groups.assigned import assigned_to
from flyq.host.concurrency.pacing import Paced
from flyq.metadata.image.group_image import NO_GROUP, GroupState, MemberState, PartitionKey, subscription_of
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.paused_partitions import is_key_paused, stored_ends
from flyq.metadata.image.records import GroupsChanged, Record
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.messages.core import AT_LATEST
from flyq.model.request import Peer

LOOKUP_WAIT_MS = 60_000
"""A lookup that comes later after the assignment is not the one that sets the consumer's position."""
SECOND_LOOKUP_MS = 2_000
"""A client that looks up both ends within this time does not reveal its position."""


@dataclass(slots=True)
class AssumedStart:
    """What is known about one group's start in one partition.

    `client` is the owner's client ID and host. `is_delayed` is set if a pause has delayed the first assignment.
    """

    assigned_end: int
    member: bytes = b""
    client: tuple[str, str] = ("", "")
    until_ms: int = 0
    target: int | None = None
    looked_up: int | None = None
    is_delayed: bool = False

    @property
    def offset(self) -> int:
        """The group's position, or an offset that is not below it."""
        return self.assigned_end if self.looked_up is None else self.looked_up

    def is_certain(self, log_start: int) -> bool:
        """Whether the group needs no record before `offset`."""
        return self.looked_up is not None or self.assigned_end <= log_start

    def assign(self, member: MemberState, now_ms: int) -> None:
        if member.member_id != self.member:
            self.member, self.client = member.member_id, _client(member.client_id, member.host)
            self.until_ms, self.target = now_ms + LOOKUP_WAIT_MS, None

    def expects(self, peer: Peer, now_ms: int) -> bool:
        """Whether a lookup by this client can be the one that sets the owner's position."""
        return now_ms <= self.until_ms and _client(peer.client_id, peer.remote) == self.client

    def limit(self, target: int, offset: int) -> int:
        """Return the result of the owner's lookup, which must not skip the records that arrived during a pause."""
        starts_at_end = target == AT_LATEST and self.target in (None, AT_LATEST)
        return min(offset, self.assigned_end) if self.is_delayed and starts_at_end else offset

    def observe(self, target: int, offset: int, now_ms: int) -> None:
        if self.target is None:
            self.target, self.looked_up, self.until_ms = target, offset, now_ms + SECOND_LOOKUP_MS
        elif target != self.target:
            self.looked_up = None


class AssumedStarts:
    """The `AssumedStart` of each group in this broker's replicas.

    `on_pause` is called when a group gets a pause, and `on_delay` with the ends that its pauses have yet to store.
    """

    def __init__(self, context: LogContext) -> None:
        self._context = context
        self.on_pause: Callable[[MetadataImage, bytes, GroupState], None] = lambda image, group_id, group: None
        self.on_delay: Callable[[bytes, list[tuple[int, int, int]]], None] = lambda group_id, ends: None
        self._starts: dict[PartitionKey, dict[bytes, AssumedStart]] = {}

    def get(self, group_id: bytes, key: PartitionKey) -> AssumedStart | None:
        """Return the start, which is noted now if it is new. Return None without a local in-sync replica."""
        start = self._starts.get(key, {}).get(group_id)
        if start is None:
            state = self._context.image().partition(PartitionId(*key))
            if state is not None and self._context.broker_id in state.isr:
                with suppress(FlyqError):
                    start = AssumedStart(self._context.partitions.local(PartitionId(*key)).log_end_offset)
                    self._starts.setdefault(key, {})[group_id] = start
        return start

    def offsets_in(self, key: PartitionKey) -> dict[bytes, int]:
        """Return the noted starts by group. A group may have committed since."""
        return {group_id: start.offset for group_id, start in self._starts.get(key, {}).items()}

    def changed(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        """Note the new assignments of a metadata change."""
        for record in records or ():
            if isinstance(record, GroupsChanged):
                for group_id, group in record.groups:
                    if group is not None:
                        old = before.groups.partitions[record.partition].groups.get(group_id) if before.groups else None
                        self._group_changed(after, group_id, old or NO_GROUP, group)
                        if group.pauses and group.pauses[-1].index > before.index:
                            self.on_pause(after, group_id, group)

    def _group_changed(self, image: MetadataImage, group_id: bytes, old: GroupState, group: GroupState) -> None:
        if group.share:
            return
        delayed: dict[PartitionKey, int] = {}
        if old.pauses and old.pauses is not group.pauses:
            # A subscribed topic may have been created, or this broker restarted, since the member joined.
            delayed |= self._delay(image, group_id, old, old.members.values())
        if group.members is not old.members:
            member_ids = group.members.changed_keys(old.members)
            if group.pauses:
                delayed |= self._delay(image, group_id, group, filter(None, map(group.members.get, member_ids)))
            self._assign(image, group_id, group, member_ids)
        if ends := [(*key, end) for key, end in delayed.items() if is_key_paused(image, group.pauses, key)]:
            self.on_delay(group_id, ends)

    def _delay(
        self, image: MetadataImage, group_id: bytes, group: GroupState, members: Iterable[MemberState]
    ) -> dict[PartitionKey, int]:
        """Note the starts in the paused partitions that these members subscribe to, but have never been assigned.

        Returns the newly noted ends that the pauses lack.
        """
        stored, lacking = stored_ends(group.pauses), {}
        names = {name for member in members for name in subscription_of(member)}
        for topic in filter(None, map(image.topic, names)):
            for number in range(len(topic.partitions)):
                key = topic.topic_id, number
                if key in group.offsets or (key not in stored and group_id in self._starts.get(key, ())):
                    continue
                began = [pause.since_ms for pause in group.pauses if pause.covers(topic.name, number)]
                if began and (start := self.get(group_id, key)) is not None:
                    start.is_delayed = True
                    if topic.created_ms >= min(began):
                        start.assigned_end = 0
                    if key in stored:
                        start.assigned_end = min(start.assigned_end, stored[key])
                    else:
                        lacking[key] = start.assigned_end
        return lacking

    def _assign(self, image: MetadataImage, group_id: bytes, group: GroupState, member_ids: set[bytes]) -> None:
        now_ms = self._context.wall_ms()
        for member in filter(None, map(group.members.get, member_ids)):
            for key in assigned_to(image, group.classic, member):
                if key not in group.offsets and (start := self.get(group_id, key)) is not None:
                    start.assign(member, now_ms)

    def offset_listed(self, partition: PartitionId, peer: Peer, target: int, offset: int) -> int:
        """Note that a client has looked up the start or the end of a log, and return the offset to respond with."""
        now_ms = self._context.wall_ms()
        starts = [start for start in self._starts.get(partition, {}).values() if start.expects(peer, now_ms)]
        if (limited := min((start.limit(target, offset) for start in starts), default=offset)) < offset:
            offset = max(limited, self._context.partitions.local(partition).log_start_offset)
        for start in starts:
            start.observe(target, offset, now_ms)
        return offset

    async def prune(self) -> None:
        """Forget the starts of deleted topics, and of groups that have committed or have no members."""
        async for key in Paced(list(self._starts)):
            image, starts = self._context.image(), self._starts[key]
            for group_id in list(starts):
                group = image.groups.group(group_id) if image.groups else None
                if group is None or not len(group.members) or key in group.offsets:
                    del starts[group_id]
            if not starts or image.topic_by_id(key[0]) is None:
                del self._starts[key]


def _client(client_id: str, address: str) -> tuple[str, str]:
    return client_id, address.rpartition(":")[0]  # each of a client's connections has another port
