"""A group coordinator on the metadata state machine."""

from __future__ import annotations

from typing import Any

from flyq.groups.active import REBALANCE_DELAY_SECONDS
from flyq.groups.coordinator import GroupCoordinator
from flyq.groups.members import MemberResponse, Moment, Propose
from flyq.metadata.commands.commands import BrokerEndpoint, Command, CreateTopic, RegisterBroker, encode_command
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.image.delta import delta_between, groups_delta
from flyq.model.errors import FlyqError, error_from_code
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.messages.group import GroupHeartbeatRequest, GroupHeartbeatResponse
from flyq.protocol.codec import decode_message, encode_message
from tests.support.replica.metadata import empty_machine

G = b"g"


class Bench:
    """Two brokers, broker 1 coordinates everything; proposals are applied when `settle` runs."""

    def __init__(self) -> None:
        self.machine = empty_machine("c")
        self.index = 0
        self.now = 100.0
        self.lease = True
        self.coordinator: GroupCoordinator | None = None
        self.responses: dict[Any, GroupHeartbeatResponse] = {}
        self.proposed: list[Propose] = []
        self.seq = 0
        endpoints = {"client": BrokerEndpoint("h", 1)}
        for broker in (1, 2):
            self.apply(RegisterBroker(broker, 1, bytes(8), endpoints, None, [(1, bytes(8))], level=HIGHEST_LEVEL))
        self.apply(CreateTopic("t", 4, 1))
        self.topic = 3
        self.apply(CreateOffsetsTopic(1))
        self.coordinator = GroupCoordinator(1, self.machine.image, self.moment())

    def moment(self) -> Moment:
        return Moment(self.now, round(self.now * 1000), self.lease)

    def apply(self, command: Command) -> Any:
        self.index += 1
        outcome = self.machine.apply(self.index, encode_command(command))
        if self.coordinator is not None and outcome.records:
            delta = groups_delta(outcome.before, outcome.after, outcome.records)
            moved = delta_between(outcome.before, outcome.after, outcome.records)
            names = [p.topic.name for p in (*moved.created, *moved.deleted)]
            self.coordinator.metadata(outcome.after, delta, names, self.moment())
        return outcome.reply

    def take(self) -> None:
        assert self.coordinator is not None
        for out in self.coordinator.take():
            if isinstance(out, MemberResponse):
                assert out.token not in self.responses
                again = decode_message(GroupHeartbeatResponse, encode_message(out.response))
                assert again == out.response
                self.responses[out.token] = out.response
            else:
                self.proposed.append(out)

    def settle(self, seconds: float = 2 * REBALANCE_DELAY_SECONDS) -> None:
        """Time goes on, and everything that is proposed is applied, until there is nothing more to do."""
        self.now += seconds
        self.rest()
        self.now += REBALANCE_DELAY_SECONDS
        self.rest()

    def rest(self) -> None:
        assert self.coordinator is not None
        for _ in range(20):
            self.coordinator.tick(self.moment())
            self.take()
            if not self.proposed:
                return
            for out in self.proposed[:]:
                self.proposed.remove(out)
                reply = self.apply(out.command)
                if not reply.ok:
                    error = reply.error()
                    assert error is not None
                    self.coordinator.refused(out.key, error, self.moment())
        raise AssertionError("it does not come to rest")

    def send_heartbeat(
        self, member: bytes, epoch: int = 0, owned: Any = (), **more: Any
    ) -> GroupHeartbeatResponse | None:
        """Send a heartbeat; return the response if it came at once."""
        assert self.coordinator is not None
        self.seq += 1
        more.setdefault("topics", ["t"] if epoch == 0 else None)
        request = GroupHeartbeatRequest(more.pop("group", G), member, epoch, self.seq, owned=list(owned), **more)
        request = decode_message(GroupHeartbeatRequest, encode_message(request))
        self.coordinator.heartbeat(self.seq, request, self.moment())
        self.take()
        return self.responses.get(self.seq)

    def joined(self, member: bytes, **more: Any) -> GroupHeartbeatResponse:
        self.send_heartbeat(member, **more)
        token = self.seq
        self.settle()
        return self.responses[token]

    def error(self, member: bytes, epoch: int = 0, **more: Any) -> type[FlyqError] | None:
        response = self.send_heartbeat(member, epoch, **more)
        assert response is not None
        return type(error_from_code(response.error, "")) if response.error else None

    def state(self, member: bytes) -> Any:
        return self.machine.image.groups.group(G).members[member]  # type: ignore[union-attr]

    def has(self, member: bytes) -> set[int]:
        return {number for _, number in self.state(member).assigned}

    def heartbeat_ok(self, member: bytes, *partitions: int) -> GroupHeartbeatResponse:
        """Send a heartbeat in the current epoch that owns these partitions, and expect success."""
        owned = [(self.topic, p) for p in partitions]
        response = self.send_heartbeat(member, self.state(member).epoch, owned)
        assert response is not None
        assert not response.error, response.message
        return response
