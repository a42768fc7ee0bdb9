"""The group simulation with operators who pause, resume and rewind running groups (O12, O13).

While a pause is reported as `paused`, no client has one of its partitions. After a reset, the next record is the one
at the new offset. Every pause is released once the faults have ended, and the groups recover after it.
"""

from __future__ import annotations

from typing import Any

from flyq.groups.pause_keeper import PauseKeeper
from flyq.groups.pauses.resets import is_ready, paused_scope, plan_reset
from flyq.groups.pauses.status import pause_infos
from flyq.metadata.commands import group_commands as g
from flyq.metadata.image.consumer_protocol import decode_assignment
from flyq.metadata.image.group_image import GroupState
from flyq.model.ids import MOVED_MEMBER
from flyq.model.messages.offset import ResetOffsetsRequest, ResetPartition
from tests.sim.groups.broker import UP
from tests.sim.groups.kafka_clients import ClassicClient, KafkaClient, Key
from tests.sim.groups.kafka_world import CHANGING, CLASSIC, MIXED, KafkaBroker, KafkaFaults, KafkaOracle, KafkaWorld
from tests.sim.groups.oracle import require

PAUSED_GROUPS = (CLASSIC, CLASSIC, MIXED, MIXED, CHANGING)


class PausingBroker(KafkaBroker):
    def coordinate(self) -> None:
        super().coordinate()
        self.pauses = PauseKeeper(self.id, self.coordinator, self.classic)

    def metadata(self, delta: Any, topics: Any) -> None:
        super().metadata(delta, topics)
        self.pauses.metadata(self.image, delta)

    def tick(self, process_id: int) -> None:
        if process_id == self.process_id and self.state == UP:
            for command in self.pauses.tick(self.moment()):
                self.propose(command)
        super().tick(process_id)

    def reset_when_released(self, process_id: int, request: ResetOffsetsRequest, index: int) -> None:
        """Like the service, this judges by its own metadata, which may be behind."""
        if process_id != self.process_id:
            return
        now_ms, group = self.world.wall_ms(), self.image.groups.group(request.group) or GroupState()
        for pause in pause_infos(self.image, group, now_ms):
            if pause.index == index:
                if is_ready(self.image, request.group, pause, now_ms):
                    self.propose(plan_reset(self.image, request, index, now_ms)[0])
                self.world.after(0.3, self.reset_when_released, process_id, request, index)


class RevokingClient(ClassicClient):
    """If cooperative, it has a partition until the step after the sync that takes it, and then commits and rejoins."""

    revoking: frozenset[Key] = frozenset()

    def synced(self, response: Any) -> None:
        before = set(self.owned)
        super().synced(response)
        if self.phase == "stable" and (revoked := before - self.owned):
            self.phase, self.revoking = "join", frozenset(revoked)

    def step(self) -> None:
        self.revoking = frozenset()
        super().step()


class PausingOracle(KafkaOracle):
    def committed(self, command: Any, outcome: Any) -> None:
        super().committed(command, outcome)
        if not outcome.records or outcome.before.groups is None:
            return
        if isinstance(command, g.ResetOffsets) and command.pause:
            self.world.counts["live reset"] += 1
            for reset in command.offsets:
                key = reset.topic_id, reset.partition
                self._require_unowned(command.group, key, "O13: a reset while a client has")
                self.delivered_end[command.group, key] = reset.offset
                self.acked[command.group, key] = len(self.world.consensus.committed)
        for group_id in set(PAUSED_GROUPS):
            for key in self._paused(group_id):
                self._require_unowned(group_id, key, "O12: reported as paused, but a client has")

    def _paused(self, group_id: bytes) -> list[Key]:
        world = self.world
        pauses = pause_infos(world.consensus.image, world.state(group_id), world.wall_ms())
        released = [pause for pause in pauses if pause.state == "paused"]
        world.counts["paused"] += bool(released)
        return [key for key in world.keys("a") if any(pause.covers("a", key[1]) for pause in released)]

    def _require_unowned(self, group_id: bytes, key: Key, message: str) -> None:
        for client in self.world.kafka_clients:
            if client.group == group_id and key in client.owned.union(getattr(client, "revoking", ())):
                require(not self._is_owner(client), message, key, client.member_id)

    def delivered(self, consumer: Any, key: Key, offset: int) -> None:
        require(key not in self._paused(consumer.group), "O12: a record of a paused partition:", key)
        super().delivered(consumer, key, offset)

    def check_owner(self, client: KafkaClient) -> None:
        super().check_owner(client)
        if self._is_owner(client):
            require(client.owned.isdisjoint(self._paused(client.group)), "O12: took a paused partition:", client.owned)

    def _offsets_changed(self, command: Any, outcome: Any, group_id: bytes, old: GroupState, now: GroupState) -> None:
        super()._offsets_changed(command, outcome, group_id, old, now)
        require(not (isinstance(command, g.ExpireOffsets) and old.pauses), "O12: a paused group's offsets expire")

    def _group_changed(self, command: Any, outcome: Any, group_id: bytes, old: Any, new: Any) -> None:
        super()._group_changed(command, outcome, group_id, old, new)
        for pause in new.pauses if old and new else ():
            gained = [key for key in new.owners if key not in old.owners and key in self.world.keys("a")]
            require(not any(pause.covers("a", key[1]) for key in gained), "O12: a paused partition is assigned")

    def _commit(self, commit: g.KafkaCommit, key: Any, groups: Any) -> None:
        super()._commit(commit, key, groups)
        group = groups.group(commit.group)
        if key in group.offsets and group.offsets[key].member == MOVED_MEMBER:
            member = group.members[commit.member]
            numbers = decode_assignment(member.classic.assignment).get("a", ()) if member.classic else ()
            require(key in member.assigned or key[1] in numbers, "O13: a late commit has undone a reset", key)


