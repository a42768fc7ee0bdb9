"""`_schemas` is shared with other registries' tools, compacted, and read again after a restart."""

import json

import pytest

from flyq.errors import InternalTopic, NotAvailable
from flyq.registry import state
from tests.support.backup.backups import broker, contents
from tests.support.registry import Registry, record
from tests.support.waiting import until

pytestmark = pytest.mark.slow

COMPACT = {"_schemas": {"configs": {"cleanup.policy": "compact"}}}
SMALL_SEGMENTS = {"segment.bytes": 4096, "delete.retention.ms": 0}


async def write(client, key, value):
    """Write as an external registry does."""
    async with client.producer() as producer:
        await producer.send_and_wait("_schemas", value and json.dumps(value).encode(), key=json.dumps(key).encode())


async def write_schema(client, subject, schema_id):
    key = {"subject": subject, "version": 1, "magic": 1, "keytype": "SCHEMA"}  # in the order of old Karapace releases
    text = json.dumps(json.loads(record(subject)["schema"]), sort_keys=True)
    await write(client, key, {"subject": subject, "version": 1, "id": schema_id, "schema": text, "deleted": False})


async def compact_away(client, registry, text):
    """Compact until no version's key mentions `text`."""
    await client.admin.alter_configs("_schemas", SMALL_SEGMENTS)

    async def is_gone():
        for _ in range(20):  # a new segment starts
            await registry.ok("PUT", "/config", {"compatibility": "BACKWARD"})
        await client.admin.run_compaction(["_schemas"], wait=True)
        return not any(text in it.key and b"SCHEMA" in it.key for it in (await contents(client, "_schemas"))[2])

    await until(is_gone)


async def test_only_one_registry_writes(tmp_path):
    async with broker(tmp_path) as client:
        registry = Registry(client.address)
        await client.admin.create_topics(COMPACT)
        assert await registry.error("POST", "/subjects/ours/versions", record("ours"), "external") == 42205
        await write(client, {"keytype": "NOOP", "magic": 0}, None)
        await write(client, {"keytype": "ASSOC"}, {"unknown": 1})
        await write_schema(client, "theirs", 7)
        await write_schema(client, ":.context:theirs", 7)
        await write_schema(client, "duplicate", 7)
        assert await registry.get("/subjects") == ["duplicate", "theirs"]
        assert "theirs" in await registry.schema(7)
        assert await registry.register("theirs", record("theirs")) == 7
        assert await registry.error("PUT", "/config", {"compatibility": "NONE"}, "external") == 42205

        await registry.set_owner("flyq")
        with pytest.raises(InternalTopic):
            await write_schema(client, "late", 8)
        ours = await registry.register("ours", record("ours"))
        assert ours > 1_000_000
        stored = (await contents(client, "_schemas"))[2][-2]
        assert stored.key == b'{"keytype":"SCHEMA","subject":"ours","version":1,"magic":1}'
        assert json.loads(stored.value) == {"subject": "ours", "version": 1, "id": ours, "deleted": False} | record(
            "ours"
        )

        text = (await registry.get("/subjects/duplicate/versions/1"))["schema"]
        await registry.ok("DELETE", "/subjects/duplicate")
        assert await registry.register("duplicate", {"schema": text}) == ours + 1

        await registry.set_owner("external")
        await write_schema(client, "later", ours + 2)
        assert "later" in await registry.schema(ours + 2)
        assert await registry.error("POST", "/subjects/more/versions", record("more"), "external") == 42205
        await client.admin.alter_configs("_schemas", {"cleanup.policy": "delete"})
        assert await registry.error("PUT", "/owner", {"owner": "flyq"}, "cleanup.policy=compact") == 42205
        await client.admin.delete_topics(["_schemas"])
        assert await registry.error("GET", f"/schemas/ids/{ours}") == 40403


async def test_the_limits_refuse_additions_but_never_stop_an_external_registry(tmp_path, monkeypatch):
    monkeypatch.setattr(state, "MAX_ENTRIES", 2)
    async with broker(tmp_path) as client:
        registry = Registry(client.address)
        first = await registry.register("a", record("a"))
        await registry.ok("PUT", "/config/b", {"compatibility": "NONE"})
        assert await registry.error("POST", "/subjects/b/versions", record("b"), "at most") == 42205
        assert await registry.error("PUT", "/config/c", {"compatibility": "NONE"}, "at most") == 42205
        await registry.set_owner("external")
        follower = client.broker.core._services.registry.follower
        for number in (2, 3):
            await write_schema(client, f"theirs{number}", number)
        await until(lambda: follower.is_overfull)
        await write_schema(client, "unread", 4)
        with pytest.raises(NotAvailable, match="than a broker can hold"):
            await follower.catch_up(0.2)
        assert follower.definition(4) is None
        assert (await follower.find(first)).text == record("a")["schema"]


async def test_a_deleted_id_is_not_reused_after_compaction_and_a_restart(tmp_path):
    async with broker(tmp_path) as client:
        registry = Registry(client.address)
        await client.admin.create_topics(COMPACT)
        await write_schema(client, "gone1", 1)
        await registry.set_owner("flyq")
        kept, highest = await registry.register("kept", record("kept")), await registry.register("gone2", record())
        for subject in ("gone1", "gone2"):
            await registry.ok("DELETE", f"/subjects/{subject}")
            await registry.ok("DELETE", f"/subjects/{subject}?permanent=true")
        await compact_away(client, registry, b"gone")
    async with broker(tmp_path) as client:
        registry = Registry(client.address)
        with pytest.raises(InternalTopic):
            await write_schema(client, "late", 8)
        assert await registry.get("/subjects?deleted=true") == ["kept"]
        assert "kept" in await registry.schema(kept)
        assert await registry.register("new", record("new")) == highest + 1
