"""The outbox with a schema codec."""

from dataclasses import dataclass

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from flyq import codecs
from flyq.outbox import sqlalchemy as outbox
from flyq.schema.framing import prefix
from tests.support.registry import Registry, record

pytestmark = pytest.mark.slow


@dataclass
class Order:
    id: int


@pytest.mark.parametrize("has_model", [True, False])
@pytest.mark.parametrize("is_async", [True, False])
async def test_only_the_first_record_needs_the_registry(broker, topic, relay, has_model, is_async):
    registry, metadata = Registry(broker.bootstrap_servers), sa.MetaData()
    await registry.register(f"{topic}-value", record("id"))
    codec = codecs.schema(Order if has_model else dict, registry=relay.url)
    outbox.add_tables(metadata)
    engine = create_async_engine("sqlite+aiosqlite://")
    try:
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)
            for number in (1, 2):
                value = Order(number) if has_model else {"id": number}
                if is_async:
                    await outbox.apublish(connection, topic, value, value_serializer=codec)
                else:
                    await connection.run_sync(outbox.publish, topic, value, value_serializer=codec)
                relay.answer = 403, b""
            values = list(await connection.scalars(sa.text("SELECT value FROM flyq_outbox ORDER BY id")))
    finally:
        await engine.dispose()
    framing = prefix((await registry.get(f"/subjects/{topic}-value/versions/latest"))["id"])
    assert values == [framing + b"\2", framing + b"\4"]
