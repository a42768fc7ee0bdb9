"""Where a group started in the partitions that it is assigned, but in which it has not committed.

A consumer does not send its `auto.offset.reset`. Each in-sync replica therefore notes where its log ended at the
assignment: later records are unread under either policy. The leader also sees which end of the log the new owner looks
up. Only a pause stores these offsets.

A pause also delays the first assignment of a partition to which the group newly subscribes. Its end is then noted at
the subscription, and stored in the group until that has an offset. The owner that looks up the end gets it (O12).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial

from flyq.broker.services.context import LogContext
from flyq.groups.assigned import assigned_to, owners_of
from flyq.host.concurrency.pacing import Paced
from flyq.metadata.image.group_image import NO_GROUP, GroupState, MemberState, PartitionKey, subscription_of
from flyq.metadata.image.image import MetadataImage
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

    `client` is the owner's client ID and host. `is_delayed` is set if a pause has delayed the first assignment,
    and `is_stored` while the group's state has the end at the subscription.
    """

    assigned_end: int
    member: bytes = b""
    client: tuple[str, str] = ("", "")
    until_ms: int = 0
    target: int | None = None
    looked_up: int | None = None
    is_delayed: bool = False
    is_stored: bool = False

    @property
    def offset(self) -> int:
        """The group's position, or an offset that is not below it."""
        return self.assigned_end if self.looked_up is None else self.looked_up

    def is_certain(self, log_start: int) -> bool:
        """Whether the group needs no record before `offset`."""
        return self.looked_up is not None or self.assigned_end <= log_start

    def assign(self, member: MemberState, now_ms: int, *, is_new: bool) -> None:
        """`is_new` is set if the member may have released the partition since, and so may look up its start again."""
        if member.member_id != self.member or (is_new and self.is_stored):
            self.member, self.client = member.member_id, _client(member.client_id, member.host)
            self.until_ms, self.target = now_ms + LOOKUP_WAIT_MS, None

    def expects(self, peer: Peer, group: GroupState, now_ms: int) -> bool:
        """Whether a lookup by this client can be the one that sets the owner's position."""
        # A stored end waits for as long as its owner does, because the partition can be offline for any time.
        is_awaited = self.is_stored and self.target is None and self.member in group.members
        return (is_awaited or now_ms <= self.until_ms) and _client(peer.client_id, peer.remote) == self.client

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

    `on_pause` is called when a group gets a pause, and `on_delay` with the ends that it has yet to store.
    """

    def __init__(self, context: LogContext) -> None:
        self._context = context
        self.on_pause: Callable[[MetadataImage, bytes, GroupState], None] = lambda image, group_id, group: None
        self.on_delay: Callable[[bytes, list[tuple[int, int, int]]], None] = lambda group_id, ends: None
        self._starts: dict[PartitionKey, dict[bytes, AssumedStart]] = {}
        self._load_ends(context.image())

    def get(self, group_id: bytes, key: PartitionKey) -> AssumedStart | None:
        """Return the start, which is noted now if it is new. A new one needs a local in-sync replica."""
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
        """Note the new assignments and stored ends of a metadata change. `records` is None after a snapshot."""
        if records is None:
            self._load_ends(after)
        for record in records or ():
            if isinstance(record, GroupsChanged):
                for group_id, group in record.groups:
                    old = before.groups.partitions[record.partition].groups.get(group_id) if before.groups else None
                    self._group_changed(after, group_id, old or NO_GROUP, group or NO_GROUP)
                    if group is not None and group.pauses and group.pauses[-1].index > before.index:
                        self.on_pause(after, group_id, group)

    def _load_ends(self, image: MetadataImage) -> None:
        """Take the stored ends from an image whose changes this broker has not seen."""
        for key, starts in self._starts.items():
            for group_id in [group_id for group_id, start in starts.items() if start.is_stored]:
                if key not in _group_of(image, group_id).ends:
                    del starts[group_id]
        for partition in image.groups.partitions if image.groups else ():
            for group_id, group in partition.groups.items():
                if len(group.ends):
                    self._follow_ends(image, group_id, group, group.ends)

    def _follow_ends(
        self, image: MetadataImage, group_id: bytes, group: GroupState, keys: Iterable[PartitionKey]
    ) -> None:
        """Apply the stored ends of these partitions. Every broker does so, because any can become the leader."""
        owners, now_ms = owners_of(image, group), self._context.wall_ms()
        for key in keys:
            if (end := group.ends.get(key)) is None:
                self._starts.get(key, {}).pop(group_id, None)
                continue
            start = self._starts.setdefault(key, {}).setdefault(group_id, AssumedStart(end))
            start.assigned_end, start.is_delayed, start.is_stored = end, True, True
            if key in owners:
                start.assign(owners[key], now_ms, is_new=False)

    def _group_changed(self, image: MetadataImage, group_id: bytes, old: GroupState, group: GroupState) -> None:
        if group.ends is not old.ends:
            self._follow_ends(image, group_id, group, group.ends.changed_keys(old.ends))
        if group.share or group is NO_GROUP:
            return
        delayed: dict[PartitionKey, int] = {}
        member_ids = set() if group.members is old.members else group.members.changed_keys(old.members)
        if old.pauses:
            # A subscribed topic may have been created, or this broker restarted, since the member joined.
            waited = member_ids if old.pauses is group.pauses else old.members
            delayed |= self._delay(image, group_id, old, waited)
        if group.pauses:
            delayed |= self._delay(image, group_id, group, member_ids)
        if group.classic != old.classic and len(group.ends):
            member_ids = set(group.members)  # an eager rebalance takes even the partitions that it then gives back
        if member_ids:
            self._assign(image, group_id, old, group, member_ids)
        if delayed:
            self.on_delay(group_id, [(*key, end) for key, end in delayed.items()])

    def _delay(
        self, image: MetadataImage, group_id: bytes, group: GroupState, member_ids: Iterable[bytes]
    ) -> dict[PartitionKey, int]:
        """Note the starts in the paused partitions that these members subscribe to, but that no member has.

        Returns the newly noted ends.
        """
        noted = {}
        owners = cache(partial(owners_of, image, group))
        names = {name for member_id in member_ids for name in subscription_of(group.members.get(member_id))}
        for topic in filter(None, map(image.topic, names)):
            for number in range(len(topic.partitions)):
                key = topic.topic_id, number
                began = [pause.since_ms for pause in group.pauses if pause.covers(topic.name, number)]
                earlier = self._starts.get(key, {}).get(group_id)
                if not began or key in group.offsets or (earlier and earlier.is_delayed) or key in owners():
                    continue
                if earlier is not None:  # it is from an assignment that ended without a commit
                    del self._starts[key][group_id]
                if (start := self.get(group_id, key)) is not None:
                    start.is_delayed = True
                    if topic.created_ms >= min(began):
                        start.assigned_end = 0
                    noted[key] = start.assigned_end
        return noted

    def _assign(
        self, image: MetadataImage, group_id: bytes, old: GroupState, group: GroupState, member_ids: set[bytes]
    ) -> None:
        now_ms = self._context.wall_ms()
        for member in filter(None, map(group.members.get, member_ids)):
            before = old.members.get(member.member_id)
            kept = assigned_to(image, old.classic, before) if before and old.classic == group.classic else ()
            for key in assigned_to(image, group.classic, member):
                if key not in group.offsets and (start := self.get(group_id, key)) is not None:
                    start.assign(member, now_ms, is_new=key not in kept)

    def offset_listed(self, partition: PartitionId, peer: Peer, target: int, offset: int) -> int:
        """Note that a client has looked up the start or the end of a log, and return the offset to respond with."""
        image, now_ms = self._context.image(), self._context.wall_ms()
        noted = self._starts.get(partition, {}).items()
        starts = [start for group_id, start in noted if start.expects(peer, _group_of(image, group_id), now_ms)]
        if (limited := min((start.limit(target, offset) for start in starts), default=offset)) < offset:
            offset = max(limited, self._context.partitions.local(partition).log_start_offset)
        for start in starts:
            start.observe(target, offset, now_ms)
        return offset

    async def prune(self) -> None:
        """Forget the starts that no group needs, and report the unstored ends again, because a proposal can be lost."""
        unstored: dict[bytes, list[tuple[int, int, int]]] = {}
        async for key in Paced(list(self._starts)):
            image, starts = self._context.image(), self._starts[key]
            for group_id, start in list(starts.items()):
                group = _group_of(image, group_id)
                is_needed = group is not NO_GROUP and not group.share and (len(group.members) or start.is_delayed)
                if not is_needed or key in group.offsets or image.topic_by_id(key[0]) is None:
                    del starts[group_id]
                elif start.is_delayed and not start.is_stored:
                    unstored.setdefault(group_id, []).append((*key, start.assigned_end))
            if not starts:
                del self._starts[key]
        for group_id, ends in unstored.items():
            self.on_delay(group_id, ends)


def _group_of(image: MetadataImage, group_id: bytes) -> GroupState:
    return (image.groups.group(group_id) if image.groups else None) or NO_GROUP


def _client(client_id: str, address: str) -> tuple[str, str]:
    return client_id, address.rpartition(":")[0]  # each of a client's connections has another port
