"""A cluster's metadata state machine without brokers, with the part of the `Consensus` interface that tests need."""

from __future__ import annotations

from typing import Any

from flyq.metadata.commands.commands import (
    AlterIsr,
    BrokerEndpoint,
    Command,
    CreateTopic,
    FenceBroker,
    IsrProposal,
    RegisterBroker,
    SetDiskState,
    SetFeatureLevel,
    UnfenceBroker,
    decode_command,
    encode_command,
)
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState
from flyq.metadata.machine import MetadataMachine
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.raft.interfaces import Applied


class MetadataCluster:
    """Metadata with brokers 1 to `count` registered. It acts as the Raft leader `node_id`.

    `level` is active from the start, and is the level that brokers register by default. Only tests of the state machine
    and of a broker's start should ask for a lower one.
    """

    def __init__(self, count: int = 3, node_id: int = 1, *, level: int = HIGHEST_LEVEL) -> None:
        self.node_id = node_id
        self.machine = MetadataMachine("c")
        self.machine.image = self.image.with_feature_level(0, level)
        self.index = 0
        self.proposed: list[Command] = []
        for broker in range(1, count + 1):
            self.register(broker)

    @classmethod
    def at_level(cls, level: int, count: int = 3) -> MetadataCluster:
        """A cluster that a command has raised from level 1 to `level`, which its brokers support."""
        cluster = cls(0, level=1)
        for broker in range(1, count + 1):
            cluster.register(broker, level=level)
        cluster.do(SetFeatureLevel(level))
        return cluster

    @property
    def image(self) -> MetadataImage:
        """The current metadata image."""
        return self.machine.image

    def do(self, command: Command) -> dict[str, Any]:
        """Apply a command and return its payload, or raise its error."""
        self.index += 1
        self.proposed.append(command)
        return self.machine.apply(self.index, encode_command(command)).reply.unwrap()

    def register(self, broker: int, **extra: Any) -> None:
        """Register a new incarnation of a broker."""
        known = self.image.brokers.get(broker)
        incarnation = known.incarnation + 1 if known else 1
        nonce = bytes([broker]) * 8
        tried = [(n, nonce) for n in range(1, incarnation + 1)]
        endpoints = {"client": BrokerEndpoint("127.0.0.1", 7170 + broker), "peer": BrokerEndpoint("127.0.0.1", 7270)}
        if known:
            endpoints = {
                name: BrokerEndpoint(endpoint.host, endpoint.port) for name, endpoint in known.endpoints.items()
            }
        defaults = {"tried": tried, "level": self.image.feature_level}
        self.do(RegisterBroker(broker, incarnation, nonce, endpoints, **(defaults | extra)))

    def fence(self, broker: int) -> None:
        """Fence the broker, as if its session had expired."""
        self.do(FenceBroker(broker, self.image.brokers[broker].incarnation))

    def unfence(self, broker: int) -> None:
        """Unfence the broker, as if its heartbeats had resumed."""
        self.do(UnfenceBroker(broker, self.image.brokers[broker].incarnation))

    def set_disk_state(self, broker: int, *, full: bool = False, stalled: bool = False) -> None:
        """The broker reports the state of its disk."""
        self.do(SetDiskState(broker, self.image.brokers[broker].incarnation, full, stalled))

    def create(self, name: str = "orders", partitions: int = 1, **configs: str) -> TopicState:
        """Create a topic with up to three replicas. `min_insync_replicas="1"` sets min.insync.replicas."""
        factor = min(3, len(self.image.brokers))
        values = {key.replace("_", "."): value for key, value in configs.items()}
        self.do(CreateTopic(name, partitions, factor, values))
        topic = self.image.topic(name)
        assert topic is not None
        return topic

    def state(self, name: str = "orders", partition: int = 0) -> PartitionState:
        """Return the partition's current state."""
        topic = self.image.topic(name)
        assert topic is not None
        return topic.partitions[partition]

    def set_isr(self, isr: list[int], name: str = "orders", partition: int = 0) -> None:
        """Change the ISR, as the partition's leader would."""
        state = self.state(name, partition)
        assert state.leader is not None
        incarnations = {str(b): self.image.brokers[b].incarnation for b in isr}
        proposal = IsrProposal(state.topic_id, partition, state.leader_epoch, state.partition_epoch, isr, incarnations)
        self.do(AlterIsr(state.leader, [proposal]))

    # -- consensus ----------------------------------------------------------------------------------------

    def leader(self) -> int | None:
        """See `Consensus.leader`."""
        return self.node_id

    def is_leader(self) -> bool:
        """See `Consensus.is_leader`."""
        return True

    def applied_index(self) -> int:
        """See `Consensus.applied_index`."""
        return self.index

    async def propose(self, command: bytes) -> Applied:
        """See `Consensus.propose`."""
        self.index += 1
        self.proposed.append(decode_command(command))
        return Applied(self.index, self.machine.apply(self.index, command))
