"""Black-box invariant checks, run on every command, delivered record, read and acknowledgement.

I15: the committed offset of a (group, partition) is a linearizable register, fenced by member epochs, and acknowledged
commits survive. Also checked: a partition has at most one owner at a time; no record is skipped; only a reset moves
offsets back; commands from replaced coordinators have no effect; and the offset logs match the state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flyq.client.group.member import State
from flyq.metadata.commands import group_commands as g
from flyq.metadata.commands.commands import AddPartitions, Command, CreateTopic, DeleteTopic
from flyq.metadata.image.group_image import GroupsImage, GroupState, OffsetEntry, OffsetsPartition, total_group_cost
from flyq.metadata.image.records import GroupsChanged
from flyq.metadata.machine import MetadataMachine, Outcome
from flyq.metadata.snapshot.snapshot import encode_image
from flyq.model.feature_levels import START_OFFSETS_LEVEL, UNUSED_GROUPS_LEVEL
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


def require(holds: bool, *what: Any) -> None:
    if not holds:
        raise Violation(" ".join(str(part) for part in what))


class Oracle:
    """`history`: (index, offset or None) of each register, in the order of commands. `done`: records below it were
    handed out."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.history: dict[Register, list[tuple[int, int | None]]] = {}
        self.acked: dict[Register, int] = {}
        self.done: dict[Register, int] = {}
        self.tombstones: dict[int, list[tuple[int, int]]] = {}
        """Of each offsets partition: (log offset, time)."""

    # -- commands ---------------------------------------------------------------------------------------------

    def committed(self, command: Command, outcome: Outcome) -> None:
        require(outcome.reply.code != 1, "a defect:", outcome.reply.message)
        before, after = outcome.before.groups, outcome.after.groups
        if before is None or after is None:
            return
        if isinstance(command, COORDINATED):
            partition = self._partition_of(before, command)
            if command.leader_epoch != partition.leader_epoch:
                require(before is after, "O4: a command of an old coordinator changed something:", command)
        for record in outcome.records:
            if isinstance(record, GroupsChanged):
                erased = [(at, w.time_ms) for at, w in enumerate(record.written, record.base_offset) if w.entry is None]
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
        require(new.leader_epoch >= old.leader_epoch, "O5: a leader epoch goes back")
        if new.coordinator != old.coordinator:
            require(new.leader_epoch > old.leader_epoch, "O5: another coordinator in the same leader epoch")
        if new.coordinator is not None:
            require(new.coordinator not in outcome.after.fenced, "O5: a fenced coordinator")
        mine = old.coordinator
        if mine is not None and mine == new.coordinator:
            lives = [image.brokers[mine].incarnation for image in (outcome.before, outcome.after)]
            require(lives[0] == lives[1] or new.leader_epoch > old.leader_epoch, "O4: a new life in the same epoch")

    def _group_changed(
        self, command: Command, outcome: Outcome, group_id: bytes, old: GroupState | None, new: GroupState | None
    ) -> None:
        old, now = old or GroupState(), new or GroupState()
        if outcome.before.feature_level < UNUSED_GROUPS_LEVEL:
            require(new is None or not new.is_unused, "O4: an unused group is kept below its feature level")
        elif new is None:
            require(isinstance(command, g.DeleteGroup | g.ExpireOffsets), "O4: a group was removed by", command)
            require(not len(old.members), "O4: a group was removed with its members")
            self.world.counts["unused group removed"] += old.is_unused
        owners: dict[Key, bytes] = {}
        for member in now.members.values():
            for key, since in member.assigned.items():
                require(key not in owners, "two members are assigned", key)
                require(since <= member.epoch, "since beyond the epoch")
                owners[key] = member.member_id
            earlier = old.members.get(member.member_id)
            if earlier is not None and earlier.assigned != member.assigned:
                require(member.epoch > earlier.epoch, "O4: another assignment in the same epoch")
        require(owners == dict(now.owners.items()), "owners are not what is assigned")
        if old.offsets is not now.offsets:
            self._offsets_changed(command, outcome, group_id, old, now)

    def _offsets_changed(
        self, command: Command, outcome: Outcome, group_id: bytes, old: GroupState, now: GroupState
    ) -> None:
        index = len(self.world.consensus.committed)
        for key in {*old.offsets, *now.offsets}:
            was, entry = old.offsets.get(key), now.offsets.get(key)
            if was is entry:
                continue
            register = (group_id, key)
            self.history.setdefault(register, []).append((index, entry.offset if entry else None))
            if isinstance(command, g.CommitOffsets):
                require(entry is not None, "a commit took an offset away")
                assert entry is not None
                self._commit_allowed(command, outcome, group_id, key, old, was, entry)
            elif isinstance(command, g.CommitKafkaOffsets):
                self.world.counts["kafka commit"] += 1  # checked by KafkaOracle
            elif isinstance(command, g.ResetOffsets):
                require(not len(old.members), "O4: a reset under members")
                if entry is not None:
                    self.done[register] = max(self.done.get(register, 0), entry.offset)
            elif isinstance(command, g.DeleteGroup):
                require(not len(old.members), "O4: deleted under members")
            elif isinstance(command, g.ExpireOffsets):
                self.world.counts["expired"] += 1
                require(entry is None and not len(old.members), "O4: expired under members")
                assert was is not None
                require(max(was.time_ms, old.emptied_ms) < command.before_ms, "O4: expired too early")
            elif isinstance(command, AddPartitions | CreateTopic):
                self.world.counts["start offset"] += 1
                require(outcome.before.feature_level >= START_OFFSETS_LEVEL, "a start offset below its feature level")
                require(was is None and entry is not None and entry.offset == 0, "a wrong start offset:", was, entry)
            else:
                require(isinstance(command, DeleteTopic) and entry is None, "changed by", command)

    def _commit_allowed(
        self, command: g.CommitOffsets, outcome: Outcome, group_id: bytes, key: Key, old: GroupState,
        was: OffsetEntry | None, entry: OffsetEntry,
    ) -> None:  # fmt: skip
        commits = [
            c for c in command.commits if c.group == group_id and c.member == entry.member and c.seq == entry.seq
        ]
        require(bool(commits), "an entry of nobody's commit")
        wanted = [
            o for c in commits for o in c.offsets if (o.topic_id, o.partition) == key and o.offset == entry.offset
        ]
        require(bool(wanted), "an entry that nobody committed")
        topic = outcome.before.topic_by_id(key[0])
        require(topic is not None and key[1] < len(topic.partitions), "O1: a commit to a partition that is not there")
        require(was is None or entry.offset >= was.offset, "I15: an offset went back:", group_id, key, was, entry)
        if any(o.previous is not None for o in wanted):
            require(not len(old.members), "O1: a commit without membership beside members")
            return
        member = old.members.get(entry.member)
        require(member is not None and not member.away, "I15: a member that is none committed", entry.member)
        assert member is not None
        since = member.assigned.get(key)
        require(since is not None, "I15: committed where it is not assigned")
        require(since is not None and since <= commits[0].epoch <= member.epoch, "I15: committed in a wrong epoch")
        register = (group_id, key)
        require(entry.offset <= self.done.get(register, 0), "committed beyond what was done:", register, entry)

    def _results(self, command: g.CommitOffsets, outcome: Outcome, after: GroupsImage) -> None:
        """What is told holds."""
        for commit, results in zip(command.commits, outcome.reply.payload["results"], strict=True):
            group = after.group(commit.group) or GroupState()
            for wanted, (code, index) in zip(commit.offsets, results, strict=True):
                entry = group.offsets.get((wanted.topic_id, wanted.partition))
                if code == 0:
                    require(entry is not None, "acknowledged and not there")
                    assert entry is not None
                    overtaken = entry.member == commit.member and entry.seq >= commit.seq
                    again = index < len(self.world.consensus.committed)
                    require(overtaken or len(command.commits) > 1 or again, "acknowledged and not what is there")

    # -- clients ----------------------------------------------------------------------------------------------

    def acknowledged_index(self, group: bytes, key: Key) -> int:
        """Index of the newest entry that somebody was told of."""
        return self.acked.get((group, key), 0)

    def acknowledged(self, group: bytes, key: Key, index: int, offset: int) -> None:
        register = (group, key)
        offsets = [o for i, o in self.history.get(register, []) if i <= index]
        require(bool(offsets), "I15: acknowledged what never was")
        require(any(o is not None and o >= offset for o in offsets), "I15: acknowledged less than was committed")
        self.acked[register] = max(self.acked.get(register, 0), index)

    def fetched(self, group: bytes, key: Key, entry: OffsetEntry | None, since: int) -> None:
        """A read that began when `since` was acknowledged."""
        history = self.history.get((group, key), [])
        if entry is not None:
            require((entry.index, entry.offset) in history, "I15: a read of what never was")
            require(entry.index >= since, "I15: a read behind an acknowledgement:", group, key, entry, since)
        elif since:
            require(
                any(i >= since and o is None for i, o in history), "I15: an acknowledged offset is gone:", group, key
            )

    def adopted(self, consumer: Consumer, key: Key) -> None:
        self._alone(consumer, key, "adopted")

    def handed_out(self, consumer: Consumer, key: Key, offset: int) -> None:
        self._alone(consumer, key, "handed out")
        register = (consumer.group, key)
        done = self.done.get(register, 0)
        require(offset <= done, "records are skipped:", register, offset, done, consumer.member.member_id)
        self.done[register] = max(done, offset + 1)

    def _alone(self, consumer: Consumer, key: Key, what: str) -> None:
        """One owner: a process that is stopped is one as long as it would say so when it wakes up now."""
        for other in self.world.consumers:
            if other is not consumer and not other.dead and other.group == consumer.group:
                stays = other.member.state is State.MEMBER  # who leaves has said that it is done
                owns = stays and key in other.member.owned and other.member.holds_lease(self.world.now)
                require(
                    not owns, f"two owners ({what}):", key, consumer.member.member_id, "and", other.member.member_id
                )

    # -- deep looks -------------------------------------------------------------------------------------------

    def deep(self) -> None:
        """Each broker's logs against its own state, and against each other's."""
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
            return  # it applies again what it had applied before, or will be rebuilt with the next batch
        require(log.end == partition.next_offset, "O5: a log ends at", log.end, "the state at", partition.next_offset)
        live = {
            (group_id, *key): entry
            for group_id, group in partition.groups.items()
            for key, entry in group.offsets.items()
        }
        require(log.fold() == live, f"the log of broker {broker} does not say what its state says")
        records, young = log.records(), self.world.wall_ms() - TOMBSTONE_MS
        for at, time_ms in self.tombstones.get(partition.number, []):
            if at < log.end and time_ms >= young:
                require(at in records and records[at][2] is None, "O5: a tombstone is missing at", at)
        size = sum(total_group_cost(group_id, group) for group_id, group in partition.groups.items())
        require(size == partition.size, "the size is not what it says")

    def _snapshot(self) -> None:
        image = self.world.consensus.image
        other = MetadataMachine("sim")
        other.restore(encode_image(image), len(self.world.consensus.committed))
        require(other.image == image, "O5: a snapshot loses something")
