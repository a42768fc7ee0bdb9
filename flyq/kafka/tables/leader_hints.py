"""The structures with which Produce and Fetch responses name a partition's current leader (KIP-951)."""

from __future__ import annotations

from flyq.kafka.codec import Int32, Message


class CurrentLeader(Message):
    leader_id: Int32 = -1
    leader_epoch: Int32 = -1


class NodeEndpoint(Message):
    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None
