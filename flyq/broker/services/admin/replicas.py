"""Reports whether this broker's replicas are online, and lists their producers. Requests identify topics by name."""

from __future__ import annotations

import asyncio

from flyq.broker.groups.offsets_topic import topic_named
from flyq.broker.services.context import LogContext, ServedPartition
from flyq.model.errors import FlyqError, InvalidRequest, UnknownTopic
from flyq.model.ids import PartitionId
from flyq.model.messages import kafka_cluster as kc
from flyq.model.messages.core import Result, error_fields
from flyq.model.request import Reply, ServiceRequest

MAX_DESCRIBED_PRODUCERS = 200_000
"""The most producers in one response. It allows twenty partitions at their producer limit, and takes about 40 MiB."""


class ReplicaHandlers:
    """Checks replicas and lists their producers. Errors are reported per partition."""

    def __init__(self, context: LogContext) -> None:
        self._context = context

    async def check(self, request: ServiceRequest[kc.CheckReplicasRequest]) -> Reply[kc.CheckReplicasResponse]:
        results = []
        for ref in request.message.partitions:
            try:
                self._replica(ref)
                results.append(Result())
            except FlyqError as error:
                results.append(Result(**error_fields(error)))
            await asyncio.sleep(0)
        return Reply(kc.CheckReplicasResponse(results))

    async def producers(
        self, request: ServiceRequest[kc.DescribeProducersRequest]
    ) -> Reply[kc.DescribeProducersResponse]:
        results, total = [], 0
        for ref in request.message.partitions:
            try:
                log = self._replica(ref).log
                if total + len(log.producers) > MAX_DESCRIBED_PRODUCERS:
                    raise InvalidRequest(f"more than {MAX_DESCRIBED_PRODUCERS} producers; request fewer partitions")
                total += len(log.producers)
                results.append(kc.ReplicaProducers(producers=log.active_producers()))
            except FlyqError as error:
                results.append(kc.ReplicaProducers(**error_fields(error)))
            await asyncio.sleep(0)
        return Reply(kc.DescribeProducersResponse(results))

    def _replica(self, ref: kc.NamedPartition) -> ServedPartition:
        topic = topic_named(self._context.image(), ref.topic)
        if topic is None:
            raise UnknownTopic(f"there is no topic {ref.topic[:300]!r}")
        return self._context.partitions.local(PartitionId(topic.topic_id, ref.partition))
