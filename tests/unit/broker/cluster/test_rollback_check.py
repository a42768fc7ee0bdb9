"""Producer ids that are skipped after older metadata was accepted."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flyq.broker.cluster.rollback_check import _skip_producer_ids
from flyq.metadata.commands.commands import MAX_PRODUCER_IDS_PER_BLOCK
from flyq.model.limits import PRODUCER_NUMBER_BITS


@pytest.mark.parametrize("owner", [0, 0xABCDEF])
async def test_the_owner_of_an_id_does_not_affect_the_skipped_range(owner):
    producer_id = owner << PRODUCER_NUMBER_BITS | 3 * MAX_PRODUCER_IDS_PER_BLOCK
    logs = SimpleNamespace(logs={"orders-0": SimpleNamespace(producers=[7, producer_id])})
    consensus = AsyncMock()
    await _skip_producer_ids(logs, 1, consensus, next_id=0)
    assert consensus.propose.await_count == 5
