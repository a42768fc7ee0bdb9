"""A follower tells its leaders how many bytes its low disk needs freed, in a form that earlier releases read (U6)."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.broker.tiered_storage import TieredStorage
from flyq.model import cbor


@pytest.mark.parametrize("shortfall", [0, 12345])
async def test_a_leader_learns_a_followers_shortfall(shortfall):
    context = Mock(disk_low=shortfall > 0, measure_shortfall=AsyncMock(return_value=shortfall))

    async def call(broker, method, request, timeout):
        body, payload = await TieredStorage._respond(SimpleNamespace(_context=context), 1, request, memoryview(b""))
        assert cbor.decode(body) == ["", shortfall > 0]
        return body, memoryview(b"".join(payload))

    leader = Mock(_control_plane=Mock(calls=Mock(call=call)))
    assert (await TieredStorage._ask(leader, 2, None, 1)).shortfall == shortfall
