"""A relay continues from the tables and checkpoints of every release, and shares them with the previous one's."""

import asyncio
import contextlib

import pytest
import sqlalchemy as sa

import flyq
from flyq.outbox.checkpoint import count_relays, last_checkpoint, outbox_name
from flyq.outbox.sqlalchemy import SqlAlchemyStore
from tests.compat.deployment import deploy, replace
from tests.compat.versions import CURRENT, PREVIOUS, RELEASES, TIMEOUT, on_releases
from tests.support.applications.outbox import execute, save, waiting
from tests.support.backup.backups import contents
from tests.support.waiting import until

pytestmark = pytest.mark.slow

REFUSE_DELETES = "CREATE TRIGGER keep BEFORE DELETE ON flyq_outbox BEGIN SELECT RAISE(ABORT, 'kept'); END"


async def test_relays_take_over_in_both_directions(previous, flyq_broker, tmp_path):
    url, servers = f"sqlite:///{tmp_path}/db?timeout=60", flyq_broker.bootstrap_servers
    await flyq_broker.aio.create_topic("orders")
    await previous.run("outbox_writer", url, 0, 10)
    engine, count = sa.create_engine(url, poolclass=sa.NullPool), 10
    save(engine, "blocked", topic="missing")

    async def start(version):
        command = version.spawn("flyq", "outbox", "relay", "--database-url", url, "-b", servers)
        return await stack.enter_async_context(command)

    async def settle(relays):
        while waiting(engine) > 1 or await count_relays(client, name) != relays:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async with asyncio.timeout(2 * TIMEOUT), flyq.connect(servers) as client, contextlib.AsyncExitStack() as stack:
        active = await start(previous)
        await flyq_broker.aio.read_records("orders", count, timeout=TIMEOUT)
        name = outbox_name(SqlAlchemyStore(engine).identity())
        for version in (CURRENT, previous):
            standby = await start(version)
            save(engine, *map(str, range(count, count := count + 10)))
            await settle(2)
            execute(engine, REFUSE_DELETES)  # the successor finds a row that is published already
            save(engine, str(count))
            await flyq_broker.aio.read_records("orders", count := count + 1, timeout=TIMEOUT)
            assert (await last_checkpoint(client, name)).location is not None
            active.terminate()
            await active.wait()
            execute(engine, "DROP TRIGGER keep")
            await settle(1)
            active = standby
    assert [int(record.value) for record in await flyq_broker.aio.read_records("orders")] == list(range(count))


@pytest.mark.extended_except("0.4.0", PREVIOUS)
@on_releases(*list(RELEASES)[3:])
async def test_a_relay_continues_from_a_released_checkpoint(release, tmp_path):
    url = f"sqlite:///{tmp_path}/db?timeout=60"
    await release.run("outbox_writer", url, 0, 10)
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    async with asyncio.timeout(2 * TIMEOUT), deploy(release, tmp_path / "broker", "standalone") as cluster:
        client, command = await cluster.client(), ("flyq", "outbox", "relay", "--database-url", url)
        await client.admin.create_topics({"orders": {"num_partitions": 1}})

        async def published():
            return [int(record.value) for record in (await contents(client))[2]]

        async def has_published():
            return len(await published()) == 11

        async with release.spawn(*command, "-b", cluster.bootstrap):
            await until(lambda: not waiting(engine))
            execute(engine, REFUSE_DELETES)  # only the checkpoint shows that the next row is published
            save(engine, "10")
            await until(has_published)
        execute(engine, "DROP TRIGGER keep")
        await replace(cluster, CURRENT, cluster.nodes[1])
        save(engine, "11")
        async with CURRENT.spawn(*command, "-b", cluster.bootstrap):
            await until(lambda: not waiting(engine))
        assert await published() == list(range(12))
