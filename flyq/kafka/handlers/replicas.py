"""AlterReplicaLogDirs and DescribeProducers, which concern this broker's replicas."""

from __future__ import annotations

import asyncio

from flyq.kafka.api import api
from flyq.kafka.errors import Code, Overrides, kafka_code
from flyq.kafka.handlers.admin_common import CLUSTER_ERRORS, report
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import replicas as t
from flyq.model import errors as e
from flyq.model.messages import kafka_cluster as kc
from flyq.model.messages.core import error_fields

_MOVE_ERRORS: Overrides = {**CLUSTER_ERRORS, **dict.fromkeys((e.NotLeader, e.NotReady), Code.REPLICA_NOT_AVAILABLE)}
"""kafka-reassign-partitions retries REPLICA_NOT_AVAILABLE until a reassignment has created the replica."""


async def alter_log_dirs(call: Call, request: t.AlterReplicaLogDirsRequest) -> t.AlterReplicaLogDirsResponse:
    """A broker has one log directory, so a replica is either in the requested one already or cannot move there."""
    paths = {
        (topic.name, number): directory.path
        for directory in request.dirs
        for topic in directory.topics
        for number in topic.partitions
    }
    try:
        message = kc.CheckReplicasRequest([kc.NamedPartition(*key) for key in paths])
        checked = (await run_service(call, message, kc.CheckReplicasResponse)).partitions
        codes = [
            kafka_code(result.error, _MOVE_ERRORS) if path == call.broker.settings.data_dir else Code.LOG_DIR_NOT_FOUND
            for path, result in zip(paths.values(), checked, strict=True)
        ]
    except e.FlyqError as error:
        codes = [kafka_code(error, CLUSTER_ERRORS)] * len(paths)
    topics: dict[str, list[t.MoveResult]] = {}
    for (name, number), code in zip(paths, codes, strict=True):
        topics.setdefault(name, []).append(t.MoveResult(number, code))
    return t.AlterReplicaLogDirsResponse(0, [t.TopicMoveResults(*item) for item in topics.items()])


async def describe_producers(call: Call, request: t.DescribeProducersRequest) -> t.DescribeProducersResponse:
    wanted = [kc.NamedPartition(topic.name, number) for topic in request.topics for number in topic.partition_indexes]
    try:
        results = (
            await run_service(call, kc.DescribeProducersRequest(wanted), kc.DescribeProducersResponse)
        ).partitions
    except e.FlyqError as error:
        results = [kc.ReplicaProducers(**error_fields(error))] * len(wanted)
    topics: dict[str, list[t.PartitionProducers]] = {}
    for partition, result in zip(wanted, results, strict=True):
        producers = [
            t.ActiveProducer(
                p.producer_id, p.producer_epoch, p.last_sequence, p.last_timestamp, -1, p.transaction_start_offset
            )
            for p in result.producers
        ]
        described = t.PartitionProducers(partition.partition, active_producers=producers)
        report(described, result)  # copies the error of `result`, if any, to `described`
        topics.setdefault(partition.topic, []).append(described)
        await asyncio.sleep(0)
    return t.DescribeProducersResponse(0, [t.TopicProducers(*item) for item in topics.items()])


APIS = (
    api(
        34, "AlterReplicaLogDirs", (1, 2), 2,
        t.AlterReplicaLogDirsRequest, t.AlterReplicaLogDirsResponse, alter_log_dirs,
    ),
    api(
        61, "DescribeProducers", (0, 0), 0,
        t.DescribeProducersRequest, t.DescribeProducersResponse, describe_producers,
    ),
)  # fmt: skip
