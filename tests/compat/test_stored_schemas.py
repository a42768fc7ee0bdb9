"""A release's schema registry, records with schemas and followed retention open in the working tree."""

import asyncio

import pytest

from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, REGISTRY_RELEASES, on_releases
from tests.support.registry import Registry, record, referring

pytestmark = [pytest.mark.slow, on_releases(*REGISTRY_RELEASES)]

TOPICS = ("avro", "json", "protobuf")


async def fill(registry):
    await registry.ok("PUT", "/config/orders", {"compatibility": "FULL"})
    await registry.register("orders", record("id"))
    await registry.register("orders", record("id", optional=("count",)))
    await registry.register("outer", referring("orders"))
    for subject in ("deleted", "purged"):
        await registry.register(subject, record(subject))
    await registry.ok("DELETE", "/subjects/deleted")
    highest = await registry.register("purged", record("purged", optional=("last",)))
    await registry.delete_permanently("purged")
    return highest


async def state(registry):
    found = {"subjects": await registry.get("/subjects"), "level": await registry.get("/config/orders")}
    for subject in await registry.get("/subjects?deleted=true"):
        for version in await registry.get(f"/subjects/{subject}/versions?deleted=true"):
            entry = await registry.get(f"/subjects/{subject}/versions/{version}?deleted=true")
            found[subject, version] = [entry.get(name) for name in ("id", "schemaType", "schema", "references")]
    return found


async def test_schemas_and_their_records_survive_a_crash_and_a_restore(release, tmp_path):
    backups = tmp_path / "backups"
    async with deploy(release, tmp_path / "old", "standalone") as cluster:
        node, client = cluster.nodes[1], await cluster.client()
        registry = Registry(node.address)
        await client.admin.create_topics({topic: {"num_partitions": 1} for topic in TOPICS})
        assert await release.run("schema_application", "write", node.address) == "2\n"
        highest, expected = await fill(registry), await state(registry)
        await release.run("flyq", "admin", "backup", "create", backups, "-b", node.address)

        await node.kill()
        await start(CURRENT, node)
        assert await state(registry) == expected
        assert await CURRENT.run("schema_application", "check", node.address) == "2\n"
        # The changelog's steps for a dataclass with a datetime: keep the subject's schema, or replace it.
        kept = (await registry.get("/subjects/avro-value/versions/1"))["schema"]
        assert await CURRENT.run("schema_application", "write", node.address, kept) == "4\n"
        assert await release.run("schema_application", "check", node.address) == "4\n"
        await registry.ok("PUT", "/config/avro-value", {"compatibility": "NONE"})
        assert await CURRENT.run("schema_application", "write", node.address) == "6\n"
        assert await registry.register("next", record("next")) > highest

    async with deploy(CURRENT, tmp_path / "new", "standalone") as cluster:
        await (await cluster.client()).admin.restore_backup(backups)
        assert await state(Registry(cluster.bootstrap)) == expected
        assert await CURRENT.run("schema_application", "check", cluster.bootstrap) == "2\n"


async def test_brokers_keep_following_the_retention_of_a_stopped_one(release, tmp_path):
    async with deploy(release, tmp_path, "cluster") as cluster:
        origin, *others = cluster.nodes.values()
        assert await origin.stop() == 0
        await start(release, origin, FLYQ_LOG__RETENTION_MS="30d")
        await (await cluster.client()).admin.create_topics(["orders"])
        await cluster.until(lambda: all((node.data / "peer-retention").exists() for node in others), "they follow it")
        await asyncio.gather(*(node.kill() for node in (origin, *others)))

        await start(CURRENT, *others)
        topics = await (await cluster.client()).admin.describe_topics(["orders"])
        assert topics["orders"].configs["retention.ms"].value == str(30 * 86_400_000)
