"""A broker without the `schema` extra."""

import msgspec
import pytest

import flyq
from flyq.broker.monitoring import health
from flyq.broker.services.registry import libraries
from flyq.model.errors import UsageError
from flyq.registry import jobs
from flyq.registry.checker import SchemaChecker
from tests.support.backup.backups import broker
from tests.support.registry import Registry, record
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_it_is_an_outage_that_names_the_broker(tmp_path, monkeypatch):
    async def submit(*_):
        return msgspec.msgpack.encode(jobs.Outcome(error=UsageError.code, text="install the extra"))

    def notices():
        return [(it.code, it.text[:8]) for it in health.notices(client.broker._core.facts())]

    monkeypatch.setattr(libraries, "_RECHECK_SECONDS", 0.01)
    codec = flyq.codecs.schema(format="avro", definition=record("a")["schema"])
    async with broker(tmp_path) as client, client.producer(value_serializer=codec) as producer:
        registry = Registry(client.address)
        await client.admin.create_topics(["orders"])
        with monkeypatch.context() as lacking:
            lacking.setattr(SchemaChecker, "_submit", submit)
            await registry.ok("PUT", "/config", {"compatibility": "FULL"})
            for path in ("/subjects/a/versions", "/compatibility/subjects/a/versions"):
                assert await registry.error("POST", path, record("a"), "broker 1 cannot parse schemas") == 50301
            delivery = await producer.send("orders", {"a": 1})
            await until(lambda: notices() == [("schema-extra", "broker 1")])
            assert not health.failures(client.broker._core.facts())
        assert (await delivery).offset == 0
        await until(lambda: not notices())
