"""A follower tells its leaders how many bytes its low disk needs freed, in a form that earlier releases read (U6)."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flyq.broker.tiered_storage import TieredStorage
from flyq.model import cbor
from flyq.remote.eviction import STEP_BYTES


@pytest.mark.parametrize(
    ("shortfall", "has_payload", "expected"),
    [(0, True, 0), (12345, True, 12345), (0, False, 0), (12345, False, STEP_BYTES)],
)
async def test_a_leader_learns_a_followers_shortfall(shortfall, has_payload, expected):
    context = Mock(disk_low=shortfall > 0, measure_shortfall=AsyncMock(return_value=shortfall))

    async def call(broker, method, request, timeout):
        body, payload = await TieredStorage._respond(SimpleNamespace(_context=context), 1, request, memoryview(b""))
        assert cbor.decode(body) == ["", shortfall > 0]
        return body, memoryview(b"".join(payload) if has_payload else b"")

    leader = Mock(_control_plane=Mock(calls=Mock(call=call)))
    assert (await TieredStorage._ask(leader, 2, None, 1)).shortfall == expected
