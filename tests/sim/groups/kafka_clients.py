"""Simulated Kafka consumers. Each has one request in flight, and closes its connection when that times out."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from flyq.groups.members import KafkaHeartbeat
from flyq.metadata.image.consumer_protocol import decode_assignment, decode_owned, encode_assignment
from flyq.model import errors as e
from flyq.model.messages import kafka_group as k
from flyq.model.messages.group import Subscription, kafka_member_epoch
from tests.support.groups.subscriptions import subscription

if TYPE_CHECKING:
    from tests.sim.groups.kafka_world import KafkaWorld

Key = tuple[int, int]


class KafkaClient:
    """Consumes topic `a`. It counts as the owner of `owned` until `session_until`."""

    def __init__(self, world: KafkaWorld, group: bytes, instance: bytes | None) -> None:
        self.world, self.group, self.instance = world, group, instance
        self.dead = self.leaving = False
        self.paused_until = self.session_until = self.sent_at = self.deadline = 0.0
        self.member_id = b""
        self.generation = 0
        self.owned: set[Key] = set()
        self.in_flight: object = None
        self.coordinator: int | None = None
        self.pace = world.rng.choice((0.2, 0.7))
        world.after(0.0, self.tick)

    def tick(self) -> None:
        if self.dead:
            return
        self.world.after(self.pace, self.tick)
        if self.in_flight is not None and self.world.now >= self.deadline:
            self.in_flight = self.coordinator = None
        if self.in_flight is None:
            self.step()

    def step(self) -> None:
        raise NotImplementedError

    def send(self, api: str, request: Any, handle: Callable[[Any], None], timeout: float = 1.5) -> None:
        world = self.world
        self.coordinator = self.coordinator or world.find(self.group)[0] or world.any_broker()
        self.in_flight, self.sent_at, self.deadline = request, world.now, world.now + timeout
        world.count(api)
        for delay in world.delays()[:1]:
            world.after(delay, world.brokers[self.coordinator].serve, self, api, request, handle)

    def receive(self, request: Any, handle: Callable[[Any], None], response: Any) -> None:
        if self.dead or self.in_flight is not request:
            return
        self.in_flight = None
        self.world.trace("kafka", self.member_id, repr(response))
        if isinstance(response, e.FlyqError) and response.retriable:
            self.coordinator = None
        else:
            handle(response)

    def adopt(self, keys: set[Key]) -> None:
        self.owned = keys
        self.world.oracle.check_owner(self)

    def commit(self) -> None:
        if self.owned and self.coordinator and self.world.rng.random() < 0.4:
            broker = self.world.brokers[self.coordinator]
            for delay in self.world.delays()[:1]:
                sender = (self.group, self.member_id, self.instance, self.generation)
                self.world.after(delay, broker.kafka_commit, sender, sorted(self.owned))

    def stop(self, response: Any) -> None:
        self.dead = True


class ClassicClient(KafkaClient):
    """An eager member releases everything before it rejoins. A cooperative one reports what it still owns."""

    phase = "join"
    cooperative = False
    assigned_keys: list[Key] | None = None
    """Set on the leader, which rejoins when the topic grows."""

    def step(self) -> None:
        sender = (self.group, self.member_id, self.generation, self.instance)
        if self.leaving:
            self.owned = set()
            self.send("leave", k.LeaveGroupRequest(self.group, [(self.member_id, self.instance)]), self.stop)
        elif self.phase == "sync":
            self.phase = "join"  # unless it succeeds
            self.send("sync", k.SyncGroupRequest(*sender, self.assignments), self.synced, 10)
        elif self.phase == "join":
            self.commit()
            self.owned = self.owned if self.cooperative else set()
            protocols = ((b"p", subscription(["a"], self.by_name(self.owned))),)
            join = k.JoinGroupRequest(
                self.group, self.member_id, b"consumer", protocols, 6_000, 20_000, self.instance, True, True
            )
            self.send("join", join, self.joined, 10)
        else:
            self.commit()
            self.send("heartbeat", k.ClassicHeartbeatRequest(*sender), self.on_heartbeat_response)

    def by_name(self, keys: set[Key]) -> dict[str, list[int]]:
        return {"a": sorted(number for _, number in keys)} if keys else {}

    def by_key(self, partitions: dict[str, tuple[int, ...]]) -> set[Key]:
        return {(self.world.keys("a")[0][0], number) for number in partitions.get("a", ())}

    def failed(self, response: Any) -> bool:
        if not isinstance(response, e.FlyqError):
            return False
        self.phase = "join"
        self.dead = isinstance(response, e.FencedInstance)
        if not isinstance(response, e.RebalanceInProgress):
            self.owned = set()
        if isinstance(response, e.UnknownMember | e.MemberIdRequired):
            self.member_id = response.details.get("member", b"")
        return True

    def joined(self, response: Any) -> None:
        if self.failed(response):
            return
        self.member_id, self.generation, self.phase = response.member, response.generation.number, "sync"
        keys = self.world.keys("a")
        claims = {member: self.by_key(decode_owned(data)) for member, _, data in sorted(response.members)}
        self.assignments, self.assigned_keys = [], None
        for index, member in enumerate(claims):
            free = set(keys[index :: len(claims)]).difference(*(c for m, c in claims.items() if m != member))
            self.assignments.append((member, encode_assignment(self.by_name(free))))
            # A leader that withheld partitions, or whose assignment is ignored, starts another round.
            complete = len(free) == len(keys[index :: len(claims)]) and self.assigned_keys != []
            self.assigned_keys = keys if complete and not response.skip_assignment else []

    def synced(self, response: Any) -> None:
        if not self.failed(response):
            self.phase, self.session_until = "stable", self.sent_at + 6
            self.adopt(self.by_key(decode_assignment(response.assignment)))

    def on_heartbeat_response(self, response: Any) -> None:
        if not self.failed(response):
            self.session_until = self.sent_at + 6
            self.adopt(self.owned)
            if self.assigned_keys not in (None, self.world.keys("a")) and self.world.rng.random() < 0.3:
                self.phase = "join"


class ConsumerClient(KafkaClient):
    """KIP-848: adopts an epoch at once and its partitions later, and reports them only after a change or an error."""

    target: frozenset[Key] = frozenset()
    reconciled = True
    in_sync = False

    def step(self) -> None:
        report = not self.in_sync
        self.commit()
        if self.in_sync and not self.reconciled and self.world.rng.random() < 0.5:
            self.reconciled = report = self.owned == self.target  # a step later, after the rebalance callbacks
            self.adopt(set(self.target))
        request = KafkaHeartbeat(
            self.group, self.member_id, self.generation, 0, owned=sorted(self.owned) if report else [], topics=["a"],
            rebalance_timeout_ms=8_000, instance=self.instance, subscription=Subscription(("a",)), reports_owned=report,
        )  # fmt: skip
        if self.leaving:
            self.owned, request.epoch = set(), -2 if self.instance else -1
        self.in_sync = False
        self.send("consumer_heartbeat", request, self.stop if self.leaving else self.on_heartbeat_response)

    def on_heartbeat_response(self, response: Any) -> None:
        if response.error in (e.UnknownMember.code, e.FencedMember.code):
            self.owned, self.target, self.generation = set(), frozenset(), 0
        elif response.error:
            self.dead, self.coordinator = response.error in (e.UnreleasedInstance.code, e.FencedInstance.code), None
        else:
            self.generation, self.in_sync = kafka_member_epoch(response.epoch), True
            self.session_until = self.sent_at + response.session_ms / 1000
            if self.target != set(response.assigned):
                self.target, self.reconciled = frozenset(response.assigned), False
            self.adopt(self.owned)
