"""A follower tells its leaders how many bytes its low disk needs freed, in a form that earlier releases read (U6)."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.broker.tiered_storage import TieredStorage
from flyq.model import cbor
from flyq.replica.context import ReplicaContext


@pytest.mark.parametrize("shortfall", [0, 12345])
async def test_a_leader_learns_a_followers_shortfall(shortfall):
    context = Mock(disk_low=shortfall > 0, measure_shortfall=AsyncMock(return_value=shortfall))

    async def call(broker, method, request, timeout):
        body, payload = await TieredStorage._respond(SimpleNamespace(_context=context), 1, request, memoryview(b""))
        assert cbor.decode(body) == ["", shortfall > 0]
        return body, memoryview(b"".join(payload))

    leader = Mock(_control_plane=Mock(calls=Mock(call=call)))
    assert (await TieredStorage._ask(leader, 2, None, 1)).shortfall == shortfall


@pytest.mark.parametrize(("count", "disk_low", "unlinks"), [(1, True, True), (0, True, False), (1, False, False)])
def test_a_low_disk_unlinks_evicted_segments_without_waiting_for_its_next_measurement(count, disk_low, unlinks):
    context = Mock(deleted_segments=0, disk_low=disk_low)
    ReplicaContext.segments_deleted(context, count)
    assert context.maintenance_requested.set.called == unlinks
