"""Describes the cluster and its Raft state, changes the Raft leader and voters, and manages topic defaults."""

from __future__ import annotations

import asyncio
from collections import Counter
from math import ceil
from typing import NamedTuple

from flyq.broker.cluster.voter_plan import check_count
from flyq.broker.services.admin.cluster_controller import ClusterController
from flyq.broker.services.admin.topics import validator_warnings
from flyq.broker.services.context import ClusterContext
from flyq.broker.services.metadata import brokers
from flyq.metadata.image.image import MetadataImage
from flyq.model.messages.cluster import (
    AlterConfigsRequest,
    AlterConfigsResponse,
    AlterVotersRequest,
    AlterVotersResponse,
    BrokerDescription,
    DescribeClusterRequest,
    DescribeClusterResponse,
    DescribeConfigsRequest,
    DescribeConfigsResponse,
    DescribeRaftRequest,
    DescribeRaftResponse,
    EndpointInfo,
    TransferRaftRequest,
    TransferRaftResponse,
)
from flyq.model.messages.core import BrokerInfo, ConfigValue
from flyq.model.messages.kafka_cluster import DescribeQuorumRequest, DescribeQuorumResponse
from flyq.model.request import Reply, ServiceRequest
from flyq.model.settings.topic_config import describe_config
from flyq.security.validation.isolation import Isolation


class _Counts(NamedTuple):
    """The partition counts of one metadata image. The `Counter` fields are per broker id; the rest are cluster-wide."""

    leads: Counter[int]
    replicas: Counter[int]
    in_sync: Counter[int]
    leaderless: int
    under_min_isr: int
    under_replicated: int
    reassigning: int


class CountCache:
    """Keeps the partition counts until a topic or the topic defaults change."""

    _cached: tuple[object, object, _Counts] | None = None

    def get(self, image: MetadataImage) -> _Counts:
        if self._cached is None or self._cached[0] is not image.topics_by_id or self._cached[1] != image.configs:
            self._cached = image.topics_by_id, image.configs, _count_partitions(image)
        return self._cached[2]


def describe_cluster(
    context: ClusterContext, cache: CountCache, request: ServiceRequest[DescribeClusterRequest]
) -> Reply[DescribeClusterResponse]:
    """Describe the cluster from this broker's metadata image."""
    image = context.image()
    counts = cache.get(image)
    addresses = brokers(context, image, request.peer)
    voters = context.raft.voters
    return Reply(
        DescribeClusterResponse(
            cluster_id=context.cluster_id,
            index=image.index,
            controller=context.consensus.leader(),
            brokers=[_describe(broker, image, counts, voters, context) for broker in sorted(addresses, key=_broker_id)],
            feature_level=image.feature_level,
            topics=len(image.topics_by_id),
            partitions=image.partition_count,
            leaderless=counts.leaderless,
            under_min_isr=counts.under_min_isr,
            under_replicated=counts.under_replicated,
            reassigning=counts.reassigning,
            unregistered=sorted({*image.roster.added, *voters} - image.brokers.keys() - image.roster.removed),
            transactional_ids=len(image.transactions.ids),
            created_since_0_9=True,
        )
    )


def _broker_id(broker: BrokerInfo) -> int:
    return broker.broker_id


def _count_partitions(image: MetadataImage) -> _Counts:
    leads: Counter[int] = Counter()
    replicas: Counter[int] = Counter()
    in_sync: Counter[int] = Counter()
    leaderless = under_min_isr = under_replicated = reassigning = 0
    for topic in image.topics_by_id.values():
        for state in topic.partitions:
            replicas.update(state.replicas)
            in_sync.update(state.isr)
            if state.leader is None:
                leaderless += 1
            else:
                leads[state.leader] += 1
            under_min_isr += len(state.isr) < image.min_insync(state)
            under_replicated += state.under_replicated
            reassigning += state.reassignment is not None
    return _Counts(leads, replicas, in_sync, leaderless, under_min_isr, under_replicated, reassigning)


