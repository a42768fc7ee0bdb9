"""Reports whether this broker's replicas are online, and lists their producers."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from flyq.broker.groups.offsets_topic import topic_named
from flyq.broker.services.context import LogContext
from flyq.broker.services.served_partitions import ServedPartition
from flyq.model.errors import FlyqError, InvalidRequest, UnknownTopic
from flyq.model.ids import PartitionId
from flyq.model.messages import kafka_cluster as kc
from flyq.model.messages import transaction as t
from flyq.model.messages.core import Result, error_fields
from flyq.model.request import Reply, ServiceRequest

MAX_DESCRIBED_PRODUCERS = 200_000
"""The most producers in one response. It allows twenty partitions at their producer limit, and takes about 40 MiB."""
MAX_NATIVE_PRODUCERS = 30_000
"""The most producers in a native response, which is limited to 4 MiB. A producer takes up to 120 bytes."""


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
                partition = self._replica(ref)
                if total + partition.producer_count() > MAX_DESCRIBED_PRODUCERS:
                    raise InvalidRequest(f"more than {MAX_DESCRIBED_PRODUCERS} producers; request fewer partitions")
                total += partition.producer_count()
                results.append(kc.ReplicaProducers(producers=partition.producers()))
            except FlyqError as error:
                results.append(kc.ReplicaProducers(**error_fields(error)))
            await asyncio.sleep(0)
        return Reply(kc.DescribeProducersResponse(results))

    async def leader_producers(
        self, request: ServiceRequest[t.DescribeProducersRequest]
    ) -> Reply[t.DescribeProducersResponse]:
        results, total = [], 0
        for ref in request.message.partitions:
            result = t.PartitionProducers(topic_id=ref.topic_id, partition=ref.partition)
            try:
                partition = self._context.partitions.get(PartitionId(ref.topic_id, ref.partition))
                if total + partition.producer_count() > MAX_NATIVE_PRODUCERS:
                    raise InvalidRequest(f"more than {MAX_NATIVE_PRODUCERS} producers; request fewer partitions")
                result.producers = partition.producers()
                total += len(result.producers)
            except FlyqError as error:
                result = replace(result, **error_fields(error))
            results.append(result)
            await asyncio.sleep(0)
        return Reply(t.DescribeProducersResponse(results))

    def _replica(self, ref: kc.NamedPartition) -> ServedPartition:
        topic = topic_named(self._context.image(), ref.topic)
        if topic is None:
            raise UnknownTopic(f"there is no topic {ref.topic[:300]!r}")
        return self._context.partitions.local(PartitionId(topic.topic_id, ref.partition))
