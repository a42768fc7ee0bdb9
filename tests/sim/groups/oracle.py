"""Black-box invariant checks, run on every command, delivered record, read and acknowledgement.

I15: the committed offset of a (group, partition) is a linearizable register, fenced by member epochs, and acknowledged
commits survive. Also checked: a partition has at most one owner at a time; no record is skipped; only a reset moves
offsets back; commands from replaced coordinators have no effect; and the offset logs match the state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flyq.client.group.membership.member import State
from flyq.metadata.commands import group_commands as g
from flyq.metadata.commands.commands import AddPartitions, Command, CreateTopic, DeleteTopic
from flyq.metadata.image.group_image import GroupsImage, GroupState, OffsetEntry, OffsetsPartition, total_group_cost
from flyq.metadata.image.records import GroupsChanged
from flyq.metadata.machine import MetadataMachine, Outcome
from flyq.metadata.snapshot.snapshot import encode_image
from tests.sim.groups.broker import TOMBSTONE_MS

if TYPE_CHECKING:
    from tests.sim.groups.consumer import Consumer
    from tests.sim.groups.world import World

Key = tuple[int, int]
Register = tuple[bytes, Key]
COORDINATED = (
    g.JoinGroup, g.SetMember, g.RemoveMember, g.SetGroup, g.DeleteGroup, g.ResetOffsets, g.ExpireOffsets,
    g.SetClassicGroup,
)  # fmt: skip


class Violation(AssertionError):
    """A rule does not hold."""


def require(holds: bool, *message_parts: Any) -> None:
    if not holds:
        raise Violation(" ".join(str(part) for part in message_parts))


class Oracle:
    """Checks the invariants.

    `history` has the (index, offset or None) pairs of each register, in command order. `delivered_end` has the offset
    after the last delivered record.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.history: dict[Register, list[tuple[int, int | None]]] = {}
        self.acked: dict[Register, int] = {}
        self.delivered_end: dict[Register, int] = {}
        self.tombstones: dict[int, list[tuple[int, int]]] = {}
        """The (log offset, time) of the tombstones in each offsets partition."""

    # -- commands ---------------------------------------------------------------------------------------------

    def committed(self, command: Command, outcome: Outcome) -> None:
        require(outcome.reply.code != 1, "internal error:", outcome.reply.message)
        before, after = outcome.before.groups, outcome.after.groups
        if before is None or after is None:
            return
        if isinstance(command, COORDINATED):
            partition = self._partition_of(before, command)
            if command.leader_epoch != partition.leader_epoch:
                require(before is after, "O4: a command of an old coordinator changed something:", command)
        for record in outcome.records:
            if isinstance(record, GroupsChanged):
                erased = [
                    (log_offset, w.time_ms)
                    for log_offset, w in enumerate(record.written, record.base_offset)
                    if w.entry is None
                ]
                self.tombstones.setdefault(record.partition, []).extend(erased)
                for group_id, state in record.groups:
                    self._group_changed(command, outcome, group_id, before.group(group_id), state)
        if isinstance(command, g.CommitOffsets) and outcome.reply.ok:
            self._results(command, outcome, after)
        for old, new in zip(before.partitions, after.partitions, strict=True):
            self._partition(outcome, old, new)

    def _partition_of(self, groups: GroupsImage, command: Any) -> OffsetsPartition:
        if isinstance(command, g.ExpireOffsets):
            return groups.partitions[command.partition]
        return groups.partition_of(command.group)

    def _partition(self, outcome: Outcome, old: OffsetsPartition, new: OffsetsPartition) -> None:
        require(new.leader_epoch >= old.leader_epoch, "O5: a leader epoch decreases")
        if new.coordinator != old.coordinator:
            require(new.leader_epoch > old.leader_epoch, "O5: the coordinator changed within a leader epoch")
        if new.coordinator is not None:
            require(new.coordinator not in outcome.after.fenced, "O5: a fenced coordinator")
        coordinator = old.coordinator
        if coordinator is not None and coordinator == new.coordinator:
            incarnations = [image.brokers[coordinator].incarnation for image in (outcome.before, outcome.after)]
            require(
                incarnations[0] == incarnations[1] or new.leader_epoch > old.leader_epoch,
                "O4: a restart kept the leader epoch",
            )

    def _group_changed(
        self, command: Command, outcome: Outcome, group_id: bytes, old: GroupState | None, new: GroupState | None
    ) -> None:
        old, now = old or GroupState(), new or GroupState()
        if new is None:
            require(isinstance(command, g.DeleteGroup | g.ExpireOffsets), "O4: a group was removed by", command)
            require(not len(old.members), "O4: a group was removed with its members")
            self.world.counts["unused group removed"] += old.is_unused
        owners: dict[Key, bytes] = {}
        for member in now.members.values():
            for key, since in member.assigned.items():
                require(key not in owners, "two members are assigned", key)
                require(since <= member.epoch, "an assignment is newer than the member's epoch")
                owners[key] = member.member_id
            earlier = old.members.get(member.member_id)
            if earlier is not None and earlier.assigned != member.assigned:
                require(member.epoch > earlier.epoch, "O4: the assignment changed within an epoch")
        require(owners == dict(now.owners.items()), "owners do not match the assignments")
        if old.offsets is not now.offsets:
            self._offsets_changed(command, outcome, group_id, old, now)

    def _offsets_changed(
        self, command: Command, outcome: Outcome, group_id: bytes, old: GroupState, now: GroupState
    ) -> None:
        index = len(self.world.consensus.committed)
        for key in {*old.offsets, *now.offsets}:
            previous_entry, entry = old.offsets.get(key), now.offsets.get(key)
            if previous_entry is entry:
                continue
            register = (group_id, key)
            self.history.setdefault(register, []).append((index, entry.offset if entry else None))
            if isinstance(command, g.CommitOffsets):
                require(entry is not None, "a commit deleted an offset")
                assert entry is not None
                self._commit_allowed(command, outcome, group_id, key, old, previous_entry, entry)
            elif isinstance(command, g.CommitKafkaOffsets):
                self.world.counts["kafka commit"] += 1  # checked by KafkaOracle
            elif isinstance(command, g.ResetOffsets):
                require(bool(command.pause) or not len(old.members), "O4: a reset in a group with members")
                if entry is not None:
                    self.delivered_end[register] = max(self.delivered_end.get(register, 0), entry.offset)
            elif isinstance(command, g.DeleteGroup):
                require(not len(old.members), "O4: deleted in a group with members")
            elif isinstance(command, g.ExpireOffsets):
                self.world.counts["expired"] += 1
                require(entry is None and not len(old.members), "O4: expired in a group with members")
                assert previous_entry is not None
                require(max(previous_entry.time_ms, old.emptied_ms) < command.before_ms, "O4: expired too early")
            elif isinstance(command, AddPartitions | CreateTopic):
                self.world.counts["start offset"] += 1
                require(
                    previous_entry is None and entry is not None and entry.offset == 0,
                    "a wrong start offset:",
                    previous_entry,
                    entry,
                )
            else:
                require(isinstance(command, DeleteTopic) and entry is None, "changed by", command)

    def _commit_allowed(
        self, command: g.CommitOffsets, outcome: Outcome, group_id: bytes, key: Key, old: GroupState,
        previous_entry: OffsetEntry | None, entry: OffsetEntry,
    ) -> None:  # fmt: skip
        commits = [
            c for c in command.commits if c.group == group_id and c.member == entry.member and c.seq == entry.seq
        ]
        require(bool(commits), "an entry matches no commit")
        requested = [
            o for c in commits for o in c.offsets if (o.topic_id, o.partition) == key and o.offset == entry.offset
        ]
        require(bool(requested), "an entry matches no committed offset")
        topic = outcome.before.topic_by_id(key[0])
        require(topic is not None and key[1] < len(topic.partitions), "O1: a commit to an unknown partition")
        require(
            previous_entry is None or entry.offset >= previous_entry.offset,
            "I15: an offset went back:",
            group_id,
            key,
            previous_entry,
            entry,
        )
        if any(o.previous is not None for o in requested):
            require(not len(old.members), "O1: a non-member committed in a group with members")
            return
        member = old.members.get(entry.member)
        require(
            member is not None and not member.left_temporarily,
            "I15: an unknown or absent member committed",
            entry.member,
        )
        assert member is not None
        since = member.assigned.get(key)
        require(since is not None, "I15: a commit to an unassigned partition")
        require(since is not None and since <= commits[0].epoch <= member.epoch, "I15: committed in a wrong epoch")
        register = (group_id, key)
        require(
            entry.offset <= self.delivered_end.get(register, 0),
            "committed beyond the delivered records:",
            register,
            entry,
        )

    def _results(self, command: g.CommitOffsets, outcome: Outcome, after: GroupsImage) -> None:
        """Check that the results in the reply match the state."""
        for commit, results in zip(command.commits, outcome.reply.payload["results"], strict=True):
            group = after.group(commit.group) or GroupState()
            for requested, (code, index) in zip(commit.offsets, results, strict=True):
                entry = group.offsets.get((requested.topic_id, requested.partition))
                if code == 0:
                    require(entry is not None, "an acknowledged offset is missing")
                    assert entry is not None
                    superseded = entry.member == commit.member and entry.seq >= commit.seq
                    is_duplicate = index < len(self.world.consensus.committed)
                    require(
                        superseded or len(command.commits) > 1 or is_duplicate,
                        "an acknowledged offset differs from the stored one",
                    )

    # -- clients ----------------------------------------------------------------------------------------------

    def acknowledged_index(self, group: bytes, key: Key) -> int:
        """Return the index of the newest entry that was acknowledged to a client."""
        return self.acked.get((group, key), 0)

    def acknowledged(self, group: bytes, key: Key, index: int, offset: int) -> None:
        register = (group, key)
        offsets = [o for i, o in self.history.get(register, []) if i <= index]
        require(bool(offsets), "I15: acknowledged an offset that was never stored")
        require(any(o is not None and o >= offset for o in offsets), "I15: acknowledged less than was committed")
        self.acked[register] = max(self.acked.get(register, 0), index)

    def fetched(self, group: bytes, key: Key, entry: OffsetEntry | None, since: int) -> None:
        """Check a read that began when the entry at index `since` had been acknowledged."""
        history = self.history.get((group, key), [])
        if entry is not None:
            require((entry.index, entry.offset) in history, "I15: read an offset that was never stored")
            require(entry.index >= since, "I15: a read is older than an acknowledgement:", group, key, entry, since)
        elif since:
            require(
                any(i >= since and o is None for i, o in history), "I15: an acknowledged offset is gone:", group, key
            )

    def adopted(self, consumer: Consumer, key: Key) -> None:
        self._check_single_owner(consumer, key, "adopted")

    def delivered(self, consumer: Consumer, key: Key, offset: int) -> None:
        self._check_single_owner(consumer, key, "delivered")
        register = (consumer.group, key)
        delivered_end = self.delivered_end.get(register, 0)
        require(
            offset <= delivered_end, "records are skipped:", register, offset, delivered_end, consumer.member.member_id
        )
        self.delivered_end[register] = max(delivered_end, offset + 1)

    def _check_single_owner(self, consumer: Consumer, key: Key, action: str) -> None:
        """Check that no other consumer owns the partition.

        A paused one counts if it would claim ownership on resuming.
        """
        for other in self.world.consumers:
            if other is not consumer and not other.dead and other.group == consumer.group:
                is_member = other.member.state is State.MEMBER  # a leaving member has released its partitions
                owns = is_member and key in other.member.owned and self.world.now < other.member.delivers_until
                require(
                    not owns, f"two owners ({action}):", key, consumer.member.member_id, "and", other.member.member_id
                )

    # -- full checks ------------------------------------------------------------------------------------------

    def check_logs_and_snapshot(self) -> None:
        """Compare each broker's logs with its own state and with the other brokers' logs."""
        seen: dict[int, dict[int, Any]] = {}
        for broker in self.world.brokers.values():
            groups = broker.image.groups
            if groups is None or broker.state == "down":
                continue
            for partition in groups.partitions:
                log = broker.logs.get(partition.number)
                if log is None:
                    require(partition.next_offset == 0, "O5: a log is missing")
                    continue
                self._log(broker.id, log, partition)
                others = seen.setdefault(partition.number, {})
                for offset, record in log.records().items():
                    require(others.setdefault(offset, record) == record, "O5: two brokers' logs differ at", offset)
        self._snapshot()

    def _log(self, broker: int, log: Any, partition: OffsetsPartition) -> None:
        if log.end > partition.next_offset or log.behind:
            return  # the broker is replaying commands, or the next batch will rebuild the log
        require(log.end == partition.next_offset, "O5: a log ends at", log.end, "the state at", partition.next_offset)
        live = {
            (group_id, *key): entry
            for group_id, group in partition.groups.items()
            for key, entry in group.offsets.items()
        }
        require(log.fold() == live, f"the log of broker {broker} does not match its state")
        records, retained_since = log.records(), self.world.wall_ms() - TOMBSTONE_MS
        for log_offset, time_ms in self.tombstones.get(partition.number, []):
            if log_offset < log.end and time_ms >= retained_since:
                require(
                    log_offset in records and records[log_offset][2] is None,
                    "O5: a tombstone is missing at",
                    log_offset,
                )
        size = sum(total_group_cost(group_id, group) for group_id, group in partition.groups.items())
        require(size == partition.size, "the partition's recorded size is wrong")

    def _snapshot(self) -> None:
        image = self.world.consensus.image
        other = MetadataMachine("sim")
        other.restore(encode_image(image), len(self.world.consensus.committed))
        require(other.image == image, "O5: a snapshot does not restore the same image")
