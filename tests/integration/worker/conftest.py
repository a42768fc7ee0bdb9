from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import flyq
from flyq.testing import FlyqBroker
from tests.support.timeouts import HANG_SECONDS


@pytest.fixture
async def client(flyq_broker: FlyqBroker) -> AsyncIterator[flyq.Client]:
    async with flyq.connect(
        flyq_broker.bootstrap_servers, client_id="w", close_timeout_ms=HANG_SECONDS * 1000
    ) as client:
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ("jobs", "dead")})
        yield client