class PausingWorld(KafkaWorld):
    broker_type = PausingBroker
    oracle_type = PausingOracle


class PausingFaults(KafkaFaults):
    classic_type = RevokingClient

    def begin(self) -> None:
        super().begin()
        self.weights |= {"group is paused": 3.0, "group is resumed": 3.0, "group is rewound": 6.0, "late commit": 6.0}

    def _scope(self) -> dict[str, tuple[int, ...]]:
        return self.world.rng.choice(({}, {"a": ()}, {"a": (self.world.rng.choice(self.world.keys("a"))[1],)}))

    def group_is_paused(self) -> None:
        world = self.world
        until_ms = world.rng.choice((0, world.wall_ms() + 8_000))
        group = world.rng.choice(PAUSED_GROUPS)
        self._broker().propose(g.PauseGroup(group, world.wall_ms(), topics=self._scope(), until_ms=until_ms))

    def group_is_resumed(self) -> None:
        group = self.world.rng.choice(PAUSED_GROUPS)
        self._broker().propose(g.ResumeGroup(group, self.world.wall_ms(), self._scope()))

    def group_is_rewound(self) -> None:
        """A classic member is never fenced here: like Kafka's removal, that does not wait for its session."""
        world, broker, group = self.world, self._broker(), self.world.rng.choice(PAUSED_GROUPS)
        key = world.rng.choice(world.keys("a"))
        offset = world.oracle.delivered_end.get((group, key), 0) // 2
        request, process_id = ResetOffsetsRequest(group, [ResetPartition(*key, offset)]), broker.process_id
        fence_ms = world.rng.choice((0, 2_000)) if group == MIXED else 0
        scope, now_ms = paused_scope(world.consensus.image, request), world.wall_ms()
        pause = g.PauseGroup(group, now_ms, topics=scope, until_ms=now_ms + 15_000, for_reset=True, fence_ms=fence_ms)
        broker.propose(pause, lambda index, _: broker.reset_when_released(process_id, request, index))

    def late_commit(self) -> None:
        """Applications commit records of partitions that their consumers have released."""
        for client in self._running():
            if client.coordinator and self.world.brokers[client.coordinator].paused_until <= self.world.now:
                sender = (client.group, client.member_id, client.instance, client.generation)
                self.world.brokers[client.coordinator].kafka_commit(sender, self.world.keys("a"))

    def heal(self) -> None:
        self.world.after(0.5, self._resume_once_paused)
        super().heal()

    def _resume_once_paused(self) -> None:
        """A pause that is never released, or a reset's pause that never ends, keeps its group from recovering."""
        world = self.world
        world.after(0.5, self._resume_once_paused)
        for group_id in sorted(set(PAUSED_GROUPS)):
            pauses = pause_infos(world.consensus.image, world.state(group_id), world.wall_ms())
            if any(not pause.for_reset for pause in pauses) and all(pause.state == "paused" for pause in pauses):
                world.commit(g.ResumeGroup(group_id, world.wall_ms()))

    def is_stable(self) -> bool:
        has_pause = any(self.world.state(group_id).pauses for group_id in PAUSED_GROUPS)
        self.instability = "a pause has not ended"
        return self.world.now > self.world.delayed_until and not has_pause and super().is_stable()
