"""DescribeQuorum. The Raft log is reported as Kafka's metadata partition, and the Raft term as its leader epoch."""

from __future__ import annotations

from flyq.kafka.api import api
from flyq.kafka.errors import Code
from flyq.kafka.handlers.admin_common import CLUSTER_ERRORS
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import quorum as t
from flyq.model.messages import kafka_cluster as kc

METADATA_TOPIC = "__cluster_metadata"


async def describe_quorum(call: Call, request: t.DescribeQuorumRequest) -> t.DescribeQuorumResponse:
    quorum = await run_service(call, kc.DescribeQuorumRequest(), kc.DescribeQuorumResponse)
    if list(request.topics) != [t.TopicQuery(METADATA_TOPIC, [t.PartitionQuery(0)])]:
        return t.DescribeQuorumResponse(topics=[_unknown_topic_result(topic) for topic in request.topics])
    now_ms = quorum.time_ms
    voters, observers = (
        [_replica(member, now_ms) for member in members] for members in (quorum.voters, quorum.observers)
    )
    partition = t.PartitionQuorum(0, 0, None, quorum.leader, quorum.term, quorum.commit, voters, observers)
    nodes = [
        t.QuorumNode(voter.node_id, [t.Listener("RAFT", endpoint.host, endpoint.port)])
        for voter in quorum.voters
        if (broker := call.broker.image.brokers.get(voter.node_id)) and (endpoint := broker.endpoints.get("raft"))
    ]
    return t.DescribeQuorumResponse(topics=[t.TopicQuorum(METADATA_TOPIC, [partition])], nodes=nodes)


def _unknown_topic_result(topic: t.TopicQuery) -> t.TopicQuorum:
    partitions = [
        t.PartitionQuorum(partition.partition_index, Code.UNKNOWN_TOPIC_OR_PARTITION) for partition in topic.partitions
    ]
    return t.TopicQuorum(topic.topic_name, partitions)


def _replica(member: kc.QuorumMember, now_ms: int) -> t.ReplicaState:
    """Convert a quorum member to Kafka's replica state.

    `matched` is the index of the member's last durable entry. Raft counts entries from 1, so that index equals Kafka's
    log end offset. An age or timestamp of -1 means unknown.
    """
    fetched, caught_up = (-1 if age < 0 else now_ms - age for age in (member.response_age_ms, member.caught_up_age_ms))
    return t.ReplicaState(
        member.node_id, log_end_offset=member.matched, last_fetch_timestamp=fetched, last_caught_up_timestamp=caught_up
    )


APIS = (
    api(
        55, "DescribeQuorum", (0, 2), 0,
        t.DescribeQuorumRequest, t.DescribeQuorumResponse, describe_quorum, errors=CLUSTER_ERRORS,
    ),
)  # fmt: skip
