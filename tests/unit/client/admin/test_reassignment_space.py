"""A move must fit on its target's disk, together with the moves in progress."""

from types import SimpleNamespace

import pytest

from flyq.client.admin.reassignments import ReassignmentAdmin
from flyq.model.errors import InvalidRequest
from flyq.model.ids import TopicPartition
from flyq.model.messages import reassignment as r
from flyq.model.messages.core import LogInfo

MOVING, IDLE = TopicPartition("t", 0), TopicPartition("t", 1)


class Admin(ReassignmentAdmin):
    """Two partitions of 400 bytes on broker 1. The first is moving to broker 2."""

    def __init__(self, free):
        self.free, self._executor = free, self

    async def read(self, api, request):
        both = [r.Assignment("t", 7, 0, [1], [2], [1]), r.Assignment("t", 7, 1, [1], [1], [1])]
        return api.response(both if request.all_partitions else both[:1])

    async def write(self, api, request, timeout_ms):
        return api.response([True])

    async def ask_brokers(self, call, brokers):
        return {broker: SimpleNamespace(disk_total=1000, disk_free=self.free) for broker in brokers}

    async def describe_partitions(self, topics):
        return [SimpleNamespace(topic_id=7, partition=n, isr=[1], followers=[], problems=[]) for n in (0, 1)]

    async def _leader_logs(self, states):
        return {(7, n): LogInfo(7, n, size=400, log_start_offset=0, log_end_offset=10) for n in (0, 1)}


async def move(tp, free):
    return [one.target for one in await Admin(free).reassign_partitions({tp: [2]}, throttle=0, validate_only=True)]


async def test_moves_in_progress_count():
    assert await move(IDLE, 850) == [[2]]
    with pytest.raises(InvalidRequest, match="does not fit on broker 2"):
        await move(IDLE, 849)


async def test_a_running_move_to_a_full_disk_can_be_throttled():
    assert await move(MOVING, 0) == [[2]]
