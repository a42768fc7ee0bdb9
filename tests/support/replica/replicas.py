"""A test bench for one replica with a real log on a simulated disk. The test decides when its disk steps run."""

from __future__ import annotations

from typing import Any

import msgspec

from flyq.metadata.commands.commands import AlterTopicConfigs, CreateTopic, RegisterBroker, encode_command
from flyq.metadata.image.image import PartitionState
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.header import parse_header
from flyq.replica.core.messages import OK, PartitionAck, PartitionPush
from flyq.replica.core.outputs import Now, Outbox
from flyq.replica.core.replica import Replica
from flyq.replica.core.state import Limits
from flyq.replica.core.steps import Step
from flyq.replica.steps import perform
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log
from flyq.storage.manager import LogManager
from tests.support.clock import ManualClock
from tests.support.replica.metadata import empty_machine
from tests.support.replica.state import replication_state
from tests.support.storage.sim_filesystem import SimFileSystem

TP = PartitionId(4, 0)


def batch(base: int, epoch: int, count: int = 1, value: bytes = b"v") -> bytes:
    """Return a batch with its base offset and leader epoch already assigned."""
    return bytes(encode_batch([1] * count, None, [value] * count, base_offset=base, leader_epoch=epoch))


class Bench:
    """Broker `me` of three, with its replica of partition 4/0 (replicas 1, 2, 3)."""

    def __init__(self, me: int, policy: str = "group", *, min_insync: int = 2, catch_up: int = 0) -> None:
        self.machine = empty_machine("c")
        self.index = 0
        for broker in (1, 2, 3):
            self.commit(RegisterBroker(broker, 1, bytes(8), {}, tried=[(1, bytes(8))], level=HIGHEST_LEVEL))
        configs = {"flush.policy": policy, "min.insync.replicas": str(min_insync), "segment.bytes": "4096"}
        self.commit(CreateTopic("t", 1, 3, configs))
        self.fs, self.clock = SimFileSystem(1), ManualClock()
        self.manager = LogManager(self.fs, "/data", "c", self.clock, FileCache(), broker_id=me)
        self.manager.lock()
        self.manager.open_logs({}, threads=1)
        identity = PartitionIdentity("c", TP.topic_id, "t", TP.partition)
        log = self.manager.create(identity, TopicConfig(flush_policy=policy, segment_bytes=4096))
        limits = Limits(push_bytes=4096, catch_up_bytes_per_second=catch_up)
        self.shared = replication_state(me, self.machine.image, limits=limits)
        self.now = Now(100.0, self.clock.wall_ms())
        self.replica = Replica(self.shared, log, self.state, min_insync, self.now)
        self.settle()
        self.run()

    # -- metadata -----------------------------------------------------------------------------------------------

    def commit(self, command: Any) -> None:
        self.index += 1
        self.machine.apply(self.index, encode_command(command))

    def alter(self, **configs: str) -> None:
        self.commit(AlterTopicConfigs(TP.topic_id, {k.replace("_", "."): v for k, v in configs.items()}))

    @property
    def state(self) -> PartitionState:
        state = self.machine.image.partition(TP)
        assert state is not None
        return state

    def apply_state(self, **changes: Any) -> None:
        """Give the replica a partition state with these fields changed."""
        self.replica.apply(msgspec.structs.replace(self.replica.state, **changes), self.replica.min_insync, self.now)
        self.settle()

    def settle(self) -> None:
        """Send the replica's pending pushes, as at the end of an event loop iteration."""
        while self.out.partitions_to_push:
            self.out.partitions_to_push.clear()
            self.replica.push_pending(self.now)

    # -- steps and outputs ----------------------------------------------------------------------------------------

    @property
    def log(self) -> Log:
        log = self.replica.store.log
        assert isinstance(log, Log)
        return log

    @property
    def out(self) -> Outbox:
        return self.shared.out

    def advance(self, seconds: float) -> None:
        """Advance the clock and tick the replica."""
        self.now = Now(self.now.seconds + seconds, self.now.wall_ms + round(seconds * 1000))
        self.replica.tick(self.now)
        self.settle()

    def step(self) -> Step:
        """Run the oldest pending step and return it."""
        _, step = self.out.steps.pop(0)
        self.replica.step_done(step, perform(self.log, self.manager, step, self.now.wall_ms), self.now)
        self.settle()
        return step

    def run(self) -> list[Step]:
        """Run all steps, including those that follow from them, and return them."""
        done = []
        while self.out.steps:
            done.append(self.step())
        assert self.out.fatal is None, self.out.fatal
        return done

    # -- as a follower ----------------------------------------------------------------------------------------------

    def push(self, *batches: bytes, prev: tuple[int, int] = (-1, -1), epoch: int = 1, **extra: Any) -> None:
        """Deliver a push from the leader (default: broker 1)."""
        fields = {"epoch_start": 0, "high_watermark": 0, "log_start": 0, "horizon": 0, "generation": 0, "rewinds": 0}
        sender = extra.pop("sender", 1)
        fields |= {"flush_policy": "os"} | extra  # the weakest policy, so that the replica keeps its own
        previous = {"prev_offset": prev[0], "prev_epoch": prev[1]}
        push = PartitionPush(*TP, epoch, data=b"".join(batches), **previous, **fields)
        self.replica.pushed(sender, push, self.now)

    def acks(self, peer: int = 1) -> list[PartitionAck]:
        """Return the acks sent to `peer` since the last call."""
        return self.out.acks.pop(peer, [])

    # -- as a leader ------------------------------------------------------------------------------------------------

    def produce(
        self, request: str, acks: int = -1, count: int = 1, producer: tuple[int, int, int] = (-1, -1, -1)
    ) -> None:
        data = encode_batch([1] * count, None, [request.encode()] * count, producer=producer)
        self.replica.leader.admit(request, memoryview(data), [(0, parse_header(data))], acks, self.now)
        self.replica.append_queued(self.now)
        self.settle()

    def pushes(self, peer: int) -> list[PartitionPush]:
        """Return the pushes sent to `peer` since the last call."""
        return self.out.pushes.pop(peer, [])

    def ack(self, peer: int, matched: int, flushed: int | None = None, **extra: Any) -> None:
        """Deliver an ack from follower `peer` (default: in incarnation 1)."""
        incarnation = extra.pop("incarnation", 1)
        fields = {"leader_epoch": self.replica.state.leader_epoch, "rewinds": 0, "code": OK, "log_start": 0}
        fields |= {"high_watermark": 0} | extra
        ack = PartitionAck(*TP, matched=matched, flushed=matched if flushed is None else flushed, **fields)
        self.replica.acknowledged(peer, incarnation, ack, self.now)
        self.settle()

    def outcomes(self) -> dict[Any, Any]:
        """Return the responses since the last call, mapping each request to (base, next offset) or an error name."""
        found, self.out.outcomes = self.out.outcomes, []
        return {
            a.request: type(a.error).__name__ if a.error is not None else (a.base_offset, a.next_offset) for a in found
        }
