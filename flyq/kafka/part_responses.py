"""Joins the responses to the parts of an oversized Produce request; see `flyq.kafka.oversized`. No I/O."""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.kafka.codec import decode, encode
from flyq.kafka.tables.leader_hints import NodeEndpoint
from flyq.kafka.tables.produce import ProducePartitionResult, ProduceResponse, ProduceTopicResult


def join_responses(bodies: list[bytes], version: int, flexible: bool) -> list[Buffer]:
    """Return the encoded response to the whole request."""
    if len(bodies) == 1:
        return [bodies[0]]
    results: dict[str, list[ProducePartitionResult]] = {}
    nodes: dict[int, NodeEndpoint] = {}
    throttle_ms = 0
    for body in bodies:
        # The limit on items is for requests. A response also lists invalid records.
        response = decode(ProduceResponse, version, flexible, body, max_items=len(body))
        for topic in response.responses:
            results.setdefault(topic.name, []).extend(topic.partition_responses)
        nodes |= {node.node_id: node for node in response.node_endpoints}
        throttle_ms = max(throttle_ms, response.throttle_time_ms)
    topics = [ProduceTopicResult(name, partitions) for name, partitions in results.items()]
    # No nodes must equal the field's default, a tuple, or the tagged field would be written.
    return [encode(ProduceResponse(topics, throttle_ms, tuple(nodes.values())), version, flexible)]
