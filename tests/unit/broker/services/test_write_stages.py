"""A sampled write records the stages for which its acknowledgement has waited."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from flyq.broker.services.writes.produce import ProduceHandler
from flyq.metadata.image.image import PartitionState, TopicState
from flyq.model.acks import ACKS_ALL, ACKS_LEADER, ACKS_NONE
from flyq.model.messages import core as m
from flyq.model.request import Peer, ServiceRequest
from flyq.replica.core.outputs import WriteOutcome
from tests.support.brokers.rig import batch

REPLICATED, UNREPLICATED = (1, 2, 3), (1,)


class SampledWrite:
    """A request for two partitions. `marks` has the stages that it has recorded.

    `second` gives the second partition other replicas.
    """

    def __init__(self, world, make_partition, replicas, acks=ACKS_ALL, *, responds_later=True, second=None, **config):
        assignments = enumerate((replicas, second or replicas))
        states = tuple(PartitionState(1, number, brokers, brokers, (), 1, 1, 0) for number, brokers in assignments)
        world.topics["orders"] = TopicState("orders", 1, {}, states)
        self.flushes = world.logs.when_flushed.__self__
        self.partitions = [make_partition(1, number, **config) for number in range(2)]
        for partition in self.partitions:
            partition.responds_later = responds_later
        self.marks = []
        data = batch(b"a", keys=[b"k"])
        message = m.ProduceRequest([m.ProducePartition(1, number, len(data)) for number in range(2)], acks)
        request = ServiceRequest(Peer(), message, memoryview(data * 2), SimpleNamespace(mark=self.marks.append))
        self.reply = ProduceHandler(world.logs, None, None).produce(request)

    def flush(self, number):
        self.flushes.flushed(self.partitions[number].id, self.partitions[number].log_end_offset)

    async def acknowledge(self):
        for partition in self.partitions:
            partition.pending[0].set_result(WriteOutcome(None, 0, 1))
        await self.reply


async def test_replication_is_timed_from_the_flush_of_the_last_partition(world, make_partition):
    write = SampledWrite(world, make_partition, REPLICATED, flush_policy="group")
    write.flush(0)
    assert write.marks == ["append"]
    write.flush(1)
    assert write.marks == ["append", "fsync"]
    await write.acknowledge()
    assert write.marks == ["append", "fsync", "replicate"]


@pytest.mark.parametrize(
    ("replicas", "acks", "flush_policy", "stages"),
    [
        (REPLICATED, ACKS_ALL, "interval", ["append", "replicate"]),
        (REPLICATED, ACKS_LEADER, "group", ["append", "fsync"]),
        (UNREPLICATED, ACKS_ALL, "group", ["append", "fsync"]),
        (UNREPLICATED, ACKS_ALL, "interval", ["append", ""]),
        (REPLICATED, ACKS_NONE, "group", ["append"]),
    ],
)
async def test_a_stage_is_recorded_only_if_the_acknowledgement_waits_for_it(
    world, make_partition, replicas, acks, flush_policy, stages
):
    write = SampledWrite(world, make_partition, replicas, acks, flush_policy=flush_policy)
    write.flush(0)
    write.flush(1)
    assert write.marks == ["append"]
    await write.acknowledge()
    assert write.marks == stages


async def test_a_write_that_is_acknowledged_at_once_has_only_its_append(world, make_partition):
    write = SampledWrite(world, make_partition, REPLICATED, responds_later=False)
    assert write.marks == ["append"]


async def test_a_write_that_waits_for_a_validator_is_not_timed(world, make_partition):
    write = SampledWrite(world, make_partition, REPLICATED, responds_later=False, validators="key-required")
    await write.reply
    assert write.marks == []


async def test_one_replicated_partition_is_enough_to_time_replication(world, make_partition):
    write = SampledWrite(world, make_partition, UNREPLICATED, second=REPLICATED, flush_policy="interval")
    await write.acknowledge()
    assert write.marks == ["append", "replicate"]


async def test_one_queued_append_keeps_a_request_from_being_timed(world, make_partition):
    def validating_the_second(topic_id, number):
        return make_partition(topic_id, number, **({"validators": "key-required"} if number else {}))

    write = SampledWrite(world, validating_the_second, REPLICATED, responds_later=False)
    await write.reply
    assert write.marks == []
