"""The previous release's clients read only committed records and reach the end (T10)."""

import json
from pathlib import Path

import pytest

import flyq
from tests.compat.versions import Version
from tests.support.kafka.listener import kafka_broker
from tests.support.transactions.raw_transactions import COMMITTED, END, transaction_writer

pytestmark = pytest.mark.slow


async def test_released_clients_read_committed_records(previous: Version, tmp_path: Path) -> None:
    async with kafka_broker(tmp_path) as broker, transaction_writer(broker.address, "t") as writer:
        await writer.write_sample()
        await writer.write("one", b"open")
        offsets = [offset for offset, _ in COMMITTED]
        found = json.loads(await previous.run("committed_reader", broker.address))
        assert found == {"end": END, "forwards": offsets, "backwards": offsets, "lookup": offsets, "lag": 1}
        printed = await previous.run("flyq", "consume", "t", "-o", "start", "-e", "-b", broker.address)
        assert printed.encode().split() == [value for _, value in COMMITTED]
        await writer.finish("one", commit=False)
        async with flyq.connect(broker.address) as client:
            assert [lag.records for lag in (await client.admin.group_lag("g")).values()] == [0]