def _describe(
    broker: BrokerInfo, image: MetadataImage, counts: _Counts, voters: tuple[int, ...], context: ClusterContext
) -> BrokerDescription:
    state = image.brokers.get(broker.broker_id)
    suspension = context.suspension(broker.broker_id)
    endpoints = state.endpoints if state is not None else {}
    return BrokerDescription(
        broker_id=broker.broker_id,
        host=broker.host,
        port=broker.port,
        rack=broker.rack,
        fenced=state is not None and state.fenced,
        incarnation=state.incarnation if state is not None else 0,
        level=state.level if state is not None else 1,
        endpoints={name: EndpointInfo(endpoint.host, endpoint.port) for name, endpoint in endpoints.items()},
        leads=counts.leads[broker.broker_id],
        replicas=counts.replicas[broker.broker_id],
        in_sync=counts.in_sync[broker.broker_id],
        voter=broker.broker_id in voters,
        draining=broker.broker_id in image.roster.draining,
        disk_full=state is not None and state.disk_full,
        disk_stalled=state is not None and state.disk_stalled,
        slow=context.slow_cause(broker.broker_id),
        demoted=state.demoted_by if state is not None else "",
        suspension=suspension.reason if suspension is not None else "",
        suspension_ms=ceil(suspension.seconds * 1000) if suspension is not None else 0,
    )


def describe_raft(context: ClusterContext, request: ServiceRequest[DescribeRaftRequest]) -> Reply[DescribeRaftResponse]:
    """Describe this broker's own Raft state. Raises `NotReady`."""
    return Reply(context.raft.describe())


async def describe_quorum(
    context: ClusterContext, request: ServiceRequest[DescribeQuorumRequest]
) -> Reply[DescribeQuorumResponse]:
    """Describe the quorum as the Raft leader sees it. Raises the errors of `RaftView.quorum`."""
    quorum = await context.raft.quorum()
    quorum.time_ms = context.wall_ms()
    return Reply(quorum)


async def transfer_raft(
    context: ClusterContext, request: ServiceRequest[TransferRaftRequest]
) -> Reply[TransferRaftResponse]:
    """Transfer Raft leadership, and wait for the election. Raises the errors of `RaftView.transfer`."""
    message, raft = request.message, context.raft
    previous_leader = context.broker_id
    successor = raft.successor(message.target)
    if not message.validate_only:
        successor = await raft.transfer(message.target, message.timeout_ms / 1000)
    return Reply(TransferRaftResponse(previous_leader, successor))


async def alter_voters(
    context: ClusterContext, request: ServiceRequest[AlterVotersRequest]
) -> Reply[AlterVotersResponse]:
    """Change the Raft voters. Raises the errors of `RaftView.set_voters`."""
    check_count(request.message.voters, allow_even=request.message.allow_even)
    return Reply(await context.raft.set_voters(request.message))


def describe_configs(
    context: ClusterContext, request: ServiceRequest[DescribeConfigsRequest]
) -> Reply[DescribeConfigsResponse]:
    """Describe the topic defaults, from the cluster metadata and this broker's configuration file."""
    effective = describe_config(broker=context.topic_defaults, cluster=context.image().configs)
    return Reply(
        DescribeConfigsResponse({key: ConfigValue(value, origin) for key, (value, origin) in effective.items()})
    )


async def alter_configs(
    controller: ClusterController, isolation: Isolation, broker_id: int, request: ServiceRequest[AlterConfigsRequest]
) -> Reply[AlterConfigsResponse]:
    """Change the cluster-wide topic defaults, and respond once the change is in effect on this broker.

    Raises the errors of `ClusterController.alter_configs`.
    """
    message = request.message
    deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
    configs = await controller.alter_configs(message, deadline)
    return Reply(AlterConfigsResponse(configs, await validator_warnings(message.set_configs, isolation, broker_id)))
