"""The schema codec uses its client's login and TLS settings."""

from dataclasses import dataclass
from urllib.parse import quote

import pytest

from flyq import codecs
from flyq.model.errors import NotAuthorized
from flyq.model.security import Acl, Operation, ResourceKind

pytestmark = pytest.mark.slow


@dataclass
class Order:
    id: int


async def test_a_reader_and_a_writer_need_only_their_topics_permissions(secure):
    async def user(operation):
        name = operation.value
        return await secure.user(name, [Acl(f"User:{name}", operation, ResourceKind.TOPIC, "orders")])

    async with secure.connect() as admin:
        await admin.admin.create_topics(["orders"])
    writer, reader = await user(Operation.WRITE), await user(Operation.READ)
    async with secure.connect(writer) as client:
        async with client.producer(value_serializer=codecs.schema(Order)) as producer:
            await producer.send("orders", Order(1))
        async with client.producer(value_serializer=codecs.schema(Order, subject="other")) as producer:
            with pytest.raises(NotAuthorized, match="subject other"):
                await producer.send_and_wait("orders", Order(2))
    url = f"https://{reader.user}:{quote(reader.password)}@127.0.0.1:{secure.port}/registry"
    async with secure.connect(reader) as client:
        for codec in (codecs.schema(Order), codecs.schema(Order, registry=url, ssl=secure.tls)):
            batches = client.read("orders", value_deserializer=codec)
            assert [record.value async for batch in batches for record in batch.records] == [Order(1)]
