"""Names the current leaders in a response, so that clients retry without Metadata (KIP-951)."""

from __future__ import annotations

from flyq.kafka.codec import encode
from flyq.kafka.errors import Code
from flyq.kafka.session import Call
from flyq.kafka.tables.leader_hints import CurrentLeader, NodeEndpoint
from flyq.kafka.wire import pack_length, pack_varint
from flyq.model.ids import PartitionId
from flyq.model.security import Operation, ResourceKind

_NO_TAGS = b"\0"
_ENDPOINTS_TAG = 0


class LeaderHints:
    """Encodes the tagged fields of one response. `leader_tag` is the API's tag for a partition's current leader."""

    def __init__(self, call: Call, leader_tag: int = 0) -> None:
        self._call = call
        self._leader_tag = leader_tag
        self._nodes = call.nodes()
        self._named: set[int] = set()

    def partition_tags(self, topic_id: int | None, partition: int, code: int) -> bytes:
        """Return the tagged fields of a partition that failed with `code`."""
        leader = self.leader(topic_id, partition, code)
        return _NO_TAGS if leader is None else _one_tag(self._leader_tag, encode(leader, self._call.version, True))

    def leader(self, topic_id: int | None, partition: int, code: int) -> CurrentLeader | None:
        """Return the leader to name for a partition that failed with `code`, if any."""
        if topic_id is None or code not in (Code.NOT_LEADER_OR_FOLLOWER, Code.FENCED_LEADER_EPOCH):
            return None
        call, broker = self._call, self._call.broker
        state = broker.image.partition(PartitionId(topic_id, partition))
        if state is None or state.leader is None or state.leader not in self._nodes:
            return None
        if state.leader == broker.broker_id and code == Code.NOT_LEADER_OR_FOLLOWER:
            return None  # this broker's metadata may be stale, so the client must ask the others
        # A broker that is stopping refuses requests before it has authorized them.
        if not call.allows(Operation.DESCRIBE, ResourceKind.TOPIC, broker.topic_name(topic_id) or ""):
            return None
        self._named.add(state.leader)
        return CurrentLeader(state.leader, state.leader_epoch)

    def endpoints(self) -> list[NodeEndpoint]:
        return [NodeEndpoint(key, *self._nodes[key]) for key in sorted(self._named)]

    def response_tags(self) -> bytes:
        """Return the response's tagged fields: the addresses of the leaders that were named."""
        nodes = [encode(node, self._call.version, True) for node in self.endpoints()]
        return _one_tag(_ENDPOINTS_TAG, pack_length(len(nodes), True) + b"".join(nodes)) if nodes else _NO_TAGS


def _one_tag(tag: int, data: bytes) -> bytes:
    return b"\1" + pack_varint(tag) + pack_varint(len(data)) + data
